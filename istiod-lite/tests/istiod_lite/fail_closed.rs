// SPDX-License-Identifier: Apache-2.0
//! A control plane that starts with a broken policy file serves no configuration that lacks the policy.

use std::time::Duration;

use crate::support::{HANG_TIMEOUT, TestServer, pod};
use serde_json::{Value, json};

fn ztunnel() -> (&'static str, Value) {
    let pod = pod(
        "istio-system",
        "ztunnel-a",
        "ztunnel",
        "a",
        "z-a",
        "192.168.0.1",
    );
    ("ztunnel.json", pod)
}

fn policy() -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"name": "deny", "namespace": "shop"},
        "spec": {"action": "DENY", "rules": [{}]},
    })
}

async fn page_shows(server: &TestServer, path: &str, text: &str) {
    let shown = async {
        while !server.page(path).await.contains(text) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let shown = tokio::time::timeout(HANG_TIMEOUT, shown).await;
    assert!(shown.is_ok(), "{text}: {}", server.page(path).await);
}

#[tokio::test]
async fn a_file_of_unknown_scope_keeps_a_starting_control_plane_unready() {
    let server = TestServer::start(&[ztunnel(), ("deny.json", json!("no object"))]).await;
    page_shows(&server, "/debug/problems", "deny.json").await;
    assert!(!server.page("/ready").await.starts_with("HTTP/1.1 200"));
    let dump = server.page("/debug/config_dump").await;
    assert!(!dump.contains("ztunnel-a"), "{dump}");
    server.put("deny.json", &policy());
    page_shows(&server, "/ready", "HTTP/1.1 200").await;
    let dump = server.page("/debug/config_dump").await;
    assert!(
        dump.contains("ztunnel-a") && dump.contains("shop/deny"),
        "{dump}"
    );
}

#[tokio::test]
async fn a_policy_whose_file_broke_is_still_served_after_a_restart() {
    let mut server = TestServer::start(&[ztunnel(), ("deny.json", policy())]).await;
    page_shows(&server, "/ready", "HTTP/1.1 200").await;
    server.put("deny.json", &json!("no object"));
    page_shows(&server, "/debug/problems", "deny.json").await;
    server.restart().await;
    page_shows(&server, "/ready", "HTTP/1.1 200").await;
    assert!(
        server
            .page("/debug/config_dump")
            .await
            .contains("shop/deny")
    );
    assert!(server.page("/debug/problems").await.contains("deny.json"));
}

#[tokio::test]
async fn the_last_valid_mesh_configuration_outlasts_a_restart() {
    let mesh = |text: &str| {
        let metadata = json!({"name": "istio", "namespace": "istio-system"});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"mesh": text}})
    };
    let files = [
        ("mesh.json", mesh("rootNamespace: shop")),
        ("deny.json", policy()),
    ];
    let mut server = TestServer::start(&files).await;
    page_shows(&server, "/ready", "HTTP/1.1 200").await;
    server.put("mesh.json", &mesh("rootNamespace: ["));
    page_shows(&server, "/debug/problems", r#""MeshConfig""#).await;

    server.restart().await;
    page_shows(&server, "/ready", "HTTP/1.1 200").await;
    page_shows(&server, "/debug/problems", r#""MeshConfig""#).await;
    let dump = server.page("/debug/config_dump").await;
    assert!(dump.contains(r#""GLOBAL""#), "{dump}");
}
