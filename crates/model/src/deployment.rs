// SPDX-License-Identifier: Apache-2.0
//! Plans the Kubernetes objects and the status of each waypoint, ingress and east-west Gateway.
//!
//! ```text
//!  Gateways, GatewayClasses, managed objects, ─► state ─┬─► mode, east_west, plan, overlay, objects ──► objects to apply
//!  the index's reports on listeners                     ├─► privileges, refusal ──────────────────────► what is not applied
//!                                                       └─► class, status, ingress_status ────────────► statuses to apply
//! ```

mod class;
mod east_west;
mod ingress_status;
mod mode;
mod objects;
mod overlay;
mod plan;
mod privileges;
mod refusal;
mod snapshot;
mod state;
mod status;

pub use self::class::managed_selector;
pub use self::plan::{ExternalSigner, PodSettings, WaypointSettings};
pub use self::snapshot::tasks;
pub use self::state::{IstiodPresence, Reconciler, WriteTask};
