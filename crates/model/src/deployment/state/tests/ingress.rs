// SPDX-License-Identifier: Apache-2.0
//! Ingress gateways, through whole passes over a cluster.

use super::super::super::overlay::merge;
use super::super::super::tasks;
use super::*;

/// A cluster that stores what is applied, as an API server with one field manager would.
#[derive(Default)]
pub(super) struct Cluster(pub(super) BTreeMap<ObjectKey, Value>);

impl Cluster {
    /// Adds or changes a Gateway of class `istio` that listens on port 80, and settles.
    fn set_gateway(&mut self, name: &str, change: &Value) {
        let key = ObjectKey::namespaced(Kind::Gateway, "shop", name);
        let gateway = self.0.entry(key).or_insert_with(|| {
            json!({
                "metadata": {"namespace": "shop", "name": name, "uid": name, "generation": 1},
                "spec": {"gatewayClassName": "istio", "listeners": [{"name": "web", "port": 80, "protocol": "HTTP"}]},
            })
        });
        merge(gateway, change);
        self.settle();
    }

    pub(super) fn settle(&mut self) {
        for _ in 0..5 {
            let read = |(key, object): (&ObjectKey, &Value)| {
                kinds::read_object(key.kind, &object.to_string()).expect("an object")
            };
            let objects: Vec<Object> = self.0.iter().map(read).collect();
            let tasks = tasks(&settings(), &objects, now());
            if tasks.is_empty() {
                return;
            }
            for task in tasks {
                match task {
                    WriteTask::Apply { object, mut body } => {
                        if let Some(status) = self.0.get(&object).and_then(|old| old.get("status"))
                        {
                            body["status"] = status.clone();
                        }
                        self.0.insert(object, body);
                    }
                    WriteTask::ApplyStatus { object, body } => {
                        self.0.get_mut(&object).expect("an object")["status"] =
                            body["status"].clone();
                    }
                    WriteTask::Delete { object, .. } => drop(self.0.remove(&object)),
                }
            }
        }
        panic!("the controller keeps writing");
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> &Value {
        let mut objects = self.0.iter();
        let found = objects.find(|(key, _)| key.kind == kind && key.name == name);
        found.map_or(&Value::Null, |(_, object)| object)
    }

    fn set_status(&mut self, kind: Kind, status: Value) {
        let object = self
            .0
            .get_mut(&ObjectKey::namespaced(kind, "shop", "edge-istio"));
        object.expect("an object")["status"] = status;
        self.settle();
    }

    pub(super) fn reason(&self, gateway: &str, kind: &str) -> &str {
        let conditions = self.get(Kind::Gateway, gateway)["status"]["conditions"].as_array();
        let found = conditions
            .into_iter()
            .flatten()
            .find(|found| found["type"] == kind);
        found
            .and_then(|found| found["reason"].as_str())
            .expect("a condition")
    }

    fn ports(&self) -> Vec<&Value> {
        let ports = self.get(Kind::Service, "edge-istio")["spec"]["ports"].as_array();
        ports
            .into_iter()
            .flatten()
            .map(|port| &port["port"])
            .collect()
    }
}

#[test]
fn a_gateway_is_programmed_when_it_has_its_address_and_a_ready_replica() {
    let mut cluster = Cluster::default();
    cluster.set_gateway("edge", &json!({}));
    let class = &cluster.0[&ObjectKey::cluster_scoped(Kind::GatewayClass, "istio")];
    assert_eq!(class["status"]["conditions"][0]["status"], "True");
    let pod = &cluster.get(Kind::Deployment, "edge-istio")["spec"]["template"]["spec"];
    let env = pod["containers"][0]["env"].as_array().unwrap();
    assert!(env.contains(&json!({"name": "PROXY_MODE", "value": "gateway"})));
    assert_eq!(pod["serviceAccountName"], "edge-istio");
    assert_eq!(cluster.reason("edge", "Programmed"), "AddressNotAssigned");
    let balancer = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}});
    cluster.set_status(Kind::Service, balancer);
    assert_eq!(cluster.reason("edge", "Programmed"), "Pending");
    cluster.set_status(Kind::Deployment, json!({"readyReplicas": 1}));
    assert_eq!(cluster.reason("edge", "Programmed"), "Programmed");
    let addresses = &cluster.get(Kind::Gateway, "edge")["status"]["addresses"];
    assert_eq!(
        *addresses,
        json!([{"type": "IPAddress", "value": "192.0.2.7"}])
    );

    let (own, other) = (json!({"value": "192.0.2.7"}), json!({"value": "192.0.2.8"}));
    for (addresses, accepted, programmed) in [
        (
            json!([{"type": "a/b", "value": "c"}, own]),
            "UnsupportedAddress",
            "Invalid",
        ),
        (json!([other, own]), "Accepted", "AddressNotUsable"),
        (json!([other]), "Accepted", "AddressNotUsable"),
        (json!([own]), "Accepted", "Programmed"),
        (json!([{"type": "IPAddress"}]), "Accepted", "Programmed"),
    ] {
        cluster.set_gateway("edge", &json!({"spec": {"addresses": addresses}}));
        let reasons = ["Accepted", "Programmed"].map(|kind| cluster.reason("edge", kind));
        assert_eq!(reasons, [accepted, programmed], "{addresses}");
    }
}

#[test]
fn removed_ports_and_labels_are_removed_from_the_objects() {
    let mut cluster = Cluster::default();
    let more = json!({"spec": {
        "listeners": [{"name": "db", "port": 5432, "protocol": "TCP"}], "infrastructure": {"labels": {"team": "a"}},
    }});
    cluster.set_gateway("edge", &more);
    assert_eq!(cluster.ports(), [15021, 80, 5432]);
    let deployment = cluster.get(Kind::Deployment, "edge-istio").clone();
    assert_eq!(deployment["metadata"]["labels"]["team"], "a");
    cluster.set_gateway("edge", &json!({"spec": {"listeners": null}}));
    let web = json!({"name": "web", "port": 80, "protocol": "HTTP"});
    cluster.set_gateway("edge", &json!({"spec": {"listeners": [web]}}));
    assert_eq!(cluster.ports(), [15021, 80]);
    assert_eq!(*cluster.get(Kind::Deployment, "edge-istio"), deployment);
    cluster.set_gateway("edge", &json!({"spec": {"infrastructure": null}}));
    for kind in REQUIRED_KINDS {
        let labels = cluster.get(kind, "edge-istio")["metadata"]["labels"].as_object();
        assert!(!labels.unwrap().contains_key("team"), "{kind}");
    }
}

#[test]
fn only_an_ingress_gateway_keeps_its_dataplane_mode() {
    const MODE: &str = "istio.io/dataplane-mode";

    for (labels, class, deployment, expected) in [
        (json!({}), "istio", "edge-istio", "none"),
        (json!({MODE: "ambient"}), "istio", "edge-istio", "ambient"),
        (json!({MODE: "ambient"}), "istio-waypoint", "edge", "none"),
    ] {
        let mut cluster = Cluster::default();
        cluster.set_gateway(
            "edge",
            &json!({"metadata": {"labels": labels}, "spec": {"gatewayClassName": class}}),
        );
        let template = &cluster.get(Kind::Deployment, deployment)["spec"]["template"];
        assert_eq!(template["metadata"]["labels"][MODE], expected, "{class}");
    }
}

#[test]
fn the_users_own_deployment_and_service_are_used_as_they_are() {
    let selector = json!({"gateway.networking.k8s.io/gateway-name": "edge"});
    let metadata = json!({"namespace": "shop", "name": "edge-istio"});
    let own = [
        (
            Kind::Service,
            json!({"metadata": metadata, "spec": {"selector": selector, "clusterIP": "10.96.0.7"}}),
        ),
        (
            Kind::Deployment,
            json!({
                "metadata": metadata, "spec": {"selector": {"matchLabels": selector}, "template": {}}, "status": {"readyReplicas": 1},
            }),
        ),
    ];
    let mut cluster = Cluster::default();
    for (kind, object) in &own {
        cluster.0.insert(
            ObjectKey::namespaced(*kind, "shop", "edge-istio"),
            object.clone(),
        );
    }
    cluster.set_gateway("edge", &json!({}));

    assert_eq!(cluster.reason("edge", "Programmed"), "Programmed");
    for (kind, object) in &own {
        assert_eq!(cluster.get(*kind, "edge-istio"), object);
    }
}

#[test]
fn gateways_cannot_share_objects_except_a_service_account_that_they_name() {
    let annotated = |key: &str| json!({"metadata": {"annotations": {key: "edge-istio"}}});
    let mut cluster = Cluster::default();
    cluster.set_gateway("edge", &json!({}));
    cluster.set_gateway("a", &annotated("gateway.istio.io/name-override"));
    cluster.set_gateway("b", &annotated("gateway.istio.io/service-account"));
    let reasons = ["a", "b"].map(|name| cluster.reason(name, "Programmed"));
    assert_eq!(reasons, ["Invalid", "AddressNotAssigned"]);
    // Also when they are created in the same pass.
    cluster
        .0
        .retain(|key, _| key.kind == Kind::Gateway && key.name != "b");
    cluster.settle();
    assert_eq!(cluster.reason("edge", "Programmed"), "Invalid");
    for kind in REQUIRED_KINDS {
        let owner = &cluster.get(kind, "edge-istio")["metadata"]["ownerReferences"][0];
        assert_eq!(owner["name"], "a");
    }
}

#[test]
fn any_gateway_name_gives_valid_and_distinct_names_and_labels() {
    let mut cluster = Cluster::default();
    let long = "a".repeat(252);
    let names = [
        &format!("{long}1"),
        &format!("{long}2"),
        "a.b",
        "a-b",
        "1st",
    ];
    for name in names {
        cluster.set_gateway(name, &json!({}));
    }
    let services = cluster
        .0
        .iter()
        .filter(|(key, _)| key.kind == Kind::Service);
    let mut selectors = BTreeSet::new();
    for (key, service) in services {
        let name = &key.name;
        assert!(
            name.len() <= 63 && !name.contains('.') && name.starts_with(char::is_alphabetic),
            "{name}"
        );
        let labels = service["metadata"]["labels"].as_object().unwrap();
        assert!(
            labels
                .values()
                .all(|value| value.as_str().unwrap().len() <= 63)
        );
        selectors.insert(service["spec"]["selector"].to_string());
    }
    assert_eq!(selectors.len(), names.len());
}

#[test]
fn a_gateway_without_a_valid_listener_is_not_deployed() {
    let mut cluster = Cluster::default();
    cluster.set_gateway(
        "edge",
        &json!({"spec": {"listeners": [{"name": "web", "protocol": "SCTP"}]}}),
    );
    assert_eq!(cluster.reason("edge", "Programmed"), "Invalid");
    assert_eq!(*cluster.get(Kind::Deployment, "edge-istio"), Value::Null);
}
