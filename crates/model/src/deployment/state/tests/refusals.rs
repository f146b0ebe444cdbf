// SPDX-License-Identifier: Apache-2.0
//! Gateways whose objects need the operator's consent, or are refused by the API server.

use super::*;
use crate::input::lints;

/// Each row has a ConfigMap key, a patch, and a part of the refusal. `pod` stands for the pod of a Deployment, and
/// `proxy` for its container.
const PRIVILEGED: &str = "
pod | hostNetwork: true | spec.hostNetwork may not
pod | hostPID: true | spec.hostPID
pod | hostIPC: true | spec.hostIPC
pod | serviceAccountName: default | spec.serviceAccountName
pod | serviceAccountName: null | spec.serviceAccountName
pod | serviceAccount: admin | spec.serviceAccount may not
pod | volumes: [{name: a, hostPath: {path: /}}] | volumes[a].hostPath
pod | volumes: [{name: roots, configMap: null, nfs: {server: a, path: /}}] | volumes[roots].nfs
pod | securityContext: null | [istio-proxy].securityContext.seccompProfile must be set
pod | securityContext: {seLinuxOptions: {type: spc_t}} | seLinuxOptions.type
pod | containers: [{name: a, image: a}] | containers[a].securityContext.allowPrivilegeEscalation must be false
pod | initContainers: [{name: a, securityContext: {privileged: true}}] | initContainers[a].securityContext.privileged
pod | ephemeralContainers: [{name: a, securityContext: {privileged: true}}] | ephemeralContainers[a].securityContext.privileged
pod | containers: [{securityContext: {privileged: true}}] | containers[].securityContext.privileged
proxy | securityContext: {privileged: true} | containers[istio-proxy].securityContext.privileged
proxy | securityContext: {allowPrivilegeEscalation: true} | allowPrivilegeEscalation must be false
proxy | securityContext: null | allowPrivilegeEscalation must be false
proxy | securityContext: {capabilities: {add: [NET_ADMIN]}} | capabilities.add
proxy | securityContext: {capabilities: {drop: []}} | capabilities.drop must include ALL
proxy | securityContext: {seccompProfile: {type: Unconfined}} | seccompProfile.type
proxy | securityContext: {appArmorProfile: {type: Unconfined}} | appArmorProfile.type
proxy | securityContext: {procMount: Unmasked} | procMount
proxy | ports: [{name: metrics, hostPort: 80}] | ports[0].hostPort
proxy | readinessProbe: {httpGet: {host: other.example}} | readinessProbe.httpGet.host
deployment | spec: {template: {metadata: {labels: {gateway.networking.k8s.io/gateway-name: a}}}} | metadata.labels.gateway
service | spec: {externalIPs: [192.0.2.1]} | Service spec.externalIPs
service | spec: {type: ExternalName, externalName: a.example} | spec.externalName
service | spec: {selector: {gateway.networking.k8s.io/gateway-name: null, app: vault}} | spec.selector
horizontalPodAutoscaler | spec: {scaleTargetRef: {name: vault}} | spec.scaleTargetRef
podDisruptionBudget | spec: {selector: {matchLabels: null}} | spec.selector
";

const HARMLESS: &str = "
pod | hostNetwork: false, serviceAccountName: waypoint, nodeSelector: {a: b} |
pod | volumes: [{name: a, secret: {secretName: a}}, {name: b, emptyDir: {}}] |
pod | initContainers: [{name: a, securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}] |
proxy | image: mine, env: [{name: A, value: b}], securityContext: {capabilities: {add: []}} |
service | spec: {externalIPs: [], externalTrafficPolicy: Local, loadBalancerIP: 192.0.2.1} |
horizontalPodAutoscaler | spec: {maxReplicas: 3} |
";

/// The data of a ConfigMap with one patch.
fn patch(key: &str, text: &str) -> Value {
    match key {
        "proxy" => patch(
            "pod",
            &format!("containers: [{{name: istio-proxy, {text}}}]"),
        ),
        "pod" => patch(
            "deployment",
            &format!("spec: {{template: {{spec: {{{text}}}}}}}"),
        ),
        _ => json!({key: text}),
    }
}

fn rows(table: &str) -> impl Iterator<Item = (Value, &str)> {
    table.trim().lines().map(|row| {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        (patch(cells[0], cells[1]), cells[2])
    })
}

impl Fixture {
    /// A Gateway with these annotations that refers to the ConfigMap `more`.
    fn with_parameters(annotations: &Value) -> Self {
        let reference = json!({"group": "", "kind": "ConfigMap", "name": "more"});
        Self::new(json!({
            "metadata": {"annotations": annotations}, "spec": {"infrastructure": {"parametersRef": reference}},
        }))
    }

    /// Sets the data of `more`, and reconciles. The service account `admin` exists.
    fn reconcile_with(&mut self, data: &Value) -> Vec<String> {
        let key = |kind, name| ObjectKey::namespaced(kind, "shop", name);
        let existing = [
            (key(Kind::ConfigMap, "more"), json!({"data": data})),
            (key(Kind::ServiceAccount, "admin"), json!({"metadata": {}})),
        ];
        // The patches decide which other objects are looked up.
        self.lookup(&existing);
        self.lookup(&existing);
        self.reconcile()
    }

    fn findings(&self) -> Vec<crate::finding::Finding> {
        let gateway = Arc::clone(&self.state.gateways[&self.gateway]);
        lints::check(&Object::Gateway(gateway), None)
    }

    #[track_caller]
    fn assert_refuses(&mut self, data: &Value, expected: &str) {
        assert_eq!(self.reconcile_with(data), ALL_WRITES[3..], "{data}");
        let (status, reason, message) = self.condition("Accepted");
        assert_eq!((&*status, &*reason), ("False", "NotPermitted"), "{message}");
        assert!(message.contains(expected), "{message}");
        assert!(message.ends_with("adds shop to PRIVILEGED_GATEWAY_NAMESPACES"));
        assert_eq!(self.findings()[0].reason, message);
    }

    #[track_caller]
    fn assert_deploys(&mut self, data: &Value) {
        let writes = self.reconcile_with(data);
        let (status, _, message) = self.condition("Accepted");
        assert_eq!(status, "True", "{data}: {message}");
        assert!(writes.contains(&ALL_WRITES[1].to_owned()), "{writes:?}");
    }
}

#[test]
fn a_patch_that_gives_a_privilege_is_refused() {
    for (data, expected) in rows(PRIVILEGED) {
        Fixture::with_parameters(&json!({})).assert_refuses(&data, expected);
    }
}

#[test]
fn a_patch_that_gives_no_privilege_is_applied() {
    for (data, _) in rows(HARMLESS) {
        Fixture::with_parameters(&json!({})).assert_deploys(&data);
    }
}

#[test]
fn the_operator_can_allow_privileges_for_a_namespace() {
    for (data, _) in rows(PRIVILEGED) {
        let mut fixture = Fixture::with_parameters(&json!({}));
        fixture.state.consent.privileged_gateways = ["shop".to_owned()].into();
        fixture.assert_deploys(&data);
    }
}

#[test]
fn class_defaults_may_give_privileges() {
    for (data, _) in rows(PRIVILEGED) {
        let mut fixture = Fixture::with_parameters(&json!({}));
        fixture.set_class_defaults("defaults", 1, data);
        fixture.assert_deploys(&patch("deployment", "spec: {replicas: 2}"));
    }
}

#[test]
fn a_copied_annotation_gives_no_privilege() {
    let key = "container.apparmor.security.beta.kubernetes.io/istio-proxy";
    Fixture::with_parameters(&json!({key: "unconfined"})).assert_refuses(&json!({}), key);
}

#[test]
fn a_patch_cannot_run_other_code_with_privileges_from_the_class_defaults() {
    let mut fixture = Fixture::with_parameters(&json!({}));
    fixture.set_class_defaults("defaults", 1, patch("pod", "hostNetwork: true"));
    let expected = "containers may not be changed, because the class defaults set spec.template.spec.hostNetwork";
    fixture.assert_refuses(&patch("proxy", "image: mine"), expected);
    fixture.assert_deploys(&patch("proxy", "resources: {limits: {memory: 2Gi}}"));
}

#[test]
fn a_patch_cannot_run_other_code_as_an_existing_service_account() {
    let mut fixture =
        Fixture::with_parameters(&json!({wellknown::GATEWAY_SERVICE_ACCOUNT: "admin"}));
    let expected = "because ServiceAccount shop/admin was not created for this Gateway";
    fixture.assert_refuses(&patch("proxy", "image: mine"), expected);
    fixture.assert_deploys(&patch("pod", "nodeSelector: {a: b}"));
}

#[test]
fn a_refused_patch_leaves_a_running_gateway_as_it_is() {
    let mut fixture = Fixture::with_parameters(&json!({}));
    fixture.assert_deploys(&json!({}));
    fixture.managed(Kind::Service)["spec"]["clusterIP"] = json!("10.0.0.7");
    fixture.managed(Kind::Deployment)["status"] = json!({"readyReplicas": 1});
    fixture.reconcile();

    fixture.assert_refuses(&patch("pod", "hostPID: true"), "hostPID");
    assert_eq!(fixture.addresses()[0], "10.0.0.7");
}

#[test]
fn a_refused_waypoint_keeps_its_services_bound() {
    let mut fixture = Fixture::with_parameters(&json!({}));
    fixture.assert_refuses(&patch("pod", "hostPID: true"), "hostPID");
    assert_eq!(fixture.addresses(), ["waypoint.shop.svc.cluster.local"]);
}

#[test]
fn a_patch_with_a_very_long_list_is_invalid() {
    let mut fixture = Fixture::with_parameters(&json!({}));
    fixture.reconcile_with(&patch("proxy", &format!("args: [{}]", "a,".repeat(257))));
    assert!(
        fixture
            .condition("Accepted")
            .2
            .ends_with("has a list of more than 256 items")
    );
}

#[test]
fn a_patch_counts_for_each_gateway_of_its_namespace() {
    let mut fixture = Fixture::with_parameters(&json!({}));
    for number in 0..9 {
        let mut other = kinds::Gateway::clone(&fixture.state.gateways[&fixture.gateway]);
        other.metadata.name = Some(format!("first-{number}"));
        let key = ObjectKey::namespaced(Kind::Gateway, "shop", format!("first-{number}"));
        fixture.state.gateways.insert(key, Arc::new(other));
    }

    let writes = fixture.reconcile_with(&patch(
        "proxy",
        &format!("args: [{}]", "a".repeat(60 << 10)),
    ));
    let deployments = writes
        .iter()
        .filter(|write| write.starts_with("apply Deployment"));
    assert_eq!(deployments.count(), 8);
    assert!(
        fixture
            .condition("Accepted")
            .2
            .ends_with("more than 512 KiB in total")
    );
}

#[test]
fn quantities_that_the_api_server_rewrites_are_not_applied_again() {
    let mut fixture = Fixture::with_parameters(&json!({}));
    fixture.assert_deploys(&patch(
        "proxy",
        "resources: {limits: {cpu: 1000m, memory: 1024Mi}, requests: {cpu: 0.5}}",
    ));
    let mut store = |limit: &str| {
        let proxy =
            &mut fixture.managed(Kind::Deployment)["spec"]["template"]["spec"]["containers"][0];
        proxy["resources"]["limits"] = json!({"cpu": limit, "memory": "1Gi"});
        proxy["resources"]["requests"]["cpu"] = json!("500m");
        fixture.reconcile().contains(&ALL_WRITES[1].to_owned())
    };

    assert!(!store("1"));
    assert!(store("2"));
}

#[test]
fn an_invalid_name_reaches_no_request() {
    for key in [
        wellknown::GATEWAY_NAME_OVERRIDE,
        wellknown::GATEWAY_SERVICE_ACCOUNT,
    ] {
        for name in ["../../secrets/a", "a?dryRun=All", "A", &"a".repeat(254)] {
            let mut fixture = Fixture::with_parameters(&json!({key: name}));
            assert_eq!(fixture.state.lookups(true), []);
            assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
            let (_, reason, message) = fixture.condition("Accepted");
            assert_eq!(reason, "InvalidParameters");
            assert!(message.contains(key), "{message}");
        }
    }
}

#[test]
fn an_object_that_was_deployed_by_hand_for_another_gateway_is_not_taken_over() {
    let mut fixture = Fixture::new(json!({}));
    let service = json!({
        "metadata": {"labels": {wellknown::GATEWAY_MANAGED: wellknown::WAYPOINT_MANAGED}},
        "spec": {"selector": {wellknown::GATEWAY_NAME: "other"}},
    });
    fixture.lookup(&[(
        ObjectKey::namespaced(Kind::Service, "shop", "waypoint"),
        service,
    )]);
    assert_eq!(fixture.reconcile(), ALL_WRITES[3..]);
}

#[test]
fn the_status_has_the_api_servers_reason_until_the_object_is_applied() {
    let mut fixture = Fixture::new(json!({}));
    fixture.lookup(&[]);
    for error in ["replicas is invalid", "the same in other words"] {
        for task in fixture.state.reconcile(now(), false) {
            if task.object().kind == Kind::Deployment {
                fixture.state.cache_failure(task, error);
            }
        }
    }

    fixture.reconcile();
    let (_, reason, message) = fixture.condition("Programmed");
    assert_eq!(reason, "ApplyFailed");
    assert_eq!(
        message,
        "the API server refuses Deployment shop/waypoint: replicas is invalid"
    );
    assert_eq!(fixture.findings()[0].reason, message);

    fixture.reconcile();
    assert_eq!(fixture.condition("Programmed").1, "AddressNotAssigned");
    assert_eq!(fixture.findings(), []);
}
