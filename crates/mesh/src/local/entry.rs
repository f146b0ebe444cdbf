// SPDX-License-Identifier: Apache-2.0
//! The serde schema of the local config file.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::Deserialize;
use serde_saphyr::Spanned;
use spiffe::SpiffeId;

use crate::address::{GatewayAddress, NamespacedHostname, NetworkAddress, NetworkCidr, Ports};
use crate::policy::{Action, PolicyScope, ServiceAccountMatch};
use crate::service::{IpFamilies, LoadBalancer, Visibility, WeightedWaypoint};
use crate::workload::{
    ApplicationTunnel, HealthStatus, Linkerd, Locality, NetworkMode, TunnelProtocol, WorkloadType,
};

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct ConfigFile {
    pub(super) workloads: Vec<Spanned<WorkloadEntry>>,
    pub(super) policies: Vec<Spanned<PolicyEntry>>,
    pub(super) services: Vec<Spanned<ServiceEntry>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct WorkloadEntry {
    pub(super) workload_ips: Vec<IpAddr>,
    pub(super) namespace: String,
    pub(super) services: BTreeMap<NamespacedHostname, Ports>,
    #[serde(default)]
    pub(super) uid: String,
    #[serde(default)]
    pub(super) pod_uid: String,
    #[serde(default)]
    pub(super) name: String,
    pub(super) trust_domain: Option<String>,
    pub(super) service_account: Option<String>,
    pub(super) protocol: Option<TunnelProtocol>,
    pub(super) network_mode: Option<NetworkMode>,
    #[serde(default)]
    pub(super) network: String,
    pub(super) waypoint: Option<Arc<GatewayAddress>>,
    pub(super) network_gateway: Option<Arc<GatewayAddress>>,
    #[serde(default)]
    pub(super) workload_name: String,
    pub(super) workload_type: Option<WorkloadType>,
    #[serde(default)]
    pub(super) canonical_name: String,
    #[serde(default)]
    pub(super) canonical_revision: String,
    #[serde(default)]
    pub(super) hostname: String,
    #[serde(default)]
    pub(super) node: String,
    #[serde(default)]
    pub(super) native_tunnel: bool,
    pub(super) application_tunnel: Option<ApplicationTunnel>,
    #[serde(default)]
    pub(super) authorization_policies: Vec<Arc<str>>,
    pub(super) status: Option<HealthStatus>,
    pub(super) cluster_id: Option<String>,
    #[serde(default)]
    pub(super) locality: Locality,
    pub(super) capacity: Option<u32>,
    pub(super) linkerd: Option<Arc<Linkerd>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ServiceEntry {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) hostname: String,
    pub(super) vips: Vec<NetworkAddress>,
    pub(super) ports: Ports,
    #[serde(default)]
    pub(super) cidr_vips: Vec<NetworkCidr>,
    #[serde(default)]
    pub(super) endpoints: BTreeMap<String, EndpointEntry>,
    #[serde(default)]
    pub(super) subject_alt_names: Vec<SpiffeId>,
    pub(super) waypoint: Option<Arc<GatewayAddress>>,
    #[serde(default)]
    pub(super) weighted_waypoints: Vec<WeightedWaypoint>,
    #[serde(default)]
    pub(super) load_balancer: LoadBalancer,
    #[serde(default)]
    pub(super) ip_families: IpFamilies,
    #[serde(default)]
    pub(super) canonical: bool,
    #[serde(default)]
    pub(super) visibility: Visibility,
}

/// An endpoint in config dump format. `status` is ignored: health comes from the workload.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct EndpointEntry {
    pub(super) workload_uid: String,
    pub(super) port: Ports,
    #[serde(default, rename = "status")]
    pub(super) _status: Option<HealthStatus>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PolicyEntry {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) scope: PolicyScope,
    pub(super) action: Action,
    pub(super) rules: Vec<Vec<Vec<MatchEntry>>>,
    pub(super) dry_run: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(super) struct MatchEntry {
    pub(super) namespaces: Vec<StringEntry>,
    pub(super) not_namespaces: Vec<StringEntry>,
    pub(super) principals: Vec<StringEntry>,
    pub(super) not_principals: Vec<StringEntry>,
    pub(super) service_accounts: Vec<ServiceAccountMatch>,
    pub(super) not_service_accounts: Vec<ServiceAccountMatch>,
    pub(super) source_ips: Vec<IpNet>,
    pub(super) not_source_ips: Vec<IpNet>,
    pub(super) destination_ips: Vec<IpNet>,
    pub(super) not_destination_ips: Vec<IpNet>,
    pub(super) destination_ports: Vec<u16>,
    pub(super) not_destination_ports: Vec<u16>,
}

/// `!Exact text`, or the dump's `{Exact: text}`.
#[derive(Debug, Deserialize)]
pub(super) enum StringEntry {
    Exact(NonEmptyString),
    Prefix(NonEmptyString),
    Suffix(NonEmptyString),
    Presence([(); 0]),
}

/// A non-empty match string. An empty one would match connections with no identity.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct NonEmptyString(pub(super) Arc<str>);

impl TryFrom<String> for NonEmptyString {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, &'static str> {
        if text.is_empty() {
            return Err("a match string must not be empty");
        }
        Ok(Self(text.into()))
    }
}
