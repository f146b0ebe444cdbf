// SPDX-License-Identifier: Apache-2.0
//! Incremental indexing: after any sequence of events the index equals one built from scratch, and it emits no
//! redundant change.

mod cidr_groups;
mod every_kind;
mod ingress;
mod istio_gateway;
mod linkerd_inbound;
mod linkerd_routes;
mod remote;
mod unreadable_plugin;

use std::collections::BTreeMap;

use kinds::{Event, Kind, Object, ObjectKey};
use model::index::{Changes, Index};
use model::output::xds::{Content, ResourceKey, ResourceType};
use model::{Mesh, NamespacedName};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

fn mesh() -> Mesh {
    Mesh {
        cluster_id: "c".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "root".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    }
}

/// The resources of a client that has received every change.
#[derive(Debug, Default, PartialEq)]
struct ClientState(BTreeMap<ResourceKey, Content>);

impl ClientState {
    fn apply(&mut self, changes: Changes) {
        for change in changes.resources {
            let key = change.key;
            if change.content == Content::Absent {
                assert!(
                    self.0.remove(&key).is_some(),
                    "{key:?} was removed but never added"
                );
                continue;
            }
            let before = self.0.insert(key.clone(), change.content.clone());
            assert_ne!(
                before,
                Some(change.content),
                "{key:?} was pushed without a change"
            );
        }
    }
}

fn object<T: DeserializeOwned + kinds::Resource>(json: Value) -> Object {
    serde_json::from_value::<T>(json)
        .expect("an object")
        .into_object()
}

fn one_of(all: &'static [&'static str]) -> impl Strategy<Value = &'static str> {
    prop::sample::select(all)
}

fn namespace() -> impl Strategy<Value = &'static str> {
    one_of(&["root", "x", "y"])
}

fn name() -> impl Strategy<Value = &'static str> {
    one_of(&["a", "b", "c"])
}

/// Labels of one or two keys with few values, so that selectors often match.
fn labels() -> impl Strategy<Value = Value> {
    (one_of(&["", "1", "2"]), one_of(&["", "1", "2"])).prop_map(|(p, q)| {
        let mut labels = serde_json::Map::new();
        for (key, value) in [("p", p), ("q", q)] {
            if !value.is_empty() {
                labels.insert(key.into(), value.into());
            }
        }
        Value::Object(labels)
    })
}

fn waypoint() -> impl Strategy<Value = Option<(&'static str, &'static str)>> {
    prop_oneof![
        3 => Just(None),
        1 => Just(Some(("none", ""))),
        3 => (name(), one_of(&["", "x", "y"])).prop_map(Some),
    ]
}

fn with_waypoint(mut labels: Value, waypoint: Option<(&str, &str)>) -> Value {
    if let Some((name, namespace)) = waypoint {
        labels["istio.io/use-waypoint"] = name.into();
        if !namespace.is_empty() {
            labels["istio.io/use-waypoint-namespace"] = namespace.into();
        }
    }
    labels
}

/// A value of the `require-waypoint` annotation; empty for none.
fn bypass() -> impl Strategy<Value = &'static str> {
    one_of(&["", "true", "false"])
}

/// Adds the `require-waypoint` annotation unless the value is empty.
fn with_bypass(mut annotations: Value, bypass: &str) -> Value {
    if !bypass.is_empty() {
        annotations["culvert.io/require-waypoint"] = bypass.into();
    }
    annotations
}

fn pod() -> impl Strategy<Value = Object> {
    let state = (
        one_of(&["Running", "Failed"]),
        one_of(&["", "10.0.0.1", "10.0.0.2"]),
        one_of(&["n1", "n2", ""]),
    );
    let metadata = (
        one_of(&["", "enabled"]),
        one_of(&["", "a", "b"]),
        one_of(&["u1", "u2"]),
        one_of(&["default", "other"]),
        bypass(),
    );
    (namespace(), name(), labels(), waypoint(), state, metadata).prop_map(
        |(namespace, name, labels, waypoint, (phase, ip, node), metadata)| {
            let (redirection, gateway, uid, account, bypass) = metadata;
            let annotations = json!({"ambient.istio.io/redirection": redirection});
            let mut labels = with_waypoint(labels, waypoint);
            if !gateway.is_empty() {
                labels["gateway.networking.k8s.io/gateway-name"] = gateway.into();
            }
            object::<kinds::Pod>(json!({
                "metadata": {"name": name, "namespace": namespace, "uid": uid, "labels": labels,
                             "annotations": with_bypass(annotations, bypass)},
                "spec": {"nodeName": node, "serviceAccountName": account, "containers": [
                    {"name": "c", "ports": [{"name": "web", "containerPort": 8080}]}]},
                "status": {"phase": phase, "podIP": ip},
            }))
        },
    )
}

fn service() -> impl Strategy<Value = Object> {
    let target = prop_oneof![Just(json!("web")), Just(json!("other")), Just(json!(80))];
    let id = (namespace(), name());
    let alias = prop::option::weighted(
        0.2,
        one_of(&[
            "a.example.com",
            "a.x.svc.cluster.local",
            "b.y.svc.cluster.local",
        ]),
    );
    (id, labels(), waypoint(), target, bypass(), alias).prop_map(
        |((namespace, name), selector, waypoint, target, bypass, alias)| {
            object::<kinds::Service>(json!({
                "metadata": {"name": name, "namespace": namespace,
                             "annotations": with_bypass(json!({}), bypass),
                             "labels": with_waypoint(json!({}), waypoint)},
                "spec": {"clusterIP": "10.9.0.1", "selector": selector,
                         "type": alias.map(|_| "ExternalName"), "externalName": alias,
                         "ports": [{"name": "p", "port": 80, "targetPort": target}]},
            }))
        },
    )
}

fn slice() -> impl Strategy<Value = Object> {
    (namespace(), name(), name(), name(), one_of(&["u1", "u2"]), any::<bool>()).prop_map(
        |(namespace, name, service, pod, uid, ready)| {
            object::<kinds::EndpointSlice>(json!({
                "metadata": {"name": name, "namespace": namespace,
                             "labels": {"kubernetes.io/service-name": service}},
                "addressType": "IPv4",
                "ports": [{"name": "p", "port": 1}],
                "endpoints": [
                    {"addresses": ["10.0.0.1"], "targetRef": {"kind": "Pod", "name": pod, "uid": uid}},
                    {"addresses": ["192.0.2.1"], "conditions": {"ready": ready}},
                ],
            }))
        },
    )
}

fn cluster_wide() -> impl Strategy<Value = Object> {
    let node = (one_of(&["n1", "n2"]), one_of(&["z1", "z2"])).prop_map(|(name, zone)| {
        object::<kinds::Node>(json!({
            "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone}},
        }))
    });
    let class = (
        one_of(&["k1", "k2"]),
        one_of(&["service", "workload", "all", "none"]),
    )
        .prop_map(|(name, traffic_type)| {
            object::<kinds::GatewayClass>(json!({
                "metadata": {"name": name, "labels": {"istio.io/waypoint-for": traffic_type}},
            }))
        });
    let namespace = (
        namespace(),
        waypoint(),
        one_of(&["", "PreferClose"]),
        one_of(&["", "net1", "net2"]),
        bypass(),
    )
        .prop_map(|(name, waypoint, distribution, network, bypass)| {
            let mut labels = with_waypoint(json!({}), waypoint);
            labels["topology.istio.io/network"] = network.into();
            let annotations = json!({"networking.istio.io/traffic-distribution": distribution});
            object::<kinds::Namespace>(json!({
                "metadata": {"name": name, "labels": labels,
                             "annotations": with_bypass(annotations, bypass)},
            }))
        });
    prop_oneof![node, class, namespace]
}

fn gateway() -> impl Strategy<Value = Object> {
    let shape = (
        one_of(&["k1", "k2", "istio-remote", "istio-east-west"]),
        one_of(&["", "all", "workload"]),
        one_of(&["Same", "All"]),
        one_of(&["", "net1", "net2"]),
    );
    let addresses = one_of(&["", "10.9.9.9", "10.9.9.8", "gw.example.com"]);
    (namespace(), name(), shape, addresses).prop_map(
        |(namespace, name, (class, traffic_type, from, network), address)| {
            let addresses = match address {
                "" => json!([]),
                host if host.ends_with("com") => json!([{"type": "Hostname", "value": host}]),
                ip => json!([{"type": "IPAddress", "value": ip}]),
            };
            let mut labels = match traffic_type {
                "" => json!({}),
                traffic_type => json!({"istio.io/waypoint-for": traffic_type}),
            };
            labels["topology.istio.io/network"] = network.into();
            object::<kinds::Gateway>(json!({
                "metadata": {"name": name, "namespace": namespace, "labels": labels},
                "spec": {"gatewayClassName": class, "listeners": [
                    {"name": "m", "port": 15008, "protocol": "HBONE",
                     "allowedRoutes": {"namespaces": {"from": from}}}]},
                "status": {"addresses": addresses},
            }))
        },
    )
}

fn selector(labels: Value) -> Value {
    if labels.as_object().is_some_and(serde_json::Map::is_empty) {
        Value::Null
    } else {
        json!({ "matchLabels": labels })
    }
}

fn target() -> impl Strategy<Value = Value> {
    let gateway = "gateway.networking.k8s.io";
    let kinds = [
        (gateway, "Gateway"),
        (gateway, "GatewayClass"),
        ("", "Service"),
        ("networking.istio.io", "ServiceEntry"),
    ];
    let name = prop_oneof![name(), one_of(&["k1", "k2"])];
    (prop::sample::select(kinds.to_vec()), name)
        .prop_map(|((group, kind), name)| json!({"group": group, "kind": kind, "name": name}))
}

fn policy() -> impl Strategy<Value = Object> {
    (
        namespace(),
        name(),
        labels(),
        one_of(&["ALLOW", "DENY", "AUDIT", "CUSTOM"]),
        one_of(&["80", "81"]),
        prop::option::of(target()),
    )
        .prop_map(|(namespace, name, labels, action, port, target)| {
            let mut spec = json!({
                "action": action, "rules": [{"to": [{"operation": {"ports": [port]}}]}],
            });
            match target {
                Some(target) => {
                    if spec["action"] == "CUSTOM" {
                        spec["provider"] = json!({"name": "opa"});
                    }
                    spec["targetRefs"] = json!([target]);
                }
                None => spec["selector"] = selector(labels),
            }
            object::<kinds::AuthorizationPolicy>(json!({
                "metadata": {"name": name, "namespace": namespace}, "spec": spec,
            }))
        })
}

fn virtual_service() -> impl Strategy<Value = Object> {
    let subset = one_of(&["", "one", "two"]);
    let clients = one_of(&["", "x"]);
    (
        namespace(),
        name(),
        one_of(&["a", "b"]),
        host(),
        subset,
        clients,
        one_of(&["hosts", "wildcard", "all", "delegates", "delegate"]),
    )
        .prop_map(|(namespace, name, own, to, subset, clients, role)| {
            let mut spec = json!({
                "hosts": [own, "a.example.com"],
                "http": [{"match": [{"uri": {"prefix": "/a"}, "sourceNamespace": clients}],
                          "route": [{"destination": {"host": to, "subset": subset}}]}],
                "tcp": [{"route": [{"destination": {"host": own, "subset": subset}}]}],
            });
            match role {
                "wildcard" => spec["hosts"] = json!(["*.example.com", "a.example.com"]),
                "all" => spec["hosts"] = json!(["*"]),
                "delegates" => {
                    spec["http"] = json!([{"delegate": {"name": own, "namespace": clients}}])
                }
                "delegate" => spec = json!({"http": spec["http"], "exportTo": ["*"]}),
                _ => {}
            }
            object::<kinds::VirtualService>(json!({
                "metadata": {"name": name, "namespace": namespace}, "spec": spec,
            }))
        })
}

fn rule() -> impl Strategy<Value = Object> {
    let tls = one_of(&["DISABLE", "SIMPLE"]);
    let wildcard = one_of(&["", "", "*.example.com", "*"]);
    let parts = (namespace(), name(), host(), labels(), tls, wildcard);
    parts.prop_map(|(namespace, name, host, labels, tls, wildcard)| {
        object::<kinds::DestinationRule>(json!({
            "metadata": {"name": name, "namespace": namespace},
            "spec": {"host": if wildcard.is_empty() { host } else { wildcard }, "subsets": [{"name": "one", "labels": labels}],
                     "trafficPolicy": {"loadBalancer": {"simple": "RANDOM"}, "tls": {"mode": tls}}},
        }))
    })
}

fn plugin() -> impl Strategy<Value = Object> {
    let target = one_of(&["Gateway", "GatewayClass", "Service", "ServiceEntry"]);
    let strategy = one_of(&["FAIL_CLOSE", "FAIL_OPEN"]);
    let url = one_of(&["a.com/1", "a.com/2", ""]);
    (namespace(), name(), (target, name()), strategy, url, 0..5).prop_map(
        |(namespace, name, (kind, to), strategy, url, variant)| {
            let group = match kind {
                "Service" => "",
                "ServiceEntry" => "networking.istio.io",
                _ => "gateway.networking.k8s.io",
            };
            let to = if kind == "GatewayClass" { "k1" } else { to };
            let metadata = json!({"name": name, "namespace": namespace});
            let targets = json!([{"group": group, "kind": kind, "name": to}]);
            let mut wasm = json!({"url": url, "imagePullSecret": "pull", "type": "NETWORK", "failStrategy": strategy});
            match variant {
                0 => {
                    let config = json!({"auths": {"a.com": {"password": url}}}).to_string();
                    object::<kinds::Secret>(json!({
                        "metadata": {"name": "pull", "namespace": namespace},
                        "type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config},
                    }))
                }
                1 => object::<kinds::TrafficExtension>(json!({
                    "metadata": metadata, "spec": {"targetRefs": targets, "priority": 1, "wasm": wasm},
                })),
                2 if url.is_empty() => {
                    wasm["targetRefs"] = 3.into();
                    unreadable_plugin::placeholder(Kind::WasmPlugin, &metadata, &wasm)
                }
                _ => {
                    wasm["targetRefs"] = targets;
                    object::<kinds::WasmPlugin>(json!({"metadata": metadata, "spec": wasm}))
                }
            }
        },
    )
}

fn peer() -> impl Strategy<Value = Object> {
    let mode = || one_of(&["UNSET", "STRICT", "PERMISSIVE", "DISABLE"]);
    (namespace(), name(), labels(), mode(), mode(), 0..3_i64).prop_map(
        |(namespace, name, labels, mode, port, age)| {
            object::<kinds::PeerAuthentication>(json!({
                "metadata": {"name": name, "namespace": namespace,
                             "creationTimestamp": format!("2024-01-0{}T00:00:00Z", age + 1)},
                "spec": {"selector": selector(labels), "mtls": {"mode": mode},
                         "portLevelMtls": {"80": {"mode": port}}},
            }))
        },
    )
}

fn host() -> impl Strategy<Value = &'static str> {
    one_of(&["a.example.com", "*.example.com", "a.x.svc.cluster.local"])
}

fn entry() -> impl Strategy<Value = Object> {
    let shape = (
        prop::collection::vec(host(), 1..3),
        one_of(&["NONE", "STATIC", "DNS"]),
        one_of(&[
            "",
            "10.9.0.1",
            "10.9.0.0/24",
            "10.0.0.1",
            "10.0.0.0/24",
            "192.0.2.1",
        ]),
        prop::collection::vec(one_of(&["192.0.2.1", "h.example.com"]), 0..3),
        labels(),
    );
    let canary = (one_of(&["", "a", "b"]), one_of(&["50", "x"]));
    (
        namespace(),
        name(),
        labels(),
        waypoint(),
        shape,
        (0..3_i64, one_of(&["*", "*", ".", "x", "~"])),
        canary,
    )
        .prop_map(
            |(namespace, name, labels, waypoint, shape, (age, export_to), (canary, weight))| {
                let (hosts, resolution, address, endpoints, selector) = shape;
                let mut labels = with_waypoint(labels, waypoint);
                labels["istio.io/use-waypoint-canary"] = canary.into();
                let addresses: Vec<_> = Some(address)
                    .filter(|a| !a.is_empty())
                    .into_iter()
                    .collect();
                let endpoint = |(n, address): (usize, &&str)| {
                    let network = ["", "net2"][n % 2];
                    json!({"address": address, "network": network, "serviceAccount": "far"})
                };
                let endpoints: Vec<_> = endpoints.iter().enumerate().map(endpoint).collect();
                object::<kinds::ServiceEntry>(json!({
                    "metadata": {"name": name, "namespace": namespace, "labels": labels,
                                 "annotations": {"istio.io/use-waypoint-canary-weight": weight},
                                 "creationTimestamp": format!("2024-01-0{}T00:00:00Z", age + 1)},
                    "spec": {"hosts": hosts, "resolution": resolution, "addresses": addresses,
                             "exportTo": [export_to],
                             "endpoints": endpoints, "workloadSelector": {"labels": selector},
                             "ports": [{"number": 80, "name": "web", "protocol": "TCP"}]},
                    "status": {"addresses": [{"host": "a.example.com", "value": "240.240.0.1"}]},
                }))
            },
        )
}

fn workload_entry() -> impl Strategy<Value = Object> {
    (
        namespace(),
        name(),
        labels(),
        waypoint(),
        one_of(&[
            "192.0.2.1",
            "192.0.2.1",
            "10.0.0.1",
            "10.9.0.1",
            "h.example.com",
            "",
        ]),
        (one_of(&["", "net1", "net2"]), one_of(&["", "db"])),
    )
        .prop_map(
            |(namespace, name, labels, waypoint, address, (network, account))| {
                object::<kinds::WorkloadEntry>(json!({
                    "metadata": {"name": name, "namespace": namespace,
                                 "labels": with_waypoint(labels, waypoint)},
                    "spec": {"address": address, "ports": {"web": 81}, "network": network,
                             "serviceAccount": account},
                }))
            },
        )
}

/// Routes of all kinds, with few parents and backends so that they often overlap.
fn route() -> impl Strategy<Value = Object> {
    let parent = (
        one_of(&["Service", "ServiceEntry", "Gateway"]),
        name(),
        namespace(),
        one_of(&["", "80", "81"]),
    );
    let backend = (
        one_of(&["Service", "Hostname", "Bucket"]),
        prop_oneof![name(), host()],
        one_of(&["", "x", "y"]),
    );
    let shape = (
        one_of(&["HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute"]),
        any::<bool>(),
        0..3_i64,
    );
    (namespace(), name(), parent, backend, shape).prop_map(
        |(namespace, name, parent, backend, (kind, broken, age))| {
            let (parent_kind, parent, parent_namespace, port) = parent;
            let group = match parent_kind {
                "Service" => "",
                "ServiceEntry" => "networking.istio.io",
                _ => "gateway.networking.k8s.io",
            };
            let mut parent = json!({"group": group, "kind": parent_kind, "name": parent, "namespace": parent_namespace});
            if let Ok(port) = port.parse::<u16>() {
                parent["port"] = port.into();
            }
            let (backend_kind, backend, backend_namespace) = backend;
            let group = if backend_kind == "Hostname" { "networking.istio.io" } else { "" };
            let mut backend = json!({"group": group, "kind": backend_kind, "name": backend, "port": 80});
            if !backend_namespace.is_empty() {
                backend["namespace"] = backend_namespace.into();
            }
            let mut rule = json!({"backendRefs": [backend]});
            if broken {
                rule["later"] = 1.into();
            }
            let route = json!({
                "metadata": {"name": name, "namespace": namespace,
                             "creationTimestamp": format!("2024-01-0{}T00:00:00Z", age + 1)},
                "spec": {"parentRefs": [parent], "hostnames": ["h.example.com"], "rules": [rule]},
            });
            match kind {
                "HTTPRoute" => object::<kinds::HTTPRoute>(route),
                "GRPCRoute" => object::<kinds::GRPCRoute>(route),
                "TLSRoute" => object::<kinds::TLSRoute>(route),
                _ => object::<kinds::TCPRoute>(route),
            }
        },
    )
}

fn mesh_config() -> impl Strategy<Value = Object> {
    (one_of(&["PUBLIC", "NAMESPACE", "NONE"]), one_of(&["net1", "net2"]), one_of(&["opa", "other"])).prop_map(
        |(visibility, network, provider)| {
            let mesh = json!({"serviceEntryVisibility": {"policies": [{
                "visibility": visibility, "matchingRules": [
                    {"namespaceSelector": {"matchLabels": {"topology.istio.io/network": network}}}]}]},
                "extensionProviders": [{"name": provider, "envoyExtAuthzGrpc": {"service": "opa.x", "port": 9000}}]});
            object::<kinds::ConfigMap>(json!({
                "metadata": {"name": "istio", "namespace": "root"}, "data": {"mesh": mesh.to_string()},
            }))
        },
    )
}

/// A CA certificate that has signed nothing.
const CA_PEM: &str = include_str!("../support/authority.pem");

fn tls_policy() -> impl Strategy<Value = Object> {
    let target = (
        one_of(&["Service", "ServiceEntry"]),
        name(),
        one_of(&["", "p", "q"]),
    );
    (namespace(), name(), target, name(), one_of(&["1", "2"])).prop_map(
        |(namespace, name, (kind, service, port), ca, day)| {
            let group = match kind {
                "Service" => "",
                _ => "networking.istio.io",
            };
            object::<kinds::BackendTLSPolicy>(json!({
                "metadata": {"name": name, "namespace": namespace,
                             "creationTimestamp": format!("2026-01-0{day}T00:00:00Z")},
                "spec": {
                    "targetRefs": [{"group": group, "kind": kind, "name": service, "sectionName": port}],
                    "validation": {
                        "hostname": "a.example.com",
                        "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": ca}],
                    },
                },
            }))
        },
    )
}

fn ca_config_map() -> impl Strategy<Value = Object> {
    (namespace(), name(), one_of(&["", "no PEM", CA_PEM])).prop_map(|(namespace, name, pem)| {
        object::<kinds::ConfigMap>(json!({
            "metadata": {"name": name, "namespace": namespace}, "data": {"ca.crt": pem},
        }))
    })
}

fn deletion() -> impl Strategy<Value = Event> {
    let kinds = vec![
        Kind::Pod,
        Kind::Service,
        Kind::EndpointSlice,
        Kind::Gateway,
        Kind::AuthorizationPolicy,
        Kind::PeerAuthentication,
        Kind::ServiceEntry,
        Kind::WorkloadEntry,
        Kind::HTTPRoute,
        Kind::GRPCRoute,
        Kind::TLSRoute,
        Kind::TCPRoute,
        Kind::UDPRoute,
        Kind::VirtualService,
        Kind::DestinationRule,
        Kind::WasmPlugin,
        Kind::TrafficExtension,
        Kind::BackendTLSPolicy,
        Kind::ConfigMap,
    ];
    let config = Just(ObjectKey::namespaced(Kind::ConfigMap, "root", "istio"));
    let namespaced = (prop::sample::select(kinds), namespace(), name())
        .prop_map(|(kind, namespace, name)| ObjectKey::namespaced(kind, namespace, name));
    let cluster_scoped = prop::sample::select(vec![
        (Kind::Namespace, "x"),
        (Kind::Namespace, "root"),
        (Kind::Node, "n1"),
        (Kind::GatewayClass, "k1"),
    ])
    .prop_map(|(kind, name)| ObjectKey::cluster_scoped(kind, name));
    prop_oneof![8 => namespaced, 2 => cluster_scoped, 1 => config].prop_map(Event::Deleted)
}

fn event() -> impl Strategy<Value = Event> {
    let applied = prop_oneof![
        4 => pod(), 3 => service(), 2 => slice(), 2 => cluster_wide(), 2 => gateway(), 2 => policy(), 2 => peer(),
        3 => entry(), 2 => workload_entry(), 1 => mesh_config(), 4 => route(), 2 => prop_oneof![virtual_service(), rule()], 3 => plugin(),
        3 => prop_oneof![tls_policy(), ca_config_map()],
    ];
    prop_oneof![3 => applied.prop_map(Event::Applied), 1 => deletion()]
}

/// Checks after each batch that the index equals one built from scratch.
fn check_against_rebuild(batches: Vec<Vec<Event>>) -> Result<(), TestCaseError> {
    check_index_against_rebuild(|| Index::new(mesh()), batches)
}

fn check_index_against_rebuild(
    empty: impl Fn() -> Index,
    batches: Vec<Vec<Event>>,
) -> Result<(), TestCaseError> {
    let mut index = empty();
    let mut client = ClientState::default();
    let (mut objects, mut reports) = (BTreeMap::new(), BTreeMap::new());
    for batch in batches {
        for event in &batch {
            match event {
                Event::Applied(object) => {
                    objects.insert(object.key(), object.clone());
                }
                Event::Deleted(key) => {
                    objects.remove(key);
                }
            }
        }
        let changes = index.apply(batch);
        for name in &changes.gateways {
            let report = index.gateway_report(name);
            prop_assert_ne!(reports.remove(name), report.clone());
            reports.extend(report.map(|report| (name.clone(), report)));
        }
        client.apply(changes);
        let mut scratch = empty();
        let mut expected = ClientState::default();
        let all = scratch.apply(objects.values().cloned().map(Event::Applied));
        let report = |name: &NamespacedName| Some((name.clone(), scratch.gateway_report(name)?));
        prop_assert_eq!(&reports, &all.gateways.iter().filter_map(report).collect());
        prop_assert_eq!(index.referenced_secrets(), scratch.referenced_secrets());
        prop_assert_eq!(index.referenced_bundles(), scratch.referenced_bundles());
        expected.apply(all);
        prop_assert_eq!(&client, &expected);
        for key in objects.keys() {
            prop_assert_eq!(index.conditions(key), scratch.conditions(key));
            prop_assert_eq!(index.parents(key), scratch.parents(key));
        }
        prop_assert!(index.problems().eq(scratch.problems()));
        prop_assert_eq!(index.findings(), scratch.findings());
    }
    // Deleting every object removes every resource.
    client.apply(index.apply(objects.into_keys().map(Event::Deleted)));
    prop_assert_eq!(client, ClientState::default());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn an_index_fed_by_events_equals_one_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(event(), 1..5), 1..24),
    ) {
        check_against_rebuild(batches)?;
    }
}

#[test]
fn the_status_of_a_host_follows_the_waypoint_of_an_entry_that_is_not_exported() {
    let metadata = json!({"name": "a", "namespace": "x", "labels": {"istio.io/use-waypoint": "a"}});
    let with_spec = |spec: Value| json!({"metadata": metadata, "spec": spec});
    let mut gateway =
        with_spec(json!({"listeners": [{"name": "m", "port": 15008, "protocol": "HBONE"}]}));
    gateway["status"] = json!({"addresses": [{"type": "IPAddress", "value": "10.9.9.9"}]});
    let gateway = object::<kinds::Gateway>(gateway);
    let objects = [
        object::<kinds::ServiceEntry>(with_spec(json!({
            "hosts": ["a.com"], "exportTo": ["~"], "ports": [{"number": 80, "protocol": "HTTP", "name": "web"}],
        }))),
        object::<kinds::VirtualService>(with_spec(json!({
            "hosts": ["a.com"], "http": [{"directResponse": {"status": 200}}],
        }))),
        object::<kinds::DestinationRule>(with_spec(json!({"host": "a.com"}))),
    ];
    check_against_rebuild(vec![
        objects.map(Event::Applied).into(),
        vec![Event::Applied(gateway.clone())],
        vec![Event::Deleted(gateway.key())],
    ])
    .unwrap();
}

/// Applies the objects and returns the keys of the changed resources.
fn pushed(index: &mut Index, events: impl IntoIterator<Item = Object>) -> Vec<String> {
    let changes = index.apply(events.into_iter().map(Event::Applied));
    let describe = |describe: ResourceKey| format!("{} {}", describe.kind.label(), describe.name);
    let mut keys: Vec<_> = changes
        .resources
        .into_iter()
        .map(|change| describe(change.key))
        .collect();
    keys.sort();
    keys
}

#[test]
fn a_route_or_backend_change_pushes_only_the_affected_services() {
    let service = |name: &str, port: u16| {
        object::<kinds::Service>(json!({
            "metadata": {"name": name, "namespace": "x"},
            "spec": {"clusterIP": "10.9.0.1", "ports": [{"port": port, "name": "http"}]},
        }))
    };
    let route = |name: &str, parent: &str, path: &str| {
        object::<kinds::HTTPRoute>(json!({
            "metadata": {"name": name, "namespace": "x"},
            "spec": {
                "parentRefs": [{"group": "", "kind": "Service", "name": parent}],
                "rules": [{"matches": [{"path": {"value": path}}],
                           "backendRefs": [{"name": "c", "port": 80}]}]},
        }))
    };
    let mut index = Index::new(mesh());
    let gateway = json!({
        "metadata": {"name": "w", "namespace": "x"},
        "spec": {"listeners": [{"name": "m", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "IPAddress", "value": "10.9.9.9"}]}});
    let namespace = json!({"metadata": {"name": "x", "labels": {"istio.io/use-waypoint": "w"}}});
    pushed(
        &mut index,
        [
            object::<kinds::Namespace>(namespace),
            object::<kinds::Gateway>(gateway),
            service("a", 80),
            service("b", 80),
            service("c", 80),
            route("r", "a", "/1"),
            route("s", "b", "/1"),
        ],
    );
    let key = |name: &str| format!("waypoint_service x/{name}.x.svc.cluster.local");
    assert_eq!(pushed(&mut index, [route("r", "a", "/2")]), [key("a")]);
    // The route moves to another service: both are pushed.
    assert_eq!(
        pushed(&mut index, [route("r", "b", "/2")]),
        [key("a"), key("b")]
    );
    assert_eq!(
        pushed(&mut index, [route("r", "b", "/2")]),
        Vec::<String>::new()
    );
    // The port that both routes lead to is gone: c itself, and b, which has both routes.
    let address = "address x/c.x.svc.cluster.local".to_owned();
    assert_eq!(
        pushed(&mut index, [service("c", 81)]),
        [address, key("b"), key("c")]
    );
}

#[test]
fn a_rule_change_pushes_only_the_services_that_it_applies_to() {
    let meta = |name: &str| json!({"name": name, "namespace": "x"});
    let service = |name: &str| {
        object::<kinds::Service>(json!({
            "metadata": {"name": name, "namespace": "x", "labels": {"istio.io/use-waypoint": "gate"}},
            "spec": {"clusterIP": format!("10.0.0.{}", name.len()), "selector": {"app": name},
                     "ports": [{"port": 80, "name": "http"}]},
        }))
    };
    let gateway = object::<kinds::Gateway>(json!({
        "metadata": meta("gate"), "spec": {"gatewayClassName": "istio-waypoint"},
        "status": {"addresses": [{"type": "IPAddress", "value": "10.0.0.99"}]},
    }));
    let route = |name: &str| {
        object::<kinds::HTTPRoute>(json!({
            "metadata": meta("route"),
            "spec": {"parentRefs": [{"group": "", "kind": "Service", "name": "a"}],
                     "rules": [{"name": name, "backendRefs": [{"name": "bb", "port": 80}]}]},
        }))
    };
    let virtual_service = |timeout: &str| {
        object::<kinds::VirtualService>(json!({
            "metadata": meta("virtual"),
            "spec": {"hosts": ["ccc"], "http": [{"timeout": timeout,
                     "route": [{"destination": {"host": "bb", "subset": "v1"}}]}]},
        }))
    };
    let rule = |simple: &str| {
        object::<kinds::DestinationRule>(json!({
            "metadata": meta("rule"),
            "spec": {"host": "bb", "trafficPolicy": {"loadBalancer": {"simple": simple}},
                     "subsets": [{"name": "v1", "labels": {"version": "v1"}}]},
        }))
    };
    let plugin = |strategy: &str| {
        object::<kinds::WasmPlugin>(json!({
            "metadata": meta("plugin"),
            "spec": {"targetRefs": [{"group": "", "kind": "Service", "name": "a"}], "failStrategy": strategy},
        }))
    };
    let pod = |version: &str| {
        object::<kinds::Pod>(json!({
            "metadata": {"name": "pod", "namespace": "x", "uid": "u", "labels": {"app": "bb", "version": version}},
            "spec": {"containers": []}, "status": {"phase": "Running", "podIP": "10.1.0.1"},
        }))
    };
    let [a, bb, ccc] = ["a", "bb", "ccc"].map(|name| format!("x/{name}.x.svc.cluster.local"));
    let mut index = Index::new(mesh());
    let mut apply = |objects: Vec<Object>| {
        let keys = pushed(&mut index, objects).into_iter();
        let services = keys.filter_map(|key| {
            let service = key.strip_prefix("waypoint_service ")?;
            Some(service.to_owned())
        });
        services.collect::<Vec<_>>()
    };
    let services = ["a", "bb", "ccc", "dddd"].map(service);
    assert_eq!(
        apply([gateway].into_iter().chain(services).collect()).len(),
        4
    );
    assert_eq!(apply(vec![route("one")]), [a.as_str()]);
    assert_eq!(apply(vec![route("two")]), [a.as_str()]);
    assert_eq!(apply(vec![route("two")]), [""; 0]);
    assert_eq!(apply(vec![virtual_service("1s")]), [ccc.as_str()]);
    assert_eq!(apply(vec![virtual_service("2s")]), [ccc.as_str()]);
    // Services that route to the host need its traffic policy too.
    let all = [a.as_str(), &bb, &ccc];
    assert_eq!(apply(vec![rule("RANDOM")]), all);
    assert_eq!(apply(vec![rule("ROUND_ROBIN")]), all);
    assert_eq!(apply(vec![plugin("FAIL_OPEN")]), [""; 0]);
    assert_eq!(apply(vec![plugin("FAIL_CLOSE")]), [a.as_str()]);
    assert_eq!(apply(vec![plugin("FAIL_OPEN")]), [a.as_str()]);
    // Subset membership affects only the services that route to the subset.
    assert_eq!(apply(vec![pod("v2")]), [""; 0]);
    assert_eq!(apply(vec![pod("v1")]), [ccc.as_str()]);
}

#[test]
fn objects_of_another_revision_are_ignored() {
    let policy = |revision: Option<&str>| {
        let mut policy = json!({
            "metadata": {"name": "deny", "namespace": "x", "labels": {}},
            "spec": {"action": "DENY", "rules": [{}]},
        });
        if let Some(revision) = revision {
            policy["metadata"]["labels"]["istio.io/rev"] = json!(revision);
        }
        object::<kinds::AuthorizationPolicy>(policy)
    };
    let is_served = |revisions: &[&str], revision: Option<&str>| {
        let revisions = revisions.iter().map(|name| (*name).to_owned()).collect();
        let mut index = Index::new(mesh()).with_revisions(revisions);
        !pushed(&mut index, [policy(revision)]).is_empty()
    };
    for (revisions, revision, expected) in [
        (&["default"][..], None, true),
        (&["blue", "prod"], None, true),
        (&["blue", "prod"], Some(""), true),
        (&["blue", "prod"], Some("prod"), true),
        (&["blue", "prod"], Some("green"), false),
        (&["default"], Some("green"), false),
        (&[], Some("green"), true),
    ] {
        assert_eq!(
            is_served(revisions, revision),
            expected,
            "{revision:?} at {revisions:?}"
        );
    }

    // Moving the policy to another revision removes it and reports a problem; moving it back restores it.
    let mut index = Index::new(mesh()).with_revisions(vec!["blue".to_owned()]);
    let name = ["authorization x/deny".to_owned()];
    assert_eq!(pushed(&mut index, [policy(None)]), name);
    assert_eq!(pushed(&mut index, [policy(Some("green"))]), name);
    let problems: Vec<String> = index.problems().map(|one| format!("{one:?}")).collect();
    assert!(problems.concat().contains("green"), "{problems:?}");
    assert_eq!(pushed(&mut index, [policy(Some("blue"))]), name);
    assert_eq!(index.problems().count(), 0);
}

#[test]
fn a_consumer_routes_waypoint_gets_the_policies_of_a_backend_behind_another_waypoint() {
    use prost::Message as _;

    let namespace = |name: &str| {
        let metadata = |object: &str| json!({"name": object, "namespace": name});
        [
            object::<kinds::Namespace>(
                json!({"metadata": {"name": name, "labels": {"istio.io/use-waypoint": "w"}}}),
            ),
            object::<kinds::Gateway>(json!({
                "metadata": metadata("w"),
                "spec": {"listeners": [{"name": "m", "port": 15008, "protocol": "HBONE"}]},
                "status": {"addresses": [{"type": "Hostname", "value": format!("w.{name}")}]},
            })),
            object::<kinds::Service>(json!({
                "metadata": metadata("a"),
                "spec": {"ports": [{"port": 80, "name": "http"}]},
            })),
        ]
    };
    let route = object::<kinds::HTTPRoute>(json!({
        "metadata": {"name": "r", "namespace": "y"},
        "spec": {"parentRefs": [{"group": "", "kind": "Service", "namespace": "x", "name": "a"}],
                 "rules": [{"backendRefs": [{"name": "a", "port": 80}]}]},
    }));
    let policy = |policy: &str, group: &str, kind: &str, name: &str| {
        object::<kinds::AuthorizationPolicy>(json!({
            "metadata": {"name": policy, "namespace": "y"},
            "spec": {"targetRefs": [{"group": group, "kind": kind, "name": name}], "action": "DENY", "rules": [{}]},
        }))
    };
    let (mut index, mut client) = (Index::new(mesh()), ClientState::default());
    let mut policies_after = |events: Vec<Event>| {
        client.apply(index.apply(events));
        let mut served = client
            .0
            .iter()
            .filter(|(key, _)| key.kind == ResourceType::WaypointService);
        let (_, body) = served.find(|(key, _)| key.name.starts_with("x/")).unwrap();
        let backends = proto::waypoint::Service::decode(body.body().unwrap().clone())
            .unwrap()
            .backends;
        assert_eq!(backends.len(), 1);
        let policies = backends[0].policies.iter();
        policies
            .map(|policy| policy.name.clone())
            .collect::<Vec<_>>()
            .join(" ")
    };
    let objects = namespace("x")
        .into_iter()
        .chain(namespace("y"))
        .chain([route]);
    assert_eq!(policies_after(objects.map(Event::Applied).collect()), "");
    let service_policy = policy("p", "", "Service", "a");
    assert_eq!(
        policies_after(vec![Event::Applied(service_policy.clone())]),
        "p"
    );
    let waypoint_policy = policy("q", "gateway.networking.k8s.io", "Gateway", "w");
    assert_eq!(policies_after(vec![Event::Applied(waypoint_policy)]), "q p");
    assert_eq!(
        policies_after(vec![Event::Deleted(service_policy.key())]),
        "q"
    );
}

#[test]
fn only_the_oldest_plugins_of_a_namespace_are_run_and_none_is_repeated_in_a_service() {
    let plugin = |number: usize, config: &str| {
        object::<kinds::WasmPlugin>(json!({
            "metadata": {"name": format!("p{number:02}"), "namespace": "x"},
            "spec": {"targetRefs": [{"group": "", "kind": "Service", "name": "a"}], "url": "a.com/a", "pluginConfig": {"a": config}},
        }))
    };
    let mut index = Index::new(mesh());
    let mut objects = vec![
        object::<kinds::Gateway>(json!({
            "metadata": {"name": "gate", "namespace": "x"},
            "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
            "status": {"addresses": [{"type": "IPAddress", "value": "10.96.0.9"}]},
        })),
        object::<kinds::Service>(json!({
            "metadata": {"name": "a", "namespace": "x", "labels": {"istio.io/use-waypoint": "gate"}},
            "spec": {"clusterIP": "10.96.0.1", "ports": [{"name": "http", "port": 80}]},
        })),
    ];
    objects.extend((0..=64).map(|number| plugin(number, "1")));
    let keys = pushed(&mut index, objects);
    assert_eq!(
        keys.iter().filter(|key| key.starts_with("plugin ")).count(),
        64
    );
    let last = plugin(64, "1").key();
    assert_eq!(index.conditions(&last)[0].reason, "TooManyPlugins");
    assert_eq!(
        pushed(&mut index, [plugin(1, "2")]),
        ["plugin WasmPlugin/x/p01"]
    );
    let changes = index.apply([Event::Deleted(plugin(0, "1").key())]);
    assert!(
        changes
            .resources
            .iter()
            .any(|change| &*change.key.name == "WasmPlugin/x/p64")
    );
    assert_eq!(index.conditions(&last)[0].reason, "Accepted");
}
