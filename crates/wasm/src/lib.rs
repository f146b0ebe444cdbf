// SPDX-License-Identifier: Apache-2.0
//! A host for proxy-wasm plugins (ABI 0.1.0, 0.2.0 and 0.2.1), on wasmtime.
//!
//! A [`Runtime`] compiles a [`Module`], and combines it with its settings into a [`Plugin`]. The proxy starts one [`Vm`]
//! for each plugin and worker, calls it for each event, and answers the guest's calls through its [`Host`]. This crate
//! opens no socket and knows neither the HTTP server nor xDS. Where the specification leaves a choice, it follows Envoy.
//!
//! - The proxy's side: `runtime`, `vm`, `host`, `abi`, `limits`, `budget`, `trial`, `error`
//! - Calls into the guest: `guest`, `cpu_limit`
//! - Calls from the guest: `imports`, `memory`, `state`, `callouts`, `shared`, `metrics`, `log`

mod abi;
mod budget;
mod callouts;
mod cpu_limit;
mod engine;
mod error;
mod guest;
mod host;
mod imports;
mod limits;
mod log;
mod memory;
mod metrics;
mod runtime;
mod shared;
mod state;
mod trial;
mod vm;

pub use abi::{Action, MapType, Peer, ROOT_CONTEXT, Status, StreamType};
pub use budget::{BudgetExceeded, MemoryBudget, Reservation};
pub use error::{LoadError, Trap, TrapCause};
pub use host::{
    ForeignCall, GrpcCall, GrpcEvent, Headers, Host, HttpCall, HttpCallResponse, LocalResponse,
    Pair, QueueWaker,
};
pub use limits::Limits;
pub use runtime::{Module, Plugin, Runtime};
pub use state::PluginConfig;
pub use trial::{COMPILER_STACK_BYTES, TrialCompiler};
pub use vm::Vm;
