// SPDX-License-Identifier: Apache-2.0
//! The mesh data model: workloads, services and authorization policies, with load balancing and L4 authorization.
//!
//! Built from xDS resources or a local file. A proxy queries it to resolve an address, pick an endpoint and authorize a
//! connection. The crate is pure: time and randomness are passed in, and there is no I/O, runtime or locking.
//!
//! ```text
//!  wire bytes ──► batch ──► from_proto ─┐
//!                                       ├─► workload, service, policy ──► store ──► balance    (uses endpoint_health, failover)
//!  local file ──► local ────────────────┘                                   ├─────► authorize  (dry runs use access_history)
//!                                                                           ├─────► guard
//!                                                                           ├─────► egress
//!                                                                           └─────► dump       (config dump)
//! ```
//!
//! A [`Workload`], [`Service`] or [`Policy`] never holds an invalid address, identity, port or prefix. Invalid input is
//! rejected during conversion, with an error that names the object and the field.

pub mod access_history;
pub mod address;
mod authorize;
pub mod balance;
mod batch;
pub mod cluster_waypoints;
mod collector;
pub mod dump;
pub mod egress;
mod endpoint_health;
pub mod failover;
mod from_proto;
pub mod guard;
pub mod hash;
mod intern;
mod local;
pub mod network_policies;
mod pod_uid;
pub mod policy;
mod remote_access;
pub mod service;
mod store;
pub mod udp;
pub mod workload;

#[cfg(test)]
mod tests;

pub use access_history::{AccessHistory, AccessOutcome};
pub use address::{
    AddressError, GatewayAddress, GatewayDestination, NamespacedHostname, NetworkAddress,
    NetworkCidr, Ports,
};
pub use authorize::{
    Caller, Connection, Decision, DenyReason, DryRun, PolicyName, PolicySet, RuleName, authorize,
    explain, network_policy_cause, network_policy_object, policy_object, rule_object,
};
pub use balance::{NoEndpoint, PortRule, Upstream};
pub use batch::{AddressBatch, PolicyBatch, Rejection, Update};
pub use collector::Collector;
pub use endpoint_health::{Endpoint, EndpointHealth, PickContext};
pub use from_proto::ConvertError;
pub use local::{LocalConfig, LocalConfigError};
pub use pod_uid::PodUid;
pub use policy::Policy;
pub use remote_access::RemoteAccess;
pub use service::Service;
pub use store::{AddressOwner, Changes, Store};
pub use workload::{Workload, WorkloadName};
