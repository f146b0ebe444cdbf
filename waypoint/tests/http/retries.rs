// SPDX-License-Identifier: Apache-2.0
//! Retries of requests with a body, and a VirtualService's timeouts on streams.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use l7_proxy::body;
use l7_proxy::body::AnyBody;
use l7_rules::route;
use mesh::NamespacedHostname;
use proto::waypoint::http_backend::Target;
use proto::waypoint::{self as wire, HttpRule, Protocol, Retry, Timeouts};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::clients::{http2_client, http2_server, request};
use crate::harness::{TestEnv, host, read_response, with_timeout};
use crate::rules::{backend_ref, destination};

async fn routed(app: SocketAddr, mut rule: HttpRule) -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let address = env.add_service("app", &[app]);
    let (mut backend, mut destination) = (backend_ref("app", 1), destination("app"));
    destination.protocol = Protocol::Grpc.into();
    backend.target = Some(Target::Destination(destination));
    rule.backends = vec![backend];
    env.serve("app", Protocol::Grpc, vec![rule]);
    (env, address)
}

/// A body that ends when the function is dropped.
pub(crate) fn open_body() -> (impl Fn(&'static str), AnyBody) {
    let (sender, frames) = mpsc::unbounded_channel::<Result<_, Infallible>>();
    let send = move |text| sender.send(Ok(Frame::data(Bytes::from(text)))).unwrap();
    (
        send,
        body::streamed(StreamBody::new(UnboundedReceiverStream::new(frames))),
    )
}

/// Fails every other call with UNAVAILABLE, after reading all of `/unary` or the first frame of a stream. Echoes the rest.
async fn flaky() -> (TestEnv, SocketAddr) {
    let calls = Arc::new(AtomicUsize::new(0));
    let app = http2_server(move |mut request| {
        let fails = calls.fetch_add(1, Ordering::SeqCst).is_multiple_of(2);
        async move {
            if !fails {
                return Response::new(body::streamed(request.into_body()));
            }
            while request.frame().await.is_some() && request.uri().path() == "/unary" {}
            let response = Response::builder().header("grpc-status", 14);
            response.body(body::empty()).unwrap()
        }
    });
    let retry = Some(Retry {
        attempts: 1,
        grpc_codes: vec![14],
        ..Retry::default()
    });
    routed(
        app.await,
        HttpRule {
            retry,
            ..HttpRule::default()
        },
    )
    .await
}

#[tokio::test]
async fn a_body_is_replayed_up_to_the_buffer_limit() {
    let (env, vip) = flaky().await;
    let mut client = http2_client(&env, vip).await;
    for (size, expected) in [(3, (3, "")), (65536, (65536, "")), (65537, (0, "14"))] {
        let request = request("/unary", body::text(vec![b'x'; size]));
        let response =
            read_response(with_timeout(client.send_request(request)).await.unwrap()).await;
        assert_eq!(
            (response.body.len(), response.header("grpc-status")),
            expected
        );
    }
}

#[tokio::test]
async fn without_a_route_the_default_policy_of_the_service_applies() {
    let (env, vip) = flaky().await;
    let service = route::Service::compile(&wire::Service {
        namespace: "shop".into(),
        hostname: host("app").to_string(),
        ports: vec![wire::Port {
            number: 80,
            protocol: Protocol::Grpc.into(),
            ..wire::Port::default()
        }],
        default_retry: Some(Retry {
            attempts: 1,
            grpc_codes: vec![14],
            ..Retry::default()
        }),
        ..wire::Service::default()
    });
    let key = NamespacedHostname::new("shop", host("app"));
    env.state
        .update_served(vec![(key, Ok(service.unwrap()))], &[]);
    let mut client = http2_client(&env, vip).await;
    let response = with_timeout(client.send_request(request("/unary", body::text("again")))).await;
    assert_eq!(read_response(response.unwrap()).await.body, "again");
}

#[tokio::test]
async fn a_stream_continues_after_a_retry() {
    let (env, vip) = flaky().await;
    let (send, body) = open_body();
    send("before ");
    let mut client = http2_client(&env, vip).await;
    let response = with_timeout(client.send_request(request("/stream", body))).await;
    send("after");
    drop(send);
    assert_eq!(read_response(response.unwrap()).await.body, "before after");
}

const TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test]
async fn the_timeouts_of_a_virtual_service_start_when_the_request_has_ended() {
    let limit = Some(TIMEOUT.try_into().unwrap());
    for (overall, attempt) in [(limit, None), (None, limit)] {
        let app = http2_server(|mut request| async move {
            while request.frame().await.is_some() {}
            std::future::pending().await
        });
        let timeouts = Some(Timeouts {
            request: overall,
            backend_request: attempt,
            spare_streams: true,
            until_headers: false,
        });
        let (env, vip) = routed(
            app.await,
            HttpRule {
                timeouts,
                ..HttpRule::default()
            },
        )
        .await;
        let (send, body) = open_body();
        let mut client = http2_client(&env, vip).await;
        let mut response = Box::pin(client.send_request(request("/", body)));
        assert!(
            tokio::time::timeout(2 * TIMEOUT, &mut response)
                .await
                .is_err()
        );
        drop(send);
        assert_eq!(with_timeout(response).await.unwrap().status(), 504);
    }
}
