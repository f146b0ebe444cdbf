// SPDX-License-Identifier: Apache-2.0
//! Linkerd's Destination and Policy APIs, through the clients that linkerd2-proxy uses.

mod installation;

use std::net::SocketAddr;

use linkerd2_proxy_api::destination::destination_client::DestinationClient;
use linkerd2_proxy_api::destination::protocol_hint::Protocol as Hint;
use linkerd2_proxy_api::destination::update::Update as Change;
use linkerd2_proxy_api::destination::{DestinationProfile, GetDestination, Update, WeightedAddr};
use linkerd2_proxy_api::inbound::inbound_server_policies_client::InboundServerPoliciesClient;
use linkerd2_proxy_api::inbound::{self, PortSpec};
use linkerd2_proxy_api::meta::{Metadata, metadata};
use linkerd2_proxy_api::outbound::outbound_policies_client::OutboundPoliciesClient;
use linkerd2_proxy_api::outbound::proxy_protocol::Kind as Protocol;
use linkerd2_proxy_api::outbound::{self, OutboundPolicy, TrafficSpec, http_route, traffic_spec};
use serde_json::{Value, json};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::linkerd::{Issuer, Sidecar, name};
use super::{page_with, waypoint_manifests};
use crate::support::{Caller, HANG_TIMEOUT, TestServer, pod};

const POLICY_API: &str = "policy.linkerd.io/v1alpha1";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const CART: &str = "cart.shop.svc.cluster.local:80";

/// A control plane, and the clients of the sidecar in the pod `shop/web` on node `a`.
struct Mesh {
    server: TestServer,
    destination: DestinationClient<Channel>,
    inbound: InboundServerPoliciesClient<Channel>,
    outbound: OutboundPoliciesClient<Channel>,
}

impl Mesh {
    async fn start(files: &[(&str, Value)]) -> Self {
        let issuer = Issuer::new("root");
        let mut web = with_sidecar(pod("shop", "web", "web", "a", "web-1", "10.77.1.2"));
        web["spec"]["containers"][1]["readinessProbe"] =
            json!({"httpGet": {"path": "/ready", "port": 4191}});
        let server = issuer.start(&[files, &[("web.json", web)]].concat()).await;
        page_with(&server, "/ready", "200 OK").await;
        let caller = Caller {
            namespace: "shop",
            account: "web",
            pod: "web",
            uid: "web-1",
        };
        let sidecar = Sidecar::certified(&server, &issuer.anchor, caller).await;
        let policy = sidecar.discovery(sidecar.addresses.policy);
        Self {
            server,
            destination: DestinationClient::new(sidecar.discovery(sidecar.addresses.destination)),
            inbound: InboundServerPoliciesClient::new(policy.clone()),
            outbound: OutboundPoliciesClient::new(policy),
        }
    }

    async fn endpoints(&mut self, path: &str) -> Result<Streaming<Update>, Status> {
        Ok(self.destination.get(lookup(path)).await?.into_inner())
    }

    async fn profiles(&mut self, path: &str) -> Streaming<DestinationProfile> {
        self.destination
            .get_profile(lookup(path))
            .await
            .expect("a stream")
            .into_inner()
    }

    async fn policies(&mut self, address: &str) -> Result<Streaming<OutboundPolicy>, Status> {
        Ok(self.outbound.watch(traffic(address)).await?.into_inner())
    }

    async fn protocol(&mut self, address: &str) -> Protocol {
        protocol(
            self.outbound
                .get(traffic(address))
                .await
                .expect("a policy")
                .into_inner(),
        )
    }
}

fn lookup(path: &str) -> GetDestination {
    GetDestination {
        scheme: String::new(),
        path: path.to_owned(),
        context_token: json!({"ns": "shop", "nodeName": "a", "pod": "web"}).to_string(),
    }
}

/// The claimed namespace is not the client's, and must have no effect.
fn traffic(address: &str) -> TrafficSpec {
    let address: SocketAddr = address.parse().expect("an address");
    TrafficSpec {
        source_workload: json!({"ns": "other", "pod": "web"}).to_string(),
        target: Some(traffic_spec::Target::Addr(address.into())),
    }
}

async fn next<T>(stream: &mut Streaming<T>) -> T {
    let message = tokio::time::timeout(HANG_TIMEOUT, stream.message()).await;
    message
        .expect("a message in time")
        .expect("no error")
        .expect("an open stream")
}

fn object(api: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api, "kind": kind, "metadata": {"namespace": "shop", "name": name}, "spec": spec})
}

fn annotated(mut object: Value, annotations: Value) -> Value {
    object["metadata"]["annotations"] = annotations;
    object
}

fn with_sidecar(mut pod: Value) -> Value {
    pod["spec"]["containers"] = json!([{"name": "c"}, {"name": "linkerd-proxy"}]);
    pod
}

fn captured(pod: Value) -> Value {
    annotated(pod, json!({"ambient.istio.io/redirection": "enabled"}))
}

/// The pod `cart-<number>` at `10.77.2.<number>`.
fn cart_pod(number: u8, node: &str) -> Value {
    let name = format!("cart-{number}");
    let mut pod = pod(
        "shop",
        &name,
        "cart",
        node,
        &name,
        &format!("10.77.2.{number}"),
    );
    pod["metadata"]["labels"]["app"] = "cart".into();
    pod
}

fn cart() -> Value {
    let ports = json!([
        {"name": "a", "port": 80, "targetPort": 8080},
        {"name": "b", "port": 5432},
        {"name": "c", "port": 81, "appProtocol": "http"},
        {"name": "d", "port": 82, "appProtocol": "kubernetes.io/h2c"},
        {"name": "e", "port": 83},
        {"name": "f", "port": 84},
    ]);
    object(
        "v1",
        "Service",
        "cart",
        json!({"clusterIP": "10.96.0.5", "selector": {"app": "cart"}, "ports": ports}),
    )
}

fn node(name: &str, zone: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone}}})
}

/// The address, then the service account, the hint, the transport port and the authority, as far as they are set.
fn describe(endpoint: &WeightedAddr) -> String {
    let address = SocketAddr::try_from(endpoint.addr.expect("an address")).expect("valid");
    let mut words = vec![address.to_string()];
    if let Some(identity) = &endpoint.tls_identity {
        let server_name = &identity.server_name.as_ref().expect("a server name").name;
        assert!(
            server_name.contains(".svc.")
                || format!("{:?}", identity.strategy).contains(server_name)
        );
        words.push(server_name.replace(&name("shop", ""), ""));
    }
    if let Some(hint) = &endpoint.protocol_hint {
        words.extend(hint.protocol.map(|hint| {
            if matches!(hint, Hint::H2(_)) {
                "h2"
            } else {
                "opaque"
            }
            .to_owned()
        }));
        words.extend(
            hint.opaque_transport
                .map(|transport| transport.inbound_port.to_string()),
        );
    }
    words.extend(
        endpoint
            .authority_override
            .clone()
            .map(|to| to.authority_override),
    );
    words.join(" ")
}

async fn change(stream: &mut Streaming<Update>) -> String {
    match next(stream).await.update.expect("a change") {
        Change::Add(set) => format!(
            "add {}",
            set.addrs
                .iter()
                .map(describe)
                .collect::<Vec<_>>()
                .join(", ")
        ),
        Change::Remove(set) => {
            let addresses = set.addrs.into_iter().flat_map(SocketAddr::try_from);
            format!("remove {:?}", addresses.collect::<Vec<_>>())
        }
        Change::NoEndpoints(none) => format!("none, exists: {}", none.exists),
    }
}

fn named(metadata: &Option<Metadata>) -> String {
    match metadata
        .clone()
        .and_then(|metadata| metadata.kind)
        .expect("metadata")
    {
        metadata::Kind::Default(name) => name,
        metadata::Kind::Resource(of) => format!("{} {} {}", of.group, of.kind, of.name),
    }
}

fn protocol(policy: OutboundPolicy) -> Protocol {
    policy
        .protocol
        .and_then(|protocol| protocol.kind)
        .expect("a protocol")
}

/// The HTTP routes of a port whose protocol is detected.
fn http_routes(protocol: Protocol) -> Vec<outbound::HttpRoute> {
    let Protocol::Detect(detect) = protocol else {
        panic!("not detected: {protocol:?}");
    };
    let routes = detect.http1.expect("HTTP/1").routes;
    assert_eq!(routes, detect.http2.expect("HTTP/2").routes);
    routes
}

#[track_caller]
fn assert_has(message: &impl std::fmt::Debug, parts: &[&str]) {
    let text = format!("{message:?}");
    for part in parts {
        assert!(text.contains(part), "no {part} in {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_follow_pods_from_sidecars_to_ambient_with_only_the_differences() {
    let mut mesh = Mesh::start(&[
        ("1.json", with_sidecar(cart_pod(1, "a"))),
        ("2.json", cart_pod(2, "a")),
    ])
    .await;
    let mut stream = mesh.endpoints(CART).await.unwrap();
    assert_eq!(change(&mut stream).await, "none, exists: false");
    mesh.server.put("cart.json", &cart());
    assert_eq!(
        change(&mut stream).await,
        "add 10.77.2.1:8080 cart h2 4143, 10.77.2.2:8080"
    );
    let mut opaque = mesh
        .endpoints("cart-1.cart.shop.svc.cluster.local.:5432")
        .await
        .unwrap();
    assert_eq!(
        change(&mut opaque).await,
        "add 10.77.2.1:5432 cart opaque 4143"
    );
    page_with(&mesh.server, "/debug/linkerd", r#""endpoints": 2"#).await;
    drop(opaque);
    page_with(&mesh.server, "/debug/linkerd", r#""queries": 1"#).await;

    // A pod that is not ready changes nothing, so the next message is about the other pod.
    let mut starting = captured(cart_pod(3, "a"));
    starting["status"]["conditions"] = json!([]);
    mesh.server.put("3.json", &starting);
    page_with(&mesh.server, "/debug/config_dump", "cart-3").await;
    mesh.server.put("2.json", &captured(cart_pod(2, "a")));
    assert_eq!(
        change(&mut stream).await,
        "add 10.77.2.2:8080 cart opaque 4143"
    );
    // One file, so that both changes are in one batch.
    mesh.server.put("1.json", &captured(cart_pod(4, "a")));
    assert_eq!(
        change(&mut stream).await,
        "add 10.77.2.4:8080 cart opaque 4143"
    );
    assert_eq!(change(&mut stream).await, "remove [10.77.2.1:8080]");
    mesh.server.remove("1.json");
    assert_eq!(change(&mut stream).await, "remove [10.77.2.4:8080]");
    mesh.server.remove("2.json");
    assert_eq!(change(&mut stream).await, "none, exists: true");

    for path in [
        "10.96.0.5:80",
        "example.com:80",
        "cart.shop.svc.cluster.local:0",
        &"a".repeat(300),
    ] {
        assert_eq!(
            mesh.endpoints(path).await.unwrap_err().code(),
            Code::InvalidArgument,
            "{path}"
        );
    }
    mesh.server.shutdown.start();
    assert!(!matches!(stream.message().await, Ok(Some(_))));
    mesh.server.running.finished().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_have_their_zone_and_follow_the_traffic_distribution() {
    let mut mesh = Mesh::start(&[
        ("a.json", node("a", "east")),
        ("b.json", node("b", "west")),
        ("1.json", cart_pod(1, "a")),
        ("2.json", cart_pod(2, "b")),
        ("cart.json", cart()),
    ])
    .await;
    let mut stream = mesh.endpoints(CART).await.unwrap();
    let Some(Change::Add(set)) = next(&mut stream).await.update else {
        panic!("no endpoints");
    };
    assert_eq!(set.metric_labels["service"], "cart");
    let labels = |of: &WeightedAddr| {
        ["pod", "zone", "zone_locality"].map(|key| of.metric_labels[key].clone())
    };
    let labels: Vec<_> = set.addrs.iter().map(labels).collect();
    assert_eq!(
        labels,
        [["cart-1", "east", "local"], ["cart-2", "west", "remote"]]
    );
    let mut close = cart();
    close["spec"]["trafficDistribution"] = "PreferClose".into();
    mesh.server.put("cart.json", &close);
    assert_eq!(change(&mut stream).await, "remove [10.77.2.2:8080]");
    mesh.server.remove("1.json");
    assert_eq!(change(&mut stream).await, "add 10.77.2.2:8080");
}

fn service_profile() -> Value {
    let spec = json!({
        "routes": [{"name": "list", "condition": {"method": "GET", "not": {"pathRegex": "/admin"}}, "isRetryable": true, "timeout": "2s"}],
        "retryBudget": {"retryRatio": 0.5, "minRetriesPerSecond": 3, "ttl": "20s"},
        "dstOverrides": [{"authority": "cart.shop.svc.cluster.local", "weight": "500m"}],
    });
    object(
        "linkerd.io/v1alpha2",
        "ServiceProfile",
        "cart.shop.svc.cluster.local",
        spec,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn every_address_has_a_profile() {
    let skipping = annotated(
        with_sidecar(cart_pod(1, "a")),
        json!({"config.linkerd.io/skip-inbound-ports": "9000"}),
    );
    let mut mesh = Mesh::start(&[("cart.json", cart()), ("1.json", skipping)]).await;
    for (path, endpoint, opaque) in [
        ("10.77.2.1:8080", Some("10.77.2.1:8080 cart h2 4143"), false),
        (
            "10.77.2.1:5432",
            Some("10.77.2.1:5432 cart opaque 4143"),
            true,
        ),
        ("10.77.2.1:4191", Some("10.77.2.1:4191 cart"), false),
        ("10.77.2.1:9000", Some("10.77.2.1:9000"), false),
        ("10.77.9.9:3306", Some("10.77.9.9:3306"), true),
        (
            "cart-1.cart.shop.svc.cluster.local:80",
            Some("10.77.2.1:8080 cart h2 4143"),
            false,
        ),
        ("10.96.0.5:5432", None, true),
        ("10.96.0.5:99", None, false),
        ("missing.shop.svc.cluster.local:80", None, false),
    ] {
        let profile = next(&mut mesh.profiles(path).await).await;
        let actual = (
            profile.endpoint.as_ref().map(describe),
            profile.opaque_protocol,
        );
        assert_eq!(actual, (endpoint.map(str::to_owned), opaque), "{path}");
    }

    let mut of_pod = mesh.profiles("10.77.2.2:8080").await;
    assert_eq!(
        describe(&next(&mut of_pod).await.endpoint.unwrap()),
        "10.77.2.2:8080"
    );
    let mut starting = cart_pod(2, "a");
    starting["metadata"]["labels"]["istio.io/dataplane-mode"] = "ambient".into();
    starting["status"]["conditions"] = json!([]);
    mesh.server.put("2.json", &starting);
    assert_eq!(
        describe(&next(&mut of_pod).await.endpoint.unwrap()),
        "10.77.2.2:8080 cart opaque 4143"
    );

    let mut of_service = mesh.profiles("10.96.0.5:80").await;
    let profile = next(&mut of_service).await;
    assert_eq!(
        (profile.fully_qualified_name.as_str(), profile.routes.len()),
        ("cart.shop.svc.cluster.local", 0)
    );
    mesh.server.put("profile.json", &service_profile());
    let profile = next(&mut of_service).await;
    assert_has(
        &profile.routes,
        &[
            "Not(",
            "/admin",
            "Method(",
            r#""route": "list""#,
            "is_retryable: true",
            "seconds: 2",
        ],
    );
    assert_has(
        &profile.retry_budget,
        &[
            "retry_ratio: 0.5",
            "min_retries_per_second: 3",
            "seconds: 20",
        ],
    );
    assert_eq!(
        (
            profile.dst_overrides[0].authority.as_str(),
            profile.dst_overrides[0].weight
        ),
        (CART, 5000)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_gets_its_servers_policy_and_only_from_its_own_namespace() {
    let mut mesh = Mesh::start(&[]).await;
    let port = |namespace: &str, pod: &str, port| PortSpec {
        workload: json!({"ns": namespace, "pod": pod}).to_string(),
        port,
    };
    for (request, code) in [
        (port("bank", "web", 80), Code::PermissionDenied),
        (port("shop", "gone", 80), Code::NotFound),
        (port("shop", "web", 70_000), Code::InvalidArgument),
        (
            PortSpec {
                workload: "{}".into(),
                port: 80,
            },
            Code::InvalidArgument,
        ),
    ] {
        assert_eq!(
            mesh.inbound.get_port(request).await.unwrap_err().code(),
            code
        );
    }
    let admin = mesh
        .inbound
        .get_port(port("shop", "web", 4191))
        .await
        .unwrap()
        .into_inner();
    assert_has(
        &admin.protocol,
        &[r#"Default("probe")"#, r#"Exact("/ready")"#],
    );

    let mut stream = mesh
        .inbound
        .watch_port(port("shop", "web", 8080))
        .await
        .unwrap()
        .into_inner();
    let policy = next(&mut stream).await;
    assert_eq!(
        [&policy.labels["kind"], &policy.labels["name"]],
        ["default", "all-unauthenticated"]
    );
    let spec = json!({"podSelector": {"matchLabels": {"app": "web"}}, "port": 8080, "proxyProtocol": "HTTP/1"});
    mesh.server.put(
        "server.json",
        &object("policy.linkerd.io/v1beta3", "Server", "http", spec),
    );
    let policy = next(&mut stream).await;
    assert_eq!(
        [&policy.labels["kind"], &policy.labels["name"]],
        ["server", "http"]
    );
    assert_eq!(policy.authorizations, []);

    let server = json!({"group": "policy.linkerd.io", "kind": "Server", "name": "http"});
    let allow = json!({"targetRef": server, "requiredAuthenticationRefs": [{"kind": "ServiceAccount", "name": "cart"}]});
    mesh.server.put(
        "allow.json",
        &object(POLICY_API, "AuthorizationPolicy", "allow", allow),
    );
    let policy = next(&mut stream).await;
    assert_eq!(
        named(&policy.authorizations[0].metadata),
        "policy.linkerd.io authorizationpolicy allow"
    );
    assert_has(
        &policy.authorizations[0].authentication,
        &[&name("shop", "cart")],
    );

    let filter =
        json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["x-debug"]}});
    let rules =
        json!([{"matches": [{"path": {"value": "/api"}, "method": "GET"}], "filters": [filter]}]);
    let route = json!({"parentRefs": [server], "hostnames": ["*.example.com"], "rules": rules});
    mesh.server.put(
        "route.json",
        &object("policy.linkerd.io/v1beta3", "HTTPRoute", "api", route),
    );
    next(&mut stream).await;
    let clients = json!([{"kind": "ServiceAccount", "name": "cart"}]);
    let limit = json!({"targetRef": server, "total": {"requestsPerSecond": 100}, "overrides": [{"requestsPerSecond": 7, "clientRefs": clients}]});
    mesh.server.put(
        "limit.json",
        &object(POLICY_API, "HTTPLocalRateLimitPolicy", "limit", limit),
    );
    let Some(inbound::proxy_protocol::Kind::Http1(http)) =
        next(&mut stream).await.protocol.unwrap().kind
    else {
        panic!("not HTTP/1");
    };
    let [route] = &http.routes[..] else {
        panic!("{:?}", http.routes);
    };
    assert_eq!(named(&route.metadata), "policy.linkerd.io HTTPRoute api");
    assert_has(
        route,
        &[
            r#"["com", "example"]"#,
            r#"Prefix("/api")"#,
            "Registered(Get)",
            "x-debug",
        ],
    );
    assert_eq!(route.rules[0].filters.len(), 1);
    assert_has(
        &http.local_rate_limit,
        &[
            "requests_per_second: 100",
            "requests_per_second: 7",
            &name("shop", "cart"),
        ],
    );
}

fn route(api: &str, kind: &str, port: u16, rules: Value) -> Value {
    let parent = json!({"group": "core", "kind": "Service", "name": "cart", "port": port});
    object(
        api,
        kind,
        "split",
        json!({"parentRefs": [parent], "rules": rules}),
    )
}

fn retrying_cart() -> Value {
    let annotations = json!({
        "retry.linkerd.io/http": "gateway-error",
        "retry.linkerd.io/grpc": "unavailable",
        "retry.linkerd.io/limit": "3",
        "timeout.linkerd.io/request": "5s",
        "balancer.linkerd.io/failure-accrual": "consecutive",
    });
    annotated(cart(), annotations)
}

#[tokio::test(flavor = "multi_thread")]
async fn outbound_policy_has_the_protocol_routes_and_annotations_of_a_service() {
    let to_cart = json!([{"backendRefs": [{"name": "cart", "port": 5432}]}]);
    let mut tls = route(
        "gateway.networking.k8s.io/v1alpha2",
        "TLSRoute",
        83,
        to_cart.clone(),
    );
    tls["spec"]["hostnames"] = json!(["db.example.com"]);
    let mut mesh = Mesh::start(&[
        ("cart.json", retrying_cart()),
        (
            "grpc.json",
            route(
                GATEWAY_API,
                "GRPCRoute",
                82,
                json!([{"matches": [{"method": {"service": "shop.Cart"}}]}]),
            ),
        ),
        ("tls.json", tls),
        (
            "tcp.json",
            route(
                "gateway.networking.k8s.io/v1alpha2",
                "TCPRoute",
                84,
                to_cart,
            ),
        ),
    ])
    .await;
    for (port, parts) in [
        (81, &["Http1(", "max_failures: 7"][..]),
        (82, &["Grpc(", "shop.Cart", "unavailable: true", "local:82"]),
        (83, &["Tls(", r#"Exact("db.example.com")"#, "local:5432"]),
        (84, &["Opaque(", "TCPRoute", "local:5432"]),
        (5432, &["Opaque(", r#"Default("opaq")"#]),
        (99, &["Opaque(", "undefined-port", "Forbidden"]),
    ] {
        let protocol = mesh.protocol(&format!("10.96.0.5:{port}")).await;
        assert!(
            format!("{protocol:?}").starts_with(parts[0]),
            "{port}: {protocol:?}"
        );
        assert_has(&protocol, parts);
    }
    assert_eq!(
        mesh.policies("10.77.1.2:80").await.unwrap_err().code(),
        Code::NotFound
    );

    let mut stream = mesh.policies("10.96.0.5:80").await.unwrap();
    let routes = http_routes(protocol(next(&mut stream).await));
    assert_eq!(named(&routes[0].metadata), "http");
    assert_has(
        &routes[0].rules,
        &[
            CART,
            "max_retries: 3",
            "start: 502, end: 504",
            "request: Some(Duration { seconds: 5",
        ],
    );

    let rules = json!([
        {"backendRefs": [{"name": "cart", "port": 81, "weight": 9}, {"name": "missing", "port": 80}], "timeouts": {"request": "1s"}},
        {"matches": [{"headers": [{"name": "x-direct", "value": "1"}]}]},
    ]);
    let split = route("policy.linkerd.io/v1beta3", "HTTPRoute", 80, rules);
    mesh.server.put(
        "split.json",
        &annotated(split, json!({"retry.linkerd.io/http": "500"})),
    );
    let routes = http_routes(protocol(next(&mut stream).await));
    let [route] = &routes[..] else {
        panic!("{routes:?}");
    };
    assert_eq!(named(&route.metadata), "policy.linkerd.io HTTPRoute split");
    let Some(http_route::distribution::Kind::RandomAvailable(split)) =
        route.rules[0].backends.clone().unwrap().kind
    else {
        panic!("no split");
    };
    assert_has(
        &split.backends[0],
        &["local:81", "filters: []", "weight: 9"],
    );
    assert_has(
        &split.backends[1],
        &["status: 500", "shop/missing", "weight: 1"],
    );
    assert_has(
        &route.rules[0],
        &[
            "max_retries: 1",
            "start: 500, end: 500",
            "request: Some(Duration { seconds: 1,",
        ],
    );
    assert_has(
        &route.rules[1],
        &[
            "x-direct",
            "FirstAvailable",
            CART,
            "request: Some(Duration { seconds: 5",
        ],
    );
    assert_eq!(route.rules[1].filters, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_egress_network_of_the_clients_namespace_denies_what_has_no_route() {
    let mut mesh = Mesh::start(&[]).await;
    let mut stream = mesh.policies("203.0.113.9:80").await.unwrap();
    let policy = next(&mut stream).await;
    assert_eq!(named(&policy.metadata), "egress-fallback");
    assert_has(&http_routes(protocol(policy)), &["Forward("]);

    mesh.server.put(
        "egress.json",
        &object(
            POLICY_API,
            "EgressNetwork",
            "all",
            json!({"trafficPolicy": "Deny"}),
        ),
    );
    let policy = next(&mut stream).await;
    assert_eq!(
        named(&policy.metadata),
        "policy.linkerd.io EgressNetwork all"
    );
    assert_has(
        &policy,
        &[
            "http-egress-deny",
            "status: 403",
            "tcp-egress-deny",
            "Forbidden",
        ],
    );

    let parent =
        json!({"group": "policy.linkerd.io", "kind": "EgressNetwork", "name": "all", "port": 80});
    let spec = json!({"parentRefs": [parent], "hostnames": ["example.com"], "rules": [{"matches": [{"path": {"value": "/get"}}]}]});
    mesh.server
        .put("route.json", &object(GATEWAY_API, "HTTPRoute", "get", spec));
    let routes = http_routes(protocol(next(&mut stream).await));
    assert_has(&routes[0], &[r#"Exact("example.com")"#, "/get", "Forward("]);
    assert_eq!(routes[0].rules[0].filters, []);
    assert_eq!(named(&routes[1].metadata), "http-egress-deny");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waypoint_replaces_the_endpoints_and_takes_over_routes_and_retries() {
    let [(_, mut instance), gateway, ..] = waypoint_manifests();
    instance["metadata"]["labels"]["networking.istio.io/tunnel"] = "http".into();
    let mut mesh = Mesh::start(&[
        gateway,
        ("gate-pod.json", instance),
        ("1.json", captured(cart_pod(1, "a"))),
        ("cart.json", retrying_cart()),
        ("profile.json", service_profile()),
        (
            "split.json",
            route(
                GATEWAY_API,
                "HTTPRoute",
                80,
                json!([{"backendRefs": [{"name": "cart", "port": 81}]}]),
            ),
        ),
    ])
    .await;
    let mut endpoints = mesh.endpoints(CART).await.unwrap();
    let (mut profiles, mut policies) = (
        mesh.profiles("10.96.0.5:80").await,
        mesh.policies("10.96.0.5:80").await.unwrap(),
    );
    assert_eq!(
        change(&mut endpoints).await,
        "add 10.77.2.1:8080 cart opaque 4143"
    );
    assert_eq!(next(&mut profiles).await.routes.len(), 1);
    assert_has(
        &next(&mut policies).await,
        &["split", "max_retries: 3", "max_failures"],
    );

    let mut service = retrying_cart();
    service["metadata"]["labels"] = json!({"istio.io/use-waypoint": "gate"});
    mesh.server.put("cart.json", &service);
    assert_eq!(
        change(&mut endpoints).await,
        "add 10.77.1.9:80 cart.shop.svc.cluster.local 4143"
    );
    assert_eq!(change(&mut endpoints).await, "remove [10.77.2.1:8080]");
    let profile = next(&mut profiles).await;
    assert!(profile.routes.is_empty() && profile.dst_overrides.is_empty());
    let policy = next(&mut policies).await;
    assert_has(
        &policy,
        &["failure_accrual: None", "retry: None", "request: None"],
    );
    assert_eq!(named(&http_routes(protocol(policy))[0].metadata), "http");

    let metrics = next(&mut mesh.profiles("10.77.1.9:15020").await).await;
    assert_eq!(describe(&metrics.endpoint.unwrap()), "10.77.1.9:15020");

    // Without the waypoint's pods the service is unreachable: its own pods are never offered instead.
    mesh.server.remove("gate-pod.json");
    assert_eq!(change(&mut endpoints).await, "none, exists: true");
}
