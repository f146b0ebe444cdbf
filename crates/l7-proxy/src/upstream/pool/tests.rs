// SPDX-License-Identifier: Apache-2.0

use std::future::ready;

use http::Request;
use l7_rules::traffic::ConnectionSettings;
use l7_rules::traffic::circuit_breaker::{BreakerLimits, BreakerResource};
use mesh::Workload;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::body;
use crate::endpoints::BreakerPermit;
use crate::upstream::UpstreamStream;

/// A local HTTP endpoint and a pool of connections to it.
struct Fixture {
    pool: HttpPool,
    endpoint: ResolvedEndpoint,
    dest_state: Arc<DestinationState>,
    settings: ConnectionSettings,
    /// Until this is dropped, the paused clock stands still during I/O, so that no tick lets the pool grow.
    clock_hold: Option<std::sync::mpsc::Sender<()>>,
}

type GrantReceiver = oneshot::Receiver<Grant>;

async fn fixture(max_idle: usize) -> Fixture {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut head = [0; 4096];
                while matches!(socket.read(&mut head).await, Ok(1..)) {
                    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";
                    socket.write_all(response).await.unwrap();
                }
            });
        }
    });
    let identity = "spiffe://cluster.local/ns/shop/sa/app".parse().unwrap();
    // A paused clock does not advance by itself while a blocking task runs.
    let (clock_hold, released) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || released.recv());
    Fixture {
        clock_hold: Some(clock_hold),
        pool: HttpPool::new(max_idle, HeaderLimits::default()),
        endpoint: ResolvedEndpoint {
            proxy_header: None,
            workload: Arc::new(Workload::new("app", "shop", identity)),
            port: address.port(),
            address,
            transport: UpstreamTransport::Plain,
            tls: None,
        },
        dest_state: Arc::default(),
        settings: ConnectionSettings::default(),
    }
}

impl Fixture {
    fn checkout_with_limit(&self, max: usize) -> Result<Checkout, Failure> {
        let bounds = (max, Duration::from_secs(5));
        self.pool
            .checkout(&self.dest_state, &self.endpoint, HttpVersion::Http1, bounds)
    }

    fn checkout(&self) -> Checkout {
        let checkout = self.checkout_with_limit(200);
        checkout.expect("below the request limit")
    }

    /// Checks out `count` requests at once. Returns the connect permits and the queued requests.
    fn burst(&self, count: usize) -> (Vec<ConnectPermit>, Vec<GrantReceiver>) {
        let (mut permits, mut queued) = (Vec::new(), Vec::new());
        for _ in 0..count {
            match self.checkout() {
                Checkout::Connect(permit) => permits.push(permit),
                Checkout::Wait(granted) => queued.push(granted),
                Checkout::Ready(_) => panic!("there is no connection yet"),
            }
        }
        (permits, queued)
    }

    async fn connect(&self, permit: ConnectPermit) -> Lease {
        let stream = TcpStream::connect(self.endpoint.address).await.unwrap();
        let connecting = ready(Ok(UpstreamStream::Plain(stream).into()));
        let result = permit.connect(connecting, self.accounting()).await;
        // Let the connection's task become ready for a request.
        tokio::task::yield_now().await;
        result.expect("HTTP handshake succeeds")
    }

    async fn fail(&self, permit: ConnectPermit) {
        let failure = Failure::ConnectTimeout {
            to: self.endpoint.address,
            limit: Duration::from_secs(1),
        };
        let result = permit.connect(ready(Err(failure)), self.accounting()).await;
        assert!(result.is_err());
    }

    fn accounting(&self) -> (Arc<DestinationState>, ConnectionSettings, BreakerPermit) {
        let permit = self
            .dest_state
            .acquire(BreakerResource::Connection, &BreakerLimits::default());
        let permit = permit.expect("there is no limit");
        (Arc::clone(&self.dest_state), self.settings, permit)
    }

    /// Checks out `count` requests and returns how many get a connection immediately.
    fn count_ready(&self, count: usize) -> usize {
        let checkouts: Vec<_> = (0..count).map(|_| self.checkout()).collect();
        let is_ready = |checkout: &&Checkout| matches!(checkout, Checkout::Ready(_));
        checkouts.iter().filter(is_ready).count()
    }
}

/// Completes one request and releases the lease.
async fn complete_request(mut lease: Lease) {
    let request = Request::get("/").header("host", "app");
    let sent = lease.send(request.body(body::empty()).unwrap()).await;
    let response = sent
        .map_err(|failure| failure.error)
        .expect("the endpoint responds");
    assert!(body::discard(response.into_body()).await);
    lease.release();
}

#[tokio::test(start_paused = true)]
async fn waiters_get_permits_and_connections_in_fifo_order() {
    let fixture = fixture(100).await;
    let (mut permits, mut queued) = fixture.burst(20);
    assert_eq!((permits.len(), queued.len()), (16, 4));
    // A completed connect frees a permit.
    let first = fixture.connect(permits.pop().unwrap()).await;
    let granted = queued[0].try_recv();
    assert!(matches!(granted, Ok(Grant::Permit(_))));
    assert!(queued[1].try_recv().is_err());
    // After the response, the connection goes to the next waiter.
    assert!(!first.reused);
    complete_request(first).await;
    let Ok(Grant::Lease(second)) = queued[1].try_recv() else {
        panic!("a released connection should go to the next waiter");
    };
    assert!(second.reused && queued[2].try_recv().is_err());
    // A new request queues behind the others.
    let Checkout::Wait(mut last) = fixture.checkout() else {
        panic!("a new request should queue behind the waiters");
    };
    complete_request(second).await;
    assert!(matches!(queued[2].try_recv(), Ok(Grant::Lease(_))));
    assert!(last.try_recv().is_err());
}

#[test]
fn concurrent_connect_limit_grows_with_open_connections() {
    for (version, open, expected) in [
        (HttpVersion::Http1, 0, 16),
        (HttpVersion::Http1, 512, 16),
        (HttpVersion::Http1, 1024, 32),
        (HttpVersion::Http2, 0, 2),
        (HttpVersion::Http2, 100, 3),
    ] {
        let allowed = entry::max_concurrent_connects(version, open);
        assert_eq!(allowed, expected, "{version:?}, {open}");
    }
}

#[tokio::test(start_paused = true)]
async fn services_with_the_same_endpoint_do_not_share_connections() {
    let mut fixture = fixture(100).await;
    let (mut permits, _) = fixture.burst(1);
    drop(fixture.connect(permits.remove(0)).await);
    assert_eq!(fixture.count_ready(1), 1);

    fixture.dest_state = Arc::default();
    assert_eq!(fixture.count_ready(1), 0);
}

#[tokio::test(start_paused = true)]
async fn connect_failure_fails_all_waiters_if_no_connection_is_open() {
    let fixture = fixture(100).await;
    let (mut permits, mut queued) = fixture.burst(18);
    let open = fixture.connect(permits.pop().unwrap()).await;
    // While one connection is open, waiters do not fail.
    fixture.fail(permits.pop().unwrap()).await;
    assert!(matches!(queued[0].try_recv(), Ok(Grant::Permit(_))));
    assert!(matches!(queued[1].try_recv(), Ok(Grant::Permit(_))));
    drop((permits, open));
    fixture.pool.close_idle(&fixture.dest_state);
    let (mut permits, mut queued) = fixture.burst(18);
    fixture.fail(permits.pop().unwrap()).await;
    for queued in &mut queued {
        assert!(matches!(queued.try_recv(), Ok(Grant::Failed(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn unused_permit_or_lease_goes_to_the_next_request() {
    let fixture = fixture(100).await;
    let (mut permits, mut queued) = fixture.burst(18);
    drop(queued.remove(0));
    drop(permits.pop());
    let Ok(Grant::Permit(permit)) = queued[0].try_recv() else {
        panic!("an unused permit should go to the next waiter");
    };
    let lease = fixture.connect(permit).await;
    drop(permits);
    // Nothing was sent on it.
    drop(lease);
    assert_eq!(fixture.count_ready(2), 1);
    let Checkout::Ready(mut lease) = fixture.checkout() else {
        panic!("the connection should still be pooled");
    };
    // A request was sent, but its response was not read.
    let request = Request::get("/").header("host", "app");
    let sent = lease.send(request.body(body::empty()).unwrap()).await;
    assert!(sent.is_ok());
    drop(lease);
    assert_eq!(fixture.count_ready(1), 0);
}

#[tokio::test(start_paused = true)]
async fn request_limit_is_enforced_and_ignores_cancelled_waiters() {
    let fixture = fixture(100).await;
    let (_permits, mut queued) = fixture.burst(50);
    let more = || fixture.checkout_with_limit(50);
    assert!(matches!(more(), Err(Failure::EndpointOverflow(50))));
    queued.pop();
    assert!(matches!(more(), Ok(Checkout::Wait(_))));
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_bounded_and_the_oldest_are_closed() {
    let fixture = fixture(4).await;
    let mut leases = Vec::new();
    for permit in fixture.burst(5).0 {
        leases.push(fixture.connect(permit).await);
    }
    for lease in leases {
        complete_request(lease).await;
    }
    // Two of the four were closed to fit the fifth.
    assert_eq!(fixture.count_ready(5), 3);
    fixture.pool.close_idle(&fixture.dest_state);
    assert_eq!(fixture.count_ready(1), 0);
    fixture.pool.expire();
    assert!(fixture.pool.0.lock().entries.is_empty());
}

/// Checks out 80 requests, and connects while the pool allows it. Returns the leases and the queued requests.
async fn reach_initial_limit(fixture: &Fixture) -> (Vec<Lease>, Vec<GrantReceiver>) {
    let (mut permits, mut queued) = fixture.burst(80);
    let mut leases = Vec::new();
    let granted =
        |queued: &mut Vec<GrantReceiver>| match queued.first_mut().map(GrantReceiver::try_recv) {
            Some(Ok(Grant::Permit(permit))) => Some((permit, queued.remove(0))),
            _ => None,
        };
    while let Some(permit) = permits.pop() {
        leases.push(fixture.connect(permit).await);
        permits.extend(granted(&mut queued).map(|(permit, _)| permit));
    }
    assert_eq!((leases.len(), queued.len()), (64, 16));
    (leases, queued)
}

#[tokio::test(start_paused = true)]
async fn burst_exceeds_the_initial_limit_only_after_a_growth_tick() {
    let mut fixture = fixture(200).await;
    let (_leases, mut queued) = reach_initial_limit(&fixture).await;
    drop(fixture.clock_hold.take());
    // No responses arrive, so the limit grows without probing.
    let first = queued.remove(0).await;
    assert!(matches!(first, Ok(Grant::Permit(_))));
}

#[tokio::test(start_paused = true)]
async fn cancelled_leases_do_not_count_as_responses() {
    let mut fixture = fixture(200).await;
    let (mut leases, mut queued) = reach_initial_limit(&fixture).await;
    // As many responses in one tick would mean a fast endpoint, whose limit grows only after probing.
    let mut grant = leases.pop().map(Grant::Lease);
    for mut waiter in queued.drain(..15) {
        drop(grant);
        grant = Some(waiter.try_recv().unwrap());
    }
    let start = tokio::time::Instant::now();
    drop(fixture.clock_hold.take());
    assert!(matches!(queued.remove(0).await, Ok(Grant::Permit(_))));
    assert!(start.elapsed() < 2 * growth::TICK_INTERVAL);
}

#[tokio::test(start_paused = true)]
async fn unused_leases_do_not_count_toward_the_requests_per_connection() {
    for version in [HttpVersion::Http1, HttpVersion::Http2] {
        let mut fixture = fixture(100).await;
        fixture.settings.max_requests = Some(1);
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        fixture.endpoint.address = silent.local_addr().unwrap();
        let bounds = (1, Duration::from_secs(5));
        let checkout = || {
            fixture
                .pool
                .checkout(&fixture.dest_state, &fixture.endpoint, version, bounds)
        };
        let Ok(Checkout::Connect(permit)) = checkout() else {
            panic!("there is no connection yet");
        };
        drop(fixture.connect(permit).await);
        drop(checkout());
        let Ok(Checkout::Ready(lease)) = checkout() else {
            panic!("the {version:?} connection has served no request");
        };
        lease.release();
        assert!(
            matches!(checkout(), Ok(Checkout::Connect(_))),
            "{version:?}"
        );
    }
}
