// SPDX-License-Identifier: Apache-2.0
//! A delta xDS client for any resource type.
//!
//! ```text
//! control plane ◄─ requests, ACK, NACK ─┐
//!       │                               │
//!       └── responses ──► Client ──► Subscription (accepted resource versions)
//!                            └─────► Handler      (decodes and applies resources)
//! ```
//!
//! The caller supplies a connector, the node identity and one handler per type. Handlers are called in the order of the
//! responses. A subscription is either wildcard or on demand ([`OnDemandKeys`]). This crate knows nothing about
//! workloads or policies.

mod subscription;
mod versions;
pub use subscription::{Rejection, Resource};

mod node;
pub use node::node;

mod client_metrics;
pub use client_metrics::ClientMetrics;

mod on_demand;
pub use on_demand::{MAX_KEYS, OnDemandKeys, TooManyKeys};

mod mirror;
pub use mirror::{Freshness, Mirror, MirrorStatus};

mod backoff;
mod call;
mod decoder;
mod input_copies;

mod client;
pub use client::{BoxFuture, Client, ControlPlane, Handler, Observer, Termination};

#[doc(hidden)]
pub mod fuzzing;
