// SPDX-License-Identifier: Apache-2.0
//! A restart during an outage: the newest value wins, whether it is stored or only a proxy has it.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use model::input::istio::request_authentication::JwksSource;
use prost::encoding;
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, HeldCopies};
use serde_json::{Value, json};

use super::remote_cluster::{ApiServer, Mode, remote_secret, replica, service};
use super::{WEB, as_waypoint, eventually, page_with, waypoint_manifests, web, ztunnel};
use crate::support::{Caller, TestServer, XdsStream, node, summarize};

const KEYS: &str = "istiod-lite-public-keys";
const EXPORTS: &str = "istiod-lite-remote-exports";
const FAST_POLLS: &str = "--poll-interval=100ms";
/// The control plane refuses a loopback address, so this issuer is always down.
const ISSUER: &str = "http://127.0.0.1:1/keys";

/// A ztunnel that keeps the control plane's copies.
#[derive(Default)]
struct Proxy {
    copies: BTreeMap<u64, Vec<u8>>,
}

impl Proxy {
    /// The names in the first response with addresses, or `None` if the stream ends before it.
    async fn connect(&mut self, server: &TestServer) -> Option<Vec<String>> {
        let mut stream = server.discover().await;
        let ids = self.copies.keys().copied().collect();
        let first = DeltaDiscoveryRequest {
            node: Some(node("istio-system")),
            type_url: proto::ADDRESS_TYPE_URL.into(),
            held_copies: Some(HeldCopies { ids }),
            ..Default::default()
        };
        stream.send(first).await;

        loop {
            let response = stream.receive().await.ok()?;
            let Some(copies) = response.input_copies else {
                return Some(summarize(&response).updated);
            };
            if !copies.wanted.is_empty() {
                let reply = DeltaDiscoveryRequest {
                    response_nonce: proto::INPUT_COPIES_NONCE.into(),
                    returned_copies: copies
                        .wanted
                        .iter()
                        .map(|id| self.copies[id].clone())
                        .collect(),
                    ..Default::default()
                };
                stream.send(reply).await;
            }
            self.copies.retain(|id, _| !copies.removed.contains(id));
            self.copies.extend(copies.added);
        }
    }

    /// Waits until it has a copy that it did not have.
    async fn wait_for_new_copy(&mut self, server: &TestServer) {
        let before = self.copies.clone();
        eventually(async || {
            self.connect(server).await;
            self.copies
                .keys()
                .any(|id| !before.contains_key(id))
                .then_some(())
        })
        .await;
    }

    async fn of(server: &TestServer) -> Self {
        let mut proxy = Self::default();
        proxy.wait_for_new_copy(server).await;
        proxy
    }
}

fn mesh(text: &str) -> Value {
    let metadata = json!({"name": "istio", "namespace": "istio-system"});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"mesh": text}})
}

/// Restarts with an invalid mesh configuration while `old` is stored. The proxy has seen `new`, or its deletion.
async fn with_stale_mesh_config(old: &str, new: Option<&str>) -> (TestServer, Proxy) {
    let files = [
        ("ztunnel.json", ztunnel()),
        ("web.json", web()),
        ("mesh.json", mesh(old)),
    ];
    let mut server = TestServer::start(&files).await;
    let stale = eventually(async || fs::read(server.state(KEYS)).ok()).await;
    let mut proxy = Proxy::of(&server).await;

    match new {
        Some(text) => server.put("mesh.json", &mesh(text)),
        None => server.remove("mesh.json"),
    }
    proxy.wait_for_new_copy(&server).await;

    let fail = |server: &TestServer| {
        server.put("mesh.json", &mesh("rootNamespace: ["));
        fs::write(server.state(KEYS), stale).expect("written");
    };
    server.restart_after(fail).await;
    (server, proxy)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxys_mesh_configuration_replaces_a_stale_stored_one() {
    for new in [Some("{}"), None] {
        let without_shop = "discoverySelectors: [{matchLabels: {mesh: other}}]";
        let (server, mut proxy) = with_stale_mesh_config(without_shop, new).await;
        let addresses = proxy.connect(&server).await.expect("served");
        assert!(
            addresses.iter().any(|name| name == WEB),
            "{new:?}: {addresses:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_started_with_a_stale_root_namespace_stops() {
    let (mut server, mut proxy) = with_stale_mesh_config("{}", Some("rootNamespace: shop")).await;
    assert_eq!(proxy.connect(&server).await, None);
    let error = server.running.finished().await.expect_err("it fails");
    assert!(
        error.to_string().contains("another rootNamespace"),
        "{error}"
    );
}

/// Replaces the stored keys with one JWKS, as another replica would.
fn store_jwks(server: &TestServer, keys: &str, read_at: SystemTime) {
    let read_at = read_at.duration_since(UNIX_EPOCH).expect("after 1970");
    let name = JwksSource::uri(ISSUER, Duration::from_secs(5)).id();
    let mut entry = Vec::new();
    encoding::int32::encode(1, &2, &mut entry);
    encoding::string::encode(2, &name, &mut entry);
    encoding::uint64::encode(3, &read_at.as_secs(), &mut entry);
    encoding::string::encode(4, &keys.to_owned(), &mut entry);
    encoding::uint32::encode(5, &read_at.subsec_nanos(), &mut entry);
    let mut document = Vec::new();
    encoding::bytes::encode(1, &entry, &mut document);

    let mut file = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    file.write_all(&document).expect("compressed");
    fs::write(server.state("new"), file.finish().expect("compressed")).expect("written");
    fs::rename(server.state("new"), server.state(KEYS)).expect("renamed");
}

async fn new_waypoint(server: &TestServer) -> XdsStream {
    let caller = Caller {
        namespace: "shop",
        account: "gate",
        pod: "gate-1",
        uid: "g-1",
    };
    as_waypoint(server, caller, "shop", "gate").await
}

fn has_text(response: &DeltaDiscoveryResponse, text: &str) -> bool {
    format!("{:?}", response.resources).contains(text)
}

/// A replica that has started with the key `revoked-key`, which was read at the returned time.
async fn with_stored_jwks() -> (TestServer, Proxy, SystemTime) {
    let rule = json!({
        "apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication",
        "metadata": {"name": "tokens", "namespace": "shop"},
        "spec": {"targetRefs": [{"group": "", "kind": "Service", "name": "cart"}],
                 "jwtRules": [{"issuer": "issuer", "jwksUri": ISSUER}]},
    });
    let files = [
        &waypoint_manifests()[..],
        &[("ztunnel.json", ztunnel()), ("rule.json", rule)],
    ]
    .concat();
    let mut server = TestServer::start_with(&files, &[FAST_POLLS]).await;
    let mut proxy = Proxy::of(&server).await;

    let read_at = SystemTime::now();
    server
        .restart_after(|server| store_jwks(server, "revoked-key", read_at))
        .await;
    proxy.connect(&server).await;
    assert!(has_text(
        &new_waypoint(&server).await.next().await,
        "revoked-key"
    ));
    (server, proxy, read_at)
}

/// Stores a newer JWKS until a new waypoint gets it. The replica's own write may replace it before it is read.
async fn revoke_at_another_replica(server: &TestServer) {
    let read_at = SystemTime::now();
    eventually(async || {
        store_jwks(server, "current-key", read_at);
        has_text(&new_waypoint(server).await.next().await, "current-key").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_replica_takes_the_keys_that_another_has_stored_later() {
    let (server, ..) = with_stored_jwks().await;
    revoke_at_another_replica(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_waypoint_gets_the_keys_of_another_proxy_instead_of_stale_stored_ones() {
    let (mut server, mut proxy, read_at) = with_stored_jwks().await;
    revoke_at_another_replica(&server).await;
    proxy.wait_for_new_copy(&server).await;

    server
        .restart_after(|server| store_jwks(server, "revoked-key", read_at))
        .await;
    let mut waypoint = new_waypoint(&server).await;
    page_with(&server, "/debug/connections", "waypoint~").await;
    proxy.connect(&server).await;
    assert!(has_text(&waypoint.next().await, "current-key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_of_a_proxy_does_not_undo_a_revocation() {
    let (server, mut proxy, _) = with_stored_jwks().await;
    let mut other = Proxy::of(&server).await;
    revoke_at_another_replica(&server).await;
    other.wait_for_new_copy(&server).await;

    proxy.connect(&server).await;
    assert!(has_text(
        &new_waypoint(&server).await.next().await,
        "current-key"
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_keeps_its_keys_when_its_timeout_changes() {
    let (server, ..) = with_stored_jwks().await;
    let rule = fs::read(server.manifests().join("rule.json")).expect("read");
    let mut rule: Value = serde_json::from_slice(&rule).expect("JSON");
    rule["spec"]["jwtRules"][0]["timeout"] = "10s".into();
    rule["spec"]["jwtRules"][0]["audiences"] = json!(["edited"]);
    server.put("rule.json", &rule);

    let edited = eventually(async || {
        let response = new_waypoint(&server).await.next().await;
        has_text(&response, "edited").then_some(response)
    });
    assert!(has_text(&edited.await, "revoked-key"));
}

async fn create_rule_again(server: &TestServer) {
    let rule = server.manifests().join("rule.json");
    let aside = server.state("rule.json");
    for (from, to, exists) in [(&rule, &aside, false), (&aside, &rule, true)] {
        fs::rename(from, to).expect("renamed");
        eventually(async || {
            let response = new_waypoint(server).await.next().await;
            (has_text(&response, "shop/tokens") == exists).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_that_is_created_again_takes_no_stale_keys_after_a_restart() {
    let (mut server, mut proxy, read_at) = with_stored_jwks().await;
    create_rule_again(&server).await;
    proxy.wait_for_new_copy(&server).await;

    server
        .restart_after(|server| store_jwks(server, "revoked-key", read_at))
        .await;
    proxy.connect(&server).await;
    assert!(!has_text(
        &new_waypoint(&server).await.next().await,
        "revoked-key"
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_that_is_created_again_takes_no_keys_from_an_old_copy() {
    let (server, mut proxy, _) = with_stored_jwks().await;
    revoke_at_another_replica(&server).await;
    create_rule_again(&server).await;

    proxy.connect(&server).await;
    assert!(!has_text(
        &new_waypoint(&server).await.next().await,
        "revoked-key"
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_that_was_deleted_during_a_restart_takes_no_keys_from_an_old_copy() {
    let (mut server, mut stale, _) = with_stored_jwks().await;
    let mut current = Proxy::of(&server).await;
    revoke_at_another_replica(&server).await;
    current.wait_for_new_copy(&server).await;

    let rule = server.manifests().join("rule.json");
    let aside = server.state("rule.json");
    server
        .restart_after(|server| {
            fs::rename(&rule, &aside).expect("renamed");
            fs::remove_file(server.state(KEYS)).expect("removed");
        })
        .await;
    current.connect(&server).await;
    fs::rename(&aside, &rule).expect("renamed");
    eventually(async || {
        has_text(&new_waypoint(&server).await.next().await, "shop/tokens").then_some(())
    })
    .await;

    stale.connect(&server).await;
    assert!(!has_text(
        &new_waypoint(&server).await.next().await,
        "revoked-key"
    ));
}

/// A proxy that knows a remote pod, whose cluster can no longer be read.
async fn with_lost_cluster() -> (TestServer, Proxy, ApiServer) {
    let web = service("web", "10.96.0.10", "true");
    let remote = ApiServer::start([web.clone(), replica("web", 1, "10.2.0.1")]).await;
    let files = [("ztunnel.json", ztunnel()), ("web.json", web)];
    let arguments = [
        "--multi-network=true",
        "--remote-cluster-timeout=100ms",
        FAST_POLLS,
    ];
    let server = TestServer::start_with(&files, &arguments).await;
    let mut proxy = Proxy::of(&server).await;

    server.put(
        "east.json",
        &remote_secret("east", &remote.url(), &json!({})),
    );
    proxy.wait_for_new_copy(&server).await;
    eventually(async || fs::read(server.state(EXPORTS)).ok()).await;
    remote.set_mode(Mode::Unauthorized);
    (server, proxy, remote)
}

fn has_remote_pod(addresses: &[String]) -> bool {
    addresses.iter().any(|name| name == "east//Pod/shop/web-1")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ztunnel_gets_the_remote_pods_from_another_proxy_if_none_are_stored() {
    let (mut server, mut proxy, _remote) = with_lost_cluster().await;
    server
        .restart_after(|server| fs::remove_file(server.state(EXPORTS)).expect("removed"))
        .await;

    let mut new = Proxy::default();
    let reconnect = async {
        page_with(&server, "/debug/connections", "ztunnel~").await;
        proxy.connect(&server).await
    };
    let (new, old) = tokio::join!(new.connect(&server), reconnect);
    assert!(has_remote_pod(&new.expect("served")));
    assert!(has_remote_pod(&old.expect("served")));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_copy_restores_a_cluster_that_was_unlinked_meanwhile() {
    let (mut server, mut proxy, _remote) = with_lost_cluster().await;
    server
        .restart_after(|server| server.remove("east.json"))
        .await;
    eventually(async || (!has_remote_pod(&proxy.connect(&server).await?)).then_some(())).await;
}
