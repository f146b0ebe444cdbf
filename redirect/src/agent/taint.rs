// SPDX-License-Identifier: Apache-2.0
//! Removes the startup taint that keeps pods off a new node until they can be captured there.
//!
//! The node provisioner may set the taint; the agent never does. It is removed once the plugin is installed and the
//! capture self-test has passed. [`removal_patch`] is pure.

use std::time::Duration;

use cluster::{Client, RequestError};
use http::Request;
use http::header::CONTENT_TYPE;
use ops::health::Readiness;
use serde_json::{Value, json};
use tracing::{error, info, warn};

use crate::preflight::self_test;
use crate::rules::model::Family;

/// How often the agent's readiness is polled.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before retrying a failed self-test or API request.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Builds the JSON patch that removes the taint from a Node, or `None` if it has none. The `test` operation guards
/// against concurrent changes to the taints.
pub(crate) fn removal_patch(node: &Value, key: &str) -> Option<Value> {
    let taints = node["spec"]["taints"].as_array()?;
    let others: Vec<&Value> = taints.iter().filter(|taint| taint["key"] != key).collect();
    if others.len() == taints.len() {
        return None;
    }
    Some(json!([
        {"op": "test", "path": "/spec/taints", "value": taints},
        {"op": "replace", "path": "/spec/taints", "value": others},
    ]))
}

/// Waits until the agent is ready and the self-test passes, then removes the taint. Returns when done or if not
/// permitted.
pub(crate) async fn remove_when_ready(
    client: Client,
    node: String,
    taint: String,
    readiness: Readiness,
) {
    while !readiness.pending().is_empty() {
        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
    }
    loop {
        let result = tokio::task::spawn_blocking(|| self_test::run(Family::V4)).await;
        match result {
            Ok(Ok(())) => break,
            Ok(Err(failure)) => {
                error!(
                    step = ?failure.step, cause = failure.cause,
                    "capture self-test failed; run `redirect preflight` to see what to change"
                );
            }
            Err(panicked) => error!(%panicked, "capture self-test panicked"),
        }
        metrics::counter!("redirect_failures_total", "step" => "canary").increment(1);
        tokio::time::sleep(RETRY_DELAY).await;
    }
    loop {
        match remove(&client, &node, &taint).await {
            Ok(false) => return,
            Ok(true) => {
                info!(node, taint, "startup taint removed");
                return;
            }
            Err(error) if matches!(error.code(), Some(401 | 403 | 404)) => {
                warn!(node, taint, %error, "cannot access the node, not removing the taint");
                return;
            }
            // A concurrent change to the taints, or the API server is unreachable.
            Err(error) => {
                warn!(node, taint, %error, "failed to remove the taint, retrying")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether there was a taint to remove.
async fn remove(client: &Client, node: &str, taint: &str) -> Result<bool, RequestError> {
    let path = format!("/api/v1/nodes/{node}");
    let invalid_request = |error: http::Error| RequestError::Transport(format!("{path}: {error}"));
    let get = Request::get(&path)
        .body(Vec::new())
        .map_err(invalid_request)?;
    let Some(patch) = removal_patch(&client.call(get).await?, taint) else {
        return Ok(false);
    };
    let patch = Request::patch(format!("{path}?fieldManager=redirect"))
        .header(CONTENT_TYPE, "application/json-patch+json")
        .body(patch.to_string().into_bytes())
        .map_err(invalid_request)?;
    client.call(patch).await.map(|_| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAINT: &str = "example.com/not-ready";

    #[test]
    fn patch_removes_our_taint_for_every_effect_and_keeps_others_in_order() {
        let node = |taints: Value| json!({"spec": {"taints": taints}});
        let taint = |key: &str, effect: &str| json!({"key": key, "effect": effect});
        let before = json!([
            taint("a", "NoSchedule"),
            taint(TAINT, "NoSchedule"),
            taint("b", "NoExecute"),
            taint(TAINT, "NoExecute"),
        ]);
        let patch = removal_patch(&node(before.clone()), TAINT).unwrap();
        assert_eq!(patch[0]["value"], before);
        assert_eq!(
            patch[1]["value"],
            json!([taint("a", "NoSchedule"), taint("b", "NoExecute")])
        );
        for taints in [json!([]), json!(null), json!([taint("a", "NoSchedule")])] {
            assert_eq!(
                removal_patch(&node(taints.clone()), TAINT),
                None,
                "{taints}"
            );
        }
    }
}
