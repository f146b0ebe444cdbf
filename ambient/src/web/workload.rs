// SPDX-License-Identifier: Apache-2.0
//! The page of one workload, waypoint or gateway. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use super::dumps::Report;
use super::graph::{Graph, GraphEdge};
use super::policies;
use super::policies::AppliedPolicy;
use super::topology::{Node, Topology};
use crate::gateway_config::L7Config;
use crate::gateway_config::routes::{self, Route};

/// `reports` are those of the proxies that hold its certificates.
pub(super) fn page(
    node: &Node,
    topology: &Topology,
    graph: &Graph,
    l7: &L7Config,
    reports: &[Arc<Report>],
) -> Value {
    let pods = node.pods.iter().map(|pod| {
        json!({
            "name": pod.name, "node": pod.node, "addresses": pod.addresses, "status": pod.status, "inMesh": pod.in_mesh,
        })
    });
    let is_inbound = |edge: &&GraphEdge| edge.path[1..].contains(&node.id);
    let is_outbound = |edge: &&GraphEdge| edge.path[0] == node.id;

    let (l7_policies, routes) = l7_policies_and_routes(node, topology, l7);
    let policies = policies::l4(node, topology).into_iter().chain(l7_policies);
    let certificates = reports.iter().flat_map(|report| &report.certificates);
    let certificates =
        certificates.filter(|held| node.pods.iter().any(|pod| pod.identity == held.identity));

    json!({
        "node": graph.nodes.get(&node.id),
        "pods": Vec::from_iter(pods),
        "services": Vec::from_iter(node.services.iter().filter_map(|id| graph.nodes.get(id))),
        "inbound": Vec::from_iter(graph.edges.iter().filter(is_inbound)),
        "outbound": Vec::from_iter(graph.edges.iter().filter(is_outbound)),
        "policies": Vec::from_iter(policies),
        "routes": routes,
        "certificates": Vec::from_iter(certificates),
    })
}

/// For a proxy, all that it has. For a workload, those of its services and of the routes that lead to them.
fn l7_policies_and_routes(
    node: &Node,
    topology: &Topology,
    l7: &L7Config,
) -> (Vec<AppliedPolicy>, Vec<Value>) {
    let is_own_service = |name: &str| node.services.contains(&format!("service:{name}"));
    let own_waypoint = node.waypoint.as_ref().and_then(|id| topology.get(id));
    let own_waypoint = own_waypoint.and_then(|waypoint| waypoint.gateway.as_ref());
    let mut found_policies = Vec::new();
    let mut found_routes = BTreeMap::<&str, (Route<'_>, BTreeSet<String>)>::new();
    for (gateway, config) in &l7.0 {
        let is_itself = node.gateway.as_ref() == Some(gateway);
        let mut routes = routes::all(config);
        routes.retain(|route| {
            is_itself
                || route.service.is_some_and(is_own_service)
                || route.backends().any(|name| is_own_service(&name))
        });
        let parents: BTreeSet<&str> = routes.iter().filter_map(|route| route.service).collect();
        let is_wanted = |name: &str| is_itself || is_own_service(name) || parents.contains(name);
        if is_itself
            || own_waypoint == Some(gateway)
            || !routes.is_empty()
            || config.services.keys().any(|name| is_wanted(name))
        {
            found_policies.extend(policies::l7(gateway, config, is_wanted));
        }
        for route in routes {
            let parent = match route.service.and_then(|name| name.split_once('/')) {
                Some((_, hostname)) => format!("service {hostname}"),
                None => format!("gateway {gateway}"),
            };
            let entry = found_routes.entry(route.name);
            entry.or_insert((route, BTreeSet::new())).1.insert(parent);
        }
    }
    let routes = found_routes.values();
    let routes = routes.map(|(route, parents)| route.json(parents));
    (found_policies, routes.collect())
}

#[cfg(test)]
mod tests {
    use super::super::fixture;
    use super::super::graph::Figures;
    use super::*;
    use crate::client::proxies::ProxyKind;
    use crate::json::{text, typed};

    fn page_of(name: &str, dump: Value) -> Value {
        let topology = fixture::topology();
        let figures = Figures {
            edges: vec![fixture::edge(["web", "wp", "db", "db"])],
            ..Figures::default()
        };
        let graph = Graph::new(&topology, figures);
        let report = Arc::new(match name {
            "wp-istio" => Report::of_waypoint(fixture::proxy(ProxyKind::Waypoint), typed(dump)),
            _ => Report::of_ztunnel(fixture::proxy(ProxyKind::Ztunnel), typed(dump)),
        });
        let node = topology.workload("shop", name).unwrap();
        page(node, &topology, &graph, &fixture::l7_config(), &[report])
    }

    fn column(page: &Value, list: &str, key: &str) -> Vec<String> {
        let rows = page[list].as_array().unwrap().iter();
        rows.map(|row| text(&row[key])).collect()
    }

    #[test]
    fn a_page_has_only_the_policies_that_apply() {
        for (name, expected) in [
            ("db", "mesh db-clients trial gate readers"),
            ("web", "mesh trial"),
            ("wp-istio", "mesh trial gate cart readers"),
            ("legacy", ""),
        ] {
            let names = column(&page_of(name, json!({})), "policies", "name");
            assert_eq!(names.join(" "), expected, "{name}");
        }
        let policies = &page_of("db", json!({}))["policies"];
        assert_eq!(
            policies[1]["rules"],
            json!(["principals [a, b*] and notDestinationPorts [80]"])
        );
        assert_eq!(
            policies[4],
            json!({
                "namespace": "shop", "name": "readers", "layer": "L7", "action": "ALLOW", "dryRun": false,
                "scope": "service shop/db", "rules": ["never matches", "request header[x-a] [1, 2*]"],
            })
        );
    }

    #[test]
    fn routes_are_listed_once_and_without_the_header_values_that_they_set() {
        let page = page_of("db", json!({}));
        assert_eq!(column(&page, "routes", "name"), ["db", "in"]);
        assert_eq!(page["routes"][1]["parents"], json!(["gateway shop/edge"]));
        let rule = &page["routes"][0]["rules"][0];
        let matches = text(&rule["matches"][0]);
        assert!(matches.contains("path prefix /a") && matches.contains("headers x-v exact 2"));
        assert_eq!(
            rule["backends"][1],
            "next.shop.svc.cluster.local:80 (weight 1)"
        );
        assert_eq!(
            rule["filters"],
            json!(["requestHeaders set authorization", "retry attempts 3"])
        );
    }

    #[test]
    fn an_edge_is_inbound_for_all_but_its_source() {
        for (name, expected) in [("web", [0, 1]), ("wp-istio", [1, 0]), ("db", [1, 0])] {
            let page = page_of(name, json!({}));
            let counts = ["inbound", "outbound"].map(|key| page[key].as_array().unwrap().len());
            assert_eq!(counts, expected, "{name}");
        }
    }

    #[test]
    fn only_the_workloads_own_certificates_are_shown() {
        let certificate = |account: &str, serial: &str| json!({"identity": format!("spiffe://c/ns/shop/sa/{account}"), "certChain": [{"serialNumber": serial}]});
        let dump = json!({"certificates": [certificate("web", "1"), certificate("db", "2")]});
        assert_eq!(
            column(&page_of("db", dump), "certificates", "serial"),
            ["2"]
        );
        let identity = "spiffe://c/ns/shop/sa/wp-istio";
        let dump = json!({"certificates": {identity: "available"}, "certificateDetails": {identity: {"notAfter": 60}}});
        let until = column(&page_of("wp-istio", dump), "certificates", "validUntil");
        assert_eq!(until, ["1970-01-01T00:01:00Z"]);
    }
}
