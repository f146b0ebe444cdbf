// SPDX-License-Identifier: Apache-2.0
//! The Kubernetes, Gateway API, Istio and Linkerd objects that the mesh reads, and their parser. No API client and no runtime.
//!
//! The types are lenient: every field is optional, unknown enum values are kept as strings, and unknown fields are
//! kept wherever a misspelling would change a policy's meaning. Consumers validate them.
//!
//! | modules | job |
//! |---|---|
//! | `kubernetes`, `secret`, `gateway_api`, `istio`, `cilium` | the API types, all exported from the crate root |
//! | [`gateway_policy`] | Culvert's own kind |
//! | [`linkerd`] | Linkerd's API types and annotations |
//! | [`slim`] | built-in kinds with few fields, for address management |
//! | [`labels`], [`placement`] | label selectors, and the nodes of a DaemonSet |
//! | [`restriction`] | the annotations and labels that restrict access, and their misspellings |
//! | `open_enum`, `defect` | how those types keep unknown values, and record what was dropped |
//! | `object`, `packed` | the table of kinds, keys, and an object of any kind, typed or compact |
//! | `event`, `problem`, [`diagnostic`], `status_patch` | what a source publishes, and what a controller writes back |
//! | `tree`, [`parse`] | YAML and JSON to a tree with line numbers, and the tree to objects |
//! | [`proto_json`] | the spellings that protobuf's JSON mapping allows in Istio's configuration |
//! | `documents` | one-shot loader of manifest files for CLI commands |
//! | `schema`, `crds` | tests that generate the CRDs of `deploy/chart` from the types |

mod cilium;
#[cfg(test)]
mod crds;
mod defect;
pub mod diagnostic;
mod documents;
mod event;
pub mod exclusions;
mod gateway_api;
pub mod gateway_policy;
mod istio;
mod kubernetes;
pub mod labels;
pub mod linkerd;
pub mod network_policies;
mod object;
mod open_enum;
mod packed;
pub mod parse;
pub mod placement;
mod problem;
pub mod proto_json;
pub mod quantity;
pub mod restriction;
mod schema;
mod secret;
pub mod slim;
mod status_patch;
mod tree;

pub use cilium::{CIDRGroupSpec, CiliumCIDRGroup, CiliumNetworkPolicy};
pub use defect::{Defect, Loss, UnknownFields};
pub use diagnostic::{Diagnostic, Severity};
pub use documents::{Document, Documents};
pub use event::{Batch, Event, Events};
pub use gateway_api::*;
pub use gateway_policy::GatewayPolicy;
pub use istio::*;
pub use k8s_openapi;
pub use kubernetes::*;
pub use linkerd::{
    EgressNetwork, ExternalWorkload, HTTPLocalRateLimitPolicy, LinkerdAuthorizationPolicy,
    LinkerdHTTPRoute, LinkerdServer, MeshTLSAuthentication, NetworkAuthentication,
    ServerAuthorization, ServiceProfile,
};
pub use object::{Feature, Kind, Object, ObjectKey, Resource, Scope, Status, Watch};
pub use packed::{Fingerprint, PackedObject};
pub use parse::{check_subdomain, check_yaml, read_object};
pub use problem::{Problem, ProblemKind};
pub use secret::Secret;
pub use status_patch::StatusPatch;
