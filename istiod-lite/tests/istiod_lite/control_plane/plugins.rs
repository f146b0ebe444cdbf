// SPDX-License-Identifier: Apache-2.0
//! Wasm plugins: who receives them and their pull credentials, and how the proxies' reports become a status.

use std::fs;

use prost::Message as _;
use proto::ads::resource_state::State;
use proto::ads::{DeltaDiscoveryRequest, ResourceState};
use proto::waypoint::Plugin;
use serde_json::{Value, json};

use super::{eventually, waypoint_manifests};
use crate::support::{Caller, TestServer, XdsStream, node, pod, waypoint_node};

const NAME: &str = "WasmPlugin/shop/auth";
const ACCOUNT: &str = "gate";

fn plugin(name: &str, gateway: &str) -> Value {
    json!({
        "apiVersion": "extensions.istio.io/v1alpha1", "kind": "WasmPlugin",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {"targetRefs": [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": gateway}],
                 "url": "registry.example/auth", "imagePullSecret": "pull", "pluginConfig": {"key": "hush"},
                 "vmConfig": {"env": [{"name": "TOKEN", "value": "hush"}]}},
    })
}

fn secret(password: &str) -> Value {
    let entry = |password| json!({"username": "me", "password": password});
    let config = json!({"auths": {"registry.example": entry(password), "other.example": entry("unrelated")}});
    json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "pull", "namespace": "shop"},
        "type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config.to_string()},
    })
}

/// The waypoints `gate`, with the plugin `auth`, and `side`. A pod's name starts with that of its waypoint.
async fn start() -> TestServer {
    let [_, (_, gate), ..] = waypoint_manifests();
    let mut side = gate.clone();
    side["metadata"]["name"] = "side".into();
    let instance = |name: &str, account, ip| {
        let mut instance = pod("shop", name, account, "a", name, ip);
        instance["metadata"]["labels"]["gateway.networking.k8s.io/gateway-name"] = name[..4].into();
        instance
    };
    TestServer::start(&[
        ("gate.json", gate),
        ("side.json", side),
        ("gate-1.json", instance("gate-1", ACCOUNT, "10.77.1.1")),
        ("gate-2.json", instance("gate-2", ACCOUNT, "10.77.1.2")),
        ("gate-3.json", instance("gate-3", "default", "10.77.1.3")),
        ("side-1.json", instance("side-1", "side", "10.77.1.4")),
        ("plugin.json", plugin("auth", "gate")),
        ("secret.json", secret("hush-1")),
    ])
    .await
}

async fn subscribe(server: &TestServer, pod: &str, account: &str, type_url: &str) -> XdsStream {
    let caller = Caller {
        namespace: "shop",
        account,
        pod,
        uid: pod,
    };
    let stream = XdsStream::open(server.channel(Some(caller)).await)
        .await
        .expect("a stream");
    stream
        .send(DeltaDiscoveryRequest {
            node: Some(waypoint_node("shop", &pod[..4])),
            type_url: type_url.into(),
            ..Default::default()
        })
        .await;
    stream
}

/// Accepts a response with one plugin, and returns its version and content.
async fn accept_plugin(stream: &mut XdsStream) -> (String, Plugin) {
    let response = stream.next().await;
    stream.reply(&response, None).await;
    let [resource] = &response.resources[..] else {
        panic!("{} resources", response.resources.len())
    };
    let body = resource.resource.clone().expect("a body").value;
    (
        resource.version.clone(),
        Plugin::decode(body).expect("a plugin"),
    )
}

async fn report(stream: &XdsStream, states: &[(&str, &str, State)]) {
    let state = |&(name, version, state): &(&str, &str, State)| ResourceState {
        name: name.into(),
        version: version.into(),
        state: state.into(),
        reason: if state == State::Failed {
            "no such\nimage".into()
        } else {
            String::new()
        },
    };
    stream
        .send(DeltaDiscoveryRequest {
            type_url: proto::PLUGIN_TYPE_URL.into(),
            response_nonce: proto::RESOURCE_STATES_NONCE.into(),
            resource_states: states.iter().map(state).collect(),
            ..Default::default()
        })
        .await;
}

/// Waits until a plugin's status file has this reason, and returns the file.
async fn status_with(server: &TestServer, plugin: &str, reason: &str) -> String {
    let file = server
        .manifests()
        .join(format!(".status/WasmPlugin/shop/{plugin}/istiod-lite.json"));
    let reason = format!("\"{reason}\"");
    eventually(async || {
        fs::read_to_string(&file)
            .ok()
            .filter(|text| text.contains(&reason))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_credentials_reach_only_the_plugins_proxies_and_no_debug_page() {
    let server = start().await;
    let mut stream = subscribe(&server, "gate-1", ACCOUNT, proto::PLUGIN_TYPE_URL).await;
    let (version, sent) = accept_plugin(&mut stream).await;
    assert!(!String::from_utf8_lossy(&sent.encode_to_vec()).contains("unrelated"));
    assert_eq!(sent.credentials.expect("credentials").password, "hush-1");
    let dump = server.page("/debug/config_dump").await;
    assert!(
        dump.contains(NAME) && dump.contains("TOKEN") && !dump.contains("hush"),
        "{dump}"
    );

    // A password could be guessed from the version, which is a hash of the whole resource.
    assert!(!dump.contains(&version), "{dump}");

    server.put("secret.json", &secret("hush-2"));
    let (_, sent) = accept_plugin(&mut stream).await;
    assert_eq!(sent.credentials.expect("credentials").password, "hush-2");

    for (pod, account) in [("side-1", "side"), ("gate-3", "default")] {
        let mut other = subscribe(&server, pod, account, proto::PLUGIN_TYPE_URL).await;
        assert!(other.next().await.resources.is_empty(), "{pod}");
    }
    let mut ztunnel = server.discover().await;
    let request = DeltaDiscoveryRequest {
        node: Some(node("istio-system")),
        type_url: proto::PLUGIN_TYPE_URL.into(),
        ..Default::default()
    };
    ztunnel.send(request).await;
    assert!(ztunnel.next().await.resources.is_empty());

    server.remove("secret.json");
    let (_, sent) = accept_plugin(&mut stream).await;
    assert_eq!((sent.credentials, &*sent.credentials_error), (None, ""));
    eventually(async || {
        server
            .page("/debug/problems")
            .await
            .contains("there is no Secret shop/pull")
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_has_the_worst_state_of_the_connected_proxies() {
    let server = start().await;
    status_with(&server, "auth", "NoProxies").await;
    let mut first = subscribe(&server, "gate-1", ACCOUNT, proto::PLUGIN_TYPE_URL).await;
    let (version, _) = accept_plugin(&mut first).await;
    status_with(&server, "auth", "Loading").await;
    report(&first, &[(NAME, &version, State::Loaded)]).await;
    status_with(&server, "auth", "Loaded").await;

    let mut second = subscribe(&server, "gate-2", ACCOUNT, proto::PLUGIN_TYPE_URL).await;
    accept_plugin(&mut second).await;
    report(&second, &[(NAME, &version, State::Failed)]).await;
    let status = status_with(&server, "auth", "LoadFailed").await;
    assert!(
        status.contains("pod shop/gate-2: no such image"),
        "{status}"
    );
    let problems = server.page("/debug/problems").await;
    assert!(
        problems.contains("WasmPlugin shop/auth") && problems.contains("no such image"),
        "{problems}"
    );
    drop(second);
    status_with(&server, "auth", "Loaded").await;

    // A report on the previous version says nothing about the next.
    server.put("secret.json", &secret("hush-2"));
    let (version, _) = accept_plugin(&mut first).await;
    status_with(&server, "auth", "Loading").await;
    report(&first, &[(NAME, &version, State::Loaded)]).await;
    status_with(&server, "auth", "Loaded").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_on_a_plugin_that_was_not_sent_is_ignored() {
    let server = start().await;
    let mut gate = subscribe(&server, "gate-1", ACCOUNT, proto::PLUGIN_TYPE_URL).await;
    let (version, _) = accept_plugin(&mut gate).await;
    report(&gate, &[(NAME, &version, State::Loaded)]).await;
    status_with(&server, "auth", "Loaded").await;

    let mut side = subscribe(&server, "side-1", "side", proto::PLUGIN_TYPE_URL).await;
    side.accept().await;
    server.put("own.json", &plugin("own", "side"));
    let (own, _) = accept_plugin(&mut side).await;
    let states = [
        (NAME, &*version, State::Failed),
        ("WasmPlugin/shop/own", &own, State::Failed),
    ];
    report(&side, &states).await;
    status_with(&server, "own", "LoadFailed").await;
    let problems = server.page("/debug/problems").await;
    assert!(
        problems.contains("shop/own") && !problems.contains("shop/auth"),
        "{problems}"
    );
}
