// SPDX-License-Identifier: Apache-2.0
//! Config dump: serializes the store as the JSON that `istioctl ztunnel-config` reads.
//!
//! Most fields with default values are omitted. Each entry is converted to its `admin_api` type only while it is written.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::mesh as api;
use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

use crate::address::{GatewayAddress, NamespacedHostname, NetworkCidr, Ports};
use crate::cluster_waypoints::ClusterWaypoints;
use crate::pod_uid::PodUid;
use crate::policy::{
    Action, Enforcement, Match, Policy, PolicyScope, Rule, Sources, StringMatch, Unparsable, Values,
};
use crate::service::{IpFamilies, LoadBalancer, Service, Visibility, WeightedWaypoint};
use crate::store::Store;
use crate::workload::{
    ApplicationTunnel, HealthStatus, Linkerd, Locality, NetworkMode, TunnelProtocol, Workload,
    WorkloadType,
};

/// The store's part of the config dump, to be flattened into the full document. It borrows nothing, so
/// it can be serialized after the store's lock is released.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Dump {
    #[serde(flatten)]
    mesh: api::Mesh<Arc<Workload>, ServiceWithEndpoints, Arc<Policy>>,
    /// Endpoints whose service has not been received, by service key.
    staged_services: BTreeMap<String, Endpoints>,
    /// As `namespace/name`.
    #[serde(skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    network_policies: std::collections::BTreeSet<String>,
}

impl Dump {
    /// Builds the dump of a store.
    pub fn new(store: &Store) -> Self {
        let mut workloads: Vec<_> = store.workloads().cloned().collect();
        workloads.sort_by(|a, b| a.uid.cmp(&b.uid));
        let mut services: Vec<_> = store
            .services()
            .map(|(service, endpoints)| ServiceWithEndpoints {
                endpoints: EndpointDump::all(&service.namespace, &service.hostname, endpoints),
                service: Arc::clone(service),
            })
            .collect();
        services.sort_by(|a, b| {
            let (a, b) = (&a.service, &b.service);
            (&a.hostname, &a.namespace).cmp(&(&b.hostname, &b.namespace))
        });
        let mut policies: Vec<_> = store.policies().collect();
        policies.sort_by_key(|(key, _)| *key);
        let policies = policies.into_iter().map(|(_, policy)| Arc::clone(policy));

        Self {
            mesh: api::Mesh {
                workloads,
                services,
                policies: policies.collect(),
            },
            network_policies: store
                .network_policies()
                .iter()
                .map(ToString::to_string)
                .collect(),
            staged_services: store
                .staged()
                .map(|(key, endpoints)| {
                    let endpoints = EndpointDump::all(&key.namespace, &key.hostname, endpoints);
                    (key.to_string(), endpoints)
                })
                .collect(),
        }
    }
}

/// By workload uid.
type Endpoints = BTreeMap<Arc<str>, EndpointDump>;

#[derive(Debug)]
struct ServiceWithEndpoints {
    service: Arc<Service>,
    endpoints: Endpoints,
}

/// A workload as an endpoint of one service.
#[derive(Debug, Serialize)]
struct EndpointDump {
    #[serde(flatten)]
    shared: api::Endpoint,
    port: Option<Ports>,
}

impl EndpointDump {
    fn all(namespace: &str, hostname: &str, endpoints: &[Arc<Workload>]) -> Endpoints {
        endpoints
            .iter()
            .map(|workload| {
                let endpoint = Self {
                    shared: api::Endpoint {
                        workload_uid: Arc::clone(&workload.uid),
                        status: health_status(workload.status),
                    },
                    port: workload.ports_for(namespace, hostname).cloned(),
                };
                (Arc::clone(&workload.uid), endpoint)
            })
            .collect()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WorkloadDump<'a> {
    #[serde(flatten)]
    shared: api::Workload<&'a Linkerd>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network_gateway: Option<&'a GatewayAddress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pod_uid: Option<&'a PodUid>,
    #[serde(skip_serializing_if = "str::is_empty")]
    network: &'a str,
    workload_type: WorkloadType,
    #[serde(skip_serializing_if = "str::is_empty")]
    canonical_name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    canonical_revision: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    native_tunnel: bool,
    #[serde(skip_serializing_if = "is_default")]
    udp_tunnel: bool,
    #[serde(skip_serializing_if = "is_default")]
    private_waypoint: bool,
    #[serde(skip_serializing_if = "is_default")]
    draining: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    exclusions: Option<&'a crate::workload::Exclusions>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    service_ranges: &'a [ipnet::IpNet],
    #[serde(skip_serializing_if = "Option::is_none")]
    egress: Option<&'a crate::workload::EgressPolicy>,
    #[serde(skip_serializing_if = "is_default")]
    east_west_gateway: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remote_ingresses: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote_name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    application_tunnel: Option<&'a ApplicationTunnel>,
    cluster_id: &'a str,
    #[serde(skip_serializing_if = "Locality::is_empty")]
    locality: &'a Locality,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    services: Vec<&'a NamespacedHostname>,
    capacity: u32,
}

impl Serialize for Workload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let shared = api::Workload {
            uid: self.uid.to_string(),
            name: (*self.name).to_owned(),
            namespace: self.namespace.to_string(),
            workload_ips: strings(&self.addresses),
            workload_name: self.workload_name.to_string(),
            hostname: self.hostname.to_string(),
            node: self.node.to_string(),
            trust_domain: self.identity.trust_domain().to_owned(),
            service_account: self.identity.service_account().to_owned(),
            protocol: match self.protocol {
                TunnelProtocol::None => api::Protocol::Tcp,
                TunnelProtocol::Hbone => api::Protocol::Hbone,
            },
            network_mode: match self.network_mode {
                NetworkMode::Standard => api::NetworkMode::Standard,
                NetworkMode::HostNetwork => api::NetworkMode::HostNetwork,
            },
            status: health_status(self.status),
            waypoint: self.waypoint.as_deref().map(gateway_address),
            linkerd: self.linkerd.as_deref(),
            authorization_policies: strings(&self.authorization_policies),
        };

        let dump = WorkloadDump {
            shared,
            network_gateway: self.network_gateway.as_deref(),
            pod_uid: self.pod_uid.as_deref(),
            network: &self.network,
            workload_type: self.workload_type,
            canonical_name: &self.canonical_name,
            canonical_revision: &self.canonical_revision,
            native_tunnel: self.native_tunnel,
            udp_tunnel: self.udp_tunnel,
            private_waypoint: self.private_waypoint,
            draining: self.draining,
            exclusions: self.exclusions.as_deref(),
            service_ranges: &self.service_ranges,
            egress: self.egress.as_deref(),
            east_west_gateway: self.east_west_gateway,
            remote_ingresses: strings(&self.remote_ingresses),
            remote_name: self.remote_name.as_deref(),
            application_tunnel: self.application_tunnel.as_ref(),
            cluster_id: &self.cluster_id,
            locality: &self.locality,
            services: self.services.iter().map(|member| &member.service).collect(),
            capacity: self.capacity,
        };
        dump.serialize(serializer)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ServiceDump<'a> {
    #[serde(flatten)]
    shared: api::Service<&'a Endpoints>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    cidr_vips: &'a [NetworkCidr],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    load_balancer_ips: &'a [std::net::IpAddr],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    withdrawn_addresses: &'a [std::net::IpAddr],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    required_tls: &'a [crate::service::RequiredTls],
    ports: &'a Ports,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subject_alt_names: Vec<String>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    weighted_waypoints: &'a [WeightedWaypoint],
    #[serde(skip_serializing_if = "is_default")]
    load_balancer: LoadBalancer,
    #[serde(skip_serializing_if = "Option::is_none")]
    ip_families: Option<IpFamilies>,
    #[serde(skip_serializing_if = "is_default")]
    canonical: bool,
    #[serde(skip_serializing_if = "is_default")]
    exposed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_waypoints: Option<&'a ClusterWaypoints>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member_of: Option<&'a str>,
    visibility: Visibility,
}

impl<'a> ServiceDump<'a> {
    fn new(service: &'a Service, endpoints: Option<&'a Endpoints>) -> Self {
        Self {
            shared: api::Service {
                name: service.name.to_string(),
                namespace: service.namespace.to_string(),
                hostname: service.hostname.to_string(),
                vips: strings(&service.vips),
                waypoint: service.waypoint.as_deref().map(gateway_address),
                endpoints,
            },
            cidr_vips: &service.cidr_vips,
            load_balancer_ips: service.balancer_addresses(),
            withdrawn_addresses: &service.withdrawn_addresses,
            required_tls: &service.required_tls,
            ports: &service.ports,
            subject_alt_names: strings(&service.subject_alt_names),
            weighted_waypoints: &service.weighted_waypoints,
            load_balancer: service.load_balancer.clone(),
            ip_families: Some(service.ip_families).filter(|set| *set != IpFamilies::Automatic),
            canonical: service.canonical,
            exposed: service.exposed,
            cluster_waypoints: service.cluster_waypoints.as_deref(),
            member_of: service.member_of.as_deref(),
            visibility: service.visibility,
        }
    }
}

impl Serialize for Service {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ServiceDump::new(self, None).serialize(serializer)
    }
}

impl Serialize for ServiceWithEndpoints {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ServiceDump::new(&self.service, Some(&self.endpoints)).serialize(serializer)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PolicyDump<'a> {
    #[serde(flatten)]
    shared: api::Policy<&'a [Rule]>,
    #[serde(skip_serializing_if = "is_default")]
    peer_only: bool,
}

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let shared = api::Policy {
            name: self.name.to_string(),
            namespace: self.namespace.to_string(),
            scope: match self.scope {
                PolicyScope::Global => api::PolicyScope::Global,
                PolicyScope::Namespace => api::PolicyScope::Namespace,
                PolicyScope::WorkloadSelector => api::PolicyScope::WorkloadSelector,
            },
            action: match self.action {
                Action::Allow => api::Action::Allow,
                Action::Deny => api::Action::Deny,
            },
            rules: self.rules.as_slice(),
            dry_run: self.enforcement == Enforcement::DryRun,
        };

        let peer_only = self.sources == Sources::Peer;
        PolicyDump { shared, peer_only }.serialize(serializer)
    }
}

impl Serialize for Match {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        put_values(&mut map, "namespaces", &self.namespaces)?;
        put_values(&mut map, "notNamespaces", &self.not_namespaces)?;
        put_values(&mut map, "serviceAccounts", &self.service_accounts)?;
        put_values(&mut map, "notServiceAccounts", &self.not_service_accounts)?;
        put_values(&mut map, "principals", &self.principals)?;
        put_values(&mut map, "notPrincipals", &self.not_principals)?;
        put_values(&mut map, "sourceIps", &self.source_ips)?;
        put_values(&mut map, "notSourceIps", &self.not_source_ips)?;
        put_values(&mut map, "destinationIps", &self.destination_ips)?;
        put_values(&mut map, "notDestinationIps", &self.not_destination_ips)?;
        put_values(&mut map, "destinationPorts", &self.destination_ports)?;
        put_values(&mut map, "notDestinationPorts", &self.not_destination_ports)?;
        if !self.unknown.is_empty() {
            map.serialize_entry("unknown", &self.unknown)?;
        }
        map.end()
    }
}

impl<T: Serialize> Serialize for Values<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(None)?;
        for value in &self.parsed {
            list.serialize_element(value)?;
        }
        for unparsable in &self.unparsable {
            list.serialize_element(unparsable)?;
        }
        list.end()
    }
}

impl Serialize for Unparsable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("Unparsable", &self.0)])
    }
}

impl Serialize for StringMatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Exact(text) => serializer.collect_map([("Exact", text)]),
            Self::Prefix(text) => serializer.collect_map([("Prefix", text)]),
            Self::Suffix(text) => serializer.collect_map([("Suffix", text)]),
            Self::Presence => serializer.collect_map([("Presence", &[(); 0])]),
        }
    }
}

fn put_values<M: SerializeMap, T: Serialize>(
    map: &mut M,
    key: &str,
    values: &Values<T>,
) -> Result<(), M::Error> {
    if values.is_empty() {
        return Ok(());
    }
    map.serialize_entry(key, values)
}

fn health_status(status: HealthStatus) -> api::HealthStatus {
    match status {
        HealthStatus::Healthy => api::HealthStatus::Healthy,
        HealthStatus::Unhealthy => api::HealthStatus::Unhealthy,
    }
}

fn gateway_address(address: &GatewayAddress) -> api::GatewayAddress {
    api::GatewayAddress {
        destination: address.destination.to_string(),
        hbone_mtls_port: address.hbone_mtls_port,
    }
}

fn strings(values: &[impl ToString]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests;
