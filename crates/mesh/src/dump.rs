// SPDX-License-Identifier: Apache-2.0
//! Config dump: serializes the store as the JSON that `istioctl ztunnel-config` reads.
//!
//! Most fields with default values are omitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

use crate::address::Ports;
use crate::policy::{Enforcement, Match, Policy, Sources, StringMatch, Unparsable, Values};
use crate::service::{IpFamilies, LoadBalancer, Service};
use crate::store::Store;
use crate::workload::{HealthStatus, Workload};

/// The store's part of the config dump, to be flattened into the full document. It borrows nothing, so
/// it can be serialized after the store's lock is released.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Dump {
    /// Ordered by uid.
    pub workloads: Vec<Arc<Workload>>,
    /// Ordered by host name.
    pub services: Vec<ServiceDump>,
    /// Ordered by key.
    pub policies: Vec<Arc<Policy>>,
    /// Endpoints whose service has not been received, by service key.
    pub staged_services: BTreeMap<String, BTreeMap<Arc<str>, EndpointDump>>,
}

impl Dump {
    /// Builds the dump of a store.
    pub fn new(store: &Store) -> Self {
        let mut workloads: Vec<_> = store.workloads().cloned().collect();
        workloads.sort_by(|a, b| a.uid.cmp(&b.uid));
        let mut services: Vec<_> = store
            .services()
            .map(|(service, endpoints)| ServiceDump {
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
        Self {
            workloads,
            services,
            policies: policies
                .into_iter()
                .map(|(_, policy)| Arc::clone(policy))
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

/// A service with its endpoints.
#[derive(Debug, Serialize)]
pub struct ServiceDump {
    #[serde(flatten)]
    service: Arc<Service>,
    endpoints: BTreeMap<Arc<str>, EndpointDump>,
}

/// A workload as an endpoint of one service.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointDump {
    workload_uid: Arc<str>,
    port: Option<Ports>,
    status: HealthStatus,
}

impl EndpointDump {
    fn all(
        namespace: &str,
        hostname: &str,
        endpoints: &[Arc<Workload>],
    ) -> BTreeMap<Arc<str>, Self> {
        endpoints
            .iter()
            .map(|workload| {
                let endpoint = Self {
                    workload_uid: Arc::clone(&workload.uid),
                    port: workload.ports_for(namespace, hostname).cloned(),
                    status: workload.status,
                };
                (Arc::clone(&workload.uid), endpoint)
            })
            .collect()
    }
}

impl Serialize for Workload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = ObjectWriter::new(serializer)?;
        map.put("workloadIps", &*self.addresses)?;
        map.put_some("waypoint", self.waypoint.as_ref())?;
        map.put_some("networkGateway", self.network_gateway.as_ref())?;
        map.put("protocol", &self.protocol)?;
        map.put("networkMode", &self.network_mode)?;
        map.put_str("uid", &self.uid)?;
        map.put_some("podUid", self.pod_uid.as_deref())?;
        map.put("name", &*self.name)?;
        map.put("namespace", &self.namespace)?;
        map.put_str("trustDomain", self.identity.trust_domain())?;
        map.put_str("serviceAccount", self.identity.service_account())?;
        map.put_str("network", &self.network)?;
        map.put_str("workloadName", &self.workload_name)?;
        map.put("workloadType", &self.workload_type)?;
        map.put_str("canonicalName", &self.canonical_name)?;
        map.put_str("canonicalRevision", &self.canonical_revision)?;
        map.put_str("hostname", &self.hostname)?;
        map.put_str("node", &self.node)?;
        map.put_if(self.native_tunnel, "nativeTunnel", true)?;
        map.put_if(self.east_west_gateway, "eastWestGateway", true)?;
        map.put_some("linkerd", self.linkerd.as_ref())?;
        map.put_some("applicationTunnel", self.application_tunnel.as_ref())?;
        map.put_list("authorizationPolicies", &self.authorization_policies)?;
        map.put("status", &self.status)?;
        map.put("clusterId", &self.cluster_id)?;
        map.put_if(!self.locality.is_empty(), "locality", &self.locality)?;
        let services: Vec<_> = self.services.iter().map(|m| &m.service).collect();
        map.put_list("services", &services)?;
        map.put("capacity", &self.capacity)?;
        map.end()
    }
}

impl Serialize for Service {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = ObjectWriter::new(serializer)?;
        map.put("name", &self.name)?;
        map.put("namespace", &self.namespace)?;
        map.put("hostname", &self.hostname)?;
        map.put("vips", &self.vips)?;
        map.put_list("cidrVips", &self.cidr_vips)?;
        map.put("ports", &self.ports)?;
        map.put_list("subjectAltNames", &self.subject_alt_names)?;
        map.put_some("waypoint", self.waypoint.as_ref())?;
        map.put_list("weightedWaypoints", &self.weighted_waypoints)?;
        let balancer = &self.load_balancer;
        let is_default = *balancer == LoadBalancer::default();
        map.put_if(!is_default, "loadBalancer", balancer)?;
        let families = &self.ip_families;
        map.put_if(*families != IpFamilies::Automatic, "ipFamilies", families)?;
        map.put_if(self.canonical, "canonical", true)?;
        map.put_if(self.exposed, "exposed", true)?;
        map.put("visibility", &self.visibility)?;
        map.end()
    }
}

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = ObjectWriter::new(serializer)?;
        map.put("name", &self.name)?;
        map.put("namespace", &self.namespace)?;
        map.put("scope", &self.scope)?;
        map.put("action", &self.action)?;
        map.put("rules", &self.rules)?;
        map.put("dryRun", &(self.enforcement == Enforcement::DryRun))?;
        map.put_if(self.sources == Sources::Peer, "peerOnly", true)?;
        map.end()
    }
}

impl Serialize for Match {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = ObjectWriter::new(serializer)?;
        map.put_values("namespaces", &self.namespaces)?;
        map.put_values("notNamespaces", &self.not_namespaces)?;
        map.put_values("serviceAccounts", &self.service_accounts)?;
        map.put_values("notServiceAccounts", &self.not_service_accounts)?;
        map.put_values("principals", &self.principals)?;
        map.put_values("notPrincipals", &self.not_principals)?;
        map.put_values("sourceIps", &self.source_ips)?;
        map.put_values("notSourceIps", &self.not_source_ips)?;
        map.put_values("destinationIps", &self.destination_ips)?;
        map.put_values("notDestinationIps", &self.not_destination_ips)?;
        map.put_values("destinationPorts", &self.destination_ports)?;
        map.put_values("notDestinationPorts", &self.not_destination_ports)?;
        map.put_list("unknown", &self.unknown)?;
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

/// Writes a JSON object key by key, with helpers that omit empty values.
struct ObjectWriter<S: Serializer>(S::SerializeMap);

impl<S: Serializer> ObjectWriter<S> {
    fn new(serializer: S) -> Result<Self, S::Error> {
        serializer.serialize_map(None).map(Self)
    }

    fn put<T: Serialize + ?Sized>(&mut self, key: &str, value: &T) -> Result<(), S::Error> {
        self.0.serialize_entry(key, value)
    }

    fn put_if<T: Serialize>(&mut self, is_set: bool, key: &str, value: T) -> Result<(), S::Error> {
        if is_set {
            self.put(key, &value)
        } else {
            Ok(())
        }
    }

    fn put_str(&mut self, key: &str, text: &str) -> Result<(), S::Error> {
        self.put_if(!text.is_empty(), key, text)
    }

    fn put_some<T: Serialize>(&mut self, key: &str, value: Option<&T>) -> Result<(), S::Error> {
        self.put_if(value.is_some(), key, value)
    }

    fn put_list<T: Serialize>(&mut self, key: &str, list: &[T]) -> Result<(), S::Error> {
        self.put_if(!list.is_empty(), key, list)
    }

    fn put_values<T: Serialize>(&mut self, key: &str, values: &Values<T>) -> Result<(), S::Error> {
        self.put_if(!values.is_empty(), key, values)
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

#[cfg(test)]
mod tests;
