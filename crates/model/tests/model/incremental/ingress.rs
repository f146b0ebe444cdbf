// SPDX-License-Identifier: Apache-2.0
//! Incremental indexing of ingress Gateways, ListenerSets, their routes and their references.

use std::sync::LazyLock;

use k8s_openapi::jiff::Timestamp;
use kinds::{Event, Kind, Object, ObjectKey};
use model::NamespacedName;
use model::index::Index;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{CA_PEM, check_against_rebuild, mesh, object, one_of, pushed};

const GROUP: &str = "gateway.networking.k8s.io";

/// The `stringData` of two valid Secrets.
static KEY_PAIRS: LazyLock<[Value; 2]> = LazyLock::new(|| {
    ["a.com", "b.com"].map(|host| {
        let pair = rcgen::generate_simple_self_signed([host.to_owned()]).expect("a key");
        json!({"tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem()})
    })
});

/// One of four names, so that references often resolve.
fn reference() -> impl Strategy<Value = Value> {
    (one_of(&["x", "x", "y"]), one_of(&["a", "a", "b"]))
        .prop_map(|(namespace, name)| json!({"namespace": namespace, "name": name}))
}

fn with(mut value: Value, key: &str, field: impl Into<Value>) -> Value {
    value[key] = field.into();
    value
}

fn namespaces() -> impl Strategy<Value = Value> {
    one_of(&["All", "All", "Same", "Selector", "None"]).prop_map(
        |from| json!({"namespaces": {"from": from, "selector": {"matchLabels": {"p": "1"}}}}),
    )
}

fn listeners() -> impl Strategy<Value = Vec<Value>> {
    let listener = (
        one_of(&["one", "two"]),
        one_of(&["HTTP", "HTTP", "HTTPS", "TLS", "TCP", "UDP"]),
        80..82,
        one_of(&["", "", "a.com", "*.com"]),
        (namespaces(), reference()),
    );
    let listener = listener.prop_map(|(name, protocol, port, hostname, (allowed, secret))| {
        let tls = match protocol {
            "TLS" if name == "one" => json!({"mode": "Passthrough"}),
            "TLS" | "HTTPS" => json!({"certificateRefs": [secret]}),
            _ => Value::Null,
        };
        json!({"name": name, "protocol": protocol, "port": port, "hostname": hostname, "allowedRoutes": allowed, "tls": tls})
    });
    prop::collection::vec(listener, 0..3)
}

fn gateway() -> impl Strategy<Value = Object> {
    let tls = prop::option::of((reference(), reference()).prop_map(|(authority, secret)| {
        json!({"frontend": {"default": {"validation": {"caCertificateRefs": [authority]}}},
               "backend": {"clientCertificateRef": secret}})
    }));
    let class = one_of(&["istio", "istio", "istio", "own"]);
    (reference(), class, listeners(), namespaces(), tls).prop_map(
        |(metadata, class, listeners, allowed, tls)| {
            object::<kinds::Gateway>(json!({"metadata": metadata, "spec": {
                "gatewayClassName": class, "listeners": listeners, "allowedListeners": allowed, "tls": tls}}))
        },
    )
}

fn listener_set() -> impl Strategy<Value = Object> {
    (reference(), reference(), listeners()).prop_map(|(metadata, parent, listeners)| {
        object::<kinds::ListenerSet>(
            json!({"metadata": metadata, "spec": {"parentRef": parent, "listeners": listeners}}),
        )
    })
}

fn route() -> impl Strategy<Value = Object> {
    let kind = one_of(&["Gateway", "Gateway", "ListenerSet"]);
    let parent = (reference(), kind, one_of(&["", "", "one"]))
        .prop_map(|(name, kind, section)| with(with(name, "kind", kind), "sectionName", section));
    let parents = prop::collection::vec(parent, 0..4);
    let hostnames = prop::collection::vec(one_of(&["a.com", "*.com", "b.org"]), 0..2);
    (reference(), parents, hostnames, reference(), 0..5).prop_map(
        |(metadata, parents, hostnames, backend, kind)| {
            let rules = json!([{"backendRefs": [with(backend, "port", 80)]}]);
            let route = json!({"metadata": metadata, "spec": {"parentRefs": parents, "hostnames": hostnames, "rules": rules}});
            match kind {
                0 => object::<kinds::TLSRoute>(route),
                1 => object::<kinds::TCPRoute>(route),
                2 => object::<kinds::UDPRoute>(route),
                _ => object::<kinds::HTTPRoute>(route),
            }
        },
    )
}

fn grant() -> impl Strategy<Value = Object> {
    let from = prop::sample::subsequence(
        vec!["Gateway", "ListenerSet", "HTTPRoute", "TLSRoute"],
        1..4,
    );
    let to = prop::sample::subsequence(vec!["Secret", "ConfigMap", "Service"], 1..=3);
    (reference(), one_of(&["x", "y"]), from, to).prop_map(|(metadata, namespace, from, to)| {
        let from = from.iter();
        let from = from.map(|kind| json!({"group": GROUP, "kind": kind, "namespace": namespace}));
        let to = to.iter().map(|kind| json!({"kind": kind}));
        object::<kinds::ReferenceGrant>(
            json!({"metadata": metadata, "spec": {"from": from.collect::<Value>(), "to": to.collect::<Value>()}}),
        )
    })
}

pub(super) fn secret(metadata: &Value, variant: usize) -> Object {
    let data = KEY_PAIRS.get(variant);
    object::<kinds::Secret>(json!({"metadata": metadata, "stringData": data}))
}

fn service(metadata: &Value, port: usize) -> Object {
    object::<kinds::Service>(
        json!({"metadata": metadata, "spec": {"ports": [{"name": "http", "port": port}]}}),
    )
}

/// An object that gateways and routes refer to, in one of three variants.
fn referenced() -> impl Strategy<Value = Object> {
    (reference(), 0..6, 0..3_usize).prop_map(|(metadata, kind, variant)| match kind {
        0 => secret(&metadata, variant),
        1 => service(&metadata, 80 + variant / 2),
        2 => object::<kinds::ConfigMap>(
            json!({"metadata": metadata, "data": {"ca.crt": if variant == 0 { "" } else { CA_PEM }}}),
        ),
        3 => object::<kinds::Namespace>(
            json!({"metadata": {"name": metadata["namespace"], "labels": {"p": variant.to_string()}}}),
        ),
        4 => object::<kinds::GatewayClass>(json!({
            "metadata": {"name": if variant == 0 { "istio" } else { "own" }},
            "spec": {"controllerName": if metadata["name"] == "a" { "istio.io/gateway-controller" } else { "other" }},
        })),
        _ => object::<kinds::BackendTLSPolicy>(json!({"metadata": metadata, "spec": {
            "targetRefs": [{"kind": "Service", "name": if variant == 0 { "b" } else { "a" }}],
            "validation": {"hostname": "a.com", "caCertificateRefs": [{"kind": "ConfigMap", "name": "a"}]}}})),
    })
}

fn event() -> impl Strategy<Value = Event> {
    let any = prop_oneof![3 => gateway(), 2 => listener_set(), 4 => route(), 2 => grant(), 6 => referenced()];
    (any, 0..6).prop_map(|(object, choice)| match choice {
        0 => Event::Deleted(object.key()),
        _ => Event::Applied(object),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn ingress_gateways_fed_by_events_equal_those_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(event(), 1..4), 1..40),
    ) {
        check_against_rebuild(batches)?;
    }
}

fn in_x(name: &str) -> Value {
    json!({"namespace": "x", "name": name})
}

fn gateway_with(listener: &Value) -> Object {
    object::<kinds::Gateway>(json!({"metadata": in_x("gate"), "spec": {
        "gatewayClassName": "istio", "listeners": [listener], "allowedListeners": {"namespaces": {"from": "Same"}}}}))
}

#[test]
fn a_route_change_pushes_that_route_and_changes_the_report_only_with_the_count() {
    let route = |number: usize, path: &str| {
        object::<kinds::HTTPRoute>(json!({"metadata": in_x(&format!("r{number}")), "spec": {
            "parentRefs": [{"name": "gate"}],
            "rules": [{"matches": [{"path": {"value": path}}], "backendRefs": [{"name": "a", "port": 80}]}]}}))
    };
    let mut index = Index::new(mesh());
    let gateway = gateway_with(&json!({"name": "web", "port": 80, "protocol": "HTTP"}));
    let routes = (0..100).map(|number| route(number, "/"));
    pushed(&mut index, routes.chain([gateway, service(&in_x("a"), 80)]));
    let gate = NamespacedName::new("x", "gate");
    for (event, route, count) in [
        (Event::Applied(route(7, "/new")), "r7", None),
        (Event::Applied(route(100, "/")), "r100", Some(101)),
        (Event::Deleted(route(7, "/").key()), "r7", Some(100)),
    ] {
        let changes = index.apply([event]);
        let names: Vec<_> = changes
            .resources
            .iter()
            .map(|change| &*change.key.name)
            .collect();
        assert_eq!(names, [format!("HTTPRoute/x/{route}/80")]);
        let report = index.gateway_report(&gate).expect("a report");
        let changed = changes.gateways.contains(&gate);
        assert_eq!(
            changed.then_some(report.listeners[0].attached_routes),
            count
        );
    }
}

#[test]
fn a_secret_in_another_namespace_is_wanted_and_sent_only_while_a_grant_permits_it() {
    let name = json!({"namespace": "y", "name": "key"});
    let gateway = gateway_with(
        &json!({"name": "web", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [name]}}),
    );
    let grant = |kind: &str, secret: &str| {
        object::<kinds::ReferenceGrant>(json!({"metadata": name, "spec": {
            "from": [{"group": GROUP, "kind": kind, "namespace": "x"}], "to": [{"kind": "Secret", "name": secret}]}}))
    };
    let mut index = Index::new(mesh());
    let mut apply = |objects: Vec<Object>| {
        let mut keys = pushed(&mut index, objects);
        keys.retain(|key| key.starts_with("gateway"));
        assert!(!format!("{index:?}").contains("PRIVATE KEY"));
        (keys.join(", "), index.referenced_secrets().len())
    };
    let both = "gateway x/gate, gateway_secret y/key";
    for (objects, keys, wanted) in [
        (vec![gateway, secret(&name, 0)], "gateway x/gate", 0),
        (vec![grant("ListenerSet", "key")], "", 0),
        (vec![grant("Gateway", "other")], "", 0),
        (vec![grant("Gateway", "key")], both, 1),
        (vec![secret(&name, 1)], "gateway_secret y/key", 1),
        (vec![grant("Gateway", "other")], both, 0),
    ] {
        assert_eq!(apply(objects), (keys.to_owned(), wanted));
    }
}

#[test]
fn a_listener_set_status_is_written_until_it_is_current_and_keeps_foreign_conditions() {
    let listener = |port: u16| json!({"name": "web", "port": port, "protocol": "HTTP"});
    let set = |status: &Value| {
        object::<kinds::ListenerSet>(json!({
            "metadata": with(in_x("set"), "generation", 2), "status": status,
            "spec": {"parentRef": {"name": "gate"}, "listeners": [listener(81)]}}))
    };
    let mut index = Index::new(mesh());
    let mut updates = |status: &Value, is_programmed| {
        pushed(&mut index, [gateway_with(&listener(80)), set(status)]);
        let report = index.gateway_report(&NamespacedName::new("x", "gate"));
        let report = report.expect("a report");
        report.listener_set_statuses(is_programmed, Timestamp::UNIX_EPOCH)
    };
    let (key, body) = updates(&Value::Null, false).remove(0);
    assert_eq!(key, ObjectKey::namespaced(Kind::ListenerSet, "x", "set"));
    let mut status = body["status"].clone();
    assert_eq!(status["conditions"][1]["reason"], "ParentNotProgrammed");
    assert_eq!(status["conditions"][1]["observedGeneration"], 2);
    let foreign = with(
        status["conditions"][0].clone(),
        "type",
        "example.com/Checked",
    );
    let conditions = status["listeners"][0]["conditions"].as_array_mut();
    conditions.expect("a list").insert(0, foreign.clone());
    assert_eq!(updates(&status, false), []);
    let status = updates(&status, true).remove(0).1["status"].clone();
    assert_eq!(status["conditions"][1]["status"], "True");
    assert_eq!(status["listeners"][0]["conditions"][0], foreign);
    assert_eq!(updates(&status, true), []);
}
