// SPDX-License-Identifier: Apache-2.0
//! East-west gateways, through whole passes over a cluster.

use super::super::super::overlay::merge;
use super::ingress::Cluster;
use super::*;

const NAME: &str = "istio-eastwestgateway";

/// A cluster on this network with Istio's documented Gateway for `network-1`, after a change.
fn cluster(network: &str, change: &Value) -> Cluster {
    let mut cluster = Cluster::default();
    let root =
        json!({"metadata": {"name": "istio-system", "labels": {wellknown::NETWORK: network}}});
    let key = ObjectKey::cluster_scoped(Kind::Namespace, "istio-system");
    cluster.0.insert(key, root);
    let mut gateway = json!({
        "metadata": {"name": NAME, "namespace": "istio-system", "uid": "u", "labels": {wellknown::NETWORK: "network-1"}},
        "spec": {"gatewayClassName": "istio-east-west", "listeners": [{
            "name": "mesh", "port": 15008, "protocol": "HBONE",
            "tls": {"mode": "Terminate", "options": {"gateway.istio.io/tls-terminate-mode": "ISTIO_MUTUAL"}},
        }]},
    });
    merge(&mut gateway, change);
    let namespace = gateway["metadata"]["namespace"].as_str().expect("a name");
    let key = ObjectKey::namespaced(Kind::Gateway, namespace, NAME);
    cluster.0.insert(key, gateway);
    cluster.settle();
    cluster
}

fn key_of(kind: Kind) -> ObjectKey {
    ObjectKey::namespaced(kind, "istio-system", NAME)
}

fn change(cluster: &mut Cluster, kind: Kind, change: &Value) {
    merge(cluster.0.get_mut(&key_of(kind)).expect("an object"), change);
    cluster.settle();
}

fn addresses(cluster: &Cluster) -> &Value {
    &cluster.get(Kind::Gateway, NAME)["status"]["addresses"]
}

#[test]
fn istios_manifest_is_deployed_and_published_once_it_serves() {
    let mut cluster = cluster("network-1", &json!({}));
    let class = &cluster.0[&ObjectKey::cluster_scoped(Kind::GatewayClass, "istio-east-west")];
    assert_eq!(
        class["spec"]["controllerName"],
        "istio.io/eastwest-controller"
    );
    let pod = &cluster.get(Kind::Deployment, NAME)["spec"]["template"];
    let labels = &pod["metadata"]["labels"];
    assert_eq!(labels["istio.io/dataplane-mode"], "none");
    assert_eq!(
        labels[wellknown::GATEWAY_MANAGED],
        "istio.io-eastwest-controller"
    );
    assert_eq!(pod["spec"]["serviceAccountName"], NAME);
    assert!(cluster.get(Kind::ServiceAccount, NAME).is_object());
    let env = pod["spec"]["containers"][0]["env"]
        .as_array()
        .expect("variables");
    for (name, value) in [("PROXY_MODE", "east-west"), ("NETWORK", "network-1")] {
        assert!(
            env.contains(&json!({"name": name, "value": value})),
            "{name}"
        );
    }
    let service = &cluster.get(Kind::Service, NAME)["spec"];
    assert_eq!(service["type"], "LoadBalancer");
    assert_eq!(service["ports"][1]["port"], 15008);
    assert_eq!(cluster.reason(NAME, "Accepted"), "Accepted");
    assert_eq!(cluster.reason(NAME, "Programmed"), "AddressNotAssigned");

    let assigned = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}});
    change(&mut cluster, Kind::Service, &assigned);
    assert_eq!(*addresses(&cluster), json!([]));
    for (ready, reason) in [(1, "Programmed"), (0, "Pending")] {
        let status = json!({"status": {"readyReplicas": ready}});
        change(&mut cluster, Kind::Deployment, &status);
        assert_eq!(cluster.reason(NAME, "Programmed"), reason);
        let expected = json!([{"type": "IPAddress", "value": "192.0.2.7"}]);
        assert_eq!(*addresses(&cluster), expected);
    }
}

#[test]
fn cluster_local_hostname_is_not_published() {
    let annotations = json!({"metadata": {"annotations": {wellknown::SERVICE_TYPE: "ClusterIP"}}});
    let mut cluster = cluster("network-1", &annotations);
    let assigned = json!({"spec": {"clusterIP": "10.96.0.7"}});
    change(&mut cluster, Kind::Service, &assigned);
    let ready = json!({"status": {"readyReplicas": 1}});
    change(&mut cluster, Kind::Deployment, &ready);
    let expected = json!([{"type": "IPAddress", "value": "10.96.0.7"}]);
    assert_eq!(*addresses(&cluster), expected);
}

#[test]
fn gateway_that_cannot_serve_is_reported_and_not_deployed() {
    let tls = |tls: Value| json!({"spec": {"listeners": [{"name": "mesh", "tls": tls}]}});
    let simple = json!({"options": {"gateway.istio.io/tls-terminate-mode": "SIMPLE"}});
    for (network, change, reason) in [
        ("", json!({}), "Invalid"),
        ("network-2", json!({}), "Invalid"),
        (
            "network-1",
            json!({"metadata": {"namespace": "shop"}}),
            "NotPermitted",
        ),
        (
            "network-1",
            tls(json!({"mode": "Passthrough"})),
            "ListenersNotValid",
        ),
        ("network-1", tls(simple), "ListenersNotValid"),
    ] {
        let cluster = cluster(network, &change);
        assert_eq!(cluster.reason(NAME, "Accepted"), reason, "{change}");
        assert_eq!(cluster.reason(NAME, "Programmed"), "Invalid");
        assert!(cluster.get(Kind::Service, NAME).is_null());
    }
}

#[test]
fn remote_gateway_is_refused_until_its_namespace_has_consent() {
    let remote = |namespace: &str, status: &Value| {
        let change = json!({
            "metadata": {"namespace": namespace}, "spec": {"gatewayClassName": "istio-remote"}, "status": status,
        });
        cluster("network-2", &change)
    };

    let refused = remote("shop", &json!({}));
    assert_eq!(refused.reason(NAME, "Accepted"), "NotPermitted");

    let status = &refused.get(Kind::Gateway, NAME)["status"];
    let permitted = remote("istio-system", status);
    assert_eq!(permitted.reason(NAME, "Accepted"), "Accepted");
}

#[test]
fn other_listeners_are_reported_and_get_no_port() {
    let listener = json!({"name": "api", "port": 6443, "protocol": "TCP"});
    let cluster = cluster("network-1", &json!({"spec": {"listeners": [listener]}}));
    assert_eq!(cluster.reason(NAME, "Accepted"), "ListenersNotValid");
    let listeners = &cluster.get(Kind::Gateway, NAME)["status"]["listeners"];
    let reasons = [0, 1].map(|index| &listeners[index]["conditions"][0]["reason"]);
    assert_eq!(reasons, ["Accepted", "UnsupportedProtocol"]);
    let ports = cluster.get(Kind::Service, NAME)["spec"]["ports"].as_array();
    assert_eq!(ports.map(Vec::len), Some(2));
}

#[test]
fn nothing_is_written_unless_the_role_is_enabled() {
    let mut fixture = Fixture::new(json!({"spec": {"gatewayClassName": "istio-east-west"}}));
    let tasks = fixture.state.reconcile(now(), true);
    let written: Vec<_> = tasks.iter().map(|task| &task.object().name).collect();
    assert_eq!(written, ["istio-waypoint"]);
}

#[test]
fn policy_that_targets_the_gateway_is_not_accepted() {
    let cluster = cluster("network-1", &json!({}));
    let target = json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": NAME});
    let policy = json!({
        "metadata": {"namespace": "istio-system", "name": NAME},
        "spec": {"targetRefs": [target], "action": "DENY", "rules": [{}]},
    });
    let mesh = crate::Mesh {
        cluster_id: "one".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        trust_domain: "cluster.local".parse().expect("a trust domain"),
        root_namespace: "istio-system".to_owned(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    };
    let mut index = Index::new(mesh).with_multi_cluster(true);
    let objects = [
        (Kind::Gateway, cluster.get(Kind::Gateway, NAME)),
        (Kind::AuthorizationPolicy, &policy),
    ];
    index.apply(objects.map(|(kind, object)| {
        Event::Applied(kinds::read_object(kind, &object.to_string()).expect("an object"))
    }));
    let conditions = format!("{:?}", index.conditions(&key_of(Kind::AuthorizationPolicy)));
    let is_reported = conditions.contains("False") && conditions.contains("with a selector");
    assert!(is_reported, "{conditions}");
}
