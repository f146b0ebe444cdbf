// SPDX-License-Identifier: Apache-2.0
//! Linkerd's routes, ServiceProfiles, annotations, rate limits and EgressNetworks, from manifests through the control
//! plane's model to a waypoint.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use kinds::{Documents, Event};
use l7_rules::route;
use mesh::{AddressBatch, AddressOwner, NamespacedHostname, PolicyBatch, Update};
use model::index::{Index, Startup};
use model::installation::Installation;
use model::output::xds::ResourceType;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::harness::{TestEnv, get, serve_http1, tcp_echo, with_timeout};

const APP: SocketAddr = SocketAddr::new(
    std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 96, 0, 2)),
    80,
);

/// The fixture's waypoint, for the whole namespace.
const WAYPOINT: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: wp}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.96.0.1}]}
";

/// An application that counts its requests. `/status/N` responds with that status, `/slow` late, and `/hang` never.
struct Server {
    address: SocketAddr,
    calls: Arc<AtomicUsize>,
}

impl Server {
    /// `status` is that of all other paths.
    async fn start(ip: &str, status: u16) -> Self {
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let (address, calls) = (
            listener.local_addr().unwrap(),
            Arc::new(AtomicUsize::new(0)),
        );
        let counter = Arc::clone(&calls);
        let handler = move |request: Request<Incoming>| {
            counter.fetch_add(1, Ordering::SeqCst);
            let path = request.uri().path().to_owned();
            async move {
                match &*path {
                    "/hang" => std::future::pending().await,
                    "/slow" => tokio::time::sleep(Duration::from_millis(300)).await,
                    _ => {}
                }
                let status = path
                    .strip_prefix("/status/")
                    .map_or(status, |code| code.parse().unwrap());
                Response::builder()
                    .status(status)
                    .body(Full::<Bytes>::default())
                    .unwrap()
            }
        };
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve_http1(socket, handler.clone()));
            }
        });
        Self { address, calls }
    }

    fn take_calls(&self) -> usize {
        self.calls.swap(0, Ordering::SeqCst)
    }

    /// Its manifest as a pod of a service.
    fn pod(&self, service: &str) -> String {
        let (ip, port) = (self.address.ip(), self.address.port());
        format!(
            "
apiVersion: v1
kind: Pod
metadata: {{name: {service}-{ip}, namespace: shop, labels: {{app: {service}}}}}
spec: {{containers: [{{name: app, ports: [{{name: http, containerPort: {port}}}]}}]}}
status: {{phase: Running, podIP: {ip}, conditions: [{{type: Ready, status: 'True'}}]}}
"
        )
    }
}

fn service(name: &str, vip: &str, annotations: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: shop, annotations: {{{annotations}}}}}
spec: {{clusterIP: {vip}, selector: {{app: {name}}}, ports: [{{name: http, port: 80, targetPort: http}}]}}
"
    )
}

fn app(annotations: &str) -> String {
    service("app", "10.96.0.2", annotations)
}

/// Starts a waypoint with the resources that the model derives from these manifests.
async fn mesh_of(manifests: &[&str]) -> (TestEnv, Index) {
    let text = [&[WAYPOINT], manifests].concat().join("\n---\n");
    let documents = Documents::parse("test.yaml", text.as_bytes());
    assert_eq!(documents.problems, []);
    let mesh = model::Mesh {
        cluster_id: "c".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    };
    let mut index = Index::new(mesh).with_startup(Startup {
        installation: Installation {
            linkerd: Some(Default::default()),
            ..Installation::new("istio-system".into(), &[])
        },
        config: Default::default(),
        multi_root: false,
    });
    let objects = documents
        .objects
        .iter()
        .map(|document| document.object().0.unwrap());
    let changes = index.apply(objects.map(Event::Applied));
    assert_eq!(index.problems().collect::<Vec<_>>(), []);
    let updates = |kind| {
        let changes = changes
            .resources
            .iter()
            .filter(move |change| change.key.kind == kind);
        changes.map(|change| Update {
            name: &change.key.name,
            body: change.content.body().unwrap(),
        })
    };
    let env = TestEnv::new().await;
    let (policies, rejected) =
        PolicyBatch::decode(updates(ResourceType::Authorization), Vec::new());
    assert!(rejected.is_empty(), "{rejected:?}");
    env.state.update_mesh(|mesh| mesh.apply_policies(policies));
    let (addresses, rejected) = AddressBatch::decode(updates(ResourceType::Address), Vec::new());
    assert!(rejected.is_empty(), "{rejected:?}");
    env.state
        .update_mesh(|mesh| mesh.apply_addresses(addresses));
    let served = updates(ResourceType::WaypointService).map(|update| {
        let message = proto::waypoint::Service::decode(update.body).unwrap();
        let key = NamespacedHostname::new(&*message.namespace, &*message.hostname);
        (key, Ok(route::Service::compile(&message).unwrap()))
    });
    env.state.update_served(served.collect(), &[]);
    (env, index)
}

async fn status_of(env: &TestEnv, method: &str, path: &str) -> u16 {
    let mut request = get(path);
    *request.method_mut() = method.parse().unwrap();
    env.send(APP, request).await.status
}

#[tokio::test]
async fn a_profile_retries_the_failures_of_its_routes_within_its_budget() {
    let server = Server::start("127.0.0.2", 200).await;
    let profile = "
apiVersion: linkerd.io/v1alpha2
kind: ServiceProfile
metadata: {name: app.shop.svc.cluster.local, namespace: shop}
spec:
  retryBudget: {retryRatio: 2, minRetriesPerSecond: 0, ttl: 60s}
  routes:
  - {name: hang, condition: {pathRegex: /hang}, timeout: 0.05s}
  - name: status
    isRetryable: true
    condition:
      pathRegex: /status/.*
      any: [{method: GET}, {method: put}]
      not: {pathRegex: .*502}
    responseClasses:
    - {condition: {status: {min: 501, max: 501}}, isFailure: false}
    - {condition: {status: {min: 409}, not: {status: {min: 410}}}, isFailure: true}
";
    let annotations = "retry.linkerd.io/http: 5xx";
    let (env, _) = mesh_of(&[&app(annotations), &server.pod("app"), profile]).await;
    // Each request to the route adds two retries to the budget.
    for (method, status, calls) in [
        ("GET", 500, 3),
        ("PUT", 409, 3),
        ("POST", 500, 1),
        ("GET", 502, 1),
        ("GET", 501, 1),
    ] {
        assert_eq!(
            status_of(&env, method, &format!("/status/{status}")).await,
            status
        );
        assert_eq!(server.take_calls(), calls, "{method} {status}");
    }
    assert_eq!(status_of(&env, "GET", "/hang").await, 504);
    assert_eq!(status_of(&env, "GET", "/other").await, 200);
}

#[tokio::test]
async fn a_profile_wins_over_routes_and_the_clients_namespace_over_the_services() {
    let (own, other) = (
        Server::start("127.0.0.2", 200).await,
        Server::start("127.0.0.3", 202).await,
    );
    let far = "
apiVersion: v1
kind: Service
metadata: {name: far, namespace: far, labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shop}}
spec: {clusterIP: 10.96.0.2, ports: [{name: http, port: 80}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{type: IPAddress, value: 10.96.0.1}]}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: moved, namespace: far}
spec:
  parentRefs: [{group: core, kind: Service, name: far}]
  rules: [{filters: [{type: RequestRedirect, requestRedirect: {statusCode: 302}}]}]
";
    let profile = |namespace: &str, spec: &str| {
        format!(
            "
apiVersion: linkerd.io/v1alpha2
kind: ServiceProfile
metadata: {{name: far.far.svc.cluster.local, namespace: {namespace}}}
spec: {{{spec}}}"
        )
    };
    let to = |first, second| {
        format!(
            "dstOverrides: [{{authority: 'one.shop.svc.cluster.local.:80', weight: {first}}}, \
             {{authority: two.shop.svc.cluster.local, weight: {second}}}]"
        )
    };
    let (one, two) = (
        service("one", "10.96.0.3", ""),
        service("two", "10.96.0.4", ""),
    );
    let (own, other) = (own.pod("one"), other.pod("two"));
    let producer = profile("far", &to("500m", "0"));
    // The client is in the namespace shop.
    for (profiles, expected) in [
        (vec![], 302),
        (vec![&*producer], 200),
        (vec![&producer, &profile("shop", &to("0", "1"))], 202),
        (vec![&producer, &profile("third", &to("0", "1"))], 200),
        (vec![&producer, &profile("shop", "")], 302),
    ] {
        let (env, _) = mesh_of(&[&[far, &one, &two, &own, &other], &profiles[..]].concat()).await;
        assert_eq!(env.get(APP, "/").await.status, expected, "{profiles:?}");
    }
}

#[tokio::test]
async fn a_routes_annotations_replace_those_of_its_service() {
    let server = Server::start("127.0.0.2", 200).await;
    let routes = "
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: inherits, namespace: shop}
spec:
  parentRefs: [{group: core, kind: Service, name: app, port: 80}]
  hostnames: ['*.shop']
  rules:
  - matches: [{method: GET}]
  - {matches: [{path: {value: /hang}}], timeouts: {request: 0.05s}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: own, namespace: shop, annotations: {retry.linkerd.io/http: '429,500-501'}}
spec:
  parentRefs: [{group: core, kind: Service, name: app}]
  rules: [{matches: [{method: POST}], backendRefs: [{group: core, kind: Service, name: app, port: 80}]}]
";
    let service = app("retry.linkerd.io/http: gateway-error, retry.linkerd.io/limit: '3'");
    let (env, _) = mesh_of(&[&service, &server.pod("app"), routes]).await;
    for (method, status, calls) in [
        ("GET", 503, 4),
        ("GET", 500, 1),
        ("POST", 429, 2),
        ("POST", 503, 1),
    ] {
        assert_eq!(
            status_of(&env, method, &format!("/status/{status}")).await,
            status
        );
        assert_eq!(server.take_calls(), calls, "{method} {status}");
    }
    assert_eq!(status_of(&env, "GET", "/hang").await, 504);
    assert_eq!(status_of(&env, "DELETE", "/").await, 404);
    let mut request = get("/");
    request
        .headers_mut()
        .insert("host", "app.other".parse().unwrap());
    assert_eq!(env.send(APP, request).await.status, 404);
}

#[tokio::test]
async fn a_services_timeouts_apply_without_routes_and_the_retry_timeout_spares_the_last_attempt() {
    let server = Server::start("127.0.0.2", 200).await;
    for annotation in [
        "timeout.linkerd.io/request: 50ms",
        "timeout.linkerd.io/response: 50ms",
    ] {
        let (env, _) = mesh_of(&[&app(annotation), &server.pod("app")]).await;
        assert_eq!(status_of(&env, "GET", "/hang").await, 504, "{annotation}");
    }
    let server = Server::start("127.0.0.2", 200).await;
    let (env, _) = mesh_of(&[&app("retry.linkerd.io/timeout: 50ms"), &server.pod("app")]).await;
    // On a loaded machine, the first attempt may end before it reaches the server.
    with_timeout(async {
        loop {
            assert_eq!(status_of(&env, "GET", "/slow").await, 200);
            if server.take_calls() >= 2 {
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn failure_accrual_ejects_an_endpoint_after_consecutive_failures() {
    let (good, bad) = (
        Server::start("127.0.0.2", 200).await,
        Server::start("127.0.0.3", 500).await,
    );
    let service = app(ACCRUAL);
    let round_robin = "
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: app, namespace: shop}
spec: {host: app, trafficPolicy: {loadBalancer: {simple: ROUND_ROBIN}}}
";
    let (env, _) = mesh_of(&[&service, &good.pod("app"), &bad.pod("app"), round_robin]).await;
    for _ in 0..20 {
        env.get(APP, "/").await;
    }
    assert_eq!((good.take_calls(), bad.take_calls()), (17, 3));
}

/// Ejects an endpoint for an hour after three failures.
const ACCRUAL: &str = "balancer.linkerd.io/failure-accrual: consecutive, \
    balancer.linkerd.io/failure-accrual-consecutive-max-failures: '3', \
    balancer.linkerd.io/failure-accrual-consecutive-min-penalty: 1h, \
    balancer.linkerd.io/failure-accrual-consecutive-max-penalty: 1d";

async fn statuses(env: &TestEnv, count: usize) -> Vec<u16> {
    let mut statuses = Vec::new();
    for _ in 0..count {
        statuses.push(env.get(APP, "/").await.status);
    }
    statuses
}

#[tokio::test]
async fn failure_accrual_ejects_the_last_endpoint_too() {
    let bad = Server::start("127.0.0.2", 500).await;
    let (env, _) = mesh_of(&[&app(ACCRUAL), &bad.pod("app")]).await;
    assert_eq!(statuses(&env, 5).await, [500, 500, 500, 503, 503]);
    assert_eq!(bad.take_calls(), 3);
}

#[tokio::test]
async fn a_split_skips_a_backend_that_is_unavailable_unless_the_route_is_istios() {
    let (good, bad) = (
        Server::start("127.0.0.2", 200).await,
        Server::start("127.0.0.3", 500).await,
    );
    let backends = [
        service("good", "10.96.0.3", ""),
        good.pod("good"),
        service("other", "10.96.0.4", ""),
    ]
    .join("---");
    let route = "
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: split, namespace: shop}
spec:
  parentRefs: [{group: core, kind: Service, name: app, port: 80}]
  rules: [{backendRefs: [{name: good, port: 80, weight: 1}, {name: other, port: 80, weight: 1000}]}]
";
    let (env, _) = mesh_of(&[&app(""), &backends, route]).await;
    assert_eq!(statuses(&env, 20).await, [200; 20]);

    let (env, _) = mesh_of(&[&app(ACCRUAL), &backends, &bad.pod("other"), route]).await;
    let succeeded = statuses(&env, 20)
        .await
        .into_iter()
        .filter(|status| *status == 200);
    assert_eq!((succeeded.count(), bad.take_calls()), (17, 3));

    let virtual_service = "
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: split, namespace: shop}
spec: {hosts: [app], http: [{route: [{destination: {host: good}, weight: 1}, {destination: {host: other}, weight: 99}]}]}
";
    let (env, _) = mesh_of(&[&app(""), &backends, virtual_service]).await;
    assert!(statuses(&env, 20).await.contains(&503));
}

/// A gRPC server that sends headers, and then the statuses in turn as trailers.
async fn grpc_server(statuses: &'static [&str]) -> Server {
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let (address, calls) = (
        listener.local_addr().unwrap(),
        Arc::new(AtomicUsize::new(0)),
    );
    let counter = Arc::clone(&calls);
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0)
            .await
            .unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            let status = statuses[counter.fetch_add(1, Ordering::SeqCst) % statuses.len()];
            let head = Response::builder().header("content-type", "application/grpc");
            let mut body = respond
                .send_response(head.body(()).unwrap(), false)
                .unwrap();
            let trailers = [("grpc-status".parse().unwrap(), status.parse().unwrap())];
            body.send_trailers(http::HeaderMap::from_iter(trailers))
                .unwrap();
        }
    });
    Server { address, calls }
}

#[tokio::test]
async fn a_grpc_status_in_trailers_counts_for_retries_and_failure_accrual() {
    let grpc = |annotations| app(annotations).replace("port: 80,", "port: 80, appProtocol: grpc,");

    let server = grpc_server(&["13", "0"]).await;
    let (env, _) = mesh_of(&[&grpc("retry.linkerd.io/grpc: internal"), &server.pod("app")]).await;
    assert_eq!(statuses(&env, 2).await, [200, 200]);
    assert_eq!(server.take_calls(), 4);

    let server = grpc_server(&["13", "13", "0", "13", "14", "2"]).await;
    let (env, _) = mesh_of(&[&grpc(ACCRUAL), &server.pod("app")]).await;
    assert_eq!(statuses(&env, 7).await, [200, 200, 200, 200, 200, 200, 503]);
}

#[tokio::test]
async fn a_rate_limit_has_a_total_a_limit_per_client_and_overrides() {
    let server = Server::start("127.0.0.2", 200).await;
    let policy = |limits: &str| {
        format!(
            "
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {{name: app, namespace: shop}}
spec: {{podSelector: {{}}, port: http, accessPolicy: all-authenticated}}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: HTTPLocalRateLimitPolicy
metadata: {{name: limit, namespace: shop}}
spec: {{targetRef: {{group: policy.linkerd.io, kind: Server, name: app}}, {limits}}}"
        )
    };
    let with_override = |identity: u32, account: &str, rate: u32| {
        format!(
            "identity: {{requestsPerSecond: {identity}}}, \
             overrides: [{{requestsPerSecond: {rate}, clientRefs: [{{kind: ServiceAccount, name: {account}}}]}}]"
        )
    };
    let (service, pod) = (app(""), server.pod("app"));
    for limits in [
        "total: {requestsPerSecond: 1}".to_owned(),
        with_override(1, "other", 1000),
        with_override(1000, "client", 1),
    ] {
        let (env, _) = mesh_of(&[&service, &pod, &policy(&limits)]).await;
        enrol(&env);
        let mut allowed = 0;
        with_timeout(async {
            while env.get(APP, "/").await.status != 429 {
                allowed += 1;
            }
        })
        .await;
        assert!(allowed > 0 && allowed < 1000, "{limits}: {allowed}");
        assert_eq!(server.take_calls(), allowed, "{limits}");
        let name = "route=\"HTTPLocalRateLimitPolicy shop/limit\"";
        env.wait_for_metric(&["culvert_rate_limited_requests_total{", name, "} 1"])
            .await;
    }
    let (env, _) = mesh_of(&[&service, &pod, &policy(&with_override(1, "client", 1000))]).await;
    enrol(&env);
    for _ in 0..20 {
        assert_eq!(env.get(APP, "/").await.status, 200);
    }
}

/// Makes the pod at 127.0.0.2 count as meshed. It is still reached in plaintext.
fn enrol(env: &TestEnv) {
    crate::linkerd::set_linkerd(env, "c//Pod/shop/app-127.0.0.2", 4143, |linkerd| {
        linkerd.sidecar = false
    });
}

/// Everything is open, except what the route `closed` matches.
const SERVER_ROUTES: &str = "
{apiVersion: policy.linkerd.io/v1beta3, kind: Server, metadata: {name: app, namespace: shop}, spec: {podSelector: {}, port: http}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: open, namespace: shop}, spec: {parentRefs: [{group: policy.linkerd.io, kind: Server, name: app}]}}
---
{apiVersion: policy.linkerd.io/v1alpha1, kind: AuthorizationPolicy, metadata: {name: open, namespace: shop}, spec: {
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: open}, requiredAuthenticationRefs: []}}
---
{apiVersion: policy.linkerd.io/v1beta3, kind: HTTPRoute, metadata: {name: closed, namespace: shop}, spec: {
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: app}],
  rules: [{matches: [{headers: [{name: role, value: admin}]}, {queryParams: [{name: op, value: drop}]}, {path: {value: /%7Eroot}},
    {path: {type: RegularExpression, value: /%7Ere/.*}}]}]}}
";

#[tokio::test]
async fn a_servers_route_is_not_avoided_by_a_second_value_or_an_escape() {
    let server = Server::start("127.0.0.2", 200).await;
    let (env, _) = mesh_of(&[&app(""), &server.pod("app"), SERVER_ROUTES]).await;
    enrol(&env);
    for (path, role, status) in [
        ("/", "guest", 200),
        ("/", "admin", 403),
        ("/?op=x&op=drop", "guest", 403),
        ("/%7Eroot", "guest", 403),
        ("/%7Ere/x", "guest", 403),
    ] {
        let mut client = env.try_connect(APP).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: app\r\nrole: user\r\nrole: {role}\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();

        let mut start = [0; 12];
        client.read_exact(&mut start).await.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&start),
            format!("HTTP/1.1 {status}"),
            "{path} {role}"
        );
    }
}

#[tokio::test]
async fn a_pod_outside_the_mesh_has_no_policy() {
    let server = Server::start("127.0.0.2", 200).await;
    let (env, _) = mesh_of(&[&app(""), &server.pod("app"), SERVER_ROUTES]).await;
    assert_eq!(status_of(&env, "GET", "/?op=drop").await, 200);
}

fn egress_network(namespace: &str, name: &str, policy: &str, networks: &str) -> String {
    format!(
        "
apiVersion: policy.linkerd.io/v1alpha1
kind: EgressNetwork
metadata: {{name: {name}, namespace: {namespace}}}
spec: {{trafficPolicy: {policy}, networks: {networks}}}"
    )
}

/// Whether a connection reaches an echo server.
async fn echoes(env: &TestEnv, to: SocketAddr) -> bool {
    let Ok(mut stream) = env.try_connect(to).await else {
        return false;
    };
    let (sent, mut received) = (b"\x00not HTTP\r\n\r\n", [0; 13]);
    stream.write_all(sent).await.is_ok()
        && with_timeout(stream.read_exact(&mut received)).await.is_ok()
        && received == *sent
}

#[tokio::test]
async fn an_egress_networks_policy_applies_to_what_its_routes_do_not_match() {
    let server = Server::start("127.0.0.2", 200).await;
    let (on_http_port, on_tcp_port, on_other_port) =
        (tcp_echo().await, tcp_echo().await, tcp_echo().await);
    let network = "{group: policy.linkerd.io, kind: EgressNetwork, name: out";
    let routes = format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: allowed, namespace: shop}}
spec:
  parentRefs: [{network}, port: {}}}, {network}, port: {}}}]
  rules: [{{matches: [{{path: {{value: /status}}}}]}}]
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {{name: allowed, namespace: shop}}
spec:
  parentRefs: [{network}, port: {}}}]
  rules: [{{backendRefs: [{network}}}]}}]",
        server.address.port(),
        on_http_port.port(),
        on_tcp_port.port(),
    );
    for (policy, unmatched, is_allowed) in [("Deny", 403, false), ("Allow", 200, true)] {
        let network = egress_network("shop", "out", policy, "[{cidr: 127.0.0.2/31}]");
        let (env, _) = mesh_of(&[&network, &routes]).await;
        assert_eq!(
            env.get(server.address, "/status/201").await.status,
            201,
            "{policy}"
        );
        assert_eq!(
            env.get(server.address, "/other").await.status,
            unmatched,
            "{policy}"
        );
        assert_eq!(server.take_calls(), 1 + usize::from(is_allowed), "{policy}");
        assert!(echoes(&env, on_tcp_port).await, "{policy}");
        assert_eq!(echoes(&env, on_http_port).await, is_allowed, "{policy}");
        assert_eq!(echoes(&env, on_other_port).await, is_allowed, "{policy}");
    }
}

/// Only looks addresses up.
#[tokio::test]
async fn proxies_find_the_egress_network_that_linkerd_would() {
    let networks = [
        egress_network("linkerd-egress", "all", "Deny", "null").replace(", networks: null", ""),
        egress_network(
            "linkerd-egress",
            "one",
            "Allow",
            "[{cidr: 192.0.2.9}, {cidr: 192.0.2.200}]",
        ),
        // Its exception makes it smaller than `half`.
        egress_network(
            "own",
            "wide",
            "Deny",
            "[{cidr: 192.0.2.0/24, except: [192.0.2.64/26, 192.0.2.128/25]}]",
        ),
        egress_network("own", "half", "Allow", "[{cidr: 192.0.2.0/25}]"),
    ];
    let (env, index) = mesh_of(&networks.each_ref().map(String::as_str)).await;
    for (client, ip, expected) in [
        ("shop", "192.0.2.1", Some(("all", true))),
        ("shop", "2001:db8::1", Some(("all", true))),
        ("shop", "192.0.2.9", Some(("one", false))),
        ("shop", "10.1.2.3", None),
        ("own", "192.0.2.1", Some(("wide", true))),
        ("own", "192.0.2.9", Some(("wide", true))),
        ("own", "192.0.2.65", Some(("half", false))),
        ("own", "192.0.2.200", None),
        ("own", "198.51.100.1", None),
    ] {
        let ip = ip.parse().unwrap();
        let for_sidecars = index.linkerd_egress(ip, client);
        let for_sidecars = for_sidecars
            .as_ref()
            .map(|(key, denies)| (key.name.as_str(), *denies));
        assert_eq!(for_sidecars, expected, "{client} to {ip}");
        let service = match env.state.read().mesh.find("", ip, Some(client)) {
            Some(AddressOwner::Service(service)) => Some(service),
            _ => None,
        };
        // Without a waypoint, ztunnel passes a connection only in this mode, because the service has no endpoint.
        let passes = |service: &mesh::Service| {
            service.load_balancer.mode == mesh::service::Mode::Passthrough
        };
        let network = service
            .as_ref()
            .filter(|service| service.hostname.contains(".egress.") || !passes(service));
        let for_proxies = network.map(|service| (&*service.name, !passes(service)));
        assert_eq!(for_proxies, expected, "{client} to {ip}");
    }
}
