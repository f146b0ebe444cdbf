// SPDX-License-Identifier: Apache-2.0
//! The workloads, services and L4 policies of the mesh, from ztunnels' config dumps. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use admin_api::mesh::{NetworkMode, Policy, Protocol, Service, Workload};

use super::dumps::ProxyPod;
use crate::client::proxies::ProxyKind;
use crate::client::response::ConfigDump;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum NodeKind {
    #[default]
    Workload,
    Service,
    Waypoint,
    Gateway,
    External,
}

impl NodeKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Workload => "workload",
            Self::Service => "service",
            Self::Waypoint => "waypoint",
            Self::Gateway => "gateway",
            Self::External => "external",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Node {
    pub(super) id: String,
    pub(super) kind: NodeKind,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) in_mesh: bool,
    /// The id of the waypoint that it uses.
    pub(super) waypoint: Option<String>,
    /// Of a workload or proxy.
    pub(super) pods: Vec<Pod>,
    /// The ids of a workload's services.
    pub(super) services: BTreeSet<String>,
    /// The L4 policies that select a workload's pods.
    pub(super) selected_by: BTreeSet<String>,
    /// NAMESPACE/NAME of a proxy's Gateway.
    pub(super) gateway: Option<String>,
    /// The ids of a service's workloads.
    pub(super) backends: BTreeSet<String>,
    /// The number of a service's endpoints.
    pub(super) endpoints: usize,
}

#[derive(Debug)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) addresses: Vec<String>,
    pub(super) status: String,
    pub(super) identity: String,
    pub(super) in_mesh: bool,
}

#[derive(Default)]
pub(super) struct Topology {
    pub(super) nodes: BTreeMap<String, Node>,
    /// By NAMESPACE/NAME.
    pub(super) policies: BTreeMap<String, Policy>,
    /// Other ids of nodes: a service by its short name, and a proxy by its Gateway or its Service.
    aliases: HashMap<String, String>,
    addresses: HashMap<IpAddr, String>,
}

pub(super) fn workload_id(namespace: &str, name: &str) -> String {
    format!("workload:{namespace}/{name}")
}

/// A service's own id has its host name as `name`.
pub(super) fn service_id(namespace: &str, name: &str) -> String {
    format!("service:{namespace}/{name}")
}

impl Topology {
    pub(super) fn builder() -> TopologyBuilder {
        TopologyBuilder::default()
    }

    /// Takes an id or an alias.
    pub(super) fn get(&self, id: &str) -> Option<&Node> {
        let aliased = || self.nodes.get(self.aliases.get(id)?);
        self.nodes.get(id).or_else(aliased)
    }

    pub(super) fn workload(&self, namespace: &str, name: &str) -> Option<&Node> {
        self.get(&workload_id(namespace, name))
    }

    /// The waypoint or gateway of a Gateway, given as NAMESPACE/NAME.
    pub(super) fn proxy(&self, gateway: &str) -> Option<&Node> {
        self.get(&format!("gateway:{gateway}"))
    }

    pub(super) fn at(&self, address: IpAddr) -> Option<&Node> {
        self.get(self.addresses.get(&address.to_canonical())?)
    }

    fn add_pod(&mut self, pod: &Workload, proxies: &HashMap<&str, &ProxyPod>) -> String {
        let Workload {
            namespace, name, ..
        } = pod;
        let owner = if pod.workload_name.is_empty() {
            name
        } else {
            &pod.workload_name
        };
        let id = workload_id(namespace, owner);
        let node = self.nodes.entry(id.clone()).or_insert_with(|| Node {
            id: id.clone(),
            namespace: namespace.clone(),
            name: owner.clone(),
            ..Node::default()
        });
        if let Some(proxy) = proxies.get(&*format!("{namespace}/{name}")) {
            node.kind = match proxy.kind {
                ProxyKind::Gateway => NodeKind::Gateway,
                _ => NodeKind::Waypoint,
            };
            node.gateway = Some(proxy.gateway.clone());
            let alias = format!("gateway:{}", proxy.gateway);
            self.aliases.insert(alias, id.clone());
        }

        let in_mesh = pod.protocol == Protocol::Hbone || node.gateway.is_some();
        node.in_mesh |= in_mesh;
        if let Some(waypoint) = &pod.waypoint {
            node.waypoint = Some(waypoint.destination.clone());
        }
        node.selected_by
            .extend(pod.authorization_policies.iter().cloned());

        let addresses = pod.workload_ips.clone();
        for address in addresses.iter().filter_map(|address| address.parse().ok()) {
            self.addresses.insert(address, id.clone());
        }
        node.pods.push(Pod {
            name: name.clone(),
            node: pod.node.clone(),
            addresses,
            status: pod.status.to_string(),
            identity: format!(
                "spiffe://{}/ns/{namespace}/sa/{}",
                pod.trust_domain, pod.service_account
            ),
            in_mesh,
        });
        id
    }

    /// `owners` has the node id of each pod, by uid.
    fn add_service(&mut self, service: &Service, owners: &HashMap<&str, String>) {
        let Service {
            namespace,
            name,
            hostname,
            ..
        } = service;
        let uids = service.endpoint_uids();
        let backends: BTreeSet<String> = uids.filter_map(|uid| owners.get(uid).cloned()).collect();
        let own_id = service_id(namespace, hostname);

        // A proxy and the Service in front of it are one node.
        let is_proxy = |id: &&String| backends.len() == 1 && self.nodes[*id].gateway.is_some();
        let id = backends.first().filter(is_proxy).unwrap_or(&own_id).clone();
        for vip in &service.vips {
            if let Some(Ok(address)) = vip.rsplit('/').next().map(str::parse) {
                self.addresses.insert(address, id.clone());
            }
        }
        self.aliases.insert(service_id(namespace, name), id.clone());
        if id != own_id {
            self.aliases.insert(own_id, id);
            return;
        }
        let mut in_mesh = false;
        for backend in &backends {
            let backend = self.nodes.get_mut(backend).expect("an owner is a node");
            backend.services.insert(id.clone());
            in_mesh |= backend.in_mesh;
        }
        let is_kubernetes = hostname.starts_with(&format!("{name}.{namespace}.svc."));
        let waypoint = service.waypoint.as_ref().map(|to| to.destination.clone());
        let node = Node {
            id: id.clone(),
            kind: NodeKind::Service,
            namespace: namespace.clone(),
            name: if is_kubernetes { name } else { hostname }.clone(),
            in_mesh: in_mesh || waypoint.is_some(),
            waypoint,
            backends,
            endpoints: service.endpoint_uids().count(),
            ..Node::default()
        };
        self.nodes.insert(id, node);
    }

    /// Replaces each reference to a waypoint, NAMESPACE/HOSTNAME or NETWORK/ADDRESS, by its node's id.
    fn resolve_waypoints(&mut self) {
        let resolve = |reference: &str| {
            let (scope, name) = reference.split_once('/')?;
            let node = match name.parse() {
                Ok(address) => self.at(address),
                Err(_) => self.get(&service_id(scope, name)),
            };
            Some(node?.id.clone())
        };
        let references = self.nodes.values().map(|node| node.waypoint.as_deref());
        let ids: Vec<_> = references.map(|to| to.and_then(resolve)).collect();
        for (node, id) in self.nodes.values_mut().zip(ids) {
            node.waypoint = id;
        }
    }
}

/// Merges the config dumps of ztunnels.
#[derive(Default)]
pub(super) struct TopologyBuilder {
    pods: BTreeMap<String, Workload>,
    services: BTreeMap<String, Service>,
    policies: BTreeMap<String, Policy>,
}

impl TopologyBuilder {
    /// Returns whether the dump has the whole mesh.
    pub(super) fn add(&mut self, ConfigDump { state, mesh }: ConfigDump) -> bool {
        let is_complete = !mesh.workloads.is_empty() && !state.is_on_demand();
        for pod in mesh.workloads {
            // Pods in the host's network cannot join the mesh, and share their addresses.
            if pod.network_mode != NetworkMode::HostNetwork {
                self.pods.insert(pod.uid.clone(), pod);
            }
        }
        for service in mesh.services {
            self.services.insert(
                format!("{}/{}", service.namespace, service.hostname),
                service,
            );
        }
        for policy in mesh.policies {
            self.policies
                .insert(format!("{}/{}", policy.namespace, policy.name), policy);
        }
        is_complete
    }

    pub(super) fn build(self, proxies: &[ProxyPod]) -> Topology {
        let proxies = proxies.iter().filter(|pod| pod.kind != ProxyKind::Ztunnel);
        let proxies = proxies.map(|pod| (pod.name.as_str(), pod)).collect();
        let mut topology = Topology {
            policies: self.policies,
            ..Topology::default()
        };
        let pods = self.pods.iter();
        let owners = pods.map(|(uid, pod)| (uid.as_str(), topology.add_pod(pod, &proxies)));
        let owners = owners.collect();
        for service in self.services.values() {
            topology.add_service(service, &owners);
        }
        topology.resolve_waypoints();
        topology
    }
}
