// SPDX-License-Identifier: Apache-2.0
//! Many objects that concern one service or host, for the limit tests and the scaling benchmark.

use kinds::{Event, Resource};
use model::index::Index;
use model::{Mesh, VipRanges};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub fn applied<T: DeserializeOwned + Resource>(
    namespace: &str,
    name: &str,
    mut object: Value,
) -> Event {
    object["metadata"]["namespace"] = namespace.into();
    object["metadata"]["name"] = name.into();
    let object = serde_json::from_value::<T>(object).expect("an object");
    Event::Applied(object.into_object())
}

/// An index with the Service `shop/app` behind a waypoint.
pub fn index() -> Index {
    let mut index = Index::new(Mesh {
        cluster_id: "c".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "root".into(),
        auto_allocate: Some(VipRanges::default()),
        dry_run_at_ztunnels: true,
    });
    let gateway = json!({
        "spec": {"gatewayClassName": "istio-waypoint",
                 "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "IPAddress", "value": "10.96.0.9"}]},
    });
    let service = json!({
        "metadata": {"labels": {"istio.io/use-waypoint": "wp"}},
        "spec": {"clusterIP": "10.96.0.1", "ports": [{"port": 80, "name": "http"}]},
    });
    index.apply([
        applied::<kinds::Gateway>("shop", "wp", gateway),
        applied::<kinds::Service>("shop", "app", service),
    ]);
    index
}

pub fn route(namespace: &str, number: usize) -> Event {
    let spec = json!({
        "parentRefs": [{"group": "", "kind": "Service", "namespace": "shop", "name": "app"}],
        "rules": [{"matches": [{"path": {"value": format!("/{number}")}}]}],
    });
    applied::<kinds::HTTPRoute>(namespace, &format!("r{number:05}"), json!({"spec": spec}))
}

pub fn entry_with_hosts(count: usize) -> Event {
    let hosts: Vec<_> = (0..count).map(|n| format!("h{n}.example.com")).collect();
    let spec =
        json!({"hosts": hosts, "resolution": "DNS", "ports": [{"number": 80, "name": "http"}]});
    applied::<kinds::ServiceEntry>("shop", "many", json!({"spec": spec}))
}
