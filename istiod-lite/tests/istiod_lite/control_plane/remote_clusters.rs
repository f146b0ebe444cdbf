// SPDX-License-Identifier: Apache-2.0
//! Remote clusters: Secrets that are added, rotated, refused and removed, and clusters that are down.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::remote_cluster::{ApiServer, Mode, remote_secret, replica, service};
use super::{eventually, page_with, ztunnel};
use crate::support::{TestServer, XdsStream};

const ENABLED: &str = "--multi-network=true";

fn web() -> Value {
    service("web", "10.96.0.10", "true")
}

fn web_pod(number: usize) -> Value {
    replica("web", number, &format!("10.2.0.{number}"))
}

fn east(server: &str) -> Value {
    remote_secret("east", server, &json!({}))
}

/// A control plane with the global Service `web`, and this Secret.
async fn start(secret: Value, arguments: &[&str]) -> TestServer {
    let files = [
        ("ztunnel.json", ztunnel()),
        ("web.json", web()),
        ("east.json", secret),
    ];
    TestServer::start_with(&files, arguments).await
}

/// The entries of `/debug/clusterz`.
async fn clusters(server: &TestServer) -> Value {
    let page = server.page("/debug/clusterz").await;
    serde_json::from_str(page.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
}

/// The first remote cluster's entry, once it has these fields.
async fn cluster_with(server: &TestServer, fields: Value) -> Value {
    let fields = fields.as_object().expect("an object");
    let matches = |entry: &Value| fields.iter().all(|(name, value)| entry[name] == *value);
    eventually(async || Some(clusters(server).await[1].clone()).filter(matches)).await
}

/// The remote pods of the next response that has any, as `+name` and `-name`.
async fn next_pods(stream: &mut XdsStream) -> Vec<String> {
    loop {
        let summary = stream.accept().await;
        let names = [('+', summary.updated), ('-', summary.removed)];
        let names = names.iter().flat_map(|(sign, uids)| {
            let pods = uids
                .iter()
                .filter_map(|uid| uid.strip_prefix("east//Pod/shop/"));
            pods.map(move |name| format!("{sign}{name}"))
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        if !names.is_empty() {
            return names;
        }
    }
}

async fn subscribe(server: &TestServer) -> XdsStream {
    page_with(server, "/ready", "200 OK").await;
    let stream = server.discover().await;
    stream.subscribe(&[]).await;
    stream
}

/// Writes all objects in one step.
fn write_directory(directory: &TempDir, objects: &[Value]) {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    let path = directory.path().join("east/all.json");
    fs::create_dir_all(directory.path().join("east")).expect("created");
    fs::write(path.with_extension("new"), list.to_string()).expect("written");
    fs::rename(path.with_extension("new"), path).expect("renamed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_added_followed_and_removed() {
    let remote = ApiServer::start([
        web(),
        web_pod(1),
        service("db", "10.97.0.11", "false"),
        replica("db", 1, "10.2.1.1"),
    ])
    .await;
    let files = [
        ("ztunnel.json", ztunnel()),
        ("web.json", web()),
        ("db.json", service("db", "10.96.0.11", "true")),
    ];
    let server = TestServer::start_with(&files, &[ENABLED]).await;
    let mut stream = subscribe(&server).await;
    server.put("east.json", &east(&remote.url()));
    // On one network, a mesh pod is known even if its service is not shared.
    assert_eq!(next_pods(&mut stream).await, ["+db-1", "+web-1"]);
    let expected = json!({
        "id": "east", "secretName": "istio-system/east", "syncStatus": "synced", "server": remote.url(),
        "services": 1, "endpoints": 1, "lastError": null,
    });
    cluster_with(&server, expected).await;
    let metrics = server.monitoring("/metrics").await;
    for line in [
        r#"istiod_managed_clusters{cluster_type="remote"} 1"#,
        r#"istiod_remote_cluster_sync_status{cluster="east",status="synced"} 1"#,
        r#"remote_cluster_secret_events_total{event="add"} 1"#,
    ] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }

    remote.put(web_pod(2));
    assert_eq!(next_pods(&mut stream).await, ["+web-2"]);
    // Only its pod's address and identity were kept, so the pod must be listed again.
    remote.put(service("db", "10.97.0.11", "true"));
    assert_eq!(next_pods(&mut stream).await, ["+db-1"]);
    remote.delete_without_event(&web_pod(1));
    assert_eq!(next_pods(&mut stream).await, ["-web-1"]);

    server.remove("east.json");
    assert_eq!(next_pods(&mut stream).await, ["-db-1", "-web-2"]);
    cluster_with(&server, json!({"id": null})).await;
    let metrics = server.monitoring("/metrics").await;
    assert!(
        metrics.contains(r#"{cluster="east",status="synced"} 0"#),
        "{metrics}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_previous_kubeconfig_is_used_until_a_new_one_is_valid_and_works() {
    let old = ApiServer::start([web(), web_pod(1)]).await;
    let server = start(east(&old.url()), &[ENABLED]).await;
    let mut stream = subscribe(&server).await;
    assert_eq!(next_pods(&mut stream).await, ["+web-1"]);

    let user = json!({"token": "hush", "exec": {"command": "hush"}});
    server.put("east.json", &remote_secret("east", &old.url(), &user));
    let reason = "Secret istio-system/east: data[east]: users[0].user.exec: credential plugins are not allowed; use token";
    cluster_with(&server, json!({"syncStatus": "synced", "refused": reason})).await;
    page_with(&server, "/debug/problems", reason).await;
    page_with(&server, "/metrics", "culvert_remote_secrets_refused 1").await;
    for path in ["/debug/clusterz", "/debug/problems", "/debug/config_dump"] {
        assert!(!server.page(path).await.contains("hush"), "{path}");
    }
    old.put(web_pod(2));
    assert_eq!(next_pods(&mut stream).await, ["+web-2"]);

    let new = ApiServer::start([web()].into_iter().chain((1..=4).map(web_pod))).await;
    new.set_mode(Mode::Unauthorized);
    server.put("east.json", &east(&new.url()));
    let failing =
        json!({"syncStatus": "synced", "refused": null, "lastError": "401 Unauthorized: test"});
    cluster_with(&server, failing).await;
    old.put(web_pod(3));
    assert_eq!(next_pods(&mut stream).await, ["+web-3"]);

    // Only the difference is pushed.
    new.set_mode(Mode::Serving);
    assert_eq!(next_pods(&mut stream).await, ["+web-4"]);
    cluster_with(
        &server,
        json!({"syncStatus": "synced", "lastError": null, "endpoints": 4}),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_credentials_are_noticed_and_remove_no_endpoint() {
    let remote = ApiServer::start([web(), web_pod(1)]).await;
    let server = start(east(&remote.url()), &[ENABLED]).await;
    let mut stream = subscribe(&server).await;
    assert_eq!(next_pods(&mut stream).await, ["+web-1"]);
    remote.set_mode(Mode::Unauthorized);
    cluster_with(
        &server,
        json!({"syncStatus": "disconnected", "endpoints": 1}),
    )
    .await;
    page_with(
        &server,
        "/debug/problems",
        "keeps its last endpoints: 401 Unauthorized",
    )
    .await;
    remote.put(web_pod(2));
    remote.set_mode(Mode::Serving);
    assert_eq!(next_pods(&mut stream).await, ["+web-2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_vanishes_keeps_its_endpoints() {
    let directory = tempfile::tempdir().expect("a directory");
    let [path, away] = ["east", "away"].map(|name| directory.path().join(name));
    write_directory(&directory, &[web(), web_pod(1)]);
    let server = start(east(&format!("file://{}", path.display())), &[ENABLED]).await;
    let mut stream = subscribe(&server).await;
    assert_eq!(next_pods(&mut stream).await, ["+web-1"]);
    fs::rename(&path, &away).expect("renamed");
    cluster_with(
        &server,
        json!({"syncStatus": "disconnected", "endpoints": 1}),
    )
    .await;
    fs::write(away.join("more.json"), web_pod(2).to_string()).expect("written");
    fs::rename(&away, &path).expect("renamed");
    assert_eq!(next_pods(&mut stream).await, ["+web-2"]);
    write_directory(&directory, &[web()]);
    assert_eq!(next_pods(&mut stream).await, ["-web-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_continues_without_a_cluster_that_does_not_answer() {
    let remote = ApiServer::start([web(), web_pod(1)]).await;
    remote.set_mode(Mode::Silent);
    let server = start(
        east(&remote.url()),
        &[ENABLED, "--remote-cluster-timeout=100ms"],
    )
    .await;
    let mut stream = subscribe(&server).await;
    cluster_with(&server, json!({"syncStatus": "timeout"})).await;
    page_with(
        &server,
        "/metrics",
        r#"remote_cluster_sync_timeouts_total{cluster="east"} 1"#,
    )
    .await;
    remote.set_mode(Mode::Serving);
    assert_eq!(next_pods(&mut stream).await, ["+web-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_waits_for_a_slow_cluster() {
    let remote = ApiServer::start([web(), web_pod(1)]).await;
    remote.set_mode(Mode::Unauthorized);
    let server = start(
        east(&remote.url()),
        &[ENABLED, "--remote-cluster-timeout=1h"],
    )
    .await;
    cluster_with(
        &server,
        json!({"syncStatus": "syncing", "lastError": "401 Unauthorized: test"}),
    )
    .await;
    assert!(server.page("/ready").await.starts_with("HTTP/1.1 503"));
    remote.set_mode(Mode::Serving);
    page_with(&server, "/ready", "200 OK").await;
    assert!(
        server
            .page("/debug/config_dump")
            .await
            .contains("east//Pod/shop/web-1")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_secret_does_not_delay_startup() {
    let secret = remote_secret("east", "https://east.test", &json!({"tokenFile": "/token"}));
    let server = start(secret, &[ENABLED, "--remote-cluster-timeout=1h"]).await;
    page_with(&server, "/ready", "200 OK").await;
    let entry = cluster_with(
        &server,
        json!({"id": "east", "syncStatus": "refused", "server": ""}),
    )
    .await;
    assert!(
        entry["refused"]
            .to_string()
            .contains("users[0].user.tokenFile"),
        "{entry}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn while_off_only_the_own_cluster_is_listed_and_its_network_is_checked() {
    let remote = ApiServer::start([web(), web_pod(1)]).await;
    let server = start(east(&remote.url()), &["--network=one"]).await;
    page_with(&server, "/ready", "200 OK").await;
    page_with(
        &server,
        "/debug/problems",
        "but the mesh is installed with NETWORK=one",
    )
    .await;
    let metadata = json!({"name": "istio-system", "labels": {"topology.istio.io/network": "one"}});
    server.put(
        "namespace.json",
        &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}),
    );
    let listed =
        eventually(async || Some(clusters(&server).await).filter(|all| all[0]["network"] == "one"))
            .await;
    assert_eq!(
        (&listed[0]["multiCluster"], &listed[1]),
        (&json!(false), &Value::Null)
    );
    assert!(!server.page("/debug/problems").await.contains("NETWORK"));
}
