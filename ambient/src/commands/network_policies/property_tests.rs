// SPDX-License-Identifier: Apache-2.0
//! The generated policies, together with the proxies' enforcement, admit no call that the user's own policies deny.

use std::sync::Arc;

use network_policy::{
    Direction, Endpoint, Flow, LastHop, NAMESPACE_NAME_LABEL, Pod, Policy, Protocol, Verdict,
    WaypointCall,
};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use serde_json::{Value, json};

use super::*;

const NAMESPACES: [&str; 2] = ["shop", "bank"];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Captured,
    Uncaptured,
    Waypoint,
    EastWestGateway,
}

/// A pod of each role in each namespace, and an outside host.
fn endpoints() -> Vec<(Role, Endpoint)> {
    let labels = |value| serde_json::from_value::<Labels>(value).unwrap();
    let mut all = vec![(
        Role::Uncaptured,
        Endpoint {
            is_in_mesh: false,
            ip: [192, 0, 2, 1].into(),
            pod: None,
        },
    )];
    for namespace in NAMESPACES {
        for (role, own) in [
            (Role::Captured, json!({"app": "web"})),
            (
                Role::Uncaptured,
                json!({"app": "web", DATAPLANE_MODE: "none"}),
            ),
            (
                Role::Waypoint,
                json!({GATEWAY_LABEL: "egress", DATAPLANE_MODE: "none"}),
            ),
            (
                Role::EastWestGateway,
                json!({GATEWAY_LABEL: "east", DATAPLANE_MODE: "none", GATEWAY_MANAGED: EAST_WEST_MANAGED}),
            ),
        ] {
            let pod = Pod {
                namespace: namespace.into(),
                namespace_labels: Arc::new(labels(
                    json!({NAMESPACE_NAME_LABEL: namespace, DATAPLANE_MODE: "ambient"}),
                )),
                labels: labels(own),
                ..Pod::default()
            };
            all.push((
                role,
                Endpoint {
                    is_in_mesh: false,
                    ip: [10, 0, 0, all.len() as u8].into(),
                    pod: Some(Arc::new(pod)),
                },
            ));
        }
    }
    all
}

fn policy() -> impl Strategy<Value = NetworkPolicy> {
    let selectors = vec![
        json!({}),
        json!({"matchLabels": {"app": "web"}}),
        json!({"matchLabels": {GATEWAY_LABEL: "egress"}}),
    ];
    let mut peers = Vec::from_iter(selectors.iter().map(|pods| json!({"podSelector": pods})));
    peers.extend([
        json!({"namespaceSelector": {}}),
        json!({"ipBlock": {"cidr": "192.0.2.0/24"}}),
    ]);
    let rules = |key: &'static str| {
        let ports = subsequence(
            vec![json!({"port": 80}), json!({"port": TUNNEL_PORT})],
            0..=2,
        );
        let rule = (subsequence(peers.clone(), 0..=2), ports)
            .prop_map(move |(peers, ports)| json!({key: peers, "ports": ports}));
        prop::collection::vec(rule, 0..=2).prop_map(Value::from)
    };
    let types = subsequence(vec!["Ingress", "Egress"], 1..=2);

    (select(&NAMESPACES[..]), select(selectors), types, rules("from"), rules("to")).prop_map(|(namespace, pods, types, ingress, egress)| {
        let spec = json!({"podSelector": pods, "policyTypes": types, "ingress": ingress, "egress": egress});
        serde_json::from_value(json!({"metadata": {"name": "own", "namespace": namespace}, "spec": spec})).unwrap()
    })
}

fn flow(source: &Endpoint, destination: &Endpoint, port: u16) -> Flow {
    Flow {
        source: source.clone(),
        destination: destination.clone(),
        protocol: Protocol::Tcp,
        port,
    }
}

fn allows_in(policies: &[Policy], flow: &Flow, direction: Direction) -> bool {
    !matches!(
        network_policy::evaluate(policies, flow, direction),
        Verdict::Denied(_)
    )
}

fn allows(policies: &[Policy], flows: &[Flow]) -> bool {
    flows.iter().all(|flow| {
        Direction::BOTH
            .iter()
            .all(|direction| allows_in(policies, flow, *direction))
    })
}

/// The user's policies, which proxies enforce, and what the CNI enforces.
fn own_and_cni(objects: &[NetworkPolicy]) -> [Vec<Policy>; 2] {
    let parse = |object: &NetworkPolicy| kinds::network_policies::parse(object, &mut Vec::new());
    let own = Vec::from_iter(objects.iter().map(parse));
    let generated = objects.iter().flat_map(|object| generate(object, true));
    let cni = generated
        .map(|object| parse(&object))
        .chain(own.clone())
        .collect();
    [own, cni]
}

proptest! {
    #[test]
    fn a_waypoint_admits_what_the_users_policies_allow(objects in prop::collection::vec(policy(), 1..4)) {
        let [own, cni] = own_and_cni(&objects);
        let all = endpoints();
        let of = |wanted| all.iter().filter(move |(role, _)| *role == wanted).map(|(_, endpoint)| endpoint);

        for (client, waypoint) in of(Role::Captured).flat_map(|client| of(Role::Waypoint).map(move |waypoint| (client, waypoint))) {
            for (role, last_hop, port) in [(Role::Captured, LastHop::Tunnel, TUNNEL_PORT), (Role::Uncaptured, LastHop::Plain, 80)] {
                for server in of(role) {
                    let call = flow(client, server, 80);
                    let packets = [flow(client, waypoint, TUNNEL_PORT), flow(waypoint, server, port)];
                    let enforced = WaypointCall::new(call.clone(), last_hop, || waypoint.clone());
                    let is_admitted = allows(&cni, &packets) && allows(&own, enforced.flows());

                    match (&server.pod, role) {
                        (None, _) => prop_assert_eq!(is_admitted, allows(&own, &packets), "{:?}", packets),
                        (_, Role::Captured) => prop_assert_eq!(is_admitted, allows(&own, &[call]), "{:?}", packets),
                        // Such a pod must also allow the waypoint.
                        _ => prop_assert!(!is_admitted || allows(&own, &[call]), "{:?}", packets),
                    }
                }
            }
        }
    }

    #[test]
    fn the_cni_passes_more_only_where_a_proxy_decides(objects in prop::collection::vec(policy(), 1..4)) {
        let [own, cni] = own_and_cni(&objects);
        let all = endpoints();

        for (client, server) in all.iter().flat_map(|client| all.iter().map(move |server| (client, server))) {
            for (direction, role) in [(Direction::Egress, client.0), (Direction::Ingress, server.0)] {
                let has_proxy = matches!(role, Role::Captured | Role::Waypoint);
                for port in [80, TUNNEL_PORT] {
                    let flow = flow(&client.1, &server.1, port);
                    let is_unchanged = allows_in(&cni, &flow, direction) == allows_in(&own, &flow, direction);
                    prop_assert!(is_unchanged || (has_proxy && port == TUNNEL_PORT), "{:?}", flow);
                }
            }
        }
    }
}
