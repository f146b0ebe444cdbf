// SPDX-License-Identifier: Apache-2.0
//! What the index derives from several objects that refer to each other.

use kinds::{Document, Event};
use model::Mesh;
use model::index::{Changes, Index};
use serde_json::{Value, json};

fn index() -> Index {
    Index::new(Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    })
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
