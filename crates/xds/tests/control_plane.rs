// SPDX-License-Identifier: Apache-2.0
//! The client against a scripted control plane over loopback.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use proto::ads;
use proto::ads::aggregated_discovery_service_server::{
    AggregatedDiscoveryService, AggregatedDiscoveryServiceServer,
};
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};
use xds::{
    Client, Freshness, Handler, Mirror, Observer, OnDemandKeys, Rejection, Resource, Termination,
};

const PODS: &str = "type.example/Pod";
const RULES: &str = "type.example/Rule";
const ROUTES: &str = "type.googleapis.com/culvert.example.Route";
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// The server side of one stream, driven by the test.
struct ServerStream {
    requests: Streaming<DeltaDiscoveryRequest>,
    responses: mpsc::Sender<Result<DeltaDiscoveryResponse, Status>>,
}

impl ServerStream {
    async fn request(&mut self) -> DeltaDiscoveryRequest {
        tokio::time::timeout(HANG_TIMEOUT, self.requests.message())
            .await
            .expect("a request in time")
            .expect("a healthy stream")
            .expect("an open stream")
    }

    async fn send(&self, response: DeltaDiscoveryResponse) {
        self.responses
            .send(Ok(response))
            .await
            .expect("an open stream");
    }

    /// Sends a response, and waits for its ACK or NACK.
    async fn exchange(&mut self, response: DeltaDiscoveryResponse) {
        self.send(response).await;
        self.request().await;
    }

    async fn fail(self, status: Status) {
        self.responses
            .send(Err(status))
            .await
            .expect("an open stream");
    }
}

struct ScriptedServer(mpsc::Sender<ServerStream>);

type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl AggregatedDiscoveryService for ScriptedServer {
    type StreamAggregatedResourcesStream = Responses<ads::DiscoveryResponse>;
    type DeltaAggregatedResourcesStream = Responses<DeltaDiscoveryResponse>;

    async fn stream_aggregated_resources(
        &self,
        _request: Request<Streaming<ads::DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamAggregatedResourcesStream>, Status> {
        Err(Status::unimplemented("delta only"))
    }

    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::DeltaAggregatedResourcesStream>, Status> {
        let (responses, outgoing) = mpsc::channel(8);
        let accepted = ServerStream {
            requests: request.into_inner(),
            responses,
        };
        self.0.send(accepted).await.expect("the test listens");
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }
}

/// Logs updates and removals; rejects resources whose body is "bad".
struct Recorder {
    type_url: &'static str,
    demand: Option<OnDemandKeys>,
    states: Option<watch::Receiver<Vec<ads::ResourceState>>>,
    log: Log,
}

type Log = Arc<Mutex<Vec<String>>>;

impl Handler for Recorder {
    fn type_url(&self) -> &'static str {
        self.type_url
    }

    fn demand(&self) -> Option<OnDemandKeys> {
        self.demand.clone()
    }

    fn states(&self) -> Option<watch::Receiver<Vec<ads::ResourceState>>> {
        self.states.clone()
    }

    fn accepts_chunks(&self) -> bool {
        self.type_url == PODS && self.demand.is_none()
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut log = self.log.lock().unwrap();
        let mut rejections = Vec::new();
        for resource in resources {
            log.push(format!("+{}@{}", resource.name, resource.version));
            if &resource.body[..] == b"bad" {
                rejections.push(Rejection {
                    name: resource.name.to_string(),
                    reason: "body is bad".into(),
                });
            }
        }
        log.extend(removed.iter().map(|name| format!("-{name}")));
        rejections
    }
}

#[derive(Clone, Default)]
struct Counts(
    Arc<Mutex<(Vec<Termination>, usize, usize)>>,
    Arc<Mutex<Vec<(String, usize)>>>,
);

impl Observer for Counts {
    fn terminated(&mut self, reason: Termination) {
        self.0.lock().unwrap().0.push(reason);
    }

    fn message(&mut self, _type_url: &str, bytes: usize) {
        let mut counts = self.0.lock().unwrap();
        counts.1 += 1;
        counts.2 += bytes;
    }

    fn rejected(&mut self, type_url: &str, resources: usize) {
        self.1
            .lock()
            .unwrap()
            .push((type_url.to_owned(), resources));
    }
}

type Connecting = xds::BoxFuture<'static, Result<Channel, tonic::transport::Error>>;
type TestClient = Client<Box<dyn Fn() -> Connecting + Send + Sync>, Counts>;

struct Harness {
    streams: mpsc::Receiver<ServerStream>,
    log: Log,
    counts: Counts,
    /// The states of the rules.
    states: watch::Sender<Vec<ads::ResourceState>>,
    synced: watch::Receiver<bool>,
    client: tokio::task::JoinHandle<()>,
}

impl Drop for Harness {
    fn drop(&mut self) {
        self.client.abort();
    }
}

impl Harness {
    async fn start() -> Self {
        Self::start_with(None).await
    }

    /// Subscribes to pods on demand if `demand` is set.
    async fn start_with(demand: Option<OnDemandKeys>) -> Self {
        Self::subscribed_to(&[PODS, RULES], demand).await
    }

    async fn subscribed_to(types: &[&'static str], demand: Option<OnDemandKeys>) -> Self {
        Self::prepared(types, demand, |_| {}).await
    }

    /// Starts with a mirror, after restoring `snapshot` if there is one.
    async fn mirrored(snapshot: Option<Vec<DeltaDiscoveryResponse>>) -> (Self, Mirror) {
        let mirror = Mirror::default();
        let prepare = |client: &mut TestClient| {
            client.mirror_to(mirror.clone());
            if let Some(snapshot) = snapshot {
                let _shown_by_the_status = client.restore(snapshot, SystemTime::UNIX_EPOCH);
            }
        };
        (Self::prepared(&[PODS, RULES], None, prepare).await, mirror)
    }

    async fn prepared(
        types: &[&'static str],
        demand: Option<OnDemandKeys>,
        prepare: impl FnOnce(&mut TestClient),
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (accepted, streams) = mpsc::channel(8);
        tokio::spawn(
            Server::builder()
                .add_service(AggregatedDiscoveryServiceServer::new(ScriptedServer(
                    accepted,
                )))
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        let log = Log::default();
        let counts = Counts::default();
        let states = watch::Sender::new(Vec::new());
        let recorder = |type_url| -> Box<dyn Handler> {
            Box::new(Recorder {
                type_url,
                demand: demand.clone().filter(|_| type_url == PODS),
                states: (type_url == RULES).then(|| states.subscribe()),
                log: Arc::clone(&log),
            })
        };
        let connect = move || -> Connecting {
            Box::pin(async move {
                Endpoint::from_shared(format!("http://{address}"))?
                    .connect()
                    .await
            })
        };
        let node = ads::Node {
            id: "ztunnel~test".into(),
            ..Default::default()
        };
        let handlers = types.iter().copied().map(recorder).collect();
        let mut client: TestClient = Client::new(Box::new(connect), node, handlers, counts.clone());
        prepare(&mut client);
        let synced = client.synced();
        Self {
            streams,
            log,
            counts,
            states,
            synced,
            client: tokio::spawn(client.run()),
        }
    }

    /// Accepts the next stream and reads its two initial requests.
    async fn accept(&mut self) -> (ServerStream, DeltaDiscoveryRequest, DeltaDiscoveryRequest) {
        let mut stream = tokio::time::timeout(HANG_TIMEOUT, self.streams.recv())
            .await
            .expect("a stream in time")
            .expect("a running server");
        let pods = stream.request().await;
        let rules = stream.request().await;
        assert_eq!(
            (pods.type_url.as_str(), rules.type_url.as_str()),
            (PODS, RULES)
        );
        (stream, pods, rules)
    }

    fn log(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }

    fn terminations(&self) -> Vec<Termination> {
        self.counts.0.lock().unwrap().0.clone()
    }
}

fn response(
    type_url: &str,
    nonce: &str,
    updates: &[(&str, &str, &'static str)],
    removed: &[&str],
) -> DeltaDiscoveryResponse {
    let resources = updates.iter().map(|(name, version, body)| ads::Resource {
        name: (*name).into(),
        version: (*version).into(),
        resource: Some(ads::ResourceBody {
            type_url: type_url.into(),
            value: Bytes::from_static(body.as_bytes()),
        }),
        ..Default::default()
    });
    DeltaDiscoveryResponse {
        type_url: type_url.into(),
        nonce: nonce.into(),
        resources: resources.collect(),
        removed_resources: removed.iter().map(ToString::to_string).collect(),
        ..Default::default()
    }
}

fn versions(request: &DeltaDiscoveryRequest) -> Vec<(&str, &str)> {
    request
        .initial_resource_versions
        .iter()
        .map(|(name, version)| (name.as_str(), version.as_str()))
        .collect()
}

#[tokio::test]
async fn each_type_is_requested_in_order_with_the_node() {
    let mut harness = Harness::start().await;
    let (_stream, pods, rules) = harness.accept().await;
    for request in [pods, rules] {
        assert_eq!(request.node.expect("a node").id, "ztunnel~test");
        assert!(request.initial_resource_versions.is_empty());
        assert!(request.resource_names_subscribe.is_empty());
    }
}

#[tokio::test]
async fn updates_are_applied_before_removals_and_acknowledged() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    stream
        .send(response(
            PODS,
            "n1",
            &[("a", "1", "x"), ("b", "1", "yz")],
            &["c"],
        ))
        .await;
    let ack = stream.request().await;
    assert_eq!(ack.response_nonce, "n1");
    assert_eq!(ack.type_url, PODS);
    assert_eq!((ack.error_detail, ack.node), (None, None));
    assert_eq!(harness.log(), ["+a@1", "+b@1", "-c"]);
    let counts = harness.counts.0.lock().unwrap();
    assert_eq!((counts.1, counts.2), (1, 3), "messages, bytes");
}

#[tokio::test]
async fn a_new_stream_resumes_from_the_accepted_versions() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    stream
        .send(response(
            PODS,
            "n1",
            &[("good", "1", "x"), ("gone", "1", "x"), ("bad", "1", "bad")],
            &[],
        ))
        .await;
    let nack = stream.request().await;
    assert_eq!(nack.response_nonce, "n1");
    assert_eq!(
        nack.error_detail.expect("a NACK").message,
        "bad: body is bad"
    );
    stream.send(response(PODS, "n2", &[], &["gone"])).await;
    assert_eq!(stream.request().await.response_nonce, "n2");
    stream
        .fail(Status::unavailable("transport is closing"))
        .await;

    let (_stream, pods, rules) = harness.accept().await;
    assert_eq!(versions(&pods), [("good", "1")]);
    assert!(pods.node.is_some() && pods.response_nonce.is_empty());
    assert!(versions(&rules).is_empty());
    assert_eq!(harness.terminations(), [Termination::Reconnect]);
}

#[tokio::test]
async fn synced_waits_for_an_accepted_response_of_each_type_and_stays() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    stream
        .send(response(PODS, "n1", &[("a", "1", "bad")], &[]))
        .await;
    stream.request().await;
    stream.send(response(RULES, "n2", &[], &[])).await;
    stream.request().await;
    assert!(
        !*harness.synced.borrow(),
        "a NACKed response does not count"
    );
    stream
        .send(response(PODS, "n3", &[("a", "2", "x")], &[]))
        .await;
    stream.request().await;
    tokio::time::timeout(HANG_TIMEOUT, harness.synced.wait_for(|synced| *synced))
        .await
        .expect("synced in time")
        .expect("a running client");
    drop(stream);
    let _again = harness.accept().await;
    assert!(
        *harness.synced.borrow(),
        "losing the stream does not undo it"
    );
}

#[tokio::test]
async fn an_unknown_type_is_nacked_and_the_stream_continues() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    stream
        .send(response("type.example/New", "n1", &[("a", "1", "x")], &[]))
        .await;
    let nack = stream.request().await;
    assert_eq!(
        (nack.type_url.as_str(), nack.response_nonce.as_str()),
        ("type.example/New", "n1")
    );
    assert!(nack.error_detail.is_some());
    let rejected = harness.counts.1.lock().unwrap().clone();
    assert_eq!(rejected, [("unknown".to_owned(), 1)]);
    stream
        .send(response(PODS, "n2", &[("a", "1", "x")], &[]))
        .await;
    assert_eq!(stream.request().await.response_nonce, "n2");
    assert_eq!(harness.log(), ["+a@1"]);
}

#[tokio::test]
async fn the_client_reconnects_after_a_clean_end_and_after_an_error() {
    let mut harness = Harness::start().await;
    let (stream, ..) = harness.accept().await;
    drop(stream);
    let (stream, ..) = harness.accept().await;
    stream.fail(Status::permission_denied("not you")).await;
    let _stream = harness.accept().await;
    assert_eq!(
        harness.terminations(),
        [Termination::Complete, Termination::Error]
    );
}

#[tokio::test]
async fn a_first_response_larger_than_the_default_limit_is_read() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    let mut large = response(PODS, "n1", &[("a", "1", "x")], &[]);
    let body = large.resources[0].resource.as_mut().expect("a body");
    body.value = vec![7; 32 << 20].into();
    stream.send(large).await;
    assert_eq!(stream.request().await.response_nonce, "n1");
}

#[tokio::test]
async fn on_demand_keys_are_resolved_by_name_alias_or_removal() {
    let demand = OnDemandKeys::new();
    let mut harness = Harness::start_with(Some(demand.clone())).await;
    let (mut stream, pods, rules) = harness.accept().await;
    assert_eq!(pods.resource_names_subscribe, ["*"]);
    assert_eq!(pods.resource_names_unsubscribe, ["*"]);
    assert!(rules.resource_names_subscribe.is_empty());

    let request_key =
        |key: &str| tokio::time::timeout(HANG_TIMEOUT, demand.request(key).expect("capacity"));
    let by_name = request_key("a");
    assert_eq!(stream.request().await.resource_names_subscribe, ["a"]);
    stream
        .send(response(PODS, "n1", &[("a", "1", "x")], &[]))
        .await;
    stream.request().await;
    by_name.await.expect("resolved");
    assert_eq!(harness.log(), ["+a@1"], "applied before the key resolves");

    let (by_alias, by_removal) = (request_key("alias"), request_key("nobody"));
    let mut requested = stream.request().await.resource_names_subscribe;
    if requested.len() == 1 {
        requested.extend(stream.request().await.resource_names_subscribe);
    }
    assert_eq!(requested, ["alias", "nobody"]);
    let mut update = response(PODS, "n2", &[("b", "1", "x")], &["nobody"]);
    update.resources[0].aliases = vec!["alias".into()];
    stream.send(update).await;
    stream.request().await;
    by_alias.await.expect("resolved");
    by_removal.await.expect("resolved");
    assert!(demand.resolved_at("nobody").is_some());

    let pending = request_key("later");
    assert_eq!(stream.request().await.resource_names_subscribe, ["later"]);
    drop(stream);
    let (mut stream, pods, _) = harness.accept().await;
    assert_eq!(pods.resource_names_unsubscribe, ["*"]);
    let listed = [
        ("a", "1"),
        ("alias", ""),
        ("b", "1"),
        ("later", ""),
        ("nobody", ""),
    ];
    assert_eq!(versions(&pods), listed);
    stream.send(response(PODS, "n3", &[], &["later"])).await;
    stream.request().await;
    pending.await.expect("resolved on the new stream");

    stream.send(response(RULES, "n4", &[], &[])).await;
    stream.request().await;
    let synced = harness.synced.wait_for(|synced| *synced);
    tokio::time::timeout(HANG_TIMEOUT, synced)
        .await
        .expect("keys are not waited for")
        .expect("alive");
}

/// An unreachable control plane is retried forever.
#[tokio::test(start_paused = true)]
async fn failed_connects_back_off_and_are_counted() {
    let counts = Counts::default();
    let connect = || -> xds::BoxFuture<'static, Result<Channel, String>> {
        Box::pin(std::future::ready(Err("no route".to_owned())))
    };
    let client = Client::new(connect, ads::Node::default(), Vec::new(), counts.clone());
    // Delays double from 10 ms to 15 s, less up to 50 % jitter: at most 17 attempts in 60 s.
    let ended = tokio::time::timeout(Duration::from_secs(60), client.run()).await;
    assert!(ended.is_err(), "the client never gives up");
    let terminations = counts.0.lock().unwrap().0.clone();
    assert!(
        (13..=18).contains(&terminations.len()),
        "{} attempts in a minute",
        terminations.len()
    );
    assert!(
        terminations
            .iter()
            .all(|reason| *reason == Termination::ConnectionError)
    );
}

#[tokio::test]
async fn a_response_applied_in_chunks_gets_one_reply_and_is_tracked_whole() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    let names: Vec<_> = (0..3000).map(|number| format!("p{number}")).collect();
    let mut updates: Vec<_> = names.iter().map(|name| (&**name, "1", "yes")).collect();
    updates[5].2 = "bad";
    stream.send(response(PODS, "n1", &updates, &["p6"])).await;
    let reply = stream.request().await;
    assert_eq!(reply.response_nonce, "n1");
    assert_eq!(reply.error_detail.unwrap().message, "p5: body is bad");
    assert_eq!(harness.log()[2999..], ["+p2999@1", "-p6"]);
    assert_eq!(*harness.counts.0.lock().unwrap(), (vec![], 1, 9000));
    drop(stream);
    let (_stream, pods, _) = harness.accept().await;
    assert_eq!(versions(&pods).len(), 2998);
}

#[tokio::test]
async fn own_types_are_kept_and_not_requested_under_istiod_and_resume_under_culvert() {
    let from = |version: &str, response| DeltaDiscoveryResponse {
        system_version_info: version.into(),
        ..response
    };
    let istiod = "2026-01-01T00:00:00Z/7";
    let mut harness = Harness::subscribed_to(&[PODS, RULES, ROUTES], None).await;
    let (mut stream, ..) = harness.accept().await;
    assert_eq!(stream.request().await.type_url, ROUTES);
    let route = response(ROUTES, "n1", &[("route", "1", "x")], &[]);
    stream.send(from("1f", route)).await;
    assert_eq!(stream.request().await.response_nonce, "n1");
    drop(stream);

    // istiod reports unknown types as removed, or ends the stream.
    let (mut stream, ..) = harness.accept().await;
    assert_eq!(stream.request().await.type_url, ROUTES);
    stream
        .send(from(istiod, response(ROUTES, "n2", &[], &["route"])))
        .await;
    stream.fail(Status::permission_denied("restricted")).await;

    let (mut stream, ..) = harness.accept().await;
    for nonce in ["n3", "n4"] {
        stream
            .send(from(istiod, response(PODS, nonce, &[], &[])))
            .await;
        assert_eq!(stream.request().await.response_nonce, nonce);
    }
    drop(stream);

    let (mut stream, ..) = harness.accept().await;
    stream
        .send(from("20", response(PODS, "n5", &[], &[])))
        .await;
    assert_eq!(stream.request().await.response_nonce, "n5");
    let routes = stream.request().await;
    assert_eq!(routes.type_url, ROUTES);
    assert_eq!(versions(&routes), [("route", "1")]);
    assert_eq!(harness.log(), ["+route@1"]);
}

#[tokio::test]
async fn states_are_reported_when_they_change_and_on_a_new_stream() {
    let mut harness = Harness::start().await;
    let (mut stream, ..) = harness.accept().await;
    let states = vec![ads::ResourceState {
        name: "a".into(),
        ..Default::default()
    }];
    harness.states.send_replace(states.clone());
    let report = stream.request().await;
    assert_eq!(
        (
            &*report.type_url,
            &*report.response_nonce,
            &report.resource_states
        ),
        (RULES, proto::RESOURCE_STATES_NONCE, &states)
    );
    stream.fail(Status::unavailable("restarting")).await;
    let (_stream, pods, rules) = harness.accept().await;
    assert_eq!(
        (pods.resource_states, rules.resource_states),
        (Vec::new(), states)
    );
}

/// The mirror's resources, as `NAME@VERSION`.
fn mirrored(mirror: &Mirror) -> Vec<String> {
    let resources = mirror.snapshot().0.into_iter().flat_map(|it| it.resources);
    resources
        .map(|it| format!("{}@{}", it.name, it.version))
        .collect()
}

fn snapshot(rule: &'static str) -> Vec<DeltaDiscoveryResponse> {
    vec![
        response(PODS, "", &[("a", "1", "ok"), ("b", "1", "ok")], &[]),
        response(RULES, "", &[("r", "1", rule)], &[]),
    ]
}

#[tokio::test]
async fn a_mirror_is_empty_until_the_initial_sync() {
    let (mut harness, mirror) = Harness::mirrored(None).await;
    let (mut stream, ..) = harness.accept().await;

    stream
        .exchange(response(PODS, "1", &[("a", "1", "ok")], &[]))
        .await;
    stream
        .exchange(response(RULES, "2", &[("r", "1", "bad")], &[]))
        .await;
    assert_eq!(mirror.status().freshness, Freshness::Empty);
    assert!(mirrored(&mirror).is_empty());

    stream
        .exchange(response(RULES, "3", &[("r", "2", "ok")], &[]))
        .await;
    assert_eq!(mirror.status().freshness, Freshness::Current);
    assert_eq!(mirrored(&mirror), ["a@1", "r@2"]);
}

#[tokio::test]
async fn a_restored_snapshot_is_replaced_by_all_types_at_once() {
    let (mut harness, mirror) = Harness::mirrored(Some(snapshot("ok"))).await;
    let restored = Freshness::Restored(SystemTime::UNIX_EPOCH);
    assert_eq!(harness.log(), ["+a@1", "+b@1", "+r@1"]);

    let (mut stream, pods, _) = harness.accept().await;
    assert_eq!(
        Vec::from_iter(pods.initial_resource_versions.keys()),
        ["a", "b"]
    );
    stream
        .exchange(response(PODS, "1", &[("c", "1", "ok")], &["b"]))
        .await;
    stream.fail(Status::unavailable("restarting")).await;

    let (mut stream, ..) = harness.accept().await;
    stream
        .exchange(response(RULES, "2", &[("r", "2", "bad")], &[]))
        .await;
    assert_eq!(mirror.status().freshness, restored);
    assert_eq!(mirrored(&mirror), ["a@1", "b@1", "r@1"]);

    stream.exchange(response(PODS, "3", &[], &[])).await;
    assert_eq!(mirror.status().freshness, Freshness::Current);
    assert_eq!(mirrored(&mirror), ["a@1", "c@1", "r@1"]);

    stream.fail(Status::unavailable("restarting")).await;
    harness.accept().await;
    assert!(matches!(
        mirror.status().freshness,
        Freshness::Disconnected(_)
    ));
}

#[tokio::test]
async fn a_snapshot_with_a_rejected_resource_or_a_missing_type_is_not_restored() {
    for snapshot in [snapshot("bad"), snapshot("ok")[..1].to_vec()] {
        let (_harness, mirror) = Harness::mirrored(Some(snapshot)).await;
        assert_eq!(mirror.status().freshness, Freshness::Empty);
    }
}
