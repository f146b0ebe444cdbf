// SPDX-License-Identifier: Apache-2.0
//! The control plane without I/O: turns cluster objects into xDS resources, status conditions and waypoint Deployments.
//!
//! ```text
//!  events ─► input: parse and translate one object ─► index: join objects, track dependencies ─► output::xds
//!                                                       └─► status conditions, findings
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`input`] | One module per resource kind, under its API: parsing, translation and conditions. No lookups. |
//! | [`index`] | The parsed objects, by area, and what is derived from them. An engine tracks the dependencies. [`index::remote`] merges other clusters. |
//! | [`output`] | The xDS resources that combine several kinds. |
//! | [`deployment`] | The Kubernetes objects and the status of each waypoint and ingress Gateway. |
//! | [`analysis`] | Runs the index offline, over manifests. |
//! | `object`, `mesh`, `status`, [`installation`], [`consent`], [`wellknown`] | The types and names that all of these use. |
//!
//! `deployment` reads `index`, which calls `output`, and all call `input`; never the reverse.
//!
//! `ARCHITECTURE.md` shows how to add a kind.

pub mod analysis;
pub mod consent;
pub mod deployment;
pub mod finding;
pub mod index;
pub mod input;
pub mod installation;
mod mesh;
mod object;
pub mod output;
mod status;
pub mod wellknown;

/// Linkerd's outbound configuration, as [`index::Index`] returns it for sidecars.
pub mod linkerd_routes {
    pub use crate::index::{Outbound, OutboundRoute};
    pub use crate::input::linkerd::profile::{Budget, Override, Profile, ProfileRoute};
    pub use crate::input::linkerd::traffic::{Accrual, Annotations};
}

pub use input::istio::workload_entry::MachineStatus;
pub use input::linkerd::admission::problems as linkerd_admission_problems;
pub use mesh::{Mesh, VipRanges};
pub use object::{Labels, NamespacedName, Parsed, Problem};
pub use status::{Condition, Verdict};
