// SPDX-License-Identifier: Apache-2.0
//! What the index derives from several objects that refer to each other.

mod ingress;
mod linkerd_inbound;
mod linkerd_workloads;

use kinds::{Document, Event};
use model::Mesh;
use model::index::{Changes, Index};
use serde_json::{Value, json};

fn index() -> Index {
    Index::new(mesh())
}

fn mesh() -> Mesh {
    Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    }
}

fn apply(index: &mut Index, manifests: &[Value]) -> Changes {
    index.apply(manifests.iter().map(|manifest| {
        let (object, _) = Document::from(manifest.clone()).object();
        Event::Applied(object.expect("an object"))
    }))
}

fn virtual_service(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "networking.istio.io/v1", "kind": "VirtualService",
        "metadata": {"namespace": "shop", "name": name}, "spec": spec,
    })
}

#[test]
fn a_change_to_a_delegate_keeps_the_unknown_fields_of_its_root() {
    let rules = json!([{"delegate": {"name": "leaf"}}]);
    let mut root = virtual_service("root", json!({"hosts": ["app"], "http": rules}));
    root["metadata"]["lables"] = json!({"team": "a"});
    let rules = json!([{"route": [{"destination": {"host": "app"}}]}]);
    let leaf = virtual_service("leaf", json!({"http": rules}));
    let mut index = index();
    apply(&mut index, &[root, leaf]);
    let problems = index.problems();
    let fields: Vec<_> = problems.map(|(_, problem)| &problem.field).collect();
    assert_eq!(fields, ["metadata.lables"]);
}

#[test]
fn service_entry_visibility_does_not_lock_out_the_canary_waypoint_of_a_service() {
    let gateway = |namespace: &str, name: &str| {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"namespace": namespace, "name": name},
            "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{
                "name": "mesh", "port": 15008, "protocol": "HBONE",
                "allowedRoutes": {"namespaces": {"from": "All"}},
            }]},
            "status": {"addresses": [{"type": "Hostname", "value": name}]},
        })
    };
    let config = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "istio-system", "name": "istio"},
        "data": {"mesh": "serviceEntryVisibility: {defaultVisibility: NAMESPACE}"},
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "shop", "name": "app", "labels": {
            "istio.io/use-waypoint": "main",
            "istio.io/use-waypoint-canary": "next",
            "istio.io/use-waypoint-canary-namespace": "infra",
        }, "annotations": {"culvert.io/require-waypoint": "true"}},
        "spec": {"clusterIP": "10.96.0.1", "selector": {"app": "app"}, "ports": [{"port": 80}]},
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "shop", "name": "app", "labels": {"app": "app"}},
        "spec": {"containers": [{"name": "app"}]},
        "status": {"phase": "Running", "podIP": "10.77.1.1"},
    });
    let (main, next) = (gateway("shop", "main"), gateway("infra", "next"));
    let changes = apply(&mut index(), &[config, main, next, service, pod]);
    let names = changes.resources.iter().map(|change| &*change.key.name);
    let policies: Vec<_> = names.filter(|name| name.contains("require")).collect();
    assert_eq!(
        policies,
        ["istio-system/culvert_require_waypoint_infra.next_shop.main"]
    );
}

#[test]
fn errors_in_mirrors_name_the_fields_as_written() {
    let misspelt = json!({"host": "app", "subest": "v2"});
    let rules = json!([{
        "route": [{"destination": {"host": "app"}}],
        "mirror": misspelt,
        "mirrors": [{"destination": misspelt}],
    }]);
    let service = virtual_service("app", json!({"hosts": ["app"], "http": rules}));
    let mut index = index();
    apply(&mut index, &[service]);
    let problems = index.problems();
    let fields: Vec<_> = problems.map(|(_, problem)| &problem.field).collect();
    assert_eq!(
        fields,
        [
            "spec.http[0].mirror.subest",
            "spec.http[0].mirrors[0].destination.subest"
        ]
    );
}

#[test]
fn a_peer_authentication_behind_an_older_one_with_its_selector_takes_over_when_that_is_deleted() {
    let policy = |name: &str, day: u8, mode: &str| {
        json!({
            "apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication",
            "metadata": {"namespace": "shop", "name": name, "creationTimestamp": format!("2024-01-0{day}T00:00:00Z")},
            "spec": {"selector": {"matchLabels": {"app": "web"}}, "mtls": {"mode": mode}},
        })
    };
    let machine = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry",
        "metadata": {"namespace": "shop", "name": "machine"},
        "spec": {"address": "192.0.2.1", "labels": {"app": "web"}},
    });
    let older = policy("older", 1, "PERMISSIVE");
    let mut index = index();
    apply(&mut index, &[machine, policy("newer", 2, "STRICT")]);

    // The workload loses its policy, and then gets it back.
    assert_eq!(
        apply(&mut index, std::slice::from_ref(&older))
            .resources
            .len(),
        1
    );
    assert_eq!(
        apply(&mut index, &[policy("newest", 3, "STRICT")])
            .resources
            .len(),
        0
    );
    let (older, _) = Document::from(older).object();
    let deleted = Event::Deleted(older.expect("an object").key());
    assert_eq!(index.apply([deleted]).resources.len(), 1);
}

/// The findings on objects of one kind.
fn findings(index: &Index, kind: kinds::Kind) -> Vec<String> {
    let of_kind = index
        .findings()
        .into_iter()
        .filter(|(object, _)| object.kind == kind);
    of_kind
        .flat_map(|(_, problems)| problems)
        .map(|problem| problem.to_string())
        .collect()
}

#[test]
fn a_mistaken_opt_in_to_udp_is_reported() {
    for (key, value, expected) in [
        ("culvert.io/udp", "enabled", 0),
        ("culvert.io/udp", "disabled", 0),
        ("udp", "true", 0),
        ("culvert.io/udp", "true", 1),
        ("culvert.io/upd", "enabled", 1),
        ("istio.io/udp", "enabled", 1),
    ] {
        let mut index = index();
        let metadata = json!({"name": "shop", "labels": {key: value}});
        apply(
            &mut index,
            &[json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})],
        );
        assert_eq!(
            findings(&index, kinds::Kind::Namespace).len(),
            expected,
            "{key}={value}"
        );
    }
}

#[test]
fn a_tag_that_a_shared_waypoint_ignores_is_reported() {
    let manifests = include_str!("../translate/telemetry_shared_waypoint.yaml")
        .split("---\n")
        .skip(1);
    let manifests: Vec<Value> = manifests
        .map(|text| serde_saphyr::from_str(text).expect("YAML"))
        .collect();
    let mut index = index();
    apply(&mut index, &manifests);

    let findings = findings(&index, kinds::Kind::Telemetry);
    let names_tag =
        |text: &String| text.contains("sets destination_service_namespace, which has no effect");
    assert!(findings.iter().any(names_tag), "{findings:?}");
}
