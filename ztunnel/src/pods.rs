// SPDX-License-Identifier: Apache-2.0
//! The pods of this node: learns them from the node agent, and runs listeners inside each.
//!
//! ```text
//!  node agent ─► zds ─► state (pure) ─► proxies ─► pod_proxy ─► listener ─► a handler in `crate::proxy`
//! ```

mod listener;
mod listener_kind;
mod pod_proxy;
mod proxies;
#[cfg(test)]
mod reuse_tests;
mod state;
mod syn_queue;
pub(crate) mod zds;

pub(crate) use self::proxies::Proxies;
pub(crate) use self::state::Pod;
