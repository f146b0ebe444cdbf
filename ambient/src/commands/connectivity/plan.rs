// SPDX-License-Identifier: Apache-2.0
//! The objects of the connectivity test, and its calls with what each must get. Pure.

use std::collections::BTreeMap;

use admin_api::test_app::{CallResult, ECHOED_HEADER, PATHS, SERVER_PORT};
use model::input::istio::mesh_config::MeshConfig;
use serde_json::{Value, json};

use crate::client::ztunnels::Pod;
use crate::commands::waypoint::gateway::{self, DATAPLANE_MODE, USE_WAYPOINT};
use crate::json::extended;
use crate::mesh_config::discoverable;

/// The service account, label and Service of the pods that may call each other.
const MEMBER: &str = "member";
/// A pod with another identity.
const STRANGER: &str = "stranger";
/// A pod with the members' service account, but not in the mesh.
const UNMESHED: &str = "unmeshed";
/// The members' Service with a waypoint, and the value of the header that its route adds.
const ROUTED: &str = "routed";
const WAYPOINT: &str = "waypoint";

/// A member, the two other clients and the waypoint.
pub(super) const MAX_PODS_PER_NODE: usize = 4;

pub(super) struct Plan<'p> {
    pub(super) namespace: &'p str,
    /// At least one. Each one's node gets a member.
    pub(super) agents: &'p [Pod],
    pub(super) revision: Option<&'p str>,
}

pub(super) struct Call {
    pub(super) claim: String,
    pub(super) client: String,
    pub(super) url: String,
    pub(super) expected: Expected,
}

pub(super) enum Expected {
    Body(&'static str),
    Forbidden,
    Closed,
}

impl Expected {
    pub(super) fn is(&self, result: &CallResult) -> bool {
        match (self, result) {
            (Self::Body(expected), CallResult::Response { status: 200, body }) => body == expected,
            (Self::Forbidden, CallResult::Response { status: 403, .. })
            | (Self::Closed, CallResult::Closed(_)) => true,
            _ => false,
        }
    }
}

impl Plan<'_> {
    /// `None` if no labels would make the control plane read it.
    pub(super) fn namespace(&self, config: &MeshConfig) -> Option<Value> {
        let labels = [
            (DATAPLANE_MODE, "ambient"),
            ("kubernetes.io/metadata.name", self.namespace),
        ];
        let labels = labels
            .into_iter()
            .chain(self.revision.map(|revision| ("istio.io/rev", revision)));
        let labels = discoverable(
            config,
            &labels
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        )?;
        Some(
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace, "labels": labels}}),
        )
    }

    pub(super) fn objects(&self) -> Vec<Value> {
        let principals =
            [MEMBER, WAYPOINT].map(|account| format!("*/ns/{}/sa/{account}", self.namespace));
        let account = |name| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"namespace": self.namespace, "name": name}});
        let last = &self.agents[self.agents.len() - 1];
        let mut objects = vec![
            account(MEMBER),
            account(STRANGER),
            self.service(MEMBER, "none"),
            self.pod(STRANGER, STRANGER, last, &json!({"app": STRANGER})),
            self.pod(UNMESHED, MEMBER, last, &json!({DATAPLANE_MODE: "none"})),
        ];
        let members = json!({"selector": {"matchLabels": {"app": MEMBER}}});
        objects.splice(
            0..0,
            self.policies(
                MEMBER,
                &members,
                &json!({"from": [{"source": {"notPrincipals": principals}}]}),
            ),
        );
        objects.extend(self.agents.iter().enumerate().map(|(index, agent)| {
            self.pod(&member(index), MEMBER, agent, &json!({"app": MEMBER}))
        }));
        objects
    }

    /// `addresses` are by pod.
    pub(super) fn calls(&self, addresses: &BTreeMap<String, String>) -> Vec<Call> {
        let url_of = |pod: &str| match addresses.get(pod).map_or("", String::as_str) {
            address if address.contains(':') => format!("http://[{address}]:{SERVER_PORT}/"),
            address => format!("http://{address}:{SERVER_PORT}/"),
        };
        let mut calls = Vec::new();
        let mut add = |claim: &str, client: &str, url, expected| {
            calls.push(Call {
                claim: claim.to_owned(),
                client: client.to_owned(),
                url,
                expected,
            })
        };

        for (index, Pod { node, .. }) in self.agents.iter().enumerate() {
            let next = (index + 1) % self.agents.len();
            add(
                &format!("a pod on {node} reaches a Service by its name, with its identity"),
                &member(index),
                format!("http://{MEMBER}/"),
                Expected::Body(""),
            );
            if next != index {
                add(
                    &format!(
                        "a pod on {node} reaches a pod on {} with mutual TLS",
                        self.agents[next].node
                    ),
                    &member(index),
                    url_of(&member(next)),
                    Expected::Body(""),
                );
            }
            add(
                &format!("a policy on {node} denies plaintext"),
                UNMESHED,
                url_of(&member(index)),
                Expected::Closed,
            );
        }
        add(
            "a policy denies another identity",
            STRANGER,
            url_of(&member(0)),
            Expected::Closed,
        );
        add(
            "a pod reaches one outside the mesh",
            STRANGER,
            url_of(UNMESHED),
            Expected::Body(""),
        );
        calls
    }

    pub(super) fn waypoint_objects(&self) -> Vec<Value> {
        let service = json!([{"group": "", "kind": "Service", "name": ROUTED}]);
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": ECHOED_HEADER, "value": ROUTED}]}});
        let route = json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"namespace": self.namespace, "name": ROUTED},
            "spec": {"parentRefs": service, "rules": [{"filters": [filter], "backendRefs": [{"name": ROUTED, "port": 80}]}]},
        });
        let mut objects = vec![
            gateway::object(self.namespace, WAYPOINT, None, self.revision),
            self.service(ROUTED, WAYPOINT),
            route,
        ];
        objects.extend(self.policies(
            ROUTED,
            &json!({"targetRefs": service}),
            &json!({"to": [{"operation": {"paths": [PATHS[1]]}}]}),
        ));
        objects
    }

    pub(super) fn waypoint_calls(&self) -> [Call; 2] {
        let call = |claim: &str, path, expected| Call {
            claim: claim.to_owned(),
            client: member(0),
            url: format!("http://{ROUTED}.{}{path}", self.namespace),
            expected,
        };
        [
            call(
                "a waypoint starts and applies a route",
                PATHS[0],
                Expected::Body(ROUTED),
            ),
            call("a policy denies a path", PATHS[1], Expected::Forbidden),
        ]
    }

    /// Denies what the rule matches and allows the rest, whatever ALLOW policies the whole mesh has.
    fn policies(&self, name: &str, target: &Value, denied: &Value) -> [Value; 2] {
        [("ALLOW", &json!({})), ("DENY", denied)].map(|(action, rule)| {
            json!({
                "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
                "metadata": {"namespace": self.namespace, "name": format!("{name}-{}", action.to_lowercase())},
                "spec": extended(target.clone(), json!({"action": action, "rules": [rule]})),
            })
        })
    }

    fn service(&self, name: &str, waypoint: &str) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": self.namespace, "name": name, "labels": {USE_WAYPOINT: waypoint}},
            "spec": {"selector": {"app": MEMBER}, "ports": [{"name": "http", "port": 80, "targetPort": SERVER_PORT}]},
        })
    }

    /// Meets the restricted Pod Security Standard, and ends by itself if the namespace is left behind.
    /// It requests no CPU, because it is bound to a node that may have none left.
    fn pod(&self, name: &str, account: &str, agent: &Pod, labels: &Value) -> Value {
        let container = json!({
            "name": "app", "image": agent.image, "imagePullPolicy": "IfNotPresent", "args": ["test-app"],
            "ports": [{"containerPort": SERVER_PORT}],
            "readinessProbe": {"httpGet": {"path": PATHS[0], "port": SERVER_PORT}, "periodSeconds": 1},
            "resources": {"requests": {"cpu": "0", "memory": "16Mi"}, "limits": {"memory": "128Mi"}},
            "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}},
        });
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": self.namespace, "name": name, "labels": labels},
            "spec": {
                "nodeName": agent.node, "tolerations": [{"operator": "Exists"}],
                "imagePullSecrets": Vec::from_iter(agent.pull_secrets.iter().map(|name| json!({"name": name}))),
                "serviceAccountName": account, "automountServiceAccountToken": false,
                "terminationGracePeriodSeconds": 1, "activeDeadlineSeconds": 86_400,
                "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
                "containers": [container],
            },
        })
    }
}

fn member(index: usize) -> String {
    format!("{MEMBER}-{index}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pods_fit_a_node_whose_cpu_is_fully_requested() {
        let plan = Plan {
            namespace: "test",
            agents: &[Pod::default()],
            revision: None,
        };
        let objects = plan.objects();
        let requests = objects
            .iter()
            .filter_map(|object| object.pointer("/spec/containers/0/resources/requests/cpu"));
        assert_eq!(Vec::from_iter(requests), ["0"; 3]);
    }
}
