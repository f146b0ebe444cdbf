// SPDX-License-Identifier: Apache-2.0
//! The fields of Service and EndpointSlice that address management reads, and status conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Family;
use crate::resource::Metadata;

/// A Kubernetes Service.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Service {
    pub metadata: Metadata,
    pub spec: ServiceSpec,
    pub status: ServiceStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    #[serde(rename = "type")]
    pub kind: String,
    pub load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP")]
    pub load_balancer_ip: String,
    #[serde(rename = "externalIPs")]
    pub external_ips: Vec<String>,
    pub external_traffic_policy: String,
    pub ip_family_policy: String,
    pub ip_families: Vec<String>,
    pub ports: Vec<ServicePort>,
    pub selector: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ServicePort {
    pub port: u16,
    pub protocol: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceStatus {
    pub load_balancer: LoadBalancerStatus,
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancerStatus {
    pub ingress: Vec<Ingress>,
}

/// An entry of `status.loadBalancer.ingress`. `ip` is empty in an entry that has only a host name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ingress {
    pub ip: String,
}

impl FromIterator<IpAddr> for LoadBalancerStatus {
    fn from_iter<T: IntoIterator<Item = IpAddr>>(addresses: T) -> Self {
        let entry = |ip: IpAddr| Ingress { ip: ip.to_string() };
        Self {
            ingress: addresses.into_iter().map(entry).collect(),
        }
    }
}

impl Service {
    pub fn is_load_balancer(&self) -> bool {
        self.spec.kind == "LoadBalancer"
    }

    /// Whether a node forwards external traffic only to its own endpoints.
    pub fn is_local(&self) -> bool {
        self.spec.external_traffic_policy == "Local"
    }

    /// The addresses in the status.
    pub fn ingress_ips(&self) -> impl Iterator<Item = IpAddr> {
        let entries = self.status.load_balancer.ingress.iter();
        entries.filter_map(|entry| parse_address(&entry.ip))
    }

    /// `spec.externalIPs`.
    pub fn external_ips(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.spec.external_ips.iter();
        listed.filter_map(|text| parse_address(text))
    }

    /// `spec.ipFamilies`, the primary one first.
    pub fn families(&self) -> impl Iterator<Item = Family> {
        let names = self.spec.ip_families.iter();
        names.filter_map(|name| match name.as_str() {
            "IPv4" => Some(Family::Ipv4),
            "IPv6" => Some(Family::Ipv6),
            _ => None,
        })
    }

    /// What a `serviceSelector` matches: the labels, and two more with the Service's name and namespace.
    pub fn selector_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.metadata.labels.clone();
        let Metadata {
            name, namespace, ..
        } = &self.metadata;
        labels.insert("io.kubernetes.service.name".into(), name.clone());
        labels.insert("io.kubernetes.service.namespace".into(), namespace.clone());
        labels
    }
}

/// Parses an address. An IPv4-mapped IPv6 address is the IPv4 address, so that no address has two forms.
pub(crate) fn parse_address(text: &str) -> Option<IpAddr> {
    text.trim().parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

/// The nodes of an EndpointSlice's ready endpoints. It is deserialized from the EndpointSlice.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(from = "EndpointSlice")]
pub struct ReadyEndpoints {
    pub namespace: String,
    pub service: String,
    pub nodes: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointSlice {
    metadata: Metadata,
    /// The API server writes `null` for an empty list.
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoint {
    node_name: Option<String>,
    conditions: EndpointConditions,
}

#[derive(Default, Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
}

impl From<EndpointSlice> for ReadyEndpoints {
    fn from(mut slice: EndpointSlice) -> Self {
        let service = slice.metadata.labels.remove("kubernetes.io/service-name");
        let endpoints = slice.endpoints.into_iter().flatten();
        let ready = endpoints.filter(|endpoint| endpoint.conditions.ready != Some(false));
        Self {
            namespace: slice.metadata.namespace,
            service: service.unwrap_or_default(),
            nodes: ready.filter_map(|endpoint| endpoint.node_name).collect(),
        }
    }
}

/// The nodes that have a ready endpoint, by Service.
#[derive(Debug, Default)]
pub struct EndpointNodes<'a>(BTreeSet<(&'a str, &'a str, &'a str)>);

impl<'a> FromIterator<&'a ReadyEndpoints> for EndpointNodes<'a> {
    fn from_iter<T: IntoIterator<Item = &'a ReadyEndpoints>>(slices: T) -> Self {
        let entries = slices.into_iter().flat_map(|slice| {
            let nodes = slice.nodes.iter();
            nodes.map(|node| (&*slice.namespace, &*slice.service, &**node))
        });
        Self(entries.collect())
    }
}

impl EndpointNodes<'_> {
    /// Whether the Service's `externalTrafficPolicy` lets this node receive its external traffic.
    pub fn can_serve(&self, service: &Service, node: &str) -> bool {
        let metadata = &service.metadata;
        let entry = (&*metadata.namespace, &*metadata.name, node);
        !service.is_local() || self.0.contains(&entry)
    }
}

/// A status condition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    pub observed_generation: i64,
    pub last_transition_time: String,
    pub reason: String,
    pub message: String,
}

/// A status that has only conditions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConditionStatus {
    pub conditions: Vec<Condition>,
}

impl Condition {
    /// The API server rejects a longer message.
    const MAX_MESSAGE_BYTES: usize = 32_768;

    pub fn new(kind: &str, status: &str, reason: &str, message: &str) -> Self {
        let end = message.floor_char_boundary(Self::MAX_MESSAGE_BYTES);
        Self {
            kind: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message[..end].to_owned(),
            ..Self::default()
        }
    }

    /// The condition of this type.
    pub fn find<'a>(conditions: &'a [Self], kind: &str) -> Option<&'a Self> {
        conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Adds this condition to those of `object`, or replaces the one of its type. The transition time becomes `now`
    /// (RFC 3339) only if the status changes.
    pub fn set(mut self, conditions: &mut Vec<Self>, object: &Metadata, now: &str) {
        self.observed_generation = object.generation;
        let old = conditions.iter_mut().find(|old| old.kind == self.kind);
        self.last_transition_time = match &old {
            Some(old) if old.status == self.status => old.last_transition_time.clone(),
            _ => now.to_owned(),
        };
        match old {
            Some(old) => *old = self,
            None => conditions.push(self),
        }
    }
}
