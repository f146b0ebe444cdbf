// SPDX-License-Identifier: Apache-2.0
//! The service graph: the topology's nodes, with the figures and edges of `ambient stat` and `ambient edges`. Pure.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::ztunnel::ExternalHost;
use serde::Serialize;
use serde_json::{Value, json};

use super::topology::{Node, NodeKind, Topology, service_id, workload_id};
use crate::client::proxies::ProxyKind;
use crate::json::extended;
use crate::traffic::{Edge, NO_ENDPOINT, Name, Peer, Row};

/// The name in metrics of a peer that the mesh does not know.
const UNKNOWN: &str = "unknown";

/// The traffic of one window.
#[derive(Default)]
pub(super) struct Figures {
    pub(super) workloads: Vec<Row>,
    pub(super) services: Vec<Row>,
    pub(super) edges: Vec<Edge>,
    pub(super) external_hosts: Vec<ExternalHost>,
}

pub(super) struct Graph {
    /// By id.
    pub(super) nodes: BTreeMap<String, Value>,
    pub(super) edges: Vec<GraphEdge>,
}

#[derive(Serialize)]
pub(super) struct GraphEdge {
    /// The ids of the nodes that it passes; at least two.
    pub(super) path: Vec<String>,
    /// Its destinations outside the mesh. Metrics do not tell them apart.
    hosts: Vec<String>,
    /// As `ambient edges` prints it.
    #[serde(flatten)]
    figures: Value,
}

impl Graph {
    pub(super) fn new(topology: &Topology, figures: Figures) -> Self {
        let nodes = topology.nodes.values();
        let mut graph = Self {
            nodes: nodes.map(|node| (node.id.clone(), json_of(node))).collect(),
            edges: Vec::new(),
        };
        let mut hosts = BTreeMap::<Name, BTreeSet<String>>::new();
        for entry in figures.external_hosts {
            hosts
                .entry(Name::new(&entry.namespace, &entry.workload))
                .or_default()
                .insert(entry.host);
        }

        for edge in figures.edges {
            let is_external =
                edge.path.service.is_none() && edge.path.destination.workload.name == UNKNOWN;
            let hosts = hosts
                .get(&edge.path.source.workload)
                .filter(|_| is_external);
            let hosts = Vec::from_iter(hosts.into_iter().flatten().cloned());
            if let Some(path) = graph.path(topology, &edge, &hosts) {
                graph.edges.push(GraphEdge {
                    path,
                    hosts,
                    figures: edge.json(),
                });
            }
        }
        // Workloads come last, because a proxy has a row as a service too.
        let services = figures.services.iter();
        let services = services.map(|row| (row, service_id as fn(&str, &str) -> String));
        let workloads = figures.workloads.iter().map(|row| (row, workload_id as _));
        for (row, id_of) in services.chain(workloads) {
            let id = id_of(&row.name.namespace, &row.name.name);
            let id = topology.get(&id).map_or(&id, |node| &node.id);
            if let Some(node) = graph.nodes.get_mut(id) {
                *node = extended(node.take(), row.stats.json());
            }
        }
        graph
    }

    /// The ids of the nodes that an edge passes. Adds those that the topology lacks. None for an inactive edge of a
    /// workload or service that is gone.
    fn path(&mut self, topology: &Topology, edge: &Edge, hosts: &[String]) -> Option<Vec<String>> {
        let workload = |peer: &Peer| {
            let node = named(&peer.workload, NodeKind::Workload)?;
            Some(Node {
                in_mesh: peer.identity.is_some(),
                ..node
            })
        };
        let source = workload(&edge.path.source).unwrap_or_else(|| external("clients"));
        let service = (edge.path.service.as_ref()).and_then(|name| named(name, NodeKind::Service));
        let destination = match (workload(&edge.path.destination), &service) {
            (None, None) => Some(external_destination(hosts)),
            (destination, _) => destination,
        };
        let ends = match edge.kinds {
            [_, Some(ProxyKind::Waypoint)] => [destination, service],
            _ => [service, destination],
        };

        let hops = edge.waypoint.iter().filter_map(|hop| {
            let kind = match hop.kind {
                ProxyKind::Gateway => NodeKind::Gateway,
                _ => NodeKind::Waypoint,
            };
            let mut node = named(&Name::new(&hop.workload.namespace, &hop.gateway), kind)?;
            node.in_mesh = true;
            if let Some(proxy) = topology.proxy(&format!("{}/{}", node.namespace, node.name)) {
                node.id.clone_from(&proxy.id);
            }
            Some(node)
        });

        let stops = [source].into_iter().chain(hops);
        let stops: Vec<Node> = stops.chain(ends.into_iter().flatten()).collect();
        let is_gone = |node: &Node| {
            let is_named = !node.namespace.is_empty();
            is_named && !topology.nodes.is_empty() && topology.get(&node.id).is_none()
        };
        if !edge.stats.is_active() && stops.iter().any(is_gone) {
            return None;
        }
        let mut path = Vec::new();
        for stop in &stops {
            let node = topology.get(&stop.id).unwrap_or(stop);
            let entry = self.nodes.entry(node.id.clone());
            entry.or_insert_with(|| json_of(node));
            path.push(node.id.clone());
        }
        path.dedup();
        // A workload that calls itself.
        if let [only] = &path[..] {
            path.push(only.clone());
        }
        Some(path)
    }
}

/// The node for a name in metrics. None if the name stands for no object.
fn named(Name { namespace, name }: &Name, kind: NodeKind) -> Option<Node> {
    if ["", UNKNOWN, NO_ENDPOINT].contains(&name.as_str()) {
        return None;
    }
    Some(Node {
        id: match kind {
            NodeKind::Service => service_id(namespace, name),
            _ => workload_id(namespace, name),
        },
        kind,
        namespace: if namespace == UNKNOWN {
            String::new()
        } else {
            namespace.clone()
        },
        name: name.clone(),
        ..Node::default()
    })
}

/// Clients and destinations are two nodes, so that the graph has no false cycle through them.
fn external(role: &str) -> Node {
    Node {
        id: format!("external:{role}"),
        kind: NodeKind::External,
        name: format!("external {role}"),
        ..Node::default()
    }
}

fn external_destination(hosts: &[String]) -> Node {
    let name = match hosts {
        [] => return external("destinations"),
        [only] => only.clone(),
        [first, others @ ..] => format!("{first} +{}", others.len()),
    };
    Node {
        id: format!("external:host {name}"),
        name,
        ..external("destinations")
    }
}

fn json_of(node: &Node) -> Value {
    json!({
        "id": node.id,
        "kind": node.kind.as_str(),
        "namespace": node.namespace,
        "name": node.name,
        "inMesh": node.in_mesh,
        "pods": node.pods.len() + node.endpoints,
        "backends": node.backends,
        "waypoint": node.waypoint,
        "requests": null,
        "tcp": null,
    })
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{self, edge};
    use super::*;

    fn graph(edges: Vec<Edge>) -> Graph {
        let row = |open| Row {
            name: Name::new("shop", "db"),
            service: None,
            meshed: None,
            stats: fixture::open_connections(open),
        };
        let figures = Figures {
            edges,
            external_hosts: Vec::new(),
            workloads: vec![row(2)],
            services: vec![row(3)],
        };
        Graph::new(&fixture::topology(), figures)
    }

    #[test]
    fn idle_nodes_appear_and_a_proxy_is_one_node_with_its_service() {
        let graph = graph(Vec::new());
        let nodes = graph.nodes.values();
        let nodes = nodes.map(|n| json!([n["kind"], n["name"], n["pods"], n["inMesh"]]));
        assert_eq!(
            Value::from_iter(nodes),
            json!([
                ["service", "db", 2, true],
                ["workload", "db", 2, true],
                ["workload", "legacy", 1, false],
                ["workload", "web", 1, true],
                ["waypoint", "wp-istio", 1, true],
            ])
        );
        let service = &graph.nodes[fixture::DB_SERVICE];
        assert_eq!(service["waypoint"], "workload:shop/wp-istio");
        assert_eq!(service["backends"], json!(["workload:shop/db"]));
        assert_eq!(service["tcp"]["open"], 3);
        assert_eq!(graph.nodes["workload:shop/db"]["tcp"]["open"], 2);
    }

    #[test]
    fn an_edge_passes_its_waypoint_and_service_and_ends_where_the_traffic_did() {
        let (web, waypoint) = ("workload:shop/web", "workload:shop/wp-istio");
        let (service, db) = (fixture::DB_SERVICE, "workload:shop/db");
        for (names, expected) in [
            (["web", "wp", "db", "db"], vec![web, waypoint, service, db]),
            (
                ["web", "wp", "db", NO_ENDPOINT],
                vec![web, waypoint, service],
            ),
            (["web", "", "", UNKNOWN], vec![web, "external:destinations"]),
            ([UNKNOWN, "", "", "db"], vec!["external:clients", db]),
            (["web", "", "", "web"], vec![web, web]),
            (["new", "", "", "db"], vec!["workload:shop/new", db]),
        ] {
            let graph = graph(vec![edge(names)]);
            assert_eq!(graph.edges[0].path, expected);
            assert!(expected.iter().all(|id| graph.nodes.contains_key(*id)));
        }
    }

    #[test]
    fn a_deleted_workload_leaves_the_graph_when_its_edges_are_inactive() {
        let mut edges = [["gone", "", "", "db"], ["web", "", "", "db"]].map(edge);
        edges.iter_mut().for_each(|e| e.stats.tcp = None);
        let graph = graph(edges.into());
        assert_eq!(graph.edges.len(), 1);
        assert!(!graph.nodes.contains_key("workload:shop/gone"));
    }
}
