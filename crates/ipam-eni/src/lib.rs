// SPDX-License-Identifier: Apache-2.0
//! Pod addresses from AWS network interfaces.
//!
//! - [`client`]: EC2, STS and the instance metadata; [`inventory`] is what they return.
//! - `plan`: the operator's decisions, without I/O. [`operator`] carries them out, and records [`metric`]s.
//! - [`node`]: the agent's decisions, without I/O.
//!
//! # No address in use is released
//!
//! The operator offers CIDRs in a CiliumNode's `status.eni.enis`. The agent uses one only after it has claimed it in
//! `spec.ipam.pools.allocated`. The operator unassigns one only after it has moved it, unclaimed, from the offer to
//! `status.ipam.release-ips`. Both writes require the resourceVersion that they were computed from, so at most one of
//! them succeeds. The release delay only avoids needless calls.

mod backoff;
pub mod client;
pub mod inventory;
pub mod metric;
pub mod node;
pub mod operator;
mod plan;
