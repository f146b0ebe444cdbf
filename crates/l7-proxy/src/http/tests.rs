// SPDX-License-Identifier: Apache-2.0

use http::{Request, Response};
use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};
use tokio::sync::watch;
use tokio::time::timeout;

use super::*;
use crate::body;
use crate::request::response_body::ResponseBody;

/// A client connected to a hyper server that responds while `may_respond` is true.
struct Fixture {
    client: DuplexStream,
    may_respond: watch::Sender<bool>,
    server_task: tokio::task::JoinHandle<Option<(Bytes, DuplexStream)>>,
}

fn setup() -> Fixture {
    let (client, server) = duplex(64 << 10);
    let (may_respond, allowed) = watch::channel(true);
    let (state, slot) = (Arc::<Http1State>::default(), ReturnSlot::default());
    let inspector = Some(Http1Inspector::new(&state, 60 << 10));
    let io = TokioIo::new(RewindStream::new(
        Bytes::new(),
        server,
        inspector,
        Arc::clone(&slot),
    ));
    let service_state = Arc::clone(&state);
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        service_state.pop_result().unwrap();
        let (in_flight, mut allowed) = (service_state.begin_request(), allowed.clone());
        async move {
            assert!(body::discard(Incoming::Left(request.into_body())).await);
            let _ = allowed.wait_for(|allowed| *allowed).await;
            let body = ResponseBody::detached(body::text("hi"));
            Ok::<_, Infallible>(Response::new(TrackedBody {
                body,
                _in_flight: in_flight,
            }))
        }
    });
    let server_task = tokio::spawn(async move {
        let connection = http1::Builder::new().serve_connection(io, service);
        let is_idle = {
            let mut connection = pin!(connection);
            drive_until_idle(connection.as_mut(), &state, PARK_TIMEOUT)
                .await
                .is_none()
        };
        assert!(is_idle, "the connection ended");
        slot.lock().take()
    });
    Fixture {
        client,
        may_respond,
        server_task,
    }
}

const REQUEST: &[u8] = b"POST / HTTP/1.1\r\nhost: app\r\ncontent-length: 3\r\n\r\nabc";

impl Fixture {
    async fn send(&mut self, bytes: &[u8]) {
        self.client.write_all(bytes).await.unwrap();
    }

    async fn read_response(&mut self) {
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\nhi") {
            assert!(self.client.read_buf(&mut response).await.unwrap() > 0);
        }
    }

    async fn gets_parked(&mut self) -> bool {
        timeout(10 * PARK_TIMEOUT, &mut self.server_task)
            .await
            .is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_parked_after_the_timeout() {
    let mut fixture = setup();
    for _ in 0..5 {
        fixture.send(REQUEST).await;
        fixture.read_response().await;
        let waited = timeout(PARK_TIMEOUT * 9 / 10, &mut fixture.server_task).await;
        assert!(waited.is_err(), "the connection is in use");
    }
    let (prefix, mut server) = fixture
        .server_task
        .await
        .unwrap()
        .expect("the stream is returned");
    assert!(prefix.is_empty());
    // The returned stream is intact: new bytes arrive unchanged.
    fixture.client.write_all(REQUEST).await.unwrap();
    let mut received = vec![0; REQUEST.len()];
    server.read_exact(&mut received).await.unwrap();
    assert_eq!(received, REQUEST);
}

#[tokio::test(start_paused = true)]
async fn a_connection_with_a_partial_request_or_pending_response_is_not_parked() {
    for sent in [1, 40, REQUEST.len() - 1] {
        let mut fixture = setup();
        fixture.send(REQUEST).await;
        fixture.read_response().await;
        fixture.send(&REQUEST[..sent]).await;
        assert!(!fixture.gets_parked().await, "{sent} bytes of a request");
        fixture.send(&REQUEST[sent..]).await;
        fixture.read_response().await;
        assert!(fixture.gets_parked().await);
    }
    let mut fixture = setup();
    fixture.may_respond.send_replace(false);
    fixture.send(REQUEST).await;
    assert!(!fixture.gets_parked().await, "a response is pending");
    fixture.may_respond.send_replace(true);
    fixture.read_response().await;
    assert!(fixture.gets_parked().await);
}

#[tokio::test(start_paused = true)]
async fn a_connection_with_unflushed_output_is_not_parked() {
    let (client, server) = duplex(16);
    let state = Arc::<Http1State>::default();
    let inspector = Some(Http1Inspector::new(&state, 60 << 10));
    let mut io = RewindStream::new(Bytes::new(), server, inspector, ReturnSlot::default());
    assert_eq!(state.idle_count(), Some(0));
    let write = timeout(PARK_TIMEOUT, io.write_all(&[0; 17]));
    assert!(write.await.is_err() && state.idle_count().is_none());
    drop(client);
}
