// SPDX-License-Identifier: Apache-2.0
//! Address allocators and Cilium's IPAM resources, without I/O.

mod checked;
pub mod cluster;
mod family;
#[cfg(test)]
mod format_v2;
pub mod load_balancer;
mod mode;
pub mod neighbor;
pub mod node;
pub mod node_ipam;
pub mod resource;
pub mod selection;
pub mod service;

pub use checked::Checked;
pub use family::{Family, PerFamily, from_number, overlap, to_number};
pub use mode::{Mode, ModeError};
