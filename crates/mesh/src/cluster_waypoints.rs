// SPDX-License-Identifier: Apache-2.0
//! The waypoints of a service that linked clusters share. `remote_access` routes by them.

use serde::{Serialize, Serializer};
use spiffe::SpiffeId;

/// The waypoints that a service has in linked clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterWaypoints {
    pub remote: Vec<RemoteWaypoint>,
    /// Whether a request needs only one waypoint, of any cluster.
    pub single: bool,
    /// The waypoints of other clusters whose requests need not pass this cluster's.
    #[serde(serialize_with = "as_strings")]
    pub trusted: Vec<SpiffeId>,
    /// Whether that also holds for their ingress gateways.
    pub admits_ingress: bool,
}

/// A service's waypoint in another cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RemoteWaypoint {
    pub cluster_id: String,
    /// The UIDs of its ready pods, if they are on this network.
    pub instances: Vec<String>,
    /// Whether the requests of ingress gateways must pass it too.
    pub for_ingress: bool,
}

fn as_strings<S: Serializer>(identities: &[SpiffeId], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(identities.iter().map(SpiffeId::as_str))
}
