// SPDX-License-Identifier: Apache-2.0
//! Finds the Service or pod behind a NodePort, a hostPort, or a Service's external address. No proxy knows these.

use std::net::SocketAddr;

use admin_api::explain::Protocol;
use kinds::{Document, Kind};
use serde::Deserialize;

use crate::client::objects;
use crate::client::proxies::Proxies;
use crate::json::parse_leniently;
use crate::kubernetes::Object;

/// Where the node sends a connection.
#[derive(Debug, PartialEq)]
pub(super) struct Exposed {
    /// As in `the NodePort of Service shop/web`.
    pub(super) by: String,
    /// As ztunnel takes it for a destination.
    pub(super) host: String,
    pub(super) port: u16,
}

/// The fields of a Service, a Pod and a Node.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    ports: Vec<Port>,
    #[serde(rename = "externalIPs")]
    external_ips: Vec<String>,
    containers: Vec<Self>,
    host_network: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    #[serde(alias = "containerPort")]
    port: u16,
    #[serde(alias = "hostPort")]
    node_port: u16,
    protocol: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    addresses: Vec<Address>,
    load_balancer: LoadBalancer,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Vec<Address>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(alias = "address")]
    ip: String,
}

/// What the user may not read is left out.
pub(super) fn find(
    proxies: &Proxies,
    address: SocketAddr,
    protocol: Option<Protocol>,
) -> Option<Exposed> {
    if !proxies.uses_cluster() {
        return None;
    }
    let list = |kind| objects::of_kind(&proxies.ztunnels.cluster, kind, None).unwrap_or_default();
    let target = Target {
        address,
        protocol: if protocol == Some(Protocol::Udp) {
            "UDP"
        } else {
            "TCP"
        },
    };

    let nodes = list(Kind::Node);
    let node = nodes.iter().find(|node| target.is_node(node));
    let of_service = |service| target.at_service(service, node);
    list(Kind::Service).iter().find_map(of_service).or_else(|| {
        let node = node?;
        list(Kind::Pod)
            .iter()
            .find_map(|pod| target.at_pod(pod, node))
    })
}

struct Target {
    address: SocketAddr,
    protocol: &'static str,
}

impl Target {
    fn has_ip(&self, text: &str) -> bool {
        text.parse() == Ok(self.address.ip())
    }

    fn is_node(&self, node: &Document) -> bool {
        let Object::<Spec, Status> { status, .. } = parse_leniently(&node.value);
        status
            .addresses
            .iter()
            .any(|address| self.has_ip(&address.ip))
    }

    /// The port of the Service or pod that has the target's number in the field `number`.
    fn port<'p>(
        &self,
        ports: impl IntoIterator<Item = &'p Port>,
        number: fn(&Port) -> u16,
    ) -> Option<u16> {
        let is_called = |port: &&Port| {
            number(port) == self.address.port()
                && port.protocol.as_deref().unwrap_or("TCP") == self.protocol
        };
        Some(ports.into_iter().find(is_called)?.port)
    }

    /// `node` has the target's address.
    fn at_service(&self, service: &Document, node: Option<&Document>) -> Option<Exposed> {
        let Object::<Spec, Status> { spec, status, .. } = parse_leniently(&service.value);
        let balancers = status
            .load_balancer
            .ingress
            .iter()
            .map(|address| &address.ip);
        let is_external = spec
            .external_ips
            .iter()
            .chain(balancers)
            .any(|ip| self.has_ip(ip));

        let (what, port) = match self
            .port(&spec.ports, |port| port.port)
            .filter(|_| is_external)
        {
            Some(port) => ("an external address", port),
            None => (
                "the NodePort",
                node.and(self.port(&spec.ports, |port| port.node_port))?,
            ),
        };
        Some(Exposed {
            by: format!(
                "{what} of Service {}/{}",
                service.namespace(),
                service.name()
            ),
            host: format!("{}.{}", service.name(), service.namespace()),
            port,
        })
    }

    fn at_pod(&self, pod: &Document, node: &Document) -> Option<Exposed> {
        let Object::<Spec> { spec, .. } = parse_leniently(&pod.value);
        let has_ended = matches!(pod.text("/status/phase"), "Succeeded" | "Failed");
        if pod.text("/spec/nodeName") != node.name() || spec.host_network || has_ended {
            return None;
        }

        let host = format!("{}/{}", pod.namespace(), pod.name());
        Some(Exposed {
            port: self.port(
                spec.containers
                    .iter()
                    .flat_map(|container| &container.ports),
                |port| port.node_port,
            )?,
            by: format!("the hostPort of the pod {host}"),
            host,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn target(address: &str) -> Target {
        Target {
            address: address.parse().unwrap(),
            protocol: "TCP",
        }
    }

    #[test]
    fn a_service_is_found_by_its_node_port_only_at_a_node() {
        let ports = json!([{"port": 53, "nodePort": 30080, "protocol": "UDP"}, {"port": 80, "nodePort": 30080}]);
        let service =
            Document::from(json!({"spec": {"ports": ports, "externalIPs": ["192.0.2.9"]}}));
        let node = Document::from(json!({}));
        for (address, node, expected) in [
            ("192.0.2.1:30080", Some(&node), Some(80)),
            ("192.0.2.1:80", Some(&node), None),
            ("192.0.2.2:30080", None, None),
            ("192.0.2.9:80", None, Some(80)),
        ] {
            let found = target(address).at_service(&service, node);
            assert_eq!(found.map(|exposed| exposed.port), expected, "{address}");
        }
    }

    #[test]
    fn a_host_port_counts_only_on_the_pods_node() {
        let pod = Document::from(
            json!({"spec": {"nodeName": "a", "containers": [{"ports": [{"containerPort": 8080, "hostPort": 80}]}]}}),
        );
        for (node, expected) in [("a", Some(8080)), ("b", None)] {
            let found =
                target("192.0.2.1:80").at_pod(&pod, &json!({"metadata": {"name": node}}).into());
            assert_eq!(found.map(|exposed| exposed.port), expected, "{node}");
        }
    }
}
