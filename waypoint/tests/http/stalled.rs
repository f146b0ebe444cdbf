// SPDX-License-Identifier: Apache-2.0
//! Scenarios with an endpoint that never responds. The tests and the timing benchmarks share them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use proto::waypoint::http_filter::Kind;
use proto::waypoint::{Mirror, Protocol, Timeouts};
use tokio::sync::mpsc;

use crate::harness::{self, TestEnv, http_server, with_timeout};
use crate::rules::{backend_ref, destination, filter, rule};

/// Starts an application that never responds. The receiver yields the length of each request body that it has read.
pub(crate) async fn application() -> (SocketAddr, mpsc::UnboundedReceiver<usize>) {
    let (sender, lengths) = mpsc::unbounded_channel();
    let address = http_server(move |request: Request<Incoming>| {
        let sender = sender.clone();
        async move {
            if let Ok(body) = request.into_body().collect().await {
                // Not every caller keeps the receiver.
                let _ = sender.send(body.to_bytes().len());
            }
            std::future::pending().await
        }
    });
    (address.await, lengths)
}

/// Mirrors a request to such an application. Returns the time until the response, and from then until the copy arrived.
pub(crate) async fn mirrored_request() -> (Duration, Duration) {
    let mut env = TestEnv::new().await;
    let (copy, mut lengths) = application().await;
    let front = env.add_service("front", &[harness::application("front").await]);
    env.add_service("copy", &[copy]);
    let mut mirrored = rule(vec![backend_ref("front", 1)]);
    mirrored.filters = vec![filter(Kind::Mirror(Mirror {
        destination: Some(destination("copy")),
        numerator: 100,
        denominator: 100,
    }))];
    env.serve("front", Protocol::Http1, vec![mirrored]);
    let request = Request::post("/")
        .header("host", "app.shop")
        .body(Full::from("12345"))
        .unwrap();
    let start = Instant::now();
    assert_eq!(env.send(front, request).await.echoed()["bytes"], 5);
    let responded = Instant::now();
    assert_eq!(with_timeout(lengths.recv()).await, Some(5));
    (responded - start, responded.elapsed())
}

/// `limit` as the timeout of the whole request, and as that of one attempt.
pub(crate) fn timeouts(limit: Duration) -> [Timeouts; 2] {
    let limit = Some(limit.try_into().unwrap());
    [(limit, None), (None, limit)].map(|(request, backend_request)| Timeouts {
        request,
        backend_request,
        ..Timeouts::default()
    })
}

/// Sends a request to such an application. Returns the time until the waypoint's 504.
pub(crate) async fn timed_out_request(timeouts: Timeouts) -> Duration {
    let mut env = TestEnv::new().await;
    let front = env.add_service("front", &[application().await.0]);
    let mut limited = rule(vec![backend_ref("front", 1)]);
    limited.timeouts = Some(timeouts);
    env.serve("front", Protocol::Http1, vec![limited]);
    let start = Instant::now();
    let response = env.get(front, "/").await;
    assert_eq!(response.status, 504, "{timeouts:?}");
    assert_eq!(
        response.body, "UT: upstream request timeout\n",
        "{timeouts:?}"
    );
    start.elapsed()
}
