// SPDX-License-Identifier: Apache-2.0
//! Model of an EndpointSlice.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::discovery::v1 as discovery;

use crate::input::kubernetes::pod::Health;
use crate::object::{Parsed, Problem, label, namespace_of};
use crate::wellknown;

/// Endpoints of a service that do not come from its selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Slice {
    /// The service's name, in the slice's namespace.
    pub service: String,
    /// Name and number of each TCP port.
    pub ports: Vec<(String, u16)>,
    pub udp_ports: Vec<(String, u16)>,
    /// The addresses of all endpoints, if it has UDP ports and Kubernetes does not keep it in step with the pods.
    pub static_udp_addresses: Vec<IpAddr>,
    /// The pods that the slice references. They are published as pod workloads.
    pub pods: Vec<PodRef>,
    /// Endpoints that are known by address only.
    pub endpoints: Vec<Endpoint>,
    /// Read only for Linkerd's sidecars. An address with neither a hint nor a host name is left out.
    pub details: BTreeMap<IpAddr, Details>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Details {
    /// The zones whose clients should use the endpoint.
    pub for_zones: Vec<String>,
    pub hostname: Option<String>,
}

/// A slice's reference to a pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodRef {
    /// Its name, in the slice's namespace.
    pub name: String,
    /// Its UID, so that a later pod with the same name does not match.
    pub uid: String,
}

/// An endpoint that is not a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// Its addresses, at least one.
    pub addresses: Vec<IpAddr>,
    /// Whether it is ready.
    pub health: Health,
}

/// Parses an EndpointSlice. Returns `None` if it has no service label or its address type is FQDN.
pub(crate) fn parse(slice: &discovery::EndpointSlice) -> Option<Parsed<Slice>> {
    let service =
        label(&slice.metadata, wellknown::SERVICE_NAME).filter(|name| !name.is_empty())?;
    if slice.address_type == "FQDN" {
        return None;
    }
    let mut problems = Vec::new();
    let mut pods = Vec::new();
    let mut endpoints: Vec<Endpoint> = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    let namespace = namespace_of(&slice.metadata);
    for (position, endpoint) in slice.endpoints.iter().enumerate() {
        let target = endpoint.target_ref.as_ref();
        // Any other reference does not identify a local pod. Like kube-proxy, the mesh then uses the address.
        if let Some(target) = target
            && target.kind.as_deref() == Some("Pod")
            && target
                .namespace
                .as_deref()
                .is_none_or(|other| other == namespace)
            && let (Some(name), Some(uid)) = (&target.name, &target.uid)
        {
            pods.push(PodRef {
                name: name.clone(),
                uid: uid.clone(),
            });
            continue;
        }
        let parsed: Result<Vec<IpAddr>, _> = endpoint.addresses.iter().map(|a| a.parse()).collect();
        let Ok(addresses) = parsed else {
            problems.push(Problem::new(
                format!("endpoints[{position}].addresses"),
                "not all of them are IP addresses; the endpoint is left out",
            ));
            continue;
        };
        let Some(first) = addresses.first() else {
            continue;
        };
        if !seen.insert(*first) {
            continue;
        }
        let ready = endpoint
            .conditions
            .as_ref()
            .and_then(|c| c.ready)
            .unwrap_or(true);
        let health = if ready {
            Health::Ready
        } else {
            Health::NotReady
        };
        endpoints.push(Endpoint { addresses, health });
    }
    let value = Slice {
        service: service.to_owned(),
        ports: ports(slice, "TCP"),
        udp_ports: ports(slice, "UDP"),
        static_udp_addresses: static_udp_addresses(slice),
        pods,
        endpoints,
        details: BTreeMap::new(),
    };
    Some(Parsed { value, problems })
}

fn static_udp_addresses(slice: &discovery::EndpointSlice) -> Vec<IpAddr> {
    let manager = label(&slice.metadata, "endpointslice.kubernetes.io/managed-by");
    if manager == Some("endpointslice-controller.k8s.io") || ports(slice, "UDP").is_empty() {
        return Vec::new();
    }
    let addresses = slice
        .endpoints
        .iter()
        .flat_map(|endpoint| &endpoint.addresses);
    addresses
        .filter_map(|address| address.parse().ok())
        .collect()
}

pub(crate) fn details(slice: &discovery::EndpointSlice) -> BTreeMap<IpAddr, Details> {
    let all = slice.endpoints.iter().filter_map(|endpoint| {
        let zones = endpoint
            .hints
            .iter()
            .flat_map(|hints| hints.for_zones.iter().flatten());
        let details = Details {
            for_zones: zones.map(|zone| zone.name.clone()).collect(),
            hostname: endpoint.hostname.clone(),
        };
        Some((endpoint.addresses.first()?.parse().ok()?, details))
    });
    all.filter(|(_, details)| *details != Details::default())
        .collect()
}

fn ports(slice: &discovery::EndpointSlice, protocol: &str) -> Vec<(String, u16)> {
    let ports = slice.ports.iter().flatten();
    ports
        .filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol)
        .filter_map(|port| {
            let number = u16::try_from(port.port?).ok()?;
            Some((port.name.clone().unwrap_or_default(), number))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reference_without_uid_or_to_another_namespace_uses_its_address() {
        let slice = serde_json::from_value(json!({
            "metadata": {"namespace": "shop", "labels": {wellknown::SERVICE_NAME: "web"}},
            "addressType": "IPv4",
            "endpoints": [
                {"addresses": ["10.0.0.1"], "targetRef": {"kind": "Pod", "name": "a", "uid": "1"}},
                {"addresses": ["10.0.0.2"], "targetRef": {"kind": "Pod", "name": "b"}},
                {"addresses": ["10.0.0.3"], "targetRef": {"kind": "Pod", "name": "c", "uid": "3", "namespace": "other"}},
            ],
        }));
        let parsed = parse(&slice.expect("a slice")).expect("of a service").value;
        assert_eq!(parsed.pods.len(), 1);
        let addresses = parsed
            .endpoints
            .iter()
            .map(|endpoint| endpoint.addresses[0].to_string());
        assert_eq!(addresses.collect::<Vec<_>>(), ["10.0.0.2", "10.0.0.3"]);
    }
}
