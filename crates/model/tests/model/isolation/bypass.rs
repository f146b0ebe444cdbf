// SPDX-License-Identifier: Apache-2.0
//! Which waypoints a backend admits: under `culvert.io/require-waypoint`, and under a NetworkPolicy.

use kinds::Kind;

use super::{Cluster, index_of, index_with, manifests};

/// The waypoint has no pod.
const MACHINE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: wp.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop, labels: {istio.io/use-waypoint: wp, culvert.io/require-waypoint: 'true'}}
spec: {clusterIP: 10.96.0.1, selector: {app: db}, ports: [{port: 80}]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: db-1, namespace: shop, annotations: {ambient.istio.io/redirection: enabled}}
spec: {address: 192.0.2.1, labels: {app: db}}
";

fn admits(cluster: &Cluster, account: &str) -> bool {
    let mut store = cluster.store();
    let policies = cluster
        .resources
        .iter()
        .filter(|(key, _)| key.kind == super::ResourceType::Authorization);
    let updates = policies.map(|(key, body)| mesh::Update {
        name: &key.name,
        body,
    });
    store.apply_policies(mesh::PolicyBatch::decode(updates, Vec::new()).0);

    let identity = format!("spiffe://cluster.local/ns/shop/sa/{account}")
        .parse()
        .expect("an identity");
    let connection = mesh::Connection {
        source_ip: [10, 0, 0, 1].into(),
        identity: Some(&identity),
        caller: None,
        destination: ([192, 0, 2, 1], 80).into(),
    };
    let machine = store
        .workload_by_ip("", connection.destination.ip())
        .expect("the machine");
    mesh::authorize(&store.policies_for(machine), &connection).is_allowed()
}

#[test]
fn a_machine_denies_direct_calls_unless_it_opts_out() {
    assert!(!admits(&Cluster::of(MACHINE), "client"));

    let opted_out = MACHINE.replace(
        "labels: {app: db}",
        "labels: {app: db, culvert.io/require-waypoint: 'false'}",
    );
    assert!(admits(&Cluster::of(&opted_out), "client"));
}

#[test]
fn a_linked_clusters_waypoint_is_admitted_while_the_local_one_has_no_pod() {
    let linked = Cluster::new(
        index_with(|_| {}).with_multi_cluster(true),
        &manifests(MACHINE),
    );
    assert_eq!(
        ["wp", "client"].map(|account| admits(&linked, account)),
        [true, false]
    );
    assert!(!admits(&Cluster::of(MACHINE), "wp"));
}

#[test]
fn a_backend_whose_network_policy_denies_another_services_waypoint_is_reported() {
    for (labels, allowed, is_reported) in [
        ("", "client", true),
        ("", "wp", false),
        ("istio.io/use-waypoint: wp", "client", false),
    ] {
        let text = format!(
            "{MACHINE}---
apiVersion: v1
kind: Pod
metadata: {{name: wp, namespace: shop, labels: {{app: wp, gateway.networking.k8s.io/gateway-name: wp}}}}
spec: {{containers: [{{name: proxy}}]}}
status: {{phase: Running, podIP: 10.77.1.1}}
---
apiVersion: v1
kind: Pod
metadata: {{name: next, namespace: shop, labels: {{app: next}}}}
spec: {{containers: [{{name: app}}]}}
status: {{phase: Running, podIP: 10.77.1.2}}
---
apiVersion: v1
kind: Service
metadata: {{name: next, namespace: shop, labels: {{{labels}}}}}
spec: {{clusterIP: 10.96.0.2, selector: {{app: next}}, ports: [{{port: 80}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: db, namespace: shop}}
spec: {{parentRefs: [{{group: '', kind: Service, name: db}}], rules: [{{backendRefs: [{{name: next, port: 80}}]}}]}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: next, namespace: shop}}
spec: {{podSelector: {{matchLabels: {{app: next}}}}, ingress: [{{from: [{{podSelector: {{matchLabels: {{app: {allowed}}}}}}}]}}]}}"
        );
        let index = index_of(|installation| installation.enforces_network_policy = true);

        let findings = Cluster::new(index, &manifests(&text)).findings(Kind::HTTPRoute, "shop/db");
        assert_eq!(
            findings.contains("NetworkPolicy shop/next denies the waypoint shop/wp"),
            is_reported,
            "{findings}"
        );
    }
}
