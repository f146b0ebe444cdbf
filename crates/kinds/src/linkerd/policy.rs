// SPDX-License-Identifier: Apache-2.0
//! The kinds of `policy.linkerd.io`. Each type covers all API versions of its kind.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::{Deserialize, Serialize};

use super::resource;
use crate::gateway_api::{HTTPRouteSpec, RouteStatus};
use crate::istio::PolicyStatus;
use crate::kubernetes::LabelSelector;

resource!(
    /// A port of the selected workloads, to which policies attach.
    LinkerdServer,
    ServerSpec
);
resource!(
    /// Admits the clients that pass all of its authentications.
    LinkerdAuthorizationPolicy,
    AuthorizationPolicySpec
);
resource!(
    /// Like the Gateway API's, but a parent's group defaults to `policy.linkerd.io`.
    LinkerdHTTPRoute,
    HTTPRouteSpec,
    RouteStatus
);
resource!(MeshTLSAuthentication, MeshTLSAuthenticationSpec);
resource!(NetworkAuthentication, NetworkAuthenticationSpec);
resource!(ServerAuthorization, ServerAuthorizationSpec);
resource!(HTTPLocalRateLimitPolicy, RateLimitSpec, PolicyStatus);
resource!(EgressNetwork, EgressNetworkSpec, PolicyStatus);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerSpec {
    pub pod_selector: Option<LabelSelector>,
    pub external_workload_selector: Option<LabelSelector>,
    /// A number, or the name of a container port.
    pub port: Option<IntOrString>,
    /// `unknown` when absent.
    pub proxy_protocol: Option<String>,
    /// The policy for traffic that no authorization admits. `deny` when absent.
    pub access_policy: Option<String>,
}

/// A reference to another object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Reference {
    /// The core group when absent.
    pub group: Option<String>,
    pub kind: String,
    /// Empty when absent.
    pub name: String,
    /// The referring object's namespace when absent.
    pub namespace: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AuthorizationPolicySpec {
    pub target_ref: Reference,
    /// Required. An empty list admits every client.
    pub required_authentication_refs: Option<Vec<Reference>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MeshTLSAuthenticationSpec {
    pub identities: Option<Vec<String>>,
    pub identity_refs: Option<Vec<Reference>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkAuthenticationSpec {
    pub networks: Vec<Network>,
}

/// An address range. Each value is a CIDR or one address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Network {
    pub cidr: String,
    pub except: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerAuthorizationSpec {
    pub server: ServerSelector,
    pub client: Client,
}

/// Selects Servers by name or by label.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerSelector {
    pub name: Option<String>,
    pub selector: Option<LabelSelector>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Client {
    pub networks: Option<Vec<Network>>,
    pub unauthenticated: bool,
    #[serde(rename = "meshTLS")]
    pub mesh_tls: Option<ClientMeshTls>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientMeshTls {
    #[serde(rename = "unauthenticatedTLS")]
    pub unauthenticated_tls: bool,
    pub identities: Vec<String>,
    /// Only the name and the namespace are set.
    pub service_accounts: Vec<Reference>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RateLimitSpec {
    pub target_ref: Reference,
    /// The limit for all clients together.
    pub total: Option<Limit>,
    /// The limit for each client.
    pub identity: Option<Limit>,
    pub overrides: Vec<LimitOverride>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Limit {
    pub requests_per_second: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LimitOverride {
    pub requests_per_second: i64,
    pub client_refs: Vec<Reference>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EgressNetworkSpec {
    /// `Allow` or `Deny`.
    pub traffic_policy: String,
    /// All addresses outside the cluster's networks when absent.
    pub networks: Option<Vec<Network>>,
}
