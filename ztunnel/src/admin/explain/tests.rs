// SPDX-License-Identifier: Apache-2.0

use std::sync::Arc;
use std::time::Instant;

use mesh::policy::{
    Action, Clause, Enforcement, Match, Policy, PolicyScope, Rule, StringMatch, Values,
};
use mesh::workload::{Membership, TunnelProtocol};
use mesh::{
    GatewayAddress, GatewayDestination, NamespacedHostname, NetworkAddress, Ports, Service,
};

use super::*;
use crate::config::Socks5;

const HOST: &str = "cart.shop.svc.cluster.local";
const WAYPOINT: &str = "wp.shop.svc.cluster.local";

fn pod(name: &str, address: &str, host: Option<&str>) -> Workload {
    let identity = format!("spiffe://cluster.local/ns/shop/sa/{name}");
    let uid = format!("c1//Pod/shop/{name}");
    let mut pod = Workload::new(uid, "shop", identity.parse().unwrap());
    pod.name = name.into();
    pod.node = "node-a".into();
    pod.addresses = [address.parse().unwrap()].into();
    pod.protocol = TunnelProtocol::Hbone;
    pod.services = host
        .map(|host| Membership {
            service: NamespacedHostname::new("shop", host),
            ports: Ports::default(),
        })
        .into_iter()
        .collect();
    pod
}

fn service(host: &str, vip: &str, ports: &[(u16, u16)]) -> Service {
    let mut service = Service::new("shop", host);
    service.name = host.split('.').next().unwrap().into();
    service.vips = vec![NetworkAddress {
        network: "".into(),
        address: vip.parse().unwrap(),
    }];
    service.ports = ports.iter().copied().collect();
    service
}

fn policy(name: &str, action: Action, principal: Option<&str>) -> Policy {
    let m = Match {
        principals: Values::from(vec![match principal {
            Some(account) => {
                StringMatch::Exact(format!("cluster.local/ns/shop/sa/{account}").into())
            }
            None => StringMatch::Presence,
        }]),
        ..Match::default()
    };
    Policy {
        name: name.into(),
        namespace: "shop".into(),
        scope: PolicyScope::WorkloadSelector,
        action,
        rules: vec![Rule {
            clauses: vec![Clause { matches: vec![m] }],
        }],
        enforcement: Enforcement::Enforced,
        sources: mesh::policy::Sources::default(),
        at_waypoints: None,
        request_rules: None,
        guard: None,
        whole: None,
    }
}

/// Two mesh clients, a client outside the mesh, and a server behind `cart`, optionally with a waypoint.
fn store(policies: &[Policy], with_waypoint: bool) -> Store {
    let mut store = Store::new(None);
    store.upsert_workload(pod("client", "10.0.0.1", None));
    store.upsert_workload(pod("other", "10.0.0.3", None));
    let mut plain = pod("plain", "10.0.0.4", None);
    plain.protocol = TunnelProtocol::None;
    store.upsert_workload(plain);
    store.upsert_workload(pod("wp", "10.0.0.8", Some(WAYPOINT)));
    store.upsert_service(service(WAYPOINT, "10.96.0.8", &[(15008, 15008)]));
    let mut server = pod("server", "10.0.0.2", Some(HOST));
    server.authorization_policies = policies.iter().map(|policy| policy.key()).collect();
    store.upsert_workload(server);
    let mut cart = service(HOST, "10.96.0.2", &[(80, 8080)]);
    cart.waypoint = with_waypoint.then(|| {
        GatewayAddress {
            destination: GatewayDestination::Hostname(NamespacedHostname::new("shop", WAYPOINT)),
            hbone_mtls_port: 15008,
        }
        .into()
    });
    store.upsert_service(cart);
    for policy in policies {
        store.upsert_policy(policy.key(), policy.clone());
    }
    store
}

fn run_explain(
    store: &Store,
    source: &str,
    destination: &str,
) -> Result<Explanation, ExplainError> {
    let health = EndpointHealth::default();
    let ctx = ExplainContext {
        store,
        health: &health,
        cluster: "",
        network: "",
        proxy_ports: ProxyPorts::new(Socks5::Off),
        now: Instant::now(),
        resolved_names: &|_, _| Vec::new(),
        resolved_addresses: &|_, _| Vec::new(),
    };
    let query = ExplainQuery {
        source,
        destination,
        port: None,
        protocol: network_policy::Protocol::Tcp,
    };
    explain(ctx, query)
}

/// Checks each hop as text, then the deciding reason.
#[track_caller]
fn check(store: &Store, source: &str, expected: &[&str], allowed: bool, reason: &str) {
    let explanation = run_explain(store, source, "cart").unwrap();
    let hops: Vec<String> = explanation
        .hops
        .iter()
        .map(|hop| {
            let server = hop
                .server
                .as_ref()
                .map_or("-", |workload| &workload.workload);
            let caller = hop.on_behalf_of.as_deref().unwrap_or_default();
            format!(
                "{} {} {server} {} {caller}",
                hop.transport, hop.to, hop.address
            )
        })
        .collect();
    let hops: Vec<&str> = hops.iter().map(|hop| hop.trim_end()).collect();
    assert_eq!(hops, expected);
    assert_eq!(
        (explanation.allowed, &*explanation.reason),
        (allowed, reason)
    );
}

#[test]
fn endpoint_without_an_address_is_reported_by_its_host_name() {
    let last = "hbone endpoint shop/server db.example.com:15008";
    for (with_waypoint, hops) in [(false, vec![last]), (true, vec![WAYPOINT_HOP, last])] {
        let mut store = store(&[], with_waypoint);
        let mut server = pod("server", "10.0.0.2", Some(HOST));
        server.addresses = [].into();
        server.hostname = "db.example.com".into();
        store.upsert_workload(server);
        let reason = "no ALLOW policy applies";
        check(&store, "shop/client", &hops, true, reason);
    }
}

#[test]
fn address_in_a_range_passes_the_waypoint_and_keeps_its_destination() {
    let mut store = store(&[], true);
    let cart = store.service_by_host(HOST, None).unwrap();
    let mut rest = Service::new("shop", "rest.invalid");
    rest.waypoint.clone_from(&cart.waypoint);
    rest.cidr_vips = vec![mesh::NetworkCidr {
        network: "".into(),
        cidr: "0.0.0.0/0".parse().unwrap(),
    }];
    rest.ports = [(443, 443)].into_iter().collect();
    rest.load_balancer.mode = mesh::service::Mode::Passthrough;
    store.upsert_service(rest);
    for (source, expected) in [
        ("shop/client", vec!["10.0.0.8:15008", "192.0.2.1:443"]),
        ("shop/plain", vec!["192.0.2.1:443"]),
    ] {
        let explanation = run_explain(&store, source, "192.0.2.1").unwrap();
        let addresses: Vec<&str> = explanation.hops.iter().map(|hop| &*hop.address).collect();
        assert_eq!(addresses, expected);
        assert!(explanation.allowed, "{}", explanation.reason);
    }
}

#[test]
fn waypoint_stays_on_the_path_if_the_service_has_no_endpoint() {
    let mut store = store(&[], true);
    store.upsert_workload(pod("server", "10.0.0.2", None));
    let reason = format!("service shop/{HOST}: no workload backs it");
    check(&store, "shop/client", &[WAYPOINT_HOP], false, &reason);
}

#[test]
fn deployment_stands_for_its_first_pod() {
    let mut store = store(&[], false);
    for (name, address) in [("web-2", "10.0.1.2"), ("web-1", "10.0.1.1")] {
        let mut replica = pod(name, address, None);
        replica.workload_name = "web".into();
        store.upsert_workload(replica);
    }
    let explanation = run_explain(&store, "shop/deploy/web", "cart").unwrap();
    assert_eq!(explanation.source.workload, "shop/web-1");
    assert_eq!(explanation.source_ip.unwrap().to_string(), "10.0.1.1");
    assert!(run_explain(&store, "shop/svc/web", "cart").is_err());
}

const WAYPOINT_HOP: &str = "hbone waypoint shop/wp 10.0.0.8:15008";
const DIRECT_HOP: &str = "hbone endpoint shop/server 10.0.0.2:15008";

#[test]
fn deciding_rule_is_reported() {
    check(
        &store(&[], false),
        "shop/client",
        &[DIRECT_HOP],
        true,
        "no ALLOW policy applies",
    );
    let allow = store(&[policy("a", Action::Allow, Some("client"))], false);
    check(
        &allow,
        "shop/client",
        &[DIRECT_HOP],
        true,
        "allowed by policy shop/a rule[0]",
    );
    check(
        &allow,
        "shop/other",
        &[DIRECT_HOP],
        false,
        "not matched by the ALLOW policy shop/a",
    );
    let deny = store(&[policy("d", Action::Deny, None)], false);
    check(
        &deny,
        "10.0.0.3",
        &[DIRECT_HOP],
        false,
        "denied by policy shop/d rule[0]",
    );
}

#[test]
fn plaintext_has_no_identity() {
    let allow = store(&[policy("a", Action::Allow, None)], false);
    let plain = ["plain endpoint shop/server 10.0.0.2:8080"];
    check(
        &allow,
        "shop/plain",
        &plain,
        false,
        "not matched by the ALLOW policy shop/a; the client connected in plaintext and has no identity",
    );
    // Plaintext bypasses the waypoint.
    check(
        &store(&[], true),
        "shop/plain",
        &plain,
        true,
        "no ALLOW policy applies",
    );
}

#[test]
fn waypoint_forwards_client_identity_when_policies_need_it() {
    let first = "hbone waypoint shop/wp 10.0.0.8:15008";
    check(
        &store(&[], true),
        "shop/client",
        &[first, DIRECT_HOP],
        true,
        "no ALLOW policy applies",
    );
    let allow_client = store(&[policy("a", Action::Allow, Some("client"))], true);
    let second = format!("{DIRECT_HOP} spiffe://cluster.local/ns/shop/sa/client");
    check(
        &allow_client,
        "shop/client",
        &[first, &second],
        true,
        "allowed by policy shop/a rule[0]",
    );
    let second = format!("{DIRECT_HOP} spiffe://cluster.local/ns/shop/sa/other");
    check(
        &allow_client,
        "shop/other",
        &[first, &second],
        false,
        "not matched by the ALLOW policy shop/a",
    );
}

#[test]
fn destination_accepts_the_names_a_client_would_use() {
    let store = store(&[], false);
    for destination in ["cart", "cart.shop", "cart.shop.svc", HOST, "10.96.0.2"] {
        let explanation = run_explain(&store, "shop/client", destination).unwrap();
        assert_eq!(explanation.destination, "10.96.0.2:80");
        assert_eq!(
            explanation.service.as_deref(),
            Some("shop/cart.shop.svc.cluster.local")
        );
    }
    for (source, destination, message) in [
        ("shop/nobody", "cart", "source \"shop/nobody\""),
        (
            "shop/client",
            "nothing.shop",
            "destination \"nothing.shop\": no such",
        ),
        ("shop/client", "shop/server", "needs a port"),
    ] {
        let error = run_explain(&store, source, destination)
            .unwrap_err()
            .to_string();
        assert!(error.contains(message), "{error}");
    }
    let outside = Arc::new(run_explain(&store, "shop/client", "192.0.2.1").unwrap_err());
    assert!(matches!(*outside, ExplainError::Port { .. }));
}
