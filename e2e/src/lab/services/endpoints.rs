// SPDX-License-Identifier: Apache-2.0
//! The ready endpoints of Services, as DNS records and as routes. No I/O.
//!
//! A Service with a selector gets its endpoints from pods, and any other from its EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use cluster::Object;
use cluster::k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use cluster::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::{EndpointSlice, Pod};

use super::load_balancer;
use crate::topology::{Node, TRUST_DOMAIN};
use crate::workloads::dns::cluster::{Record, Records};

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The backends of each address of a Service, by IP protocol number. No set is empty.
pub(super) type Routes = BTreeMap<(u8, SocketAddr), BTreeSet<SocketAddr>>;

#[derive(Debug, Default)]
pub(super) struct ServicePlan {
    pub(super) records: Records,
    pub(super) routes: Routes,
    /// The part of `routes` that is for load balancer addresses.
    pub(super) external_routes: Routes,
    /// The keys of `external_routes` with `externalTrafficPolicy: Local`.
    local_only: BTreeSet<(u8, SocketAddr)>,
    /// The node of each pod address.
    nodes: BTreeMap<IpAddr, String>,
    node_ports: Vec<PortOfNode>,
    host_ports: Vec<PortOfNode>,
}

/// A port of a node's own address, with one of its backends.
#[derive(Debug, Clone, Copy)]
struct PortOfNode {
    protocol: u8,
    port: u16,
    backend: SocketAddr,
}

impl PortOfNode {
    /// Returns the key of its route.
    fn add_to(self, node: Node, routes: &mut Routes) -> (u8, SocketAddr) {
        let [v4, v6] = node.uplink().both();
        let ip = if self.backend.is_ipv4() { v4 } else { v6 };
        let key = (self.protocol, SocketAddr::new(ip, self.port));
        routes.entry(key).or_default().insert(self.backend);
        key
    }
}

/// What one node does with connections to Services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeRoutes {
    pub(super) routes: Routes,
    /// The keys of `routes` whose connections get the node's address as their source.
    pub(super) masqueraded: BTreeSet<(u8, SocketAddr)>,
}

struct Endpoint {
    addresses: Vec<IpAddr>,
    hostname: Option<String>,
    /// It gets connections only while the Service has no other endpoint, and has no DNS record.
    is_terminating: bool,
    /// The target of each of the Service's ports, in their order.
    ports: Vec<Option<u16>>,
}

impl ServicePlan {
    pub(super) fn from_objects<'a>(objects: impl Iterator<Item = &'a Object>) -> Self {
        let mut namespaces: BTreeMap<&str, Vec<&Object>> = BTreeMap::new();
        for object in objects {
            namespaces
                .entry(object.namespace())
                .or_default()
                .push(object);
        }
        let mut plan = Self::default();
        let mut external = BTreeSet::new();
        for (namespace, objects) in &namespaces {
            for object in objects {
                if let Object::Service(service) = object
                    && let Some(spec) = &service.spec
                {
                    let host = format!("{}.{namespace}.svc.{TRUST_DOMAIN}.", object.name());
                    let listed = spec.external_ips.iter().flatten();
                    let ingress: Vec<IpAddr> = load_balancer::addresses(service)
                        .chain(listed.filter_map(|ip| ip.parse().ok()))
                        .collect();
                    plan.add(
                        &host,
                        spec,
                        &ingress,
                        &endpoints(object.name(), spec, objects),
                    );
                    external.extend(ingress);
                }
                if let Object::Pod(pod) = object {
                    plan.nodes.extend(placements(pod));
                    plan.host_ports.extend(host_ports(pod));
                }
            }
        }
        plan.external_routes = plan.routes.clone();
        plan.external_routes
            .retain(|(_, address), _| external.contains(&address.ip()));
        plan
    }

    /// The routes of a node that receives connections to load balancer addresses itself. Like kube-proxy, it either
    /// masquerades them, so that replies from another node return through it, or uses only its own pods.
    pub(super) fn for_announcing_node(&self, node: &str) -> NodeRoutes {
        let mut routes = self.routes.clone();
        routes.retain(|key, backends| {
            if self.local_only.contains(key) {
                backends.retain(|backend| self.nodes.get(&backend.ip()).is_some_and(|n| n == node));
            }
            !backends.is_empty()
        });
        let external = self.external_routes.keys().copied();
        let masqueraded = external.filter(|key| !self.local_only.contains(key));
        NodeRoutes {
            routes,
            masqueraded: masqueraded.collect(),
        }
    }

    /// The routes of a node whose CNI plugin maps no ports.
    pub(super) fn with_host_ports(&self, node: Node) -> NodeRoutes {
        let mut routes = self.routes.clone();
        for port in &self.host_ports {
            if self.nodes[&port.backend.ip()] == node.name() {
                port.add_to(node, &mut routes);
            }
        }
        NodeRoutes {
            routes,
            ..NodeRoutes::default()
        }
    }

    /// As with `externalTrafficPolicy: Cluster`, they lead to all backends and are masqueraded.
    pub(super) fn add_node_ports(&self, node: Node, to: &mut NodeRoutes) {
        for port in &self.node_ports {
            to.masqueraded.insert(port.add_to(node, &mut to.routes));
        }
    }

    fn add(&mut self, host: &str, spec: &ServiceSpec, ingress: &[IpAddr], endpoints: &[Endpoint]) {
        if spec.type_.as_deref() == Some("ExternalName") {
            return self.record(host, spec.external_name.clone().map(Record::Alias));
        }
        let listed = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
        let vips: BTreeSet<IpAddr> = listed.filter_map(|ip| ip.parse().ok()).collect();
        let is_any_ready = endpoints.iter().any(|endpoint| !endpoint.is_terminating);
        let is_headless = spec.cluster_ip.as_deref() == Some("None");
        self.record(host, vips.iter().copied().map(Record::Address));
        for (index, port) in spec.ports.iter().flatten().enumerate() {
            let Ok(number) = u16::try_from(port.port) else {
                continue;
            };
            if !is_headless {
                self.record_port(host, port, number, host);
            }
            let protocol = protocol_number(port.protocol.as_deref());
            let node_port = port.node_port.and_then(|it| u16::try_from(it).ok());
            if spec.external_traffic_policy.as_deref() == Some("Local") {
                let key = |ip: &IpAddr| (protocol, SocketAddr::new(*ip, number));
                self.local_only.extend(ingress.iter().map(key));
            }
            for endpoint in endpoints {
                if endpoint.is_terminating && is_any_ready {
                    continue;
                }
                let Some(target) = endpoint.ports[index] else {
                    continue;
                };
                for address in &endpoint.addresses {
                    self.node_ports.extend(node_port.map(|port| PortOfNode {
                        protocol,
                        port,
                        backend: SocketAddr::new(*address, target),
                    }));
                    for vip in vips
                        .iter()
                        .chain(ingress)
                        .filter(|vip| vip.is_ipv4() == address.is_ipv4())
                    {
                        let backends = self.routes.entry((protocol, SocketAddr::new(*vip, number)));
                        backends
                            .or_default()
                            .insert(SocketAddr::new(*address, target));
                    }
                }
            }
        }
        for endpoint in endpoints
            .iter()
            .filter(|endpoint| is_headless && !endpoint.is_terminating)
        {
            for address in endpoint
                .addresses
                .iter()
                .filter(|ip| has_family(spec, **ip))
            {
                let dashed = || address.to_string().replace(['.', ':'], "-");
                let name = format!(
                    "{}.{host}",
                    endpoint.hostname.clone().unwrap_or_else(dashed)
                );
                self.record(host, [Record::Address(*address)]);
                self.record(&name, [Record::Address(*address)]);
                for (port, target) in spec.ports.iter().flatten().zip(&endpoint.ports) {
                    if let Some(target) = target {
                        self.record_port(host, port, *target, &name);
                    }
                }
            }
        }
    }

    fn record(&mut self, name: &str, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.records
                .entry(name.to_owned())
                .or_default()
                .insert(record);
        }
    }

    /// The SRV record of a named port.
    fn record_port(&mut self, host: &str, port: &ServicePort, number: u16, target: &str) {
        if let Some(name) = &port.name {
            let protocol = port.protocol.as_deref().unwrap_or("tcp").to_lowercase();
            let record = Record::Port(number, target.to_owned());
            self.record(&format!("_{name}._{protocol}.{host}"), [record]);
        }
    }
}

/// Each address of a pod, with its node.
fn placements(pod: &Pod) -> impl Iterator<Item = (IpAddr, String)> {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
    let addresses = pod
        .status
        .iter()
        .flat_map(|status| status.pod_ips.iter().flatten());
    addresses.filter_map(move |pod_ip| Some((pod_ip.ip.parse().ok()?, node?.clone())))
}

fn host_ports(pod: &Pod) -> impl Iterator<Item = PortOfNode> {
    let spec = pod.spec.iter().filter(|it| it.host_network != Some(true));
    let containers = spec.flat_map(|spec| &spec.containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.flat_map(move |port| {
        placements(pod).filter_map(move |(ip, _)| {
            Some(PortOfNode {
                protocol: protocol_number(port.protocol.as_deref()),
                port: port.host_port?.try_into().ok()?,
                backend: SocketAddr::new(ip, port.container_port.try_into().ok()?),
            })
        })
    })
}

fn protocol_number(name: Option<&str>) -> u8 {
    match name {
        Some("UDP") => 17,
        Some("SCTP") => 132,
        _ => 6,
    }
}

fn has_family(spec: &ServiceSpec, address: IpAddr) -> bool {
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let is_dual = spec
        .ip_family_policy
        .as_deref()
        .is_some_and(|policy| policy.ends_with("DualStack"));
    let listed = spec.ip_families.as_ref();
    is_dual
        || listed.map_or(address.is_ipv4(), |families| {
            families.iter().any(|name| name == family)
        })
}

fn endpoints(service: &str, spec: &ServiceSpec, objects: &[&Object]) -> Vec<Endpoint> {
    let selector = spec.selector.as_ref().filter(|labels| !labels.is_empty());
    let mut found = Vec::new();
    for object in objects {
        let has = |name: &str, value: &str| {
            object
                .labels()
                .get(name)
                .is_some_and(|actual| actual == value)
        };
        match (object, selector) {
            (Object::Pod(pod), Some(selector))
                if selector.iter().all(|(name, value)| has(name, value)) =>
            {
                found.extend(from_pod(service, spec, pod));
            }
            (Object::EndpointSlice(slice), None) if has(SERVICE_NAME, service) => {
                found.extend(from_slice(spec, slice));
            }
            _ => {}
        }
    }
    found
}

fn from_pod(service: &str, spec: &ServiceSpec, pod: &Pod) -> Option<Endpoint> {
    let (pod_spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let mut conditions = status.conditions.iter().flatten();
    let is_ready =
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
    let publishes_all = spec.publish_not_ready_addresses == Some(true);
    if !is_ready && !publishes_all {
        return None;
    }
    let target = |port: &ServicePort| {
        let number = match &port.target_port {
            Some(IntOrString::String(name)) => {
                let mut declared = pod_spec
                    .containers
                    .iter()
                    .flat_map(|container| container.ports.iter().flatten());
                declared
                    .find(|port| port.name.as_ref() == Some(name))?
                    .container_port
            }
            Some(IntOrString::Int(number @ 1..)) => *number,
            _ => port.port,
        };
        u16::try_from(number).ok()
    };
    let addresses = status.pod_ips.iter().flatten();
    Some(Endpoint {
        is_terminating: pod.metadata.deletion_timestamp.is_some() && !publishes_all,
        addresses: addresses
            .filter_map(|pod_ip| pod_ip.ip.parse().ok())
            .collect(),
        hostname: pod_spec
            .hostname
            .clone()
            .filter(|_| pod_spec.subdomain.as_deref() == Some(service)),
        ports: spec.ports.iter().flatten().map(target).collect(),
    })
}

fn from_slice(spec: &ServiceSpec, slice: &EndpointSlice) -> Vec<Endpoint> {
    let target = |port: &ServicePort| {
        let name = port.name.as_deref().unwrap_or_default();
        let mut listed = slice.ports.iter().flatten();
        let found = listed.find(|port| port.name.as_deref().unwrap_or_default() == name)?;
        u16::try_from(found.port?).ok()
    };
    let ready = slice.endpoints.iter().filter(|endpoint| {
        endpoint
            .conditions
            .as_ref()
            .and_then(|conditions| conditions.ready)
            != Some(false)
    });
    ready
        .map(|endpoint| Endpoint {
            addresses: endpoint
                .addresses
                .iter()
                .filter_map(|ip| ip.parse().ok())
                .collect(),
            hostname: endpoint.hostname.clone(),
            is_terminating: false,
            ports: spec.ports.iter().flatten().map(target).collect(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use cluster::Documents;

    use super::*;

    const BACKENDS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: db-0, labels: {app: db}}
spec: {nodeName: a, hostname: db-0, subdomain: db, containers: [{name: db, ports: [{name: sql, containerPort: 5432}]}]}
status: {podIPs: [{ip: 10.1.0.1}, {ip: 'fd00::1'}], conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: starting, labels: {app: db}}
spec: {containers: [{name: db}]}
status: {podIPs: [{ip: 10.1.0.2}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: db, labels: {kubernetes.io/service-name: db}}
addressType: IPv4
ports: [{port: 53}]
endpoints: [{addresses: [10.2.0.1]}, {addresses: [10.2.0.2], conditions: {ready: false}}]
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: ";

    #[test]
    fn a_service_gets_records_and_routes_for_its_ready_endpoints() {
        for (spec, records, routes) in [
            (
                "{clusterIP: 10.96.0.1, selector: {app: db}, ports: [{name: a, port: 1, targetPort: sql}]}",
                r#"{"_a._tcp.db": {Port(1, "db")}, "db": {Address(10.96.0.1)}}"#,
                "{(6, 10.96.0.1:1): {10.1.0.1:5432}}",
            ),
            (
                "{clusterIP: 'fd96::1', selector: {app: db}, ports: [{port: 1}]}",
                r#"{"db": {Address(fd96::1)}}"#,
                "{(6, [fd96::1]:1): {[fd00::1]:1}}",
            ),
            (
                "{clusterIP: 10.96.0.1, ports: [{port: 1, protocol: UDP}]}",
                r#"{"db": {Address(10.96.0.1)}}"#,
                "{(17, 10.96.0.1:1): {10.2.0.1:53}}",
            ),
            (
                "{clusterIP: None, selector: {app: db}, ports: [{name: a, port: 1, targetPort: 2}]}",
                r#"{"_a._tcp.db": {Port(2, "db-0.db")}, "db-0.db": {Address(10.1.0.1)}, "db": {Address(10.1.0.1)}}"#,
                "{}",
            ),
            (
                "{clusterIP: None, selector: {app: db}, publishNotReadyAddresses: true}",
                r#"{"10-1-0-2.db": {Address(10.1.0.2)}, "db-0.db": {Address(10.1.0.1)}, "db": {Address(10.1.0.1), Address(10.1.0.2)}}"#,
                "{}",
            ),
            (
                "{clusterIP: 10.96.0.1, ports: [{port: 1}]}\nstatus: {loadBalancer: {ingress: [{ip: 10.77.3.1}]}}",
                r#"{"db": {Address(10.96.0.1)}}"#,
                "{(6, 10.77.3.1:1): {10.2.0.1:53}, (6, 10.96.0.1:1): {10.2.0.1:53}}",
            ),
            ("{clusterIP: None, selector: {app: other}}", "{}", "{}"),
            (
                "{type: ExternalName, externalName: db.example}",
                r#"{"db": {Alias("db.example")}}"#,
                "{}",
            ),
        ] {
            let documents = Documents::parse("test.yaml", format!("{BACKENDS}{spec}").as_bytes());
            let objects: Vec<Object> = documents
                .objects
                .iter()
                .map(|document| document.object().0.unwrap())
                .collect();
            let plan = ServicePlan::from_objects(objects.iter());
            let found = format!("{:?}", plan.records).replace(".default.svc.cluster.local.", "");
            assert_eq!(found, records, "{spec}");
            assert_eq!(format!("{:?}", plan.routes), routes, "{spec}");
        }
    }

    #[test]
    fn an_announcing_node_masquerades_or_uses_only_its_own_pods() {
        for (policy, node, routes, masqueraded) in [
            ("Cluster", "b", 1, 1),
            ("Local", "a", 1, 0),
            ("Local", "b", 0, 0),
        ] {
            let spec = format!(
                "{{externalIPs: [192.0.2.1], externalTrafficPolicy: {policy}, selector: {{app: db}}, ports: [{{port: 1}}]}}"
            );
            let documents = Documents::parse("test.yaml", format!("{BACKENDS}{spec}").as_bytes());
            let objects = documents.objects.iter();
            let objects: Vec<Object> = objects.map(|d| d.object().0.unwrap()).collect();
            let found = ServicePlan::from_objects(objects.iter()).for_announcing_node(node);
            let counts = (found.routes.len(), found.masqueraded.len());
            assert_eq!(counts, (routes, masqueraded), "{policy} on {node}");
        }
    }
}
