// SPDX-License-Identifier: Apache-2.0
//! Integration tests of the whole control plane over a manifest directory: TLS, authentication, xDS, certificates and
//! status.

#[allow(unreachable_pub, reason = "shared by the tests of Linkerd's APIs")]
mod linkerd;
mod linkerd_discovery;
mod linkerd_identity;
mod linkerd_injector;
mod plugins;
#[allow(unreachable_pub, reason = "shared with the benchmarks")]
mod remote_cluster;
mod remote_clusters;
mod restarts;

use std::fs;
use std::time::{Duration, Instant};

use crate::support::{
    Caller, HANG_TIMEOUT, Summary, TestServer, XdsStream, ZTUNNEL, node, pod, waypoint_node,
};
use proto::ads::DeltaDiscoveryRequest;
use proto::ca::IstioCertificateRequest;
use proto::ca::istio_certificate_service_client::IstioCertificateServiceClient;
use serde_json::{Value, json};
use tonic::Code;

const WEB: &str = "Kubernetes//Pod/shop/web";

fn web() -> Value {
    pod("shop", "web", "web", "a", "web-1", "10.77.1.2")
}

fn ztunnel() -> Value {
    pod(
        "istio-system",
        "ztunnel-a",
        "ztunnel",
        "a",
        "z-a",
        "192.168.0.1",
    )
}

fn deny(ports: &[&str]) -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"name": "deny", "namespace": "shop", "uid": "p-1"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "action": "DENY",
                 "rules": [{"to": [{"operation": {"ports": ports}}]}]},
    })
}

fn update(kind: &'static str, names: &[&str]) -> Summary {
    let updated = names.iter().map(|name| (*name).to_owned()).collect();
    Summary {
        kind,
        updated,
        removed: Vec::new(),
    }
}

fn removal(kind: &'static str, names: &[&str]) -> Summary {
    let removed = names.iter().map(|name| (*name).to_owned()).collect();
    Summary {
        kind,
        updated: Vec::new(),
        removed,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_changes_are_pushed_with_policies_before_workloads() {
    let server = TestServer::start(&[("web.json", web()), ("deny.json", deny(&["80"]))]).await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    assert_eq!(stream.accept().await, update("policy", &["shop/deny"]));
    assert_eq!(stream.accept().await, update("address", &[WEB]));
    assert!(stream.is_quiet().await);

    server.put("deny.json", &deny(&["81"]));
    assert_eq!(stream.accept().await, update("policy", &["shop/deny"]));
    assert!(
        stream.is_quiet().await,
        "the workload only references the policy"
    );

    server.put(
        "api.json",
        &pod("shop", "api", "api", "b", "api-1", "10.77.2.2"),
    );
    assert_eq!(
        stream.accept().await,
        update("address", &["Kubernetes//Pod/shop/api"])
    );

    server.remove("api.json");
    assert_eq!(
        stream.accept().await,
        removal("address", &["Kubernetes//Pod/shop/api"])
    );

    server.remove("deny.json");
    assert_eq!(
        stream.accept().await,
        update("address", &[WEB]),
        "it no longer references the policy"
    );
    assert_eq!(stream.accept().await, removal("policy", &["shop/deny"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reconnecting_client_gets_only_changes_even_after_a_restart() {
    let api = pod("shop", "api", "api", "b", "api-1", "10.77.2.2");
    let mut server = TestServer::start(&[
        ("web.json", web()),
        ("api.json", api),
        ("deny.json", deny(&["80"])),
    ])
    .await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    let mut versions = Vec::new();
    for prefix in ["policy ", ""] {
        let response = stream.next().await;
        stream.reply(&response, None).await;
        versions.extend(
            response
                .resources
                .iter()
                .map(|r| (format!("{prefix}{}", r.name), r.version.clone())),
        );
        assert!(response.resources.iter().all(|r| !r.version.is_empty()));
    }
    drop(stream);
    server.remove("api.json");
    server.restart().await;
    let mut stream = server.discover().await;
    stream.subscribe(&versions).await;
    assert_eq!(
        stream.accept().await,
        update("policy", &[]),
        "the policy is the same"
    );
    assert_eq!(
        stream.accept().await,
        removal("address", &["Kubernetes//Pod/shop/api"])
    );
    assert!(stream.is_quiet().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_many_chunks_arrive_whole_in_both_directions() {
    const PODS: usize = 600;
    let pods = (0..PODS).map(|n| {
        let (name, ip) = (format!("{n:0200}"), format!("10.1.{}.{}", n / 256, n % 256));
        pod("shop", &name, "web", "a", &name, &ip)
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods.collect::<Vec<_>>()});
    let server = TestServer::start(&[("pods.json", list)]).await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    stream.accept().await;
    let resources = stream.next().await.resources;
    assert_eq!(resources.len(), PODS);

    let mut versions: Vec<_> = resources.into_iter().map(|r| (r.name, r.version)).collect();
    versions[PODS / 2].1.clear();
    let mut stream = server.discover().await;
    stream.subscribe(&versions).await;
    stream.accept().await;
    assert_eq!(
        stream.accept().await,
        update("address", &[&versions[PODS / 2].0])
    );
}

/// ztunnel subscribes to addresses first.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_workloads_wait_for_the_policy_subscription() {
    let server = TestServer::start(&[("web.json", web())]).await;
    page_with(&server, "/ready", "HTTP/1.1 200").await;
    let mut stream = server.discover().await;
    let subscribed = Instant::now();
    stream
        .send(DeltaDiscoveryRequest {
            node: Some(node("istio-system")),
            type_url: proto::ADDRESS_TYPE_URL.into(),
            ..Default::default()
        })
        .await;
    assert_eq!(stream.accept().await, update("address", &[WEB]));
    assert!(subscribed.elapsed() >= Duration::from_millis(100));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nack_is_reported_and_nothing_is_resent() {
    let server = TestServer::start(&[("web.json", web())]).await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    stream.accept().await;
    let addresses = stream.next().await;
    stream
        .reply(&addresses, Some("web: no such protocol"))
        .await;
    page_with(&server, "/debug/connections", "web: no such protocol").await;
    assert!(stream.is_quiet().await);
    server.put(
        "web.json",
        &pod("shop", "web", "web", "a", "web-1", "10.77.1.3"),
    );
    assert_eq!(stream.accept().await, update("address", &[WEB]));
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_must_authenticate() {
    let server = TestServer::start(&[]).await;
    let anonymous = XdsStream::open(server.channel(None).await).await;
    assert_eq!(
        anonymous.err().map(|status| status.code()),
        Some(Code::Unauthenticated)
    );

    let address_request = |node| DeltaDiscoveryRequest {
        node,
        type_url: proto::ADDRESS_TYPE_URL.into(),
        ..Default::default()
    };
    for (first, expected) in [
        (address_request(None), Code::InvalidArgument),
        (
            address_request(Some(node("another"))),
            Code::PermissionDenied,
        ),
    ] {
        let mut stream = server.discover().await;
        stream.send(first).await;
        assert_eq!(
            stream.receive().await.map_err(|status| status.code()).err(),
            Some(expected)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_type_does_not_break_the_stream() {
    let server = TestServer::start(&[("web.json", web())]).await;
    let mut stream = server.discover().await;
    stream
        .send(DeltaDiscoveryRequest {
            node: Some(node("istio-system")),
            type_url: "type.googleapis.com/of.Tomorrow".into(),
            ..Default::default()
        })
        .await;
    let response = stream.next().await;
    assert_eq!(response.type_url, "type.googleapis.com/of.Tomorrow");
    stream.reply(&response, None).await;
    stream.subscribe(&[]).await;
    assert_eq!(stream.accept().await, update("policy", &[]));
    assert_eq!(stream.accept().await, update("address", &[WEB]));
}

/// Requests a certificate, impersonating `identity` if given, and returns the chain.
async fn certificate(
    server: &TestServer,
    caller: Caller<'_>,
    identity: Option<&str>,
) -> Result<Vec<String>, tonic::Status> {
    use prost_types::value::Kind;
    use prost_types::{Struct, Value};
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let request = rcgen::CertificateParams::default()
        .serialize_request(&key)
        .expect("a request");
    let metadata = identity.map(|identity| Struct {
        fields: [(
            "ImpersonatedIdentity".to_owned(),
            Value {
                kind: Some(Kind::StringValue(identity.into())),
            },
        )]
        .into(),
    });
    let mut client = IstioCertificateServiceClient::new(server.channel(Some(caller)).await);
    let request = IstioCertificateRequest {
        csr: request.pem().expect("PEM"),
        validity_duration: 600,
        metadata,
    };
    Ok(client
        .create_certificate(request)
        .await?
        .into_inner()
        .cert_chain)
}

#[tokio::test(flavor = "multi_thread")]
async fn ztunnel_gets_certificates_only_for_live_pods_on_its_node() {
    let mut completed = pod("shop", "done", "done", "a", "d", "10.77.1.9");
    completed["status"]["phase"] = "Succeeded".into();
    let server = TestServer::start(&[
        ("ztunnel.json", ztunnel()),
        ("web.json", web()),
        (
            "api.json",
            pod("shop", "api", "api", "b", "api-1", "10.77.2.2"),
        ),
        ("done.json", completed),
    ])
    .await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    stream.accept().await;

    let chain = certificate(
        &server,
        ZTUNNEL,
        Some("spiffe://cluster.local/ns/shop/sa/web"),
    )
    .await
    .expect("granted");
    assert!(chain.len() >= 2, "a leaf and a root at least");
    let leaf = pem::parse(&chain[0]).expect("PEM");
    let (_, leaf) = x509_parser::parse_x509_certificate(leaf.contents()).expect("a certificate");
    let names = leaf
        .subject_alternative_name()
        .expect("readable")
        .expect("present");
    assert_eq!(
        format!("{:?}", names.value.general_names),
        r#"[URI("spiffe://cluster.local/ns/shop/sa/web")]"#
    );

    let web = Caller {
        namespace: "shop",
        account: "web",
        pod: "web",
        uid: "web-1",
    };
    let stale = Caller {
        uid: "another",
        ..ZTUNNEL
    };
    certificate(&server, web, None)
        .await
        .expect("its own identity");
    for (caller, identity) in [
        (ZTUNNEL, Some("spiffe://cluster.local/ns/shop/sa/api")),
        (ZTUNNEL, Some("spiffe://cluster.local/ns/shop/sa/done")),
        (ZTUNNEL, Some("spiffe://elsewhere/ns/shop/sa/web")),
        (ZTUNNEL, Some("nonsense")),
        (web, Some("spiffe://cluster.local/ns/shop/sa/web")),
        (stale, Some("spiffe://cluster.local/ns/shop/sa/web")),
        (stale, None),
    ] {
        let error = certificate(&server, caller, identity)
            .await
            .expect_err("denied");
        assert_eq!(error.code(), Code::Unauthenticated, "{identity:?}");
        assert_eq!(error.message(), "authentication failure", "{identity:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_status_is_written_once() {
    let server = TestServer::start(&[("deny.json", deny(&["80", "nonsense"]))]).await;
    let file = server
        .manifests()
        .join(".status/AuthorizationPolicy/shop/deny/istiod-lite.json");
    let condition = || -> Option<Value> {
        let status: Value = serde_json::from_slice(&fs::read(&file).ok()?).ok()?;
        Some(status["status"]["conditions"][0].clone())
    };
    let first = eventually(async || condition()).await;
    assert_eq!(first["type"], "ZtunnelAccepted");
    assert_eq!(first["reason"], "UnsupportedValue");
    let written = fs::metadata(&file)
        .expect("the file")
        .modified()
        .expect("an mtime");

    // By the time a later policy has its status, the first one's has been read back.
    let mut later = deny(&["80"]);
    later["metadata"] = json!({"name": "later", "namespace": "shop", "uid": "p-2"});
    server.put("later.json", &later);
    let later_file = server
        .manifests()
        .join(".status/AuthorizationPolicy/shop/later/istiod-lite.json");
    eventually(async || later_file.exists().then_some(())).await;
    assert_eq!(
        fs::metadata(&file)
            .expect("the file")
            .modified()
            .expect("an mtime"),
        written
    );

    server.put("deny.json", &deny(&["80"]));
    let second = eventually(async || condition().filter(|c| c["reason"] == "Accepted")).await;
    assert_eq!(
        second["lastTransitionTime"], first["lastTransitionTime"],
        "it was True before"
    );
    server.remove("deny.json");
    eventually(async || (!file.exists()).then_some(())).await;
}

async fn eventually<T>(mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the condition"
        );
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

/// A debug page, once it contains `text`.
async fn page_with(server: &TestServer, path: &str, text: &str) -> String {
    eventually(async || Some(server.page(path).await).filter(|page| page.contains(text))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_endpoints_show_resources_versions_and_problems() {
    let server =
        TestServer::start(&[("web.json", web()), ("deny.json", deny(&["nonsense"]))]).await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    let policies = stream.next().await;
    assert!(server.page("/ready").await.starts_with("HTTP/1.1 200"));
    // The monitoring port must not expose cluster data.
    for (page, status) in [
        ("/ready", 200),
        ("/live", 200),
        ("/metrics", 200),
        ("/debug/ca", 404),
        ("/debug/problems", 404),
    ] {
        let response = server.monitoring(page).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{page}: {response}"
        );
    }
    let dump = server.page("/debug/config_dump?name=deny").await;
    assert!(dump.contains(&policies.resources[0].version), "{dump}");
    assert!(!dump.contains(WEB), "{dump}");
    let problems = server.page("/debug/problems").await;
    assert!(
        problems.contains("spec.rules[0].to[0].operation.ports[0]"),
        "{problems}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_ends_streams_with_a_reason() {
    let mut server = TestServer::start(&[]).await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    assert_eq!(stream.accept().await, update("policy", &[]));
    stream.next().await;
    server.shutdown.start();
    let end = stream.receive().await.expect_err("the end");
    assert_eq!(end.code(), Code::Unavailable);
    server.running.finished().await.expect("a clean shutdown");
}

fn entry(name: &str, host: &str) -> Value {
    json!({
        "apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {"hosts": [host], "resolution": "DNS",
                 "ports": [{"number": 80, "name": "http", "protocol": "HTTP"}]},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_address_is_given_one_that_survives_a_restart() {
    let mut server = TestServer::start(&[("a.json", entry("a", "a.example.com"))]).await;
    let status = |server: &TestServer, name: &str| {
        let file = format!(".status/ServiceEntry/shop/{name}/istiod-lite.json");
        let file = fs::read(server.manifests().join(file)).ok()?;
        let status: Value = serde_json::from_slice(&file).ok()?;
        Some(status["status"]["addresses"].clone())
    };
    let allocated = eventually(async || status(&server, "a")).await;
    assert_eq!(
        allocated,
        json!([{"value": "240.240.0.1", "host": "a.example.com"},
               {"value": "2001:2::1", "host": "a.example.com"}])
    );
    // Clients get the address once the status has been read back.
    let dump = "/debug/config_dump?name=shop/a.example.com";
    let page = page_with(&server, dump, "240.240.0.1").await;
    assert!(page.contains("2001:2::1"), "{page}");

    server.put("b.json", &entry("b", "b.example.com"));
    let other = eventually(async || status(&server, "b")).await;
    assert_eq!(other[0]["value"], "240.240.0.2");
    server.remove("b.json");
    eventually(async || status(&server, "b").is_none().then_some(())).await;
    server.restart().await;
    server.put("c.json", &entry("c", "c.example.com"));
    eventually(async || status(&server, "c")).await;
    assert_eq!(
        status(&server, "a"),
        Some(allocated),
        "the addresses are kept"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_unauthenticated_connections_are_evicted_oldest_first() {
    let server = TestServer::start(&[("web.json", web()), ("ztunnel.json", ztunnel())]).await;
    let mut idle = server.idle_clients().await;
    // The oldest connection was closed; the newest stays open.
    let mut byte = [0];
    let read = tokio::io::AsyncReadExt::read(&mut idle[0], &mut byte);
    let read = tokio::time::timeout(HANG_TIMEOUT, read).await;
    assert!(!matches!(read, Err(_) | Ok(Ok(1..))), "{read:?}");
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    stream.accept().await;
    let last = idle.last_mut().unwrap();
    assert!(
        last.try_read(&mut byte)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    );
}

/// The identity of the waypoint in namespace shop.
const WAYPOINT: Caller<'static> = Caller {
    namespace: "shop",
    account: "gate",
    pod: "gate-1",
    uid: "g-1",
};

fn waypoint_manifests() -> [(&'static str, Value); 4] {
    let mut instance = pod("shop", "gate-1", "gate", "a", "g-1", "10.77.1.9");
    instance["metadata"]["labels"]["gateway.networking.k8s.io/gateway-name"] = "gate".into();
    let gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "metadata": {"name": "gate", "namespace": "shop"},
        "spec": {"gatewayClassName": "istio-waypoint",
                 "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "IPAddress", "value": "10.96.0.9"}]},
    });
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
        "metadata": {"name": "r", "namespace": "shop", "uid": "r-1", "generation": 7},
        "spec": {"parentRefs": [{"group": "", "kind": "Service", "name": "cart"}],
                 "rules": [{"backendRefs": [{"name": "cart", "port": 80}]}]},
    });
    [
        ("gate-pod.json", instance),
        ("gate.json", gateway),
        ("cart.json", cart(Some("gate"))),
        ("route.json", route),
    ]
}

fn cart(waypoint: Option<&str>) -> Value {
    let labels = waypoint.map(|name| json!({"istio.io/use-waypoint": name}));
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "cart", "namespace": "shop", "labels": labels},
        "spec": {"clusterIP": "10.96.0.1", "ports": [{"port": 80, "name": "http"}]},
    })
}

async fn as_waypoint(
    server: &TestServer,
    caller: Caller<'_>,
    namespace: &str,
    gateway: &str,
) -> XdsStream {
    let stream = XdsStream::open(server.channel(Some(caller)).await)
        .await
        .expect("a stream");
    stream
        .send(DeltaDiscoveryRequest {
            node: Some(waypoint_node(namespace, gateway)),
            type_url: proto::WAYPOINT_SERVICE_TYPE_URL.into(),
            ..Default::default()
        })
        .await;
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waypoint_gets_a_service_only_while_it_is_bound() {
    const CART: &str = "shop/cart.shop.svc.cluster.local";
    let server = TestServer::start(&waypoint_manifests()).await;
    let mut stream = as_waypoint(&server, WAYPOINT, "shop", "gate").await;
    assert_eq!(stream.accept().await, update("waypoint", &[CART]));
    server.put("cart.json", &cart(None));
    assert_eq!(stream.accept().await, removal("waypoint", &[CART]));
    server.put("cart.json", &cart(Some("gate")));
    assert_eq!(stream.accept().await, update("waypoint", &[CART]));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_gateways_own_pods_get_its_configuration() {
    let mut files = waypoint_manifests().to_vec();
    files.extend([("web.json", web()), ("z.json", ztunnel())]);
    let server = TestServer::start(&files).await;
    let web = Caller {
        namespace: "shop",
        account: "web",
        pod: "web",
        uid: "web-1",
    };
    // Denied: another pod claims the Gateway, or the waypoint's pod claims another Gateway. Below: the pod UID must
    // match too.
    for (caller, gateway) in [(web, "gate"), (WAYPOINT, "other")] {
        let mut stream = as_waypoint(&server, caller, "shop", gateway).await;
        let error = stream.receive().await.expect_err("denied");
        assert_eq!(error.code(), Code::PermissionDenied, "{gateway}");
    }
    let wrong_uid = Caller {
        uid: "g-0",
        ..WAYPOINT
    };
    let mut stream = as_waypoint(&server, wrong_uid, "shop", "gate").await;
    assert_eq!(
        stream.receive().await.expect_err("rejected").code(),
        Code::Unavailable
    );
    // A client that claims no Gateway is served, but gets no waypoint services.
    let mut stream = server.discover().await;
    stream
        .send(DeltaDiscoveryRequest {
            node: Some(node("istio-system")),
            type_url: proto::WAYPOINT_SERVICE_TYPE_URL.into(),
            ..Default::default()
        })
        .await;
    assert_eq!(stream.accept().await, update("waypoint", &[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn route_status_is_written_without_other_controllers_entries() {
    let mut files = waypoint_manifests().to_vec();
    let foreign = json!({"parentRef": {"name": "edge"}, "controllerName": "example.com/edge", "conditions": []});
    files[3].1["status"] = json!({"parents": [foreign]});
    let server = TestServer::start(&files).await;
    let file = server
        .manifests()
        .join(".status/HTTPRoute/shop/r/istiod-lite.json");
    let status_with = async |expected: &str| {
        let read = || fs::read_to_string(&file).ok();
        let text = eventually(async || read().filter(|text| text.contains(expected))).await;
        serde_json::from_str::<Value>(&text).expect("JSON")
    };
    let status = status_with("ResolvedWaypoints").await;
    let parents = status["status"]["parents"]
        .as_array()
        .expect("a list")
        .clone();
    assert_eq!(parents.len(), 1, "only our entry is written");
    assert_eq!(parents[0]["controllerName"], "istio.io/mesh-controller");
    assert_eq!(
        parents[0]["parentRef"],
        json!({"group": "", "kind": "Service", "name": "cart"})
    );
    for condition in parents[0]["conditions"].as_array().expect("a list") {
        assert_eq!(condition["status"], "True", "{condition}");
        assert_eq!(condition["observedGeneration"], 7, "the route's generation");
    }
    server.remove("cart.json");
    let status = status_with("NoMatchingParent").await;
    assert_eq!(
        status["status"]["parents"][0]["conditions"][0]["status"],
        "False"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nack_sets_a_condition_until_a_newer_version_is_sent() {
    const CART: &str = "shop/cart.shop.svc.cluster.local";
    let mut files = waypoint_manifests().to_vec();
    files.push(("web.json", web()));
    let server = TestServer::start(&files).await;
    let file = server
        .manifests()
        .join(".status/Service/shop/cart/istiod-lite.json");
    let status = || fs::read_to_string(&file).unwrap_or_default();

    // An ordinary pod cannot mark an object.
    let web = Caller {
        namespace: "shop",
        account: "web",
        pod: "web",
        uid: "web-1",
    };
    let mut forger = XdsStream::open(server.channel(Some(web)).await)
        .await
        .expect("a stream");
    let request = DeltaDiscoveryRequest {
        node: Some(node("shop")),
        type_url: proto::ADDRESS_TYPE_URL.into(),
        ..Default::default()
    };
    forger.send(request).await;
    let response = forger.next().await;
    let forged = "shop/cart.shop.svc.cluster.local: forged";
    forger.reply(&response, Some(forged)).await;
    page_with(&server, "/debug/connections", forged).await;

    let mut stream = as_waypoint(&server, WAYPOINT, "shop", "gate").await;
    let response = stream.next().await;
    let error = format!("{CART}: port 80: is invalid");
    stream.reply(&response, Some(&error)).await;
    let text = eventually(async || Some(status()).filter(|s| s.contains("ProxyRejected"))).await;
    assert!(text.contains("port 80: is invalid"), "{text}");
    page_with(&server, "/debug/problems", "port 80: is invalid").await;

    server.remove("route.json");
    stream.accept().await;
    eventually(async || (!status().contains("ProxyRejected")).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stream_limit_is_per_pod() {
    let server = TestServer::start(&waypoint_manifests()).await;
    let open = async |caller| XdsStream::open(server.channel(Some(caller)).await).await;
    let mut streams = Vec::new();
    for _ in 0..istiod_lite::xds::connections::MAX_STREAMS_PER_POD {
        streams.push(open(WAYPOINT).await.expect("within the limit"));
    }
    let error = open(WAYPOINT).await.err().expect("over the limit");
    assert_eq!(error.code(), Code::ResourceExhausted);
    open(ZTUNNEL).await.expect("another pod");
    streams.pop();
    eventually(async || open(WAYPOINT).await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_behind_a_waypoint_is_marked_while_istios_ztunnel_would_decide_differently() {
    use prost::Message as _;
    const CONDITION: &str = "culvert.io/ZtunnelsDiffer";
    let policy = |name: &str, app: &str| {
        json!({
            "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
            "metadata": {"name": name, "namespace": "shop", "uid": name},
            "spec": {"selector": {"matchLabels": {"app": app}}, "action": "DENY",
                     "rules": [{"from": [{"source": {"namespaces": ["front"]}}]}]},
        })
    };
    let mut cart = cart(Some("gate"));
    cart["spec"]["selector"] = json!({"app": "web"});
    let mut files = waypoint_manifests().to_vec();
    files.extend([
        ("cart.json", cart),
        ("web.json", web()),
        (
            "api.json",
            pod("shop", "api", "api", "b", "api-1", "10.77.2.2"),
        ),
        ("behind.json", policy("behind", "web")),
        ("direct.json", policy("direct", "api")),
    ]);
    let server = TestServer::start(&files).await;
    let file = server
        .manifests()
        .join(".status/AuthorizationPolicy/shop/behind/istiod-lite.json");
    let until_marked = async |expected: bool| {
        let is_marked = || Some(fs::read_to_string(&file).ok()?.contains(CONDITION));
        eventually(async || is_marked().filter(|marked| *marked == expected)).await;
    };
    // Like Istio's ztunnel, it sends no `CULVERT_VERSION`.
    let connect = async || {
        let mut stream = server.discover().await;
        stream.subscribe(&[]).await;
        stream.accept().await;
        stream.accept().await;
        stream
    };
    until_marked(false).await;
    let stream = connect().await;
    until_marked(true).await;
    let problems = server.page("/debug/problems").await;
    assert!(
        problems.contains("shop/behind") && !problems.contains("shop/direct"),
        "{problems}"
    );
    drop(stream);
    until_marked(false).await;

    let mut stream = connect().await;
    until_marked(true).await;
    let mesh = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "istio", "namespace": "istio-system"},
        "data": {"mesh": "sourceBehindWaypoint: WAYPOINT"},
    });
    server.put("mesh.json", &mesh);
    let policies = stream.next().await.resources;
    assert_eq!(policies.len(), 2);
    for policy in policies {
        let sent = proto::security::Authorization::decode(policy.resource.expect("a body").value);
        assert!(sent.expect("valid").peer_only);
    }
    until_marked(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateways_keys_reach_only_its_service_account_and_no_debug_page() {
    let secret = |name: &str| {
        let issued =
            rcgen::generate_simple_self_signed(["shop.example".to_owned()]).expect("a key");
        json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": "shop"},
            "type": "kubernetes.io/tls",
            "stringData": {"tls.crt": issued.cert.pem(), "tls.key": issued.signing_key.serialize_pem()},
        })
    };
    let gateway = |account: &str| {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": "gate", "namespace": "shop",
                         "annotations": {"gateway.istio.io/service-account": account}},
            "spec": {"gatewayClassName": "istio", "listeners": [
                {"name": "web", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "used"}]}},
            ]},
        })
    };
    let ([instance, ..], used) = (waypoint_manifests(), secret("used"));
    let files = [
        instance,
        ("gate.json", gateway("gate")),
        ("used.json", used.clone()),
        ("unused.json", secret("unused")),
    ];
    let server = TestServer::start(&files).await;
    let subscribe = async || {
        let stream = XdsStream::open(server.channel(Some(WAYPOINT)).await).await;
        let stream = stream.expect("a stream");
        let request = DeltaDiscoveryRequest {
            node: Some(waypoint_node("shop", "gate")),
            type_url: proto::GATEWAY_SECRET_TYPE_URL.into(),
            ..Default::default()
        };
        stream.send(request).await;
        stream
    };
    let mut stream = subscribe().await;
    assert_eq!(stream.accept().await.updated, ["shop/used"]);
    let dump = server.page("/debug/config_dump").await;
    let key = used["stringData"]["tls.key"]
        .as_str()
        .unwrap()
        .lines()
        .nth(1);
    assert!(dump.contains("shop/used for shop/gate"), "{dump}");
    assert!(
        !dump.contains(key.unwrap()) && !dump.contains("PRIVATE"),
        "{dump}"
    );

    server.put("used.json", &secret("used"));
    assert_eq!(stream.accept().await.updated, ["shop/used"]);
    server.remove("used.json");
    assert_eq!(stream.accept().await.removed, ["shop/used"]);

    // The pod keeps the Gateway's label, but no longer has its service account.
    server.put("gate.json", &gateway("other"));
    eventually(async || {
        let error = subscribe().await.receive().await.err()?;
        (error.code() == Code::PermissionDenied).then_some(())
    })
    .await;
    server.put("used.json", &used);
    let error = stream.receive().await.expect_err("denied");
    assert_eq!(error.code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_a_gateway_object_is_served_only_if_its_pod_runs_in_gateway_mode() {
    let mut instance = pod("shop", "gate-1", "gate", "a", "g-1", "10.77.1.9");
    let env = json!([{"name": "PROXY_MODE", "value": "gateway"}]);
    instance["spec"]["containers"] = json!([{"name": "istio-proxy", "env": env}]);
    let server = TestServer::start(&[("gate-pod.json", instance), ("z.json", ztunnel())]).await;
    let request = |namespace: &str| {
        let mut node = node(namespace);
        node.id = node.id.replacen("ztunnel", "router", 1);
        DeltaDiscoveryRequest {
            node: Some(node),
            type_url: proto::GATEWAY_TYPE_URL.into(),
            ..Default::default()
        }
    };
    let stream = XdsStream::open(server.channel(Some(WAYPOINT)).await).await;
    let mut stream = stream.expect("a stream");
    stream.send(request("shop")).await;
    let names = stream.accept().await.updated;
    assert!(
        matches!(&names[..], [name] if name.starts_with("shop/workload:")),
        "{names:?}"
    );

    let mut stream = server.discover().await;
    stream.send(request("istio-system")).await;
    let error = stream.receive().await.expect_err("denied");
    assert_eq!(error.code(), Code::PermissionDenied);
}
