// SPDX-License-Identifier: Apache-2.0
//! Certificates from the SPIRE agent of this node, as an [`identity::CertificateFeed`].
//!
//! | type | API | certificates of |
//! |---|---|---|
//! | [`WorkloadApi`] | the SPIFFE Workload API | this process: a waypoint, a gateway or the control plane |
//! | [`DelegatedIdentity`] | SPIRE's Delegated Identity API | the node's pods, for ztunnel |
//!
//! A process may match several registration entries, so each response is searched for the mesh's identity. The crate `spire-api`
//! returns only the first SVID, and is therefore not used. The bundles of federated trust domains are not trusted.

mod agent;
mod containers;
mod delegated;
mod workload;

pub use delegated::{DelegatedIdentity, PodsOfIdentity};
pub use workload::WorkloadApi;
