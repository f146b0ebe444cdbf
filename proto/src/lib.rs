// SPDX-License-Identifier: Apache-2.0
//! The wire contracts as Rust types: one module per protobuf package, generated
//! from the schemas beside this crate, and no logic.

pub mod json;

/// Type URL of [`workload::Address`] resources.
pub const ADDRESS_TYPE_URL: &str = "type.googleapis.com/istio.workload.Address";

/// Type URL of [`security::Authorization`] resources.
pub const AUTHORIZATION_TYPE_URL: &str = "type.googleapis.com/istio.security.Authorization";

/// Type URL of [`waypoint::Service`] resources.
pub const WAYPOINT_SERVICE_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.Service";

/// Type URL of [`waypoint::Waypoint`] resources.
pub const WAYPOINT_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.Waypoint";

/// Type URL of [`waypoint::Gateway`] resources.
pub const GATEWAY_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.Gateway";

/// Type URL of [`waypoint::GatewayRoute`] resources.
pub const GATEWAY_ROUTE_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.GatewayRoute";

/// The node metadata, as key and value, by which a proxy asks for [`waypoint::ServedModule`]s.
pub const SERVED_MODULES: (&str, &str) = ("WASM_MODULE_SOURCE", "control-plane");

/// Type URL of [`waypoint::GatewaySecret`] resources.
pub const GATEWAY_SECRET_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.GatewaySecret";

/// Type URL of [`waypoint::Plugin`] resources.
pub const PLUGIN_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.Plugin";

/// Type URL of [`waypoint::Clusters`] resources.
pub const CLUSTERS_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.Clusters";

/// Type URL of [`waypoint::CallerClusters`] resources.
pub const CALLER_CLUSTERS_TYPE_URL: &str = "type.googleapis.com/culvert.waypoint.CallerClusters";

/// The nonce of a request that only reports [`ads::ResourceState`]s. A control plane that does not serve the type ignores
/// a request with a nonce.
pub const RESOURCE_STATES_NONCE: &str = "states";

/// The nonce of a request that only returns the copies that [`ads::InputCopies`] asks for.
pub const INPUT_COPIES_NONCE: &str = "copies";

/// Type URL of [`telemetry::ConnectionLogs`] resources.
pub const CONNECTION_LOGS_TYPE_URL: &str = "type.googleapis.com/culvert.telemetry.ConnectionLogs";

/// Type URL of the [`machine::RevocationLists`] resource.
pub const REVOCATION_LISTS_TYPE_URL: &str = "type.googleapis.com/culvert.machine.RevocationLists";

/// How often a machine calls [`machine`]'s `Report`.
pub const MACHINE_REPORT_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// The name of the WorkloadEntry of a machine that registers itself.
pub fn registered_entry_name(group: &str, address: std::net::IpAddr) -> String {
    let name = format!("{group}-{address}").replace(':', "-");
    // An IPv6 address may end in `::`, and a name must end in a letter or digit.
    if name.ends_with('-') {
        name + "0"
    } else {
        name
    }
}

/// Prefix of the type URLs that only Culvert's control plane serves.
pub const CULVERT_TYPE_URL_PREFIX: &str = "type.googleapis.com/culvert.";

/// How often a proxy reports a JWKS that lacks a token's key, and how often the control plane then fetches it, at most.
pub const JWKS_REFETCH_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// Prefix of the names of the [`security::Authorization`]s that are derived from Linkerd's policy. No object can have
/// such a name.
pub const LINKERD_POLICY_PREFIX: &str = "linkerd:";
/// Istio's name for the policy in the root namespace that denies all plaintext.
pub const STATIC_STRICT: &str = "istio_converted_static_strict";
/// Istio's name for the policy of a PeerAuthentication is this, followed by that object's name.
pub const PEER_AUTHENTICATION_PREFIX: &str = "converted_peer_authentication_";
/// The name of the policy that closes the pods which a RequestAuthentication with a required token selects is this, followed by
/// that object's name.
pub const REQUIRED_TOKEN_PREFIX: &str = "culvert_required_token_";
/// The same for the pods that an EnvoyFilter with a guard selects.
pub const ENVOY_FILTER_PREFIX: &str = "culvert_envoy_filter_";
/// The name of a Service's [`security::Guard`] is this, followed by the Service's name.
pub const GUARD_PREFIX: &str = "culvert_guard_";
/// The name of the resource that carries an AuthorizationPolicy for guards is this, followed by that object's name.
pub const WHOLE_POLICY_PREFIX: &str = "culvert_whole_";
/// Starts the name of a policy that admits only a pod's waypoints.
pub const REQUIRE_WAYPOINT_PREFIX: &str = "culvert_require_waypoint";

/// The name of a [`waypoint::Policy`] that waypoints ignore. Only the last release's control plane sends it.
pub const OUTDATED_WAYPOINT_POLICY: &str = "linkerd:upgrade-this-waypoint";

macro_rules! package {
    ($(#[$doc:meta])* $module:ident = $package:literal) => {
        $(#[$doc])*
        #[allow(
            clippy::all,
            clippy::allow_attributes_without_reason,
            clippy::large_futures,
            clippy::use_self,
            missing_docs,
            unreachable_pub,
            unused_qualifications,
            reason = "generated code is not ours to style"
        )]
        pub mod $module {
            tonic::include_proto!($package);
        }
    };
}

package! {
    /// `istio.workload.zds`: pods handed from the node agent to the node proxy.
    zds = "istio.workload.zds"
}
package! {
    /// `istio.v1.auth`: certificate signing.
    ca = "istio.v1.auth"
}
package! {
    /// `envoy.service.discovery.v3`: the Aggregated Discovery Service (ADS).
    ads = "envoy.service.discovery.v3"
}
package! {
    /// `envoy.service.auth.v3`: external authorization.
    auth = "envoy.service.auth.v3"
}
package! {
    /// `culvert.handover`: ztunnel's hot restart, which passes listeners to the new process.
    handover = "culvert.handover"
}
package! {
    /// `culvert.machine`: the registration and health of machines.
    machine = "culvert.machine"
}
package! {
    /// `culvert.waypoint`: waypoint routes, policies and telemetry settings.
    waypoint = "culvert.waypoint"
}

pub use culvert::{inbound, network_policy};
pub use istio::{security, workload};

// The generated code refers to other packages by their full path.
mod culvert {
    use crate::waypoint;

    package! {
        /// `culvert.inbound`: Linkerd's inbound policy at waypoints.
        inbound = "culvert.inbound"
    }
    package! {
        /// `culvert.network_policy`: Kubernetes' NetworkPolicy at proxies.
        network_policy = "culvert.network_policy"
    }
}
mod istio {
    package! {
        /// `istio.workload`: workloads and services.
        workload = "istio.workload"
    }
    package! {
        /// `istio.security`: authorization policies.
        security = "istio.security"
    }
}

package! {
    /// The SPIFFE Workload API: a process's own certificates.
    workload_api = "_"
}
package! {
    /// `spire.api.agent.delegatedidentity.v1`: the certificates of a node's other processes.
    delegated_identity = "spire.api.agent.delegatedidentity.v1"
}

impl std::fmt::Debug for workload_api::Svid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Svid").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for delegated_identity::SvidWithKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SvidWithKey").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for waypoint::RegistryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryCredentials")
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for waypoint::CollectorHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CollectorHeader")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for waypoint::PluginVariable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PluginVariable")
            .field("name", &self.name)
            .field("from_host", &self.from_host)
            .finish_non_exhaustive()
    }
}

package! {
    /// `envoy.service.ratelimit.v3`: the calls to a rate limit server.
    ratelimit = "envoy.service.ratelimit.v3"
}

package! {
    /// `culvert.telemetry`: ztunnel's access log settings.
    telemetry = "culvert.telemetry"
}

/// `opentelemetry`: the subset of OTLP that is exported. The modules are nested because the packages refer to each
/// other by relative path.
#[allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::large_futures,
    clippy::use_self,
    missing_docs,
    unreachable_pub,
    unused_qualifications,
    reason = "generated code is not ours to style"
)]
pub mod opentelemetry {
    pub mod proto {
        pub mod common {
            pub mod v1 {
                tonic::include_proto!("opentelemetry.proto.common.v1");
            }
        }
        pub mod resource {
            pub mod v1 {
                tonic::include_proto!("opentelemetry.proto.resource.v1");
            }
        }
        pub mod trace {
            pub mod v1 {
                tonic::include_proto!("opentelemetry.proto.trace.v1");
            }
        }
        pub mod logs {
            pub mod v1 {
                tonic::include_proto!("opentelemetry.proto.logs.v1");
            }
        }
        pub mod collector {
            pub mod trace {
                pub mod v1 {
                    tonic::include_proto!("opentelemetry.proto.collector.trace.v1");
                }
            }
            pub mod logs {
                pub mod v1 {
                    tonic::include_proto!("opentelemetry.proto.collector.logs.v1");
                }
            }
        }
    }
}
