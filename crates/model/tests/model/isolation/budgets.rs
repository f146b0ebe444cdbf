// SPDX-License-Identifier: Apache-2.0
//! A namespace gets no more proxy configuration than its budget, however its objects multiply.

use kinds::Kind;
use model::output::xds::ResourceType;
use proto::{security, waypoint as wire};
use serde_json::{Value, json};

use super::{Cluster, index_of, index_with, key, manifests};

const BUDGET: usize = 1 << 20;

/// Both namespaces use the gateway and the waypoint of `shop`.
const SHARED: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec:
  gatewayClassName: istio
  allowedListeners: {namespaces: {from: All}}
  listeners: [{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{value: 10.96.0.9}]}
---
apiVersion: v1
kind: Pod
metadata: {name: classic, namespace: shop}
spec: {containers: [{name: proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop, labels: {istio.io/use-waypoint: wp}}, spec: {ports: [{name: http, port: 80}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web, namespace: shop, creationTimestamp: '2040-01-01T00:00:00Z'}
spec: {parentRefs: [{name: edge}, {group: '', kind: Service, name: web}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
{apiVersion: v1, kind: Namespace, metadata: {name: acme, labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shop}}}
";

fn cluster(objects: &[Value]) -> Cluster {
    let index = index_with(|consent| consent.namespace_budget = BUDGET);
    Cluster::new(index, &[&manifests(SHARED), objects].concat())
}

/// An object of `acme`.
fn object(kind: Kind, name: &str, spec: Value) -> Value {
    let version = match kind.group() {
        "" => "v1".to_owned(),
        group => format!("{group}/v1"),
    };
    json!({"apiVersion": version, "kind": kind.name(), "metadata": {"name": name, "namespace": "acme"}, "spec": spec})
}

fn times(count: usize, item: impl Fn(usize) -> Value) -> Vec<Value> {
    (0..count).map(item).collect()
}

fn service(ports: usize) -> Value {
    let ports = times(
        ports,
        |n| json!({"name": format!("http-{n}"), "port": 8000 + n}),
    );
    object(Kind::Service, "app", json!({"ports": ports}))
}

/// About 64 KB of rules.
fn large_virtual_service(host: &str, gateways: &[&str]) -> Value {
    let rules = times(
        64,
        |n| json!({"match": [{"uri": {"prefix": format!("/{n:01000}")}}], "directResponse": {"status": 200}}),
    );
    object(
        Kind::VirtualService,
        "big",
        json!({"hosts": [host], "gateways": gateways, "http": rules}),
    )
}

/// About 16 KB of rules.
fn large_route(name: &str, parent: &Value) -> Value {
    let rules = times(
        16,
        |n| json!({"matches": [{"path": {"value": format!("/{n:01000}")}}]}),
    );
    object(
        Kind::HTTPRoute,
        name,
        json!({"parentRefs": [parent], "rules": rules}),
    )
}

fn istio_gateway(servers: usize, hosts: usize, port: impl Fn(usize) -> usize) -> Value {
    let servers = times(servers, |server| {
        let hosts = times(hosts, |host| format!("h{host}.s{server}.example").into());
        json!({"port": {"number": port(server), "protocol": "HTTP"}, "hosts": hosts})
    });
    object(Kind::IstioGateway, "big", json!({"servers": servers}))
}

fn entry(hosts: usize, more: &Value) -> Value {
    let hosts = times(hosts, |n| format!("h{n}.example").into());
    let mut spec = json!({"hosts": hosts, "resolution": "STATIC", "ports": [{"name": "http", "number": 80, "protocol": "HTTP"}]});
    spec["workloadSelector"] = more.clone();
    object(Kind::ServiceEntry, "big", spec)
}

fn large_policy(targets: &Value) -> Value {
    let paths = times(64, |n| format!("/{n:01000}").into());
    let spec = json!({"targetRefs": targets, "action": "DENY", "rules": [{"to": [{"operation": {"paths": paths}}]}]});
    object(Kind::AuthorizationPolicy, "big", spec)
}

/// Inputs that expand to several times the budget, each with an object that must be told so.
fn oversized_inputs() -> Vec<(Kind, &'static str, Vec<Value>)> {
    let of_service = json!({"group": "", "kind": "Service", "name": "app"});
    let listeners = |set: usize| {
        times(
            64,
            move |n| json!({"name": format!("l{n}"), "port": 1000 + n, "hostname": format!("s{set}.example"), "protocol": "HTTP"}),
        )
    };
    let set = |name: &str, position| {
        object(
            Kind::ListenerSet,
            name,
            json!({"parentRef": {"name": "edge", "namespace": "shop"}, "listeners": listeners(position)}),
        )
    };
    let machines = times(200, |n| {
        object(
            Kind::WorkloadEntry,
            &format!("m{n}"),
            json!({"address": format!("192.0.2.{n}"), "labels": {"app": "m"}}),
        )
    });
    let gateways = times(64, |n| {
        let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
        object(
            Kind::Gateway,
            &format!("g{n:02}"),
            json!({"gatewayClassName": "istio", "listeners": listeners}),
        )
    });
    let config = json!({"text": "x".repeat(64 << 10)});
    let mut large_plugin = object(
        Kind::WasmPlugin,
        "big",
        json!({"url": "https://a.example/m", "pluginConfig": config}),
    );
    large_plugin["apiVersion"] = json!("extensions.istio.io/v1alpha1");
    let selector = json!({"app": "m"});
    let selecting_services = times(100, |n| {
        let ports = times(
            10,
            |port| json!({"name": format!("p{port}"), "port": 80 + port}),
        );
        let spec = json!({"selector": selector, "ports": ports});
        object(Kind::Service, &format!("s{n}"), spec)
    });
    let selecting_policies = times(64, |n| {
        let spec = json!({"selector": {"matchLabels": selector}});
        object(Kind::AuthorizationPolicy, &format!("p{n:0240}"), spec)
    });
    let pods = times(200, |n| {
        let mut pod = object(Kind::Pod, &format!("m{n}"), json!({}));
        pod["metadata"]["labels"] = selector.clone();
        pod["status"] = json!({"phase": "Running", "podIP": format!("10.1.0.{n}")});
        pod
    });
    let mut with_endpoints = entry(1, &Value::Null);
    with_endpoints["metadata"]["labels"] = selector.clone();
    with_endpoints["spec"]["endpoints"] =
        times(200, |n| json!({"address": format!("192.0.2.{n}")})).into();
    let mut slice = object(Kind::EndpointSlice, "big", Value::Null);
    slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": "app"});
    slice["addressType"] = "IPv4".into();
    slice["ports"] = times(
        1000,
        |n| json!({"name": format!("http-{n}"), "port": 8000 + n}),
    )
    .into();
    slice["endpoints"] = times(250, |n| json!({"addresses": [format!("192.0.2.{n}")]})).into();
    let entry_target =
        json!([{"group": "networking.istio.io", "kind": "ServiceEntry", "name": "big"}]);

    vec![
        (
            Kind::IstioGateway,
            "big",
            vec![istio_gateway(64, 128, |_| 80)],
        ),
        (
            Kind::VirtualService,
            "big",
            vec![
                istio_gateway(64, 1, |n| 8000 + n),
                large_virtual_service("*", &["big"]),
            ],
        ),
        (
            Kind::VirtualService,
            "big",
            vec![service(64), large_virtual_service("app", &[])],
        ),
        (
            Kind::VirtualService,
            "big",
            vec![
                entry(64, &Value::Null),
                large_virtual_service("*.example", &[]),
            ],
        ),
        (
            Kind::HTTPRoute,
            "big",
            vec![service(200), large_route("big", &of_service)],
        ),
        (
            Kind::HTTPRoute,
            "r199",
            times(200, |n| {
                large_route(
                    &format!("r{n:03}"),
                    &json!({"name": "edge", "namespace": "shop"}),
                )
            }),
        ),
        (
            Kind::ListenerSet,
            "s63",
            times(64, |n| set(&format!("s{n:02}"), n)),
        ),
        (
            Kind::ServiceEntry,
            "big",
            vec![entry(64, &Value::Null), large_policy(&entry_target)],
        ),
        (
            Kind::ServiceEntry,
            "big",
            [
                machines.clone(),
                vec![entry(1000, &json!({"labels": {"app": "m"}}))],
            ]
            .concat(),
        ),
        (
            Kind::WasmPlugin,
            "big",
            [gateways.clone(), vec![large_plugin]].concat(),
        ),
        (
            Kind::Gateway,
            "g63",
            [gateways, vec![large_policy(&json!([]))]].concat(),
        ),
        (
            Kind::WorkloadEntry,
            "m99",
            [machines, selecting_services].concat(),
        ),
        (
            Kind::Pod,
            "m99",
            [pods, selecting_policies.clone()].concat(),
        ),
        (
            Kind::ServiceEntry,
            "big",
            [selecting_policies, vec![with_endpoints]].concat(),
        ),
        (Kind::EndpointSlice, "big", vec![service(1000), slice]),
    ]
}

#[test]
fn a_namespace_over_its_budget_is_refused_with_a_reason() {
    for (position, (kind, name, objects)) in oversized_inputs().into_iter().enumerate() {
        let cluster = cluster(&objects);

        // The rest is the objects that are not multiplied.
        assert!(
            cluster.bytes() < BUDGET + BUDGET / 4,
            "input {position}: {}",
            cluster.bytes()
        );
        let findings = cluster.findings(kind, &format!("acme/{name}"));
        assert!(
            findings.contains("NAMESPACE_BUDGET_MIB"),
            "input {position}: {findings}"
        );
    }
}

#[test]
fn a_namespace_over_its_budget_costs_another_nothing() {
    let alone = cluster(&[]);
    for (position, (.., objects)) in oversized_inputs().into_iter().enumerate() {
        let cluster = cluster(&objects);

        // The listeners of `acme` are in the same resource as those of the gateway's owner.
        for (key, body) in alone
            .resources
            .iter()
            .filter(|(key, _)| key.kind != ResourceType::Gateway)
        {
            assert_eq!(
                cluster.resources.get(key),
                Some(body),
                "input {position}: {key:?}"
            );
        }
    }
}

#[test]
fn namespaces_that_exceed_the_total_together_lose_their_newest_routes_until_there_is_room() {
    // Each large namespace is within its own budget.
    let routes = |namespace: &str| {
        times(40, |n| {
            let mut route = large_route(
                &format!("r{n:02}"),
                &json!({"name": "edge", "namespace": "shop"}),
            );
            route["metadata"]["namespace"] = namespace.into();
            route
        })
    };
    let index = index_with(|consent| {
        consent.namespace_budget = BUDGET;
        consent.total_budget = 3 * BUDGET / 2;
    });
    let mut cluster = Cluster::new(index, &[manifests(SHARED), routes("a")].concat());
    assert_eq!(cluster.findings(Kind::HTTPRoute, "a/r39"), "");

    cluster.apply(&routes("b"));
    for name in ["a/r39", "b/r39"] {
        let findings = cluster.findings(Kind::HTTPRoute, name);
        assert!(findings.contains("TOTAL_BUDGET_MIB"), "{name}: {findings}");
    }
    for name in ["a/r00", "b/r00", "shop/web"] {
        assert_eq!(cluster.findings(Kind::HTTPRoute, name), "", "{name}");
    }

    for n in 0..40 {
        cluster.delete(Kind::HTTPRoute, &format!("b/r{n:02}"));
    }
    assert_eq!(cluster.findings(Kind::HTTPRoute, "a/r39"), "");
}

#[test]
fn what_is_refused_does_not_depend_on_the_order_of_events() {
    for (position, (.., objects)) in oversized_inputs().into_iter().enumerate() {
        let mut reversed = cluster(&[]);
        for batch in objects.rchunks(objects.len().div_ceil(4)) {
            reversed.apply(batch);
        }
        assert!(
            reversed.resources == cluster(&objects).resources,
            "input {position}"
        );
    }
}

#[test]
fn a_refused_route_is_applied_once_older_ones_are_deleted() {
    let parent = json!({"name": "edge", "namespace": "shop"});
    let mut cluster = cluster(&times(70, |n| large_route(&format!("r{n:02}"), &parent)));
    let reason = |cluster: &Cluster| {
        cluster.index.parents(&key(Kind::HTTPRoute, "acme/r69"))[0].conditions[0].reason
    };
    assert_eq!(reason(&cluster), "OverBudget");

    for n in 0..20 {
        cluster.delete(Kind::HTTPRoute, &format!("acme/r{n:02}"));
    }

    assert_eq!(reason(&cluster), "Accepted");
    assert_eq!(cluster.findings(Kind::HTTPRoute, "acme/r69"), "");
}

#[test]
fn a_virtual_service_is_charged_for_the_server_hosts_that_it_matches() {
    let server = json!({"port": {"number": 80, "protocol": "HTTP"}, "hosts": times(64, |n| format!("h{n}.example").into())});
    let gateway = object(
        Kind::IstioGateway,
        "big",
        json!({"servers": vec![server; 8]}),
    );
    let spec = json!({"hosts": ["*.example"], "gateways": ["big"], "http": [{"directResponse": {"status": 200}}]});
    let mut objects = times(40, |n| {
        object(Kind::VirtualService, &format!("v{n:02}"), spec.clone())
    });
    objects.push(gateway);

    let cluster = cluster(&objects);

    assert_eq!(cluster.findings(Kind::VirtualService, "acme/v00"), "");
    let findings = cluster.findings(Kind::VirtualService, "acme/v39");
    assert!(
        findings.contains("it is not applied to Gateway acme/big"),
        "{findings}"
    );
}

#[test]
fn the_servers_of_one_port_share_one_copy_of_a_virtual_service() {
    let cluster = cluster(&[
        istio_gateway(64, 4, |_| 80),
        large_virtual_service("*", &["big"]),
    ]);

    let mut routes = cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute);
    routes.retain(|route| route.in_order);
    assert_eq!(
        Vec::from_iter(routes.iter().map(|route| route.attachments.len())),
        [64 * 4]
    );
}

#[test]
fn a_refused_workload_denies_all_connections() {
    let mut checked = 0;
    for (kind, name, objects) in oversized_inputs() {
        let cluster = cluster(&objects);
        let policies = cluster.decoded::<security::Authorization>(ResourceType::Authorization);
        let store = cluster.store();
        let own = store.workloads().filter(|workload| {
            *workload.namespace == *"acme"
                && *workload.name == *name
                && workload.uid.contains(kind.name())
        });

        for workload in own {
            assert!(workload.services.is_empty(), "{workload:?}");
            let [listed] = &workload.authorization_policies[..] else {
                panic!("{workload:?}");
            };
            let policy = policies
                .iter()
                .find(|policy| **listed == format!("acme/{}", policy.name))
                .expect("the policy is sent");
            assert_eq!(policy.action(), security::Action::Deny);
            assert_eq!(policy.rules, [security::Rule::default()]);
            checked += 1;
        }
    }

    // A WorkloadEntry, a pod and the inline endpoints.
    assert_eq!(checked, 202);
}

#[test]
fn a_refused_service_entry_keeps_its_hosts_addresses_and_waypoint() {
    let mut entry = entry(400, &Value::Null);
    entry["spec"]["addresses"] = times(200, |n| format!("192.0.2.{n}").into()).into();
    let cluster = cluster(&[entry]);
    assert!(
        cluster
            .findings(Kind::ServiceEntry, "acme/big")
            .contains("NAMESPACE_BUDGET_MIB")
    );

    let store = cluster.store();
    let by_host = store.service_by_host("h399.example", Some("acme"));
    let by_address = store.service_by_vip("", [192, 0, 2, 199].into(), Some("acme"));
    for service in [by_host, by_address] {
        let service = service.expect("the service is sent");
        assert!(
            service.waypoint.is_some() && service.ports.is_empty(),
            "{service:?}"
        );
    }
}

fn sent_rules(cluster: &Cluster, name: &str) -> Vec<security::Rule> {
    let policies = cluster.decoded::<security::Authorization>(ResourceType::Authorization);
    let policy = policies.into_iter().find(|policy| policy.name == name);
    policy.expect("the policy is sent").rules
}

#[test]
fn policies_over_the_budget_fail_closed() {
    let rules = times(
        1000,
        |n| json!({"to": [{"operation": {"ports": [(n + 1).to_string()]}}]}),
    );
    for (action, refused) in [("ALLOW", vec![]), ("DENY", vec![security::Rule::default()])] {
        let spec = json!({"action": action, "rules": rules});
        let cluster = cluster(&times(5, |n| {
            object(Kind::AuthorizationPolicy, &format!("p{n}"), spec.clone())
        }));

        assert_eq!(sent_rules(&cluster, "p0").len(), 1000);
        assert_eq!(sent_rules(&cluster, "p4"), refused);
        let findings = cluster.findings(Kind::AuthorizationPolicy, "acme/p4");
        assert!(findings.contains("NAMESPACE_BUDGET_MIB"), "{findings}");
    }
}

#[test]
fn a_cidr_group_is_copied_only_while_the_budget_has_room() {
    let index = index_of(|installation| {
        installation.cidr_groups = true;
        installation.consent.namespace_budget = BUDGET;
    });
    let mut objects = times(2, |n| {
        let mut policy = object(
            Kind::AuthorizationPolicy,
            &format!("p{n}"),
            json!({"rules": times(20, |_| json!({}))}),
        );
        policy["metadata"]["annotations"] = json!({"culvert.io/source-cidr-groups": "office"});
        policy
    });
    let cidrs = times(250, |n| format!("10.0.{n}.0/24").into());
    objects.push(json!({"apiVersion": "cilium.io/v2", "kind": "CiliumCIDRGroup", "metadata": {"name": "office"}, "spec": {"externalCIDRs": cidrs}}));
    let mut cluster = Cluster::new(index, &objects);
    assert_eq!(sent_rules(&cluster, "p1"), []);
    let findings = cluster.findings(Kind::AuthorizationPolicy, "acme/p1");
    assert!(findings.contains("with its CIDR groups"), "{findings}");

    cluster.delete(Kind::AuthorizationPolicy, "acme/p0");

    assert_eq!(sent_rules(&cluster, "p1").len(), 20);
}

#[test]
fn a_consumer_tcp_route_to_an_http_port_reports_its_backend() {
    let web =
        json!([{"group": "", "kind": "Service", "name": "web", "namespace": "shop", "port": 80}]);
    let mut route = object(
        Kind::TCPRoute,
        "raw",
        json!({"parentRefs": web, "rules": [{"backendRefs": web}]}),
    );
    route["apiVersion"] = "gateway.networking.k8s.io/v1alpha2".into();
    let cluster = cluster(&[route]);

    let parents = cluster.index.parents(&key(Kind::TCPRoute, "acme/raw"));
    let mut conditions = parents[0].conditions.iter();
    assert!(
        conditions.any(|condition| condition.reason == "UnsupportedProtocol"),
        "{parents:?}"
    );
}

#[test]
fn objects_that_cover_every_service_are_limited() {
    let host = "*.acme.svc.cluster.local";
    for (kind, limit, spec) in [
        (
            Kind::VirtualService,
            16,
            json!({"hosts": [host], "http": [{"directResponse": {"status": 200}}]}),
        ),
        (Kind::DestinationRule, 128, json!({"host": host})),
    ] {
        let findings = |count: usize| {
            let objects = times(count, |n| object(kind, &format!("o{n:03}"), spec.clone()));
            cluster(&objects).findings(kind, &format!("acme/o{:03}", count - 1))
        };

        assert!(
            findings(limit)
                .lines()
                .all(|line| line.contains("also routes")),
            "{kind}"
        );
        assert!(findings(limit + 1).contains(&limit.to_string()), "{kind}");
    }
}

#[test]
fn many_gateways_that_many_objects_select_refuse_all_traffic() {
    let gateways = (0..33).map(|n| format!(
        "---\n{{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {{name: g{n}, namespace: acme}}, \
         spec: {{gatewayClassName: istio, listeners: [{{name: http, port: 80, protocol: HTTP}}]}}}}\n"
    ));
    let policies = (0..65).map(|n| format!(
        "---\n{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: p{n}, namespace: acme}}, spec: {{}}}}\n"
    ));
    let objects = String::from_iter(gateways.chain(policies));

    for (kind, name, served) in [
        (Kind::Gateway, "acme/g0", 32),
        (Kind::AuthorizationPolicy, "acme/p0", 33),
    ] {
        let mut cluster = Cluster::of(&objects);
        assert!(cluster.names(ResourceType::Waypoint).is_empty());
        assert!(
            cluster
                .findings(Kind::Gateway, "acme/g1")
                .contains("at most 64")
        );

        cluster.delete(kind, name);
        assert_eq!(cluster.names(ResourceType::Waypoint).len(), served);
    }
}
