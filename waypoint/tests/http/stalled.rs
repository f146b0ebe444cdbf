// SPDX-License-Identifier: Apache-2.0
//! Scenarios with an endpoint that never answers. The tests and the timing benchmarks share them.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use proto::waypoint::http_filter::Kind;
use proto::waypoint::{Mirror, Protocol, Timeouts};
use tokio::sync::mpsc;

use crate::harness::{self, World, soon, speaking};
use crate::rules::{destination, filter, rule, to};

/// An application that never answers, and the length of each request body that it has read.
pub(crate) async fn application() -> (SocketAddr, mpsc::UnboundedReceiver<usize>) {
    let (sender, lengths) = mpsc::unbounded_channel();
    let address = speaking(move |request: Request<Incoming>| {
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
    let mut world = World::new().await;
    let (copy, mut lengths) = application().await;
    let front = world.service("front", &[harness::application("front").await]);
    world.service("copy", &[copy]);
    let mut mirrored = rule(vec![to("front", 1)]);
    mirrored.filters = vec![filter(Kind::Mirror(Mirror {
        destination: Some(destination("copy")),
        numerator: 100,
        denominator: 100,
    }))];
    world.serve("front", Protocol::Http1, vec![mirrored]);
    let request = Request::post("/")
        .header("host", "app.shop")
        .body(Full::from("12345"))
        .unwrap();
    let start = Instant::now();
    assert_eq!(world.ask(front, request).await.seen()["bytes"], 5);
    let answered = Instant::now();
    assert_eq!(soon(lengths.recv()).await, Some(5));
    (answered - start, answered.elapsed())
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
    let mut world = World::new().await;
    let front = world.service("front", &[application().await.0]);
    let mut limited = rule(vec![to("front", 1)]);
    limited.timeouts = Some(timeouts);
    world.serve("front", Protocol::Http1, vec![limited]);
    let start = Instant::now();
    let answer = world.get(front, "/").await;
    assert_eq!(answer.status, 504, "{timeouts:?}");
    assert_eq!(
        answer.body, "UT: upstream request timeout\n",
        "{timeouts:?}"
    );
    start.elapsed()
}
