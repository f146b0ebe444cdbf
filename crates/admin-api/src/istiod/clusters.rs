// SPDX-License-Identifier: Apache-2.0
//! `/debug/clusterz` and `/debug/cluster_probe`: the control plane's own cluster and the remote ones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::open::open_enums;

/// The first three are Istio's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SyncStatus {
    Synced,
    /// The cluster has not been read in full yet.
    Syncing,
    /// The same, for longer than start-up waits.
    Timeout,
    /// The cluster was synced and can no longer be read. Its last endpoints stay in use.
    Disconnected,
    /// The Secret has no valid kubeconfig for the cluster.
    Refused,
    #[serde(untagged)]
    Other(String),
}

open_enums!(SyncStatus);

/// An entry of `/debug/clusterz`. The first three fields are Istio's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterStatus {
    pub id: String,
    /// As `namespace/name`. Empty for the control plane's own cluster.
    pub secret_name: String,
    pub sync_status: SyncStatus,
    pub server: String,
    pub network: String,
    pub gateways: Vec<GatewayStatus>,
    /// The services that the cluster shares.
    pub services: usize,
    /// The endpoints of those services.
    pub endpoints: usize,
    /// Why the Secret's last valid kubeconfig does not work. If the cluster is synced, an earlier one still does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Why the Secret's current value is not used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Problems with the cluster's objects.
    pub problems: Vec<String>,
    /// Of the own cluster only: whether remote Secrets are read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub multi_cluster: Option<bool>,
    /// Of a remote cluster only if `REMOTE_TRUST_DOMAINS` lists it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust_domain: Option<String>,
}

/// An address of an east-west gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayStatus {
    pub network: String,
    pub address: String,
    pub port: u16,
}

/// The response of `/debug/cluster_probe`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Probe {
    /// The UID of the namespace `kube-system`, which identifies the cluster.
    pub uid: Option<String>,
    /// The roots that the cluster trusts.
    pub roots: Vec<Root>,
    pub signing_root: Option<Root>,
    /// By cluster name.
    pub remotes: BTreeMap<String, RemoteProbe>,
    /// The Services that this cluster shares and that have a waypoint here.
    pub waypoint_services: Vec<WaypointService>,
}

/// A Service or ServiceEntry, and its waypoints.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WaypointService {
    pub namespace: String,
    pub name: String,
    /// The hosts of a ServiceEntry. `None` for a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry_hosts: Option<Vec<String>>,
    /// As `namespace/name`.
    pub waypoints: Vec<String>,
    /// Whether ingress gateways must pass them too.
    pub ingress: bool,
}

/// What the control plane can read and reach of a remote cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RemoteProbe {
    pub uid: Option<String>,
    /// Those of other networks than the own one.
    pub gateways: Vec<GatewayProbe>,
    /// The roots that its CA publishes, unless there is a `roots_error`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roots: Option<Vec<Root>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roots_error: Option<String>,
}

/// The result of a TCP connection to an east-west gateway.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayProbe {
    pub address: String,
    pub port: u16,
    pub error: Option<String>,
}

/// A root certificate.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Root {
    pub subject: String,
    /// The SHA-256 of the certificate.
    pub fingerprint: String,
    /// The SHA-256 of its subject and key, which a reissued root keeps.
    pub anchor: String,
}
