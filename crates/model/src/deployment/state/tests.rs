// SPDX-License-Identifier: Apache-2.0

mod east_west;
mod ingress;
mod refusals;

use super::*;

fn settings() -> WaypointSettings {
    WaypointSettings {
        pods: plan::PodSettings {
            external_signer: None,
            compliance_policy: None,
            remote_trust_domains: spiffe::RemoteTrustDomains::default(),
            image: "registry.example/waypoint:1".to_owned(),
            pull_policy: None,
            pull_secrets: Vec::new(),
            user: Some(1337),
        },
        cluster_id: "one".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        trust_domain: "cluster.local".to_owned(),
        control_plane: "istiod.istio-system.svc:15012".to_owned(),
        root_namespace: "istio-system".to_owned(),
        linkerd: false,
        revisions: vec!["default".to_owned()],
    }
}

fn now() -> Timestamp {
    Timestamp::from_second(1_700_000_000).expect("a time")
}

/// A reconciler with one Gateway.
struct Fixture {
    state: Reconciler,
    gateway: ObjectKey,
}

impl Fixture {
    fn new(change: Value) -> Self {
        let mut gateway = json!({
            "metadata": {"namespace": "shop", "name": "waypoint", "uid": "u1", "generation": 3},
            "spec": {
                "gatewayClassName": "istio-waypoint",
                "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}],
            },
        });
        super::super::overlay::merge(&mut gateway, &change);
        let gateway: kinds::Gateway = serde_json::from_value(gateway).expect("a Gateway");
        let mut state = Reconciler::new(settings());
        let key = ObjectKey::namespaced(Kind::Gateway, "shop", "waypoint");
        state.gateways.insert(key.clone(), Arc::new(gateway));
        Self {
            state,
            gateway: key,
        }
    }

    /// Completes all pending lookups. Only the objects in `existing` are found.
    fn lookup(&mut self, existing: &[(ObjectKey, Value)]) {
        for key in self.state.lookups(true) {
            let found = existing.iter().find(|(known, _)| *known == key);
            self.state
                .cache_lookup(key, found.map(|(_, object)| object.clone()));
        }
    }

    /// Reconciles, applies the writes as an API server would, and returns their descriptions.
    fn reconcile(&mut self) -> Vec<String> {
        let tasks = self.state.reconcile(now(), false).into_iter();
        let writes = tasks.map(|task| {
            let description = match &task {
                WriteTask::Apply { object, .. } => format!("apply {object}"),
                WriteTask::ApplyStatus { object, .. } => format!("status {object}"),
                WriteTask::Delete { object, .. } => format!("delete {object}"),
            };
            let body = match &task {
                WriteTask::Apply { body, .. } => body.clone(),
                WriteTask::ApplyStatus { object, body } if object.kind == Kind::Gateway => {
                    let gateway = self.state.gateways[object].as_ref();
                    let mut updated = json!({"metadata": gateway.metadata, "spec": gateway.spec});
                    updated["status"] = body["status"].clone();
                    updated
                }
                WriteTask::ApplyStatus { body, .. } => body.clone(),
                WriteTask::Delete { .. } => Value::Null,
            };
            self.state.cache_write(task, body);
            description
        });
        writes.collect()
    }

    fn condition(&self, kind: &str) -> (String, String, String) {
        let status = self.state.gateways[&self.gateway].status.clone();
        let conditions = status.unwrap_or_default().conditions;
        let condition = conditions
            .into_iter()
            .find(|condition| condition.type_ == kind);
        let condition = condition.unwrap_or_else(|| panic!("no {kind}"));
        (condition.status, condition.reason, condition.message)
    }

    fn addresses(&self) -> Vec<String> {
        let status = self.state.gateways[&self.gateway].status.clone();
        let addresses = status.unwrap_or_default().addresses;
        addresses.into_iter().map(|address| address.value).collect()
    }

    /// Adds a class defaults ConfigMap with this creation time in seconds.
    fn set_class_defaults(&mut self, name: &str, created: i64, data: Value) {
        let created = Timestamp::from_second(created).expect("a time");
        let config = json!({
            "metadata": {"namespace": "istio-system", "name": name, "creationTimestamp": created,
                "labels": {"gateway.istio.io/defaults-for-class": "istio-waypoint"}},
            "data": data,
        });
        let config: kinds::ConfigMap = serde_json::from_value(config).expect("a ConfigMap");
        self.state.put(Object::ConfigMap(Arc::new(config)));
    }

    fn managed(&mut self, kind: Kind) -> &mut Value {
        let mut objects = self.state.managed.iter_mut();
        let found = objects.find(|(key, _)| key.kind == kind);
        found.map(|(_, object)| object).expect("a managed object")
    }
}

const ALL_WRITES: [&str; 4] = [
    "apply ServiceAccount shop/waypoint",
    "apply Deployment shop/waypoint",
    "apply Service shop/waypoint",
    "status Gateway shop/waypoint",
];

#[test]
fn objects_are_applied_once_and_addresses_are_set_when_a_replica_is_ready() {
    let mut fixture = Fixture::new(json!({}));
    assert_eq!(
        fixture.reconcile(),
        [""; 0],
        "the lookups are still pending"
    );
    fixture.lookup(&[]);
    assert_eq!(fixture.reconcile(), ALL_WRITES);
    assert_eq!(fixture.reconcile(), [""; 0]);
    assert_eq!(fixture.condition("Programmed").1, "AddressNotAssigned");
    assert_eq!(fixture.addresses(), [""; 0]);
    fixture.managed(Kind::Service)["spec"]["clusterIPs"] = json!(["10.0.0.7", "fd00::7"]);
    assert_eq!(fixture.reconcile(), [""; 0], "no replica is ready yet");
    fixture.managed(Kind::Deployment)["status"] = json!({"readyReplicas": 1});
    assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
    let programmed = ("True".to_owned(), "Programmed".to_owned(), String::new());
    assert_eq!(fixture.condition("Programmed"), programmed);
    let expected = ["10.0.0.7", "fd00::7", "waypoint.shop.svc.cluster.local"];
    assert_eq!(fixture.addresses(), expected);
    // The addresses are kept while no replica is ready.
    fixture.managed(Kind::Deployment)["status"] = json!({});
    assert_eq!(fixture.reconcile(), [""; 0]);
}

#[test]
fn what_a_webhook_has_changed_is_applied_again_only_after_another_change() {
    let mut fixture = Fixture::new(json!({}));
    fixture.lookup(&[]);
    fixture.reconcile();
    let image = "/spec/template/spec/containers/0/image";
    *fixture
        .managed(Kind::Deployment)
        .pointer_mut(image)
        .expect("an image") = json!("other");

    let task = fixture.state.reconcile(now(), false).remove(0);
    let WriteTask::Apply { body, .. } = &task else {
        panic!("the Deployment is not applied");
    };
    let mut stored = body.clone();
    *stored.pointer_mut(image).expect("an image") = json!("mirror.example/waypoint:1");
    stored["metadata"]["resourceVersion"] = json!("7");
    fixture.state.cache_write(task, stored);
    assert_eq!(fixture.reconcile(), [""; 0]);

    fixture.managed(Kind::Deployment)["metadata"]["resourceVersion"] = json!("8");
    assert_eq!(fixture.reconcile(), ALL_WRITES[1..2]);
}

#[test]
fn a_rollout_keeps_the_old_pod_while_clients_learn_of_the_new_one() {
    let mut fixture = Fixture::new(json!({}));
    fixture.lookup(&[]);
    fixture.reconcile();

    let deployment = fixture.managed(Kind::Deployment);
    assert_eq!(deployment["spec"]["minReadySeconds"], 5);
}

#[test]
fn modified_or_deleted_objects_are_restored_and_added_fields_are_kept() {
    let mut fixture = Fixture::new(json!({}));
    fixture.lookup(&[]);
    fixture.reconcile();
    fixture.managed(Kind::Deployment)["spec"]["replicas"] = json!(3);
    fixture.managed(Kind::Service)["spec"]["ports"][0]["nodePort"] = json!(30000);
    assert_eq!(fixture.reconcile(), [""; 0]);
    let image = "/spec/template/spec/containers/0/image";
    *fixture
        .managed(Kind::Deployment)
        .pointer_mut(image)
        .expect("an image") = json!("other");
    assert_eq!(fixture.reconcile(), ALL_WRITES[1..2]);
    fixture.managed(Kind::Service)["metadata"]["ownerReferences"] = json!([]);
    assert_eq!(fixture.reconcile(), ALL_WRITES[2..3]);
    fixture.state.managed.clear();
    assert_eq!(fixture.reconcile(), ALL_WRITES[..3]);
}

#[test]
fn an_unmanaged_object_with_the_same_name_is_not_overwritten() {
    let mut fixture = Fixture::new(json!({}));
    let service = ObjectKey::namespaced(Kind::Service, "shop", "waypoint");
    fixture.lookup(&[(service.clone(), json!({"metadata": {}}))]);
    let writes = fixture.reconcile();
    assert!(!writes.contains(&ALL_WRITES[2].to_owned()), "{writes:?}");
    let (status, reason, message) = fixture.condition("Programmed");
    assert_eq!((&*status, &*reason), ("False", "Invalid"));
    assert!(message.contains("Service shop/waypoint"), "{message}");
    // An owned object is still managed after its label is removed.
    let own = json!({"metadata": {"ownerReferences": [{"uid": "u1"}]}});
    fixture.lookup(&[(service, own)]);
    assert!(fixture.reconcile().contains(&ALL_WRITES[2].to_owned()));
}

#[test]
fn a_gateway_of_another_class_revision_or_later_controller_version_is_ignored() {
    for change in [
        json!({"spec": {"gatewayClassName": "other"}}),
        json!({"metadata": {"labels": {"istio.io/rev": "canary"}}}),
        json!({"metadata": {"annotations": {"gateway.istio.io/controller-version": "6"}}}),
        json!({"metadata": {"annotations": {"gateway.istio.io/controller-version": "x"}}}),
    ] {
        let mut fixture = Fixture::new(change.clone());
        fixture.lookup(&[]);
        assert_eq!(fixture.reconcile(), [""; 0], "{change}");
    }
}

#[test]
fn an_invalid_gateway_gets_a_status_and_no_objects() {
    let reference = |kind: &str, name: &str| {
        let reference = json!({"group": "", "kind": kind, "name": name});
        json!({"spec": {"infrastructure": {"parametersRef": reference}}})
    };
    let address =
        |kind: &str, value: &str| json!({"spec": {"addresses": [{"type": kind, "value": value}]}});
    let service_type =
        json!({"metadata": {"annotations": {"networking.istio.io/service-type": "ExternalName"}}});
    for (change, reason, expected) in [
        (
            reference("Secret", "more"),
            "InvalidParameters",
            "is not a ConfigMap",
        ),
        (
            reference("ConfigMap", "more"),
            "InvalidParameters",
            "ConfigMap shop/more not found",
        ),
        (
            reference("ConfigMap", "../a"),
            "InvalidParameters",
            "is not a valid ConfigMap name",
        ),
        (service_type, "InvalidParameters", "not one of ClusterIP"),
        (
            address("NamedAddress", "10.0.0.1"),
            "UnsupportedAddress",
            "neither an IP address",
        ),
        (
            address("Hostname", "../../a"),
            "UnsupportedAddress",
            "does not name a Service",
        ),
    ] {
        let mut fixture = Fixture::new(change);
        fixture.lookup(&[]);
        assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
        let (status, actual, message) = fixture.condition("Accepted");
        assert_eq!((&*status, &*actual), ("False", reason), "{message}");
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_gateway_may_reference_a_manually_deployed_service() {
    let change = json!({"spec": {"addresses": [{"type": "Hostname", "value": "own.infra.svc.cluster.local"}]}});
    let mut fixture = Fixture::new(change);
    fixture.lookup(&[]);
    assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
    assert_eq!(fixture.condition("Programmed").1, "AddressNotUsable");
    let service = ObjectKey::namespaced(Kind::Service, "infra", "own");
    fixture.lookup(&[(service, json!({"spec": {"clusterIP": "10.0.0.9"}}))]);
    assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
    assert_eq!(
        fixture.addresses(),
        ["10.0.0.9", "own.infra.svc.cluster.local"]
    );
}

#[test]
fn an_invalid_listener_is_reported_and_the_waypoint_is_still_deployed() {
    let change = json!({"spec": {"listeners": [
        {"name": "mesh", "port": 15008, "protocol": "HBONE"}, {"name": "web", "port": 80, "protocol": "HTTP"},
    ]}});
    let mut fixture = Fixture::new(change);
    fixture.lookup(&[]);
    assert_eq!(fixture.reconcile(), ALL_WRITES);
    assert_eq!(fixture.condition("Accepted").1, "ListenersNotValid");
    let status = fixture.state.gateways[&fixture.gateway].status.clone();
    let listeners = status.unwrap_or_default().listeners;
    let accepted = |position: usize| listeners[position]["conditions"][0]["reason"].clone();
    assert_eq!(
        (accepted(0), accepted(1)),
        (json!("Accepted"), json!("UnsupportedProtocol"))
    );
}

#[test]
fn objects_are_customized_by_the_gateway_and_its_overlay() {
    let change = json!({
        "metadata": {
            "labels": {"team": "a", "istio.io/waypoint-for": "all"},
            "annotations": {"gateway.istio.io/service-account": "runner", "networking.istio.io/service-type": "NodePort"},
        },
        "spec": {"infrastructure": {
            "labels": {"team": "b"}, "parametersRef": {"group": "", "kind": "ConfigMap", "name": "more"},
        }},
    });
    let mut fixture = Fixture::new(change);
    let overlay = "spec:\n  replicas: 2\n  template:\n    spec:\n      containers:\n      - name: istio-proxy\n        image: mine\n";
    let config = ObjectKey::namespaced(Kind::ConfigMap, "shop", "more");
    fixture.lookup(&[(config, json!({"data": {"deployment": overlay}}))]);
    let writes = fixture.reconcile();
    assert_eq!(writes[0], "apply ServiceAccount shop/runner");
    let deployment = fixture.managed(Kind::Deployment).clone();
    assert_eq!(deployment["spec"]["replicas"], 2);
    let pod = &deployment["spec"]["template"];
    assert_eq!(pod["spec"]["serviceAccountName"], "runner");
    assert_eq!(pod["spec"]["containers"][0]["image"], "mine");
    assert_eq!(pod["metadata"]["labels"]["team"], "b");
    assert_eq!(pod["metadata"]["labels"]["istio.io/dataplane-mode"], "none");
    assert_eq!(deployment["metadata"]["ownerReferences"][0]["uid"], "u1");
    let service = fixture.managed(Kind::Service);
    assert_eq!(service["spec"]["type"], "NodePort");
    assert_eq!(service["spec"]["ports"][1]["name"], "mesh");
    assert_eq!(
        service["metadata"]["labels"]["istio.io/waypoint-for"],
        Value::Null
    );
}

#[test]
fn class_and_gateway_overlays_can_enable_an_autoscaler_and_a_disruption_budget() {
    let reference = json!({"group": "", "kind": "ConfigMap", "name": "more"});
    let mut fixture =
        Fixture::new(json!({"spec": {"infrastructure": {"parametersRef": reference}}}));
    let autoscaler = json!({
        "horizontalPodAutoscaler": "spec: {minReplicas: 2, maxReplicas: 5}", "deployment": "spec: {minReadySeconds: 7}",
    });
    fixture.set_class_defaults("second", 20, json!({"pod": "never read"}));
    fixture.set_class_defaults("first", 10, autoscaler);
    let config = ObjectKey::namespaced(Kind::ConfigMap, "shop", "more");
    let more = json!({
        "horizontalPodAutoscaler": "spec: {maxReplicas: 9}", "podDisruptionBudget": "spec: {minAvailable: 1}",
    });
    fixture.lookup(&[(config.clone(), json!({ "data": more }))]);
    fixture.reconcile();
    // The overlay enables more objects, whose names must be looked up.
    fixture.lookup(&[(config.clone(), json!({ "data": more }))]);
    let (writes, optional) = (
        fixture.reconcile(),
        ["HorizontalPodAutoscaler", "PodDisruptionBudget"],
    );
    for kind in optional {
        assert!(
            writes.contains(&format!("apply {kind} shop/waypoint")),
            "{writes:?}"
        );
    }
    let spec = fixture.managed(Kind::HorizontalPodAutoscaler)["spec"].clone();
    assert_eq!(
        (&spec["minReplicas"], &spec["maxReplicas"]),
        (&json!(2), &json!(9))
    );
    assert_eq!(spec["scaleTargetRef"]["name"], "waypoint");
    let budget = fixture.managed(Kind::PodDisruptionBudget).clone();
    let selected = "/spec/selector/matchLabels/gateway.networking.k8s.io~1gateway-name";
    assert_eq!(budget.pointer(selected), Some(&json!("waypoint")));
    assert_eq!(budget["metadata"]["ownerReferences"][0]["uid"], "u1");
    assert_eq!(
        fixture.managed(Kind::Deployment)["spec"]["minReadySeconds"],
        7
    );
    assert_eq!(fixture.reconcile(), [""; 0]);

    // An invalid entry deletes nothing and is reported.
    fixture.set_class_defaults("first", 10, json!({"horizontalPodAutoscaler": "["}));
    assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
    let (_, reason, message) = fixture.condition("Accepted");
    assert_eq!(reason, "InvalidParameters");
    assert!(
        message.contains("ConfigMap istio-system/first: data.horizontalPodAutoscaler"),
        "{message}"
    );

    // Both are no longer enabled, but the Gateway does not own the PodDisruptionBudget.
    fixture.set_class_defaults("first", 10, json!({}));
    fixture.lookup(&[(config, json!({}))]);
    fixture.managed(Kind::PodDisruptionBudget)["metadata"]["ownerReferences"] = json!([]);
    let writes = fixture.reconcile();
    let removed: Vec<_> = writes
        .iter()
        .filter(|task| task.starts_with("delete"))
        .collect();
    assert_eq!(removed, ["delete HorizontalPodAutoscaler shop/waypoint"]);
}

#[test]
fn a_missing_class_is_created_and_another_controllers_class_is_not_changed() {
    let mut state = Reconciler::new(settings());
    assert_eq!(state.reconcile(now(), false), []);
    let mut tasks = state.reconcile(now(), true);
    let class = ObjectKey::cluster_scoped(Kind::GatewayClass, "istio-waypoint");
    let Some(WriteTask::Apply { object, body }) = tasks.pop() else {
        panic!("no Apply task");
    };
    assert_eq!(
        (&object, &body["spec"]["controllerName"]),
        (&class, &json!("istio.io/mesh-controller"))
    );
    let applied = body.clone();
    state.cache_write(WriteTask::Apply { object, body }, applied);
    let tasks = state.reconcile(now(), true);
    assert!(
        matches!(&tasks[..], [WriteTask::ApplyStatus { object, .. }] if *object == class),
        "{tasks:?}"
    );
    let [WriteTask::ApplyStatus { body, .. }] = &tasks[..] else {
        unreachable!()
    };
    let features = body["status"]["supportedFeatures"].as_array().unwrap();
    assert!(features.contains(&json!({"name": "HTTPRoute"})));
    assert!(features.is_sorted_by_key(|feature| feature["name"].as_str()));

    state.apply_event(Event::Deleted(class));
    assert_eq!(
        state.reconcile(now(), false).len(),
        1,
        "recreated immediately"
    );
    let foreign =
        json!({"metadata": {"name": "istio-waypoint"}, "spec": {"controllerName": "theirs"}});
    let foreign: kinds::GatewayClass = serde_json::from_value(foreign).expect("a class");
    state.put(Object::GatewayClass(Arc::new(foreign)));
    assert_eq!(state.reconcile(now(), true), []);
}

#[test]
fn a_gateways_revision_comes_from_its_label_or_its_namespace() {
    let check = |revisions: &[&str], namespace_label: Option<&str>, own: Option<&str>, expected| {
        let labels = own.map(|own| json!({"istio.io/rev": own}));
        let mut fixture = Fixture::new(json!({"metadata": {"labels": labels}}));
        fixture.state.settings.revisions = revisions.iter().map(|&name| name.to_owned()).collect();
        let labels = namespace_label.map(|revision| json!({"istio.io/rev": revision}));
        let namespace = json!({"metadata": {"name": "shop", "labels": labels}});
        let namespace: kinds::Namespace = serde_json::from_value(namespace).expect("a Namespace");
        fixture.state.put(Object::Namespace(Arc::new(namespace)));
        fixture.lookup(&[]);
        let is_managed = !fixture.reconcile().is_empty();
        assert_eq!(
            is_managed, expected,
            "{revisions:?} {namespace_label:?} {own:?}"
        );
        if is_managed {
            let pod = &fixture.managed(Kind::Deployment)["spec"]["template"]["metadata"];
            assert_eq!(pod["annotations"]["istio.io/rev"], revisions[0]);
        }
    };
    check(&["default"], None, None, true);
    check(&["default"], None, Some("canary"), false);
    check(&["default"], Some("canary"), None, false);
    check(&["default"], Some("canary"), Some("default"), true);
    check(&["canary"], None, None, false);
    check(&["canary"], None, Some("canary"), true);
    check(&["canary"], Some("canary"), None, true);
    check(&["canary", "default"], None, None, true);
}

#[test]
fn beside_a_live_istiod_only_gateways_that_name_our_revision_are_managed() {
    let live = |revision: &str| IstiodPresence::Live(BTreeSet::from([revision.to_owned()]));
    for (revisions, label, istiod, is_managed, is_reported) in [
        ("default", "", live("default"), false, true),
        ("default", "default", live("1-30"), false, true),
        ("default", "", IstiodPresence::Gone, true, false),
        ("culvert,default", "", live("default"), false, true),
        ("culvert", "culvert", live("default"), true, false),
        ("culvert", "culvert", live("culvert"), false, true),
        ("culvert", "", IstiodPresence::Gone, true, false),
        ("culvert", "1-30", IstiodPresence::Gone, false, true),
        ("culvert", "", IstiodPresence::Absent, false, false),
    ] {
        let case = format!("{revisions} with label {label:?}, istiod {istiod:?}");
        let mut fixture = Fixture::new(json!({"metadata": {"labels": {"istio.io/rev": label}}}));
        fixture.state.settings.revisions = revisions.split(',').map(str::to_owned).collect();
        fixture.state.set_istiod(istiod);
        fixture.lookup(&[]);
        assert_eq!(fixture.reconcile() == ALL_WRITES, is_managed, "{case}");
        assert_eq!(fixture.state.managed.is_empty(), !is_managed, "{case}");
        assert_eq!(
            fixture.state.unmanaged().len(),
            usize::from(is_reported),
            "{case}"
        );
    }
}

#[test]
fn the_class_is_left_to_a_live_istiod() {
    let mut state = Reconciler::new(settings());
    assert_eq!(state.reconcile(now(), true).len(), 1);
    state.set_istiod(IstiodPresence::Live(BTreeSet::new()));
    assert_eq!(state.reconcile(now(), true), []);
}

#[test]
fn pods_run_only_on_linux_nodes() {
    let mut fixture = Fixture::new(json!({}));
    fixture.lookup(&[]);
    fixture.reconcile();
    assert_eq!(
        fixture.managed(Kind::Deployment)["spec"]["template"]["spec"]["nodeSelector"],
        json!({"kubernetes.io/os": "linux"})
    );
}

#[test]
fn pods_get_the_pull_settings_and_a_fixed_user_only_where_one_is_set() {
    let deployment = |change: fn(&mut plan::PodSettings)| {
        let mut fixture = Fixture::new(json!({}));
        change(&mut fixture.state.settings.pods);
        fixture.lookup(&[]);
        fixture.reconcile();
        fixture.managed(Kind::Deployment)["spec"]["template"]["spec"].take()
    };
    let default = deployment(|_| {});
    assert_eq!(default["securityContext"]["runAsUser"], 1337);
    assert_eq!(
        default["containers"][0]["securityContext"]["runAsGroup"],
        1337
    );
    let pod = deployment(|pods| {
        (pods.user, pods.pull_policy) = (None, Some("Never".to_owned()));
        pods.pull_secrets = vec!["registry".to_owned()];
    });
    assert!(!pod.to_string().contains("1337"), "{pod}");
    assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
    assert_eq!(pod["imagePullSecrets"], json!([{"name": "registry"}]));
    assert_eq!(pod["containers"][0]["imagePullPolicy"], "Never");
}

#[test]
fn a_gateway_with_one_ip_address_is_deployed_and_a_load_balancer_gets_the_address() {
    for (kind, expected) in [
        ("ClusterIP", Value::Null),
        ("LoadBalancer", json!("192.0.2.7")),
    ] {
        let mut fixture = Fixture::new(json!({
            "metadata": {"annotations": {"networking.istio.io/service-type": kind}},
            "spec": {"addresses": [{"type": "IPAddress", "value": "192.0.2.7"}]},
        }));
        fixture.lookup(&[]);
        assert_eq!(fixture.reconcile(), ALL_WRITES);
        assert_eq!(
            fixture.managed(Kind::Service)["spec"]["loadBalancerIP"],
            expected
        );
    }
}

#[test]
fn a_gateway_outside_the_discovered_namespaces_gets_nothing() {
    let mut fixture = Fixture::new(json!({}));
    for (selected, expected) in [("other", &ALL_WRITES[..0]), ("shop", &ALL_WRITES[..])] {
        fixture.state.discover(|namespace| namespace == selected);
        fixture.lookup(&[]);
        assert_eq!(fixture.reconcile(), expected);
    }
}

#[test]
fn with_linkerd_a_waypoint_declares_its_port_and_gets_no_sidecar() {
    let fixture = Fixture::new(json!({}));
    let gateway = &fixture.state.gateways[&fixture.gateway];
    for linkerd in [false, true] {
        let settings = WaypointSettings {
            linkerd,
            ..settings()
        };
        let objects = plan::objects(
            gateway,
            (Role::Waypoint, None),
            &settings,
            "",
            &Default::default(),
        )
        .expect("a plan");
        let PlannedObject {
            body: deployment, ..
        } = objects
            .iter()
            .find(|object| object.key.kind == Kind::Deployment)
            .expect("a Deployment");
        let template = &deployment["spec"]["template"];
        assert_eq!(
            template["metadata"]["annotations"]["linkerd.io/inject"] == "disabled",
            linkerd
        );
        assert_eq!(
            template["spec"]["containers"][0]["ports"][2]["containerPort"] == 4143,
            linkerd
        );
    }
}

#[test]
fn a_class_is_accepted_without_its_features_if_the_crd_lacks_them() {
    let mut class = json!({"metadata": {"name": "istio-waypoint"}, "spec": {"controllerName": "istio.io/mesh-controller"}});
    let mut state = Reconciler::new(settings());
    state.put(Object::GatewayClass(Arc::new(
        serde_json::from_value(class.clone()).unwrap(),
    )));

    let refused = state.reconcile(now(), true).remove(0);
    assert!(!state.omit_refused_features(&refused, "500 : etcdserver: leader changed"));
    assert!(state.omit_refused_features(
        &refused,
        "500 : .status.supportedFeatures: field not declared in schema"
    ));

    let task = state.reconcile(now(), true).remove(0);
    let WriteTask::ApplyStatus { body, .. } = &task else {
        panic!("{task:?}");
    };
    assert_eq!(body["status"].get("supportedFeatures"), None);
    assert_eq!(body["status"]["conditions"][0]["status"], "True");

    class["status"] = body["status"].clone();
    state.cache_write(task, class);
    assert_eq!(state.reconcile(now(), true), []);
}

#[test]
fn pods_get_their_certificates_from_the_external_signer() {
    let pod = |signer| {
        let mut fixture = Fixture::new(json!({}));
        fixture.state.settings.pods.external_signer = Some(signer);
        fixture.lookup(&[]);
        fixture.reconcile();
        fixture.managed(Kind::Deployment)["spec"]["template"]["spec"].take()
    };
    let assert_has =
        |list: &Value, item: Value| assert!(list.as_array().unwrap().contains(&item), "{list}");

    let with_ca = pod(plan::ExternalSigner::Ca {
        address: "csr:443".into(),
    });
    assert_has(
        &with_ca["containers"][0]["env"],
        json!({"name": "CA_ADDRESS", "value": "csr:443"}),
    );

    let with_spire = pod(plan::ExternalSigner::Spire {
        socket: "/spire/a.sock".into(),
        csi_driver: "csi.example".into(),
    });
    let container = &with_spire["containers"][0];
    assert_has(
        &container["env"],
        json!({"name": "SPIRE_SOCKET", "value": "/spire/a.sock"}),
    );
    assert_has(
        &container["volumeMounts"],
        json!({"name": "spire", "mountPath": "/spire", "readOnly": true}),
    );
    assert_has(
        &with_spire["volumes"],
        json!({"name": "spire", "csi": {"driver": "csi.example", "readOnly": true}}),
    );
}
