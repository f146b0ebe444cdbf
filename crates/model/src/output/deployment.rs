// SPDX-License-Identifier: Apache-2.0
//! Plans the Kubernetes objects and the status of each waypoint Gateway.
//!
//! ```text
//!  Gateways, GatewayClasses, managed objects ─► state ─┬─► plan, overlay ─► objects to apply
//!                                                      └─► status ────────► statuses to apply
//! ```

mod overlay;
mod plan;
mod snapshot;
mod state;
mod status;

pub use self::plan::{MANAGED_LABEL, PodSettings, WaypointSettings};
pub use self::snapshot::tasks;
pub use self::state::{CLASS, IstiodPresence, Reconciler, WriteTask};
