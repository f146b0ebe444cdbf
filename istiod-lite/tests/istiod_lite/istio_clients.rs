// SPDX-License-Identifier: Apache-2.0
//! Compatibility with Istio's clients: Envoy is rejected, istioctl is served, and dashboards find their metrics.

use crate::support::{Caller, HANG_TIMEOUT, TestServer, XdsStream, ZTUNNEL, node};
use prost::Message as _;
use proto::ads::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use proto::ads::client_config::ConfigStatus;
use proto::ads::{ClientConfig, DeltaDiscoveryRequest, DiscoveryRequest, DiscoveryResponse, Node};
use serde_json::{Value, json};
use tonic::{Code, Status};

const CLUSTERS: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const SYNC_STATUS: (&str, &[&str]) = ("istio.io/debug/syncz", &[]);
const SYNCZ_PAGE: (&str, &[&str]) = ("istio.io/debug", &["syncz"]);

/// istioctl's token is not bound to a pod.
fn istioctl(namespace: &str) -> Option<Caller<'_>> {
    Some(Caller {
        namespace,
        account: "default",
        pod: "",
        uid: "",
    })
}

async fn request(
    server: &TestServer,
    caller: Option<Caller<'_>>,
    (type_url, names): (&str, &[&str]),
) -> Result<DiscoveryResponse, Status> {
    let request = DiscoveryRequest {
        type_url: type_url.into(),
        resource_names: names.iter().map(ToString::to_string).collect(),
        ..Default::default()
    };
    let mut client = AggregatedDiscoveryServiceClient::new(server.channel(caller).await);
    let responses = client.stream_aggregated_resources(tokio_stream::once(request));
    let response = responses.await?.into_inner().message().await?;
    Ok(response.expect("a response"))
}

async fn until(mut check: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !check().await {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, wait)
        .await
        .expect("the condition within the timeout");
}

#[tokio::test(flavor = "multi_thread")]
async fn envoy_gets_no_response_and_is_reported() {
    let server = TestServer::start(&[]).await;
    let id = "router~10.0.0.5~ingress.istio-system~istio-system.svc.cluster.local";
    let mut stream = server.discover().await;
    let first = DeltaDiscoveryRequest {
        node: Some(Node {
            id: id.into(),
            ..node("istio-system")
        }),
        type_url: CLUSTERS.into(),
        ..Default::default()
    };
    stream.send(first).await;
    let error = stream.receive().await.expect_err("rejected");
    assert_eq!(error.code(), Code::Unimplemented);
    let problems = server.page("/debug/problems").await;
    assert!(
        problems.contains(id) && problems.contains(CLUSTERS),
        "{problems}"
    );

    let state_of_the_world = request(&server, Some(ZTUNNEL), (CLUSTERS, &[])).await;
    assert_eq!(
        state_of_the_world.expect_err("rejected").code(),
        Code::Unimplemented
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn istioctl_sees_the_sync_status_that_its_namespace_may_see() {
    let server = TestServer::start(&[]).await;
    let mut stream = server.discover().await;
    stream.subscribe(&[]).await;
    stream.accept().await;
    let addresses = stream.next().await;
    let root = istioctl("istio-system");
    let has_status = async |expected: [ConfigStatus; 2]| {
        let response = request(&server, root, SYNC_STATUS)
            .await
            .expect("a response");
        let proxy = ClientConfig::decode(&*response.resources[0].value).expect("valid");
        assert_eq!(proxy.node.expect("a node").id, "ztunnel-a.istio-system");
        let types = proxy.generic_xds_configs.iter();
        types.map(|config| config.config_status()).eq(expected)
    };
    until(async || has_status([ConfigStatus::Stale, ConfigStatus::Synced]).await).await;
    stream.reply(&addresses, Some("bad address")).await;
    until(async || has_status([ConfigStatus::Error, ConfigStatus::Synced]).await).await;

    let page = request(&server, root, SYNCZ_PAGE)
        .await
        .expect("a response");
    assert!(
        page.control_plane
            .expect("a control plane")
            .identifier
            .contains("culvert-")
    );
    let page: Value = serde_json::from_slice(&page.resources[0].value).expect("JSON");
    assert_eq!(
        page[0]["resources"][proto::ADDRESS_TYPE_URL]["lastError"],
        "bad address"
    );
    let forwarded = server.monitoring("/debug/syncz").await;
    assert!(
        forwarded.contains(r#""cluster_acked": "pending""#),
        "{forwarded}"
    );

    let tenant = request(&server, istioctl("shop"), SYNC_STATUS).await;
    assert_eq!(tenant.expect("a response").resources, []);
    for (caller, query, code) in [
        (None, SYNC_STATUS, Code::Unauthenticated),
        (istioctl("shop"), SYNCZ_PAGE, Code::PermissionDenied),
        (root, ("istio.io/debug", &["edsz"][..]), Code::Unimplemented),
    ] {
        let error = request(&server, caller, query).await.expect_err("rejected");
        assert_eq!(error.code(), code, "{query:?}");
    }
    let configuration = XdsStream::open(server.channel(root).await).await;
    assert_eq!(
        configuration.err().map(|status| status.code()),
        Some(Code::Unauthenticated),
        "configuration still needs a pod's token"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_monitoring_port_has_istiods_version_page_and_gauges() {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 80}]},
    });
    let pod = crate::support::pod("shop", "web", "web", "a", "web-1", "10.77.1.2");
    let server = TestServer::start(&[("service.json", service), ("pod.json", pod)]).await;
    until(async || {
        server
            .monitoring("/ready")
            .await
            .starts_with("HTTP/1.1 200")
    })
    .await;
    assert!(
        server
            .monitoring("/version")
            .await
            .contains("\r\n\r\nculvert-")
    );
    let metrics = server.monitoring("/metrics").await;
    for sample in [
        "\npilot_services 1\n",
        "\nistio_build{component=\"pilot\",tag=\"culvert-",
    ] {
        assert!(metrics.contains(sample), "{sample} in {metrics}");
    }
}
