// SPDX-License-Identifier: Apache-2.0
//! Bodies and trailers: streaming, buffering and its limit, framing, retries, mirrors and upgrades.

use std::convert::Infallible;
use std::sync::Arc;

use http::{HeaderMap, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use l7_proxy::body::{self, AnyBody};
use proto::waypoint::Protocol;
use proto::waypoint::http_filter::Kind;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

use super::*;
use crate::clients::{http2_client, http2_server, read_until, request};
use crate::cross_namespace::routed;
use crate::harness::{http_server, read_response, with_timeout};
use crate::retries::open_body;
use crate::rules::destination;
use crate::websocket::{self, UPGRADE_REQUEST, UPGRADE_RESPONSE};

/// Echoes a request's body and trailers as they arrive.
async fn streaming_echo() -> (TestEnv, SocketAddr) {
    let app = http2_server(|request| async { Response::new(body::streamed(request.into_body())) });
    setup_with(app.await, Protocol::Http2).await
}

/// Responds with a request's whole body, and passes it to `seen` if it was complete.
async fn collecting_echo(seen: mpsc::UnboundedSender<Bytes>) -> SocketAddr {
    http_server(move |request| {
        let seen = seen.clone();
        async move {
            let body = request.collect().await.map(|body| body.to_bytes());
            let body = body.inspect(|body| drop(seen.send(body.clone())));
            Response::new(Full::new(body.unwrap_or_default()))
        }
    })
    .await
}

fn post(action: &str, body: impl Into<Bytes>) -> Request<Full<Bytes>> {
    let request = Request::post("/").header("host", "app.shop");
    with_action(request.body(Full::new(body.into())).unwrap(), action)
}

fn frames<const N: usize>(frames: [Frame<Bytes>; N]) -> AnyBody {
    let frames = frames.map(Ok::<_, Infallible>);
    body::streamed(StreamBody::new(futures_util::stream::iter(frames)))
}

#[tokio::test]
async fn data_is_edited_and_forwarded_before_the_body_ends() {
    let (env, vip) = streaming_echo().await;
    let (send, body) = open_body();
    let mut client = http2_client(&env, vip).await;
    let sending = client.send_request(with_action(request("/", body), "stream"));
    let mut response = with_timeout(sending).await.unwrap();
    for (sent, expected) in [("one", "ONE"), ("two", "TWO")] {
        send(sent);
        let frame = with_timeout(response.frame()).await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), expected);
    }
    drop(send);
    assert_eq!(read_response(response).await.body, "");
}

#[tokio::test]
async fn trailers_follow_a_body_of_declared_length() {
    let (env, vip) = streaming_echo().await;
    let trailers = HeaderMap::from_iter([("x-sum".parse().unwrap(), 4.into())]);
    let body = frames([Frame::data("abc".into()), Frame::trailers(trailers)]);
    let mut request = with_action(request("/", body), "trailers");
    request.headers_mut().insert("content-length", 3.into());
    let mut client = http2_client(&env, vip).await;
    let response = read_response(with_timeout(client.send_request(request)).await.unwrap()).await;
    let trailers = response.trailers.unwrap();
    let found = ["x-sum", "x-count", "x-plugins"].map(|name| &trailers[name]);
    assert_eq!(found, ["40", "1", "a"]);
    assert_eq!(response.body, "abc");
}

#[tokio::test]
async fn a_pause_buffers_the_body_up_to_the_limit() {
    let (seen, mut bodies) = mpsc::unbounded_channel();
    let (env, vip) = setup_with(collecting_echo(seen).await, Protocol::Http1).await;
    serve(
        &env,
        &with_plugins("app", vec![reference("a"), load(&env, "b")]),
    );
    let response = env.send(vip, post("body", "abc")).await;
    assert_eq!(response.body, "<<ABC>> (7 bytes) (17 bytes)");
    assert_eq!(bodies.recv().await.unwrap(), "<<ABC>>");

    let response = env.send(vip, post("reply-to-body", "abc")).await;
    assert_eq!((response.status, seen_by(&response)), (418, vec!["b", "a"]));

    let mut client = http2_client(&env, vip).await;
    let large = body::text(vec![b'x'; BUFFER_BYTES + 1]);
    let sending = client.send_request(with_action(request("/", large), "body"));
    let response = read_response(with_timeout(sending).await.unwrap()).await;
    assert_eq!(response.status, 413);
    let metric = ["culvert_wasm_failed_streams_total", "buffer_limit", "} 1"];
    env.wait_for_metric(&metric).await;

    // Without a pause there is no limit. The application saw neither of the rejected bodies.
    let response = env.send(vip, post("", vec![b'x'; 8 * BUFFER_BYTES])).await;
    assert_eq!(
        response.header("content-length"),
        (8 * BUFFER_BYTES).to_string()
    );
    assert_eq!(bodies.recv().await.unwrap().len(), 8 * BUFFER_BYTES);
    assert_eq!(env.send(vip, post("tick-body", "late")).await.body, "late");
}

#[tokio::test]
async fn a_plugin_still_guards_a_body_that_outlasts_the_response() {
    let (seen, mut bodies) = mpsc::unbounded_channel();
    let app = http2_server(move |request| {
        let seen = seen.clone();
        tokio::spawn(async move { seen.send(request.collect().await.is_ok()) });
        async { Response::new(body::empty()) }
    });
    let (env, vip) = setup_with(app.await, Protocol::Http2).await;
    // This one reads no body, so its context ends with the response.
    let headers_only = failures::load_wat(&env, "(i32.const 0)", Limits::default());
    let mut service = with_plugins("app", vec![headers_only, reference("a")]);
    service.ports[0].set_protocol(Protocol::Http2);
    serve(&env, &service);
    let (send, body) = open_body();
    send("forbidden");
    let mut client = http2_client(&env, vip).await;
    let sending = client.send_request(with_action(request("/", body), "reply-to-body"));
    let response = with_timeout(sending).await.unwrap();
    assert_eq!(response.status(), 200);
    drop(send);
    assert_eq!(with_timeout(bodies.recv()).await, Some(false));
    assert!(last_failure(&env).1.ends_with("responded: 418"));
}

#[tokio::test]
async fn a_response_over_the_limit_is_reset() {
    let large = |_| async { Response::new(body::text(vec![b'x'; 2 * BUFFER_BYTES])) };
    let (env, vip) = setup_with(http2_server(large).await, Protocol::Http2).await;
    let mut client = http2_client(&env, vip).await;
    let sending = client.send_request(with_action(request("/", body::empty()), "body"));
    let received = with_timeout(async { sending.await?.collect().await }).await;
    assert!(received.is_err());
    let metric = ["istio_requests_total", "response_flags=\"PLUGIN_ERROR\""];
    env.wait_for_metric(&metric).await;
}

#[tokio::test]
async fn a_body_that_differs_from_its_content_length_is_not_delivered() {
    let (seen, mut bodies) = mpsc::unbounded_channel();
    let (env, vip) = setup_with(collecting_echo(seen).await, Protocol::Http1).await;
    let mut client = http2_client(&env, vip).await;
    for length in [2, 3, 7] {
        let body = frames(["abc", "def"].map(|data| Frame::data(data.into())));
        let request = with_action(request("/", body), &format!("set content-length {length}"));
        let response = with_timeout(client.send_request(request)).await.unwrap();
        assert_eq!(response.status(), 500, "{length}");
        assert!(last_failure(&env).1.contains("differs from content-length"));
    }
    for length in ["0", "+3", "3"] {
        let request = post(&format!("set content-length {length}"), "xyz");
        assert_eq!(env.send(vip, request).await.body, "xyz");
        assert_eq!(bodies.recv().await.unwrap(), "xyz");
    }
}

#[tokio::test]
async fn retries_and_mirrors_get_the_edited_body() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let app = http_server(move |request| {
        let status = [503, 200][attempts.fetch_add(1, Ordering::SeqCst)];
        async move {
            let body = Full::new(request.collect().await.unwrap().to_bytes());
            Response::builder().status(status).body(body).unwrap()
        }
    });
    let (mut env, vip) = setup_with(app.await, Protocol::Http1).await;
    let (seen, mut mirrored) = mpsc::unbounded_channel();
    env.add_service("mirror", &[collecting_echo(seen).await]);
    let mirror = Kind::Mirror(wire::Mirror {
        destination: Some(destination("mirror")),
        numerator: 1,
        denominator: 1,
    });
    let mut service = routed("shop", "app", vec![mirror]);
    service.ports[0].tables[0].http[0].rules[0].retry = Some(wire::Retry {
        attempts: 1,
        codes: vec![503],
        ..wire::Retry::default()
    });
    service.plugins = vec![reference("a")];
    serve(&env, &service);
    let response = env.send(vip, post("body", "abc")).await;
    assert_eq!((response.status, &*response.body), (200, "<ABC> (5 bytes)"));
    assert_eq!(with_timeout(mirrored.recv()).await.unwrap(), "<ABC>");
}

#[tokio::test]
async fn the_data_of_an_upgraded_connection_is_a_body() {
    let app = websocket::application(UPGRADE_RESPONSE).await;
    let (env, vip) = setup_with(app, Protocol::Http1).await;
    let mut stream = env.connect(vip).await;
    let request = UPGRADE_REQUEST.replace("host:", "x-do: stream\r\nhost:");
    stream.write_all(request.as_bytes()).await.unwrap();
    let response = read_until(&mut stream, "hello").await;
    for part in ["HTTP/1.1 101", "upgrade: websocket", "x-plugins: a"] {
        assert!(response.contains(part), "{response}");
    }
    stream.write_all(b"ping\n").await.unwrap();
    assert_eq!(read_until(&mut stream, "\n").await, "PING\n");
}
