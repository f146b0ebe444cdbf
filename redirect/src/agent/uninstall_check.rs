// SPDX-License-Identifier: Apache-2.0
//! Decides whether an exiting agent uninstalls the CNI plugin. During an upgrade or restart the plugin must stay, so
//! that no pod starts uncaptured. If no agent replaces this one, a leftover plugin would block every new pod on the
//! node.
//!
//! The decision depends on whether the agent's DaemonSet still exists, in a namespace that is not being deleted, and
//! selects the node. [`ExitAction::from_response`] and [`selects`] do no I/O.

use std::time::Duration;

use cluster::kinds::placement::{Node, Placement};
use cluster::{Client, RequestError};
use http::Request;
use serde::Deserialize as _;
use serde_json::Value;
use tracing::warn;

/// Node annotation. `true` means that an agent of another DaemonSet takes over.
const HANDOVER_ANNOTATION: &str = "culvert.io/agent-handover";
/// Attempts to read the DaemonSet before the agent exits without a result.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ExitAction {
    /// Another agent will replace this one, or the API server is unreachable.
    Keep,
    /// The node is annotated for an agent of another DaemonSet.
    Handover,
    /// No agent will replace this one, for the given reason.
    Uninstall(String),
}

impl ExitAction {
    /// Interprets the response to the DaemonSet lookup. Returns `None` for a transient error.
    fn from_response(name: &str, response: &Result<Value, RequestError>) -> Option<Self> {
        let uninstall = |reason: String| Some(Self::Uninstall(reason));
        match response {
            Ok(daemon_set) if !daemon_set["metadata"]["deletionTimestamp"].is_null() => {
                uninstall(format!("DaemonSet {name} is being deleted"))
            }
            Ok(_) => Some(Self::Keep),
            // An uninstall may delete the service account and RBAC first. No agent can work without them either.
            Err(error) => match error.code() {
                Some(404) => uninstall(format!("DaemonSet {name} is gone")),
                Some(401 | 403) => {
                    uninstall(format!("the agent's permissions were revoked: {error}"))
                }
                _ => None,
            },
        }
    }

    /// Takes a list with the DaemonSet's namespace into account. Kubernetes deletes a namespace's pods before its
    /// DaemonSets.
    fn for_namespace(self, name: &str, list: &Value) -> Self {
        let is_terminating = !list["items"][0]["metadata"]["deletionTimestamp"].is_null();
        if self == Self::Keep && is_terminating {
            Self::Uninstall(format!("namespace {name} is being deleted"))
        } else {
            self
        }
    }

    /// Takes the node's annotation and labels into account.
    fn for_node(self, name: &str, daemon_set: Option<&Value>, node: &Value) -> Self {
        if node["metadata"]["annotations"][HANDOVER_ANNOTATION] == "true" {
            Self::Handover
        } else if self == Self::Keep && daemon_set.is_some_and(|set| !selects(set, node)) {
            Self::Uninstall(format!("DaemonSet {name} no longer selects this node"))
        } else {
            self
        }
    }
}

/// What cannot be read counts as a match, so that the plugin stays and no pod starts uncaptured.
fn selects(daemon_set: &Value, node: &Value) -> bool {
    let placement =
        Placement::deserialize(&daemon_set["spec"]["template"]["spec"]).unwrap_or_default();
    Node::deserialize(node).map_or(true, |node| placement.selects(&node))
}

/// Looks up the agent's DaemonSet and node. If the API server is unreachable the plugin stays, so that no pod starts
/// uncaptured.
pub(crate) async fn decide(client: &Client, namespace: &str, name: &str, node: &str) -> ExitAction {
    let path = format!("/apis/apps/v1/namespaces/{namespace}/daemonsets/{name}");
    for _ in 0..MAX_ATTEMPTS {
        let response = get(client, &path).await;
        if let Some(action) = ExitAction::from_response(name, &response) {
            // The agent may list namespaces, but not get one.
            let list = format!("/api/v1/namespaces?fieldSelector=metadata.name%3D{namespace}");
            let action = match get(client, &list).await {
                Ok(list) => action.for_namespace(namespace, &list),
                Err(_) => action,
            };
            // Fails if the node is being re-created or the API server has just become unreachable.
            return match get(client, &format!("/api/v1/nodes/{node}")).await {
                Ok(node) => action.for_node(name, response.ok().as_ref(), &node),
                Err(_) => action,
            };
        }
        warn!(?response, "failed to look up the agent's DaemonSet");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    ExitAction::Keep
}

async fn get(client: &Client, path: &str) -> Result<Value, RequestError> {
    match Request::get(path).body(Vec::new()) {
        Ok(request) => client.call(request).await,
        Err(error) => Err(RequestError::Transport(format!("{path}: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cni::plugin::DAEMON_SET;

    #[test]
    fn a_node_annotated_for_a_handover_keeps_the_plugin() {
        let elsewhere =
            json!({"spec": {"template": {"spec": {"nodeSelector": {"agent": "ours"}}}}});
        let action_on = |node| ExitAction::Keep.for_node("other-name", Some(&elsewhere), &node);
        let uninstall =
            ExitAction::Uninstall("DaemonSet other-name no longer selects this node".into());
        assert_eq!(action_on(json!({})), uninstall);
        let annotated = json!({"metadata": {"annotations": {HANDOVER_ANNOTATION: "true"}}});
        assert_eq!(
            uninstall.for_node("other-name", None, &annotated),
            ExitAction::Handover
        );
        assert_eq!(action_on(annotated), ExitAction::Handover);
    }

    #[test]
    fn uninstalls_while_its_namespace_is_being_deleted() {
        let action = |metadata| {
            ExitAction::Keep.for_namespace("mesh", &json!({"items": [{"metadata": metadata}]}))
        };
        assert_eq!(action(json!({"name": "mesh"})), ExitAction::Keep);
        assert_eq!(
            action(json!({"deletionTimestamp": "2026-01-01T00:00:00Z"})),
            ExitAction::Uninstall("namespace mesh is being deleted".into())
        );
    }

    #[test]
    fn uninstalls_only_on_a_definite_api_server_response() {
        let status = |code| {
            Err(RequestError::Status {
                code,
                reason: String::new(),
                message: "no".to_owned(),
            })
        };
        let present = json!({"metadata": {"name": DAEMON_SET}});
        let deleting = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        for (response, uninstall) in [
            (Ok(present), Some(false)),
            (Ok(deleting), Some(true)),
            (status(404), Some(true)),
            (status(401), Some(true)),
            (status(403), Some(true)),
            (status(500), None),
            (status(429), None),
            (Err(RequestError::Timeout(RETRY_DELAY)), None),
            (Err(RequestError::Transport("lost".to_owned())), None),
        ] {
            let actual = ExitAction::from_response(DAEMON_SET, &response)
                .map(|actual| actual != ExitAction::Keep);
            assert_eq!(actual, uninstall, "{response:?}");
        }
    }
}
