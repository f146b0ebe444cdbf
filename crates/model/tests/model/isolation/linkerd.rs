// SPDX-License-Identifier: Apache-2.0
//! Linkerd's objects count against the budget, and deny their traffic when they exceed it.

use kinds::Kind;
use kinds::parse::Format;
use model::output::xds::ResourceType;
use proto::security;
use serde_json::{Value, json};

use super::{Cluster, index_of, key, source_events};

const BUDGET: usize = 1 << 20;

fn cluster(objects: &[Value]) -> Cluster {
    let index = index_of(|installation| {
        installation.linkerd = Some(Default::default());
        installation.consent.namespace_budget = BUDGET;
    });
    Cluster::new(index, objects)
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    let version = if kind == "Server" {
        "v1beta3"
    } else {
        "v1alpha1"
    };
    json!({"apiVersion": format!("policy.linkerd.io/{version}"), "kind": kind, "metadata": {"name": name, "namespace": "acme"}, "spec": spec})
}

/// A pod with these many Servers, and as many policies for all of them that require one authentication.
fn policies(count: usize, identities: usize) -> Vec<Value> {
    let identities =
        (0..identities).map(|n| format!("a{n}.acme.serviceaccount.identity.linkerd.cluster.local"));
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app", "namespace": "acme"}, "spec": {}, "status": {"phase": "Running", "podIP": "10.1.0.1"}}),
        object(
            "MeshTLSAuthentication",
            "m",
            json!({"identities": Vec::from_iter(identities)}),
        ),
    ];
    for n in 0..count {
        let required =
            json!([{"group": "policy.linkerd.io", "kind": "MeshTLSAuthentication", "name": "m"}]);
        let policy = json!({"targetRef": {"kind": "Namespace", "name": "acme"}, "requiredAuthenticationRefs": required});
        objects.push(object("AuthorizationPolicy", &format!("a{n:02}"), policy));
        objects.push(object(
            "Server",
            &format!("s{n:02}"),
            json!({"podSelector": {}, "port": 1000 + n}),
        ));
    }
    objects
}

#[test]
fn a_server_over_the_budget_denies_its_port() {
    let cluster = cluster(&policies(30, 100));
    assert!(cluster.bytes() < BUDGET, "{}", cluster.bytes());
    assert_eq!(cluster.findings(Kind::LinkerdServer, "acme/s00"), "");
    assert!(
        cluster
            .findings(Kind::LinkerdServer, "acme/s29")
            .contains("NAMESPACE_BUDGET_MIB")
    );

    let all = cluster.decoded::<security::Authorization>(ResourceType::Authorization);
    let policy = all
        .iter()
        .find(|policy| policy.name.contains(":s29:"))
        .expect("the policy is sent");
    assert_eq!(
        (policy.action(), policy.dry_run),
        (security::Action::Deny, false)
    );
    let [clause] = &policy.rules[0].clauses[..] else {
        panic!("{policy:?}");
    };
    assert_eq!(clause.matches[0].destination_ports, [1029]);
}

#[test]
fn a_sidecar_gets_no_policy_that_exceeds_the_budget_by_itself() {
    let cluster = cluster(&policies(30, 1000));
    let inbound = cluster
        .index
        .linkerd_inbound(&key(Kind::Pod, "acme/app"), 1000);
    assert_eq!(inbound.expect("a policy").authorizations.len(), 0);
}

/// Each exception splits the range into many.
fn networks(count: usize) -> Vec<Value> {
    let network = |n: usize| {
        let except = Vec::from_iter((0..40).map(|at| format!("2001:{}:{at}::1", n + 1)));
        let spec = json!({"trafficPolicy": "Allow", "networks": [{"cidr": format!("2001:{}::/32", n + 1), "except": except}]});
        object("EgressNetwork", &format!("e{n}"), spec)
    };
    (0..count).map(network).collect()
}

#[test]
fn an_egress_network_over_the_budget_denies_its_addresses() {
    let mut objects = networks(3);
    objects.push(object(
        "EgressNetwork",
        "all",
        json!({"trafficPolicy": "Allow"}),
    ));
    let cluster = cluster(&objects);
    assert!(
        cluster
            .findings(Kind::EgressNetwork, "acme/e2")
            .contains("NAMESPACE_BUDGET_MIB")
    );

    let store = cluster.store();
    for (address, owner, denies) in [
        ("2001:1::2", "e0", false),
        ("2001:2::2", "e1", true),
        ("2001:3::2", "e1", true),
        ("2600::1", "all", false),
    ] {
        let ip = address.parse().expect("an address");
        let expected = (key(Kind::EgressNetwork, &format!("acme/{owner}")), denies);
        assert_eq!(cluster.index.linkerd_egress(ip, "acme"), Some(expected));
        let service = store
            .service_by_vip("", ip, Some("acme"))
            .expect("a service");
        assert_eq!(
            format!("{:?}", service.load_balancer).contains("Passthrough"),
            !denies,
            "{address}"
        );
    }
}

#[test]
fn what_is_refused_does_not_depend_on_the_order_of_events() {
    let objects = [policies(12, 100), networks(3)].concat();
    let mut reversed = cluster(&[]);
    for batch in objects.rchunks(4) {
        reversed.apply(batch);
    }
    assert!(reversed.resources == cluster(&objects).resources);
}

#[test]
fn a_servers_route_with_an_empty_list_of_rules_matches_nothing() {
    let parents = json!([{"group": "policy.linkerd.io", "kind": "Server", "name": "s00"}]);
    for (spec, rules) in [
        (json!({"parentRefs": parents, "rules": []}), 0),
        (json!({"parentRefs": parents}), 1),
    ] {
        let mut objects = policies(1, 1);
        objects.push(object("HTTPRoute", "public", spec));
        let policy = cluster(&objects)
            .index
            .linkerd_inbound(&key(Kind::Pod, "acme/app"), 1000)
            .expect("a policy");
        assert_eq!(policy.http_routes[0].reference.name, "public");
        assert_eq!(
            model::index::linkerd::inbound_rules(&policy.http_routes[0].rules).len(),
            rules
        );
    }
}

#[test]
fn a_route_with_an_invalid_match_withholds_the_open_routes_from_a_sidecar() {
    let parents = json!([{"group": "policy.linkerd.io", "kind": "Server", "name": "s00"}]);
    let mut objects = policies(1, 1);
    for (name, path) in [("open", "/"), ("restricted", "/g%2Fp")] {
        objects.push(object(
            "HTTPRoute",
            name,
            json!({"parentRefs": parents, "rules": [{"matches": [{"path": {"value": path}}]}]}),
        ));
    }

    let policy = cluster(&objects)
        .index
        .linkerd_inbound(&key(Kind::Pod, "acme/app"), 1000)
        .expect("a policy");
    let routes = model::index::linkerd::sidecar_routes(&policy.http_routes);
    assert_eq!(
        Vec::from_iter(routes.iter().map(|route| &route.reference.name)),
        ["restricted"]
    );
}

const RESTRICTED_ROUTE: &str = "apiVersion: VERSION
kind: HTTPRoute
metadata: {name: admin, namespace: acme}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: s00}]
  hostnames: [app]
  rules: [{matches: [{path: {value: /admin}}]}]
";

/// Whether each of two Servers admits any client, once the route is added.
fn admit_clients(route: &str) -> [bool; 2] {
    let mut events = source_events(route, Format::Yaml);
    if events.is_empty() {
        let placeholder = kinds::parse::placeholder_from_header(route);
        events.extend(placeholder.map(|(_, object)| kinds::Event::Applied(object.unpack())));
    }

    let mut cluster = cluster(&policies(2, 1));
    cluster.apply_events(events);
    [1000, 1001].map(|port| {
        let policy = cluster
            .index
            .linkerd_inbound(&key(Kind::Pod, "acme/app"), port);
        !policy.expect("a policy").authorizations.is_empty()
    })
}

#[test]
fn a_mistaken_route_makes_the_servers_deny_that_it_may_be_meant_for() {
    let own = [false, true];
    let all = [false, false];
    for version in ["gateway.networking.k8s.io/v1", "policy.linkerd.io/v1beta3"] {
        let route = RESTRICTED_ROUTE.replace("VERSION", version);
        assert_eq!(admit_clients(&route), [true, true]);

        for (right, wrong, expected) in [
            ("parentRefs", "parentRef", own),
            ("spec:", "sepc:", own),
            ("kind: Server", "kind: Sever", own),
            ("kind: Server, ", "", own),
            ("group: policy.linkerd.io", "group: linkerd.io", own),
            ("name: s00", "name: s00, port: 1000", own),
            ("name: s00", "name: s00, port: http", own),
            ("[app]", "['http://app']", own),
            ("[app]", "app", own),
            ("matches", "matchs", own),
            ("{value: /admin}", "/admin", own),
            ("/admin", "null", own),
            ("kind: Server", "kind: Service", own),
            ("kind: Server", "kind: ''", own),
            ("name: s00", "name: s00, namespace: staging", own),
            ("kind: HTTPRoute", "kind: HttpRoute", own),
            ("name: admin", "name: Admin_Route", own),
            ("[app]", "null", own),
            ("path: {value: /admin}", "headers: null", own),
            (
                "{group: policy.linkerd.io, kind: Server, name: s00}",
                "s00",
                own,
            ),
            (
                "[{group: policy.linkerd.io, kind: Server, name: s00}]",
                "null",
                all,
            ),
            ("name: s00", "nmae: s00", all),
            ("[app]", "[app", all),
        ] {
            assert_eq!(
                admit_clients(&route.replace(right, wrong)),
                expected,
                "{version}: {right} as {wrong}"
            );
        }
    }
}

#[test]
fn a_pod_with_too_many_servers_denies_all_ports() {
    let limit = linkerd_policy::MAX_SERVERS;
    for (count, is_open) in [(limit, true), (limit + 1, false)] {
        let cluster = cluster(&policies(count, 1));
        let policy = cluster
            .index
            .linkerd_inbound(&key(Kind::Pod, "acme/app"), 80);
        assert_eq!(
            !policy.expect("a policy").authorizations.is_empty(),
            is_open
        );
        assert_eq!(
            cluster
                .findings(Kind::Pod, "acme/app")
                .contains("128 Servers"),
            !is_open
        );
    }
}
