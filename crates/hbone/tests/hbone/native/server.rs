// SPDX-License-Identifier: Apache-2.0
//! The tunnel server as seen by a client: identities, responses, timeouts, drain and abort.

use std::sync::Arc;
use std::time::Duration;

use super::common::{
    Mesh, ServerSide, advance, config, echo, id, key, listen, raw, reserve_port, soon, until,
};
use hbone::wire::{Baggage, ConnectRequest, Forwarded, TraceParent, WorkloadKind};
use hbone::{Config, OpenError, Pool, RelayEnd, ServeError, TunnelFault};
use identity::FixedCertificates;
use identity::testing::TestCa;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

fn config_with(change: impl FnOnce(&mut Config)) -> Config {
    let mut settings = config();
    change(&mut settings);
    settings
}

const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Asserts that the server's tunnel closed cleanly.
async fn assert_clean_close(mesh: &mut Mesh) {
    let ended = soon(mesh.server.ended.recv()).await.unwrap();
    assert!(ended.is_ok(), "{ended:?}");
}

#[tokio::test]
async fn server_first_protocols_work() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    server.write_all(b"220 ready").await.unwrap();
    let mut received = [0; 9];
    soon(client.read_exact(&mut received)).await.unwrap();
    assert_eq!(&received, b"220 ready");
}

#[tokio::test]
async fn headers_arrive_and_the_response_describes_the_destination() {
    let mut mesh = Mesh::new().await;
    let request = ConnectRequest {
        payload: hbone::wire::Payload::Tcp,
        caller_address: None,
        checks: None,
        authority: echo().await.into(),
        baggage: Some(Baggage {
            namespace: Some("test".into()),
            workload: Some((WorkloadKind::Deployment, "client".into())),
            ..Baggage::default()
        }),
        forwarded: Some(Forwarded {
            source: Some("10.0.0.1:80".parse().unwrap()),
            host: Some("server.test.svc".into()),
        }),
        traceparent: Some(TraceParent::new(1, 2)),
        network: Some("other".into()),
        caller: Some(id("caller")),
        enforced: Some(7),
        gateway: None,
    };
    let opened = mesh.pool.open(&mesh.key, &mesh.dial, request.clone());
    let (_stream, info) = soon(opened).await.unwrap();
    assert_eq!(soon(mesh.server.requests.recv()).await, Some(request));
    assert_eq!(info.peer, id("server"));
    assert!(!info.reused);
    assert_eq!(
        info.baggage.unwrap().service.as_deref(),
        Some("destination")
    );
}

#[tokio::test]
async fn rejections_report_their_status_and_keep_the_tunnel_open() {
    let mesh = Mesh::new().await;
    for (target, expected) in [
        ("reject:401", 401),
        ("reject:503", 503),
        ("unknown-host:80", 400),
        ("drop:80", 503),
    ] {
        match soon(mesh.open(target)).await {
            Err(OpenError::Rejected { status, .. }) => assert_eq!(status, expected, "{target}"),
            other => panic!("{target}: {other:?}"),
        }
    }
    match soon(mesh.open("panic:80")).await {
        Err(OpenError::Rejected { status: 503, .. } | OpenError::Tunnel { .. }) => {}
        other => panic!("{other:?}"),
    }
    assert!(soon(mesh.open(echo().await)).await.is_ok());
    assert_eq!(mesh.dial.count(), 1);
    assert_eq!(mesh.pool.streams(), 0);
}

#[tokio::test]
async fn malformed_requests_get_400_are_reported_and_keep_the_tunnel_open() {
    let mut mesh = Mesh::new().await;
    let certificate = mesh.ca.issue(&id("client"));
    let builder = h2::client::Builder::new();
    let mut send = raw::connect(mesh.server.address, &certificate, &builder).await;
    let get = http::Request::get("https://example.com/").body(()).unwrap();
    for request in [get, raw::request("no-port"), raw::request("10.0.0.1:0")] {
        let (response, _body) = send.send_request(request, false).unwrap();
        assert_eq!(soon(response).await.unwrap().status(), 400);
    }
    for prefix in ["method is GET", "authority", "authority"] {
        let (peer, error) = soon(mesh.server.malformed.recv()).await.unwrap();
        assert_eq!(peer, id("client"));
        assert!(error.starts_with(prefix), "{error}");
    }
    let (response, _body) = send
        .send_request(raw::request("reject:401"), false)
        .unwrap();
    assert_eq!(soon(response).await.unwrap().status(), 401);
}

#[tokio::test]
async fn a_server_with_the_wrong_identity_is_rejected() {
    let mesh = Mesh::new().await;
    let mut key = mesh.key.clone();
    key.destination = Arc::new([id("somebody"), id("else")]);
    let request = ConnectRequest::new("10.0.0.1:80".parse().unwrap());
    match soon(mesh.pool.open(&key, &mesh.dial, request)).await {
        Err(error @ OpenError::PeerIdentity { .. }) => {
            assert!(error.to_string().contains("sa/server"), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn one_of_several_accepted_identities_is_enough() {
    let mesh = Mesh::new().await;
    let mut key = mesh.key.clone();
    key.destination = Arc::new([id("somebody"), id("server")]);
    let request = ConnectRequest::new(echo().await.into());
    assert!(
        soon(mesh.pool.open(&key, &mesh.dial, request))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn a_client_of_another_trust_domain_or_root_is_rejected() {
    let mut mesh = Mesh::new().await;
    let foreign = "spiffe://other.domain/ns/test/sa/client".parse().unwrap();
    let untrusted_ca = TestCa::new("another root").also_trusting(&mesh.ca);
    for certificate in [mesh.ca.issue(&foreign), untrusted_ca.issue(&id("client"))] {
        let mut key = mesh.key.clone();
        key.source = certificate.identity().clone();
        let source: FixedCertificates = [certificate].into_iter().collect();
        let pool = Pool::new(config(), Arc::new(source));
        let request = ConnectRequest::new(echo().await.into());
        match soon(pool.open(&key, &mesh.dial, request)).await {
            Err(OpenError::Tunnel { .. } | OpenError::Handshake { .. }) => {}
            other => panic!("{other:?}"),
        }
        let result = soon(mesh.server.ended.recv()).await.unwrap();
        assert!(
            matches!(result, Err(ServeError::Handshake(_))),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn a_missing_certificate_error_names_the_source_identity() {
    let mesh = Mesh::new().await;
    let mut key = mesh.key.clone();
    key.source = id("nobody");
    let request = ConnectRequest::new("10.0.0.1:80".parse().unwrap());
    match soon(mesh.pool.open(&key, &mesh.dial, request)).await {
        Err(OpenError::Certificate { identity, .. }) => assert_eq!(identity, id("nobody")),
        other => panic!("{other:?}"),
    }
    assert_eq!(mesh.dial.count(), 0);
}

#[tokio::test]
async fn a_silent_client_is_dropped_after_the_handshake_timeout() {
    let mut mesh = Mesh::with(config_with(|c| c.handshake_timeout = SHORT_TIMEOUT)).await;
    let mut client = TcpStream::connect(mesh.server.address).await.unwrap();
    let result = soon(mesh.server.ended.recv()).await.unwrap();
    assert!(
        matches!(result, Err(ServeError::HandshakeTimeout(_))),
        "{result:?}"
    );
    assert_eq!(soon(client.read(&mut [0; 8])).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn the_handshake_with_a_silent_server_times_out() {
    let mut mesh = Mesh::with(config_with(|c| c.handshake_timeout = SHORT_TIMEOUT)).await;
    let (_listener, address) = listen().await;
    mesh.key = key(address);
    match soon(mesh.open("10.0.0.1:80")).await {
        Err(OpenError::HandshakeTimeout { .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_closed_port_and_a_connect_timeout_are_distinct_errors() {
    let mut mesh = Mesh::new().await;
    let (_reserved, address) = reserve_port();
    mesh.key = key(address);
    match soon(mesh.open("10.0.0.1:80")).await {
        Err(OpenError::Dial { source, .. }) => {
            assert_eq!(source.kind(), std::io::ErrorKind::ConnectionRefused);
        }
        other => panic!("{other:?}"),
    }
    let mesh = Mesh::with(config_with(|c| c.connect_timeout = SHORT_TIMEOUT)).await;
    struct HangingDialer;
    impl hbone::Dial for HangingDialer {
        fn dial(
            &self,
            _to: std::net::SocketAddr,
        ) -> hbone::BoxFuture<'static, std::io::Result<TcpStream>> {
            Box::pin(std::future::pending())
        }
    }
    let request = ConnectRequest::new("10.0.0.1:80".parse().unwrap());
    match soon(mesh.pool.open(&mesh.key, &HangingDialer, request)).await {
        Err(OpenError::DialTimeout { .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_request_without_response_times_out_and_releases_its_stream_slot() {
    let mesh = Mesh::with(config_with(|c| c.response_timeout = SHORT_TIMEOUT)).await;
    match soon(mesh.open("hang:80")).await {
        Err(OpenError::ResponseTimeout { authority, .. }) => assert_eq!(&*authority, "hang:80"),
        other => panic!("{other:?}"),
    }
    assert_eq!(mesh.pool.streams(), 0);
    until(|| mesh.pool.tunnels() == 0).await;
}

/// Points the next tunnel at a peer that responds to one CONNECT and then goes silent.
async fn black_hole(mesh: &Mesh) -> tokio::task::JoinHandle<()> {
    let (listener, address) = listen().await;
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let certificate = mesh.ca.issue(&id("server"));
    tokio::spawn(async move {
        let builder = h2::server::Builder::new();
        let mut tunnel = raw::accept(&listener, &certificate, &builder).await;
        let (_request, mut respond) = tunnel.accept().await.unwrap().unwrap();
        let _send = respond
            .send_response(http::Response::new(()), false)
            .unwrap();
        let flush = std::future::poll_fn(|cx| {
            let _ = tunnel.poll_accept(cx);
            std::task::Poll::Ready(())
        });
        flush.await;
        // From here on the tunnel is not polled, but its socket stays open.
        std::future::pending::<()>().await;
    })
}

#[tokio::test]
async fn a_silent_tunnel_takes_no_new_stream_after_ten_seconds() {
    let mesh = Mesh::new().await;
    let _peer = black_hole(&mesh).await;
    let (_client, relay) = mesh.connect("10.0.0.1:80".parse().unwrap()).await;
    for _ in 0..100 {
        advance(Duration::from_millis(100)).await;
    }
    *mesh.dial.redirect_to.lock().unwrap() = None;
    let (_, tunnel) = soon(mesh.open(echo().await)).await.unwrap();
    assert!(!tunnel.reused);
    assert!(!relay.is_finished(), "open streams wait for the peer");
}

#[tokio::test]
async fn a_callers_timeout_retires_a_silent_tunnel() {
    let mesh = Mesh::new().await;
    let _peer = black_hole(&mesh).await;
    let _open = mesh.connect("10.0.0.1:80".parse().unwrap()).await;
    let opening = tokio::time::timeout(Duration::from_millis(300), mesh.open("10.0.0.1:80"));
    assert!(opening.await.is_err());
    *mesh.dial.redirect_to.lock().unwrap() = None;
    let (_, tunnel) = soon(mesh.open(echo().await)).await.unwrap();
    assert!(!tunnel.reused);
}

#[tokio::test]
async fn a_silent_peer_fails_the_ping_timeout() {
    let mesh = Mesh::new().await;
    let server = black_hole(&mesh).await;
    let (mut client, relay) = mesh.connect("10.0.0.1:80".parse().unwrap()).await;
    // One interval with traffic from the peer, one silent interval, and the wait for the PING ACK. Each timer starts when the
    // one before it is seen to expire, so one long step could leave the whole timeout ahead.
    let (step, timeout) = (mesh.config.ping_interval, mesh.config.ping_timeout);
    for _ in 0..3 + timeout.as_secs() / step.as_secs() {
        advance(step).await;
    }
    let outcome = soon(relay).await.unwrap();
    match outcome.end {
        RelayEnd::Failed { .. } | RelayEnd::Reset { .. } => {}
        other => panic!("{other:?}"),
    }
    assert!(soon(client.read(&mut [0; 8])).await.is_err());
    assert_eq!(mesh.pool.tunnels(), 0);
    server.abort();
}

#[tokio::test]
async fn plaintext_http_is_rejected_immediately() {
    let mut mesh = Mesh::new().await;
    let mut client = TcpStream::connect(mesh.server.address).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let ended = soon(mesh.server.ended.recv()).await.unwrap();
    assert!(matches!(ended, Err(ServeError::Handshake(_))), "{ended:?}");
}

#[tokio::test]
async fn an_idle_but_responsive_peer_is_kept() {
    let mesh = Mesh::new().await;
    let (mut client, _relay) = mesh.connect(echo().await).await;
    let (step, timeout) = (mesh.config.ping_interval, mesh.config.ping_timeout);
    for _ in 0..3 * timeout.as_secs() / step.as_secs() {
        advance(step).await;
    }
    client.write_all(b"still").await.unwrap();
    soon(client.read_exact(&mut [0; 5])).await.unwrap();
    assert_eq!(mesh.dial.count(), 1);
}

#[tokio::test]
async fn drain_finishes_live_streams_and_takes_no_new_ones() {
    let mut mesh = Mesh::new().await;
    let (mut client, relay) = mesh.connect(echo().await).await;
    let other = ServerSide::start(config(), mesh.ca.issue(&id("server"))).await;
    mesh.server.drain.send(true).unwrap();
    *mesh.dial.redirect_to.lock().unwrap() = Some(other.address);
    // The open stream continues ...
    for _ in 0..20 {
        client.write_all(b"alive").await.unwrap();
        soon(client.read_exact(&mut [0; 5])).await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(mesh.server.ended.try_recv().is_err());
    // ... a new one goes to a new tunnel ...
    let (_stream, info) = soon(mesh.open(echo().await)).await.unwrap();
    assert!(!info.reused);
    assert_eq!(mesh.dial.count(), 2);
    // ... and the old tunnel ends with its last stream.
    drop(client);
    assert!(matches!(soon(relay).await.unwrap().end, RelayEnd::Finished));
    assert_clean_close(&mut mesh).await;
}

#[tokio::test]
async fn a_tunnel_without_streams_drains_at_once() {
    let mut mesh = Mesh::new().await;
    drop(soon(mesh.open(echo().await)).await.unwrap());
    mesh.server.drain.send(true).unwrap();
    assert_clean_close(&mut mesh).await;
}

#[tokio::test]
async fn an_aborted_tunnel_resets_the_applications_at_both_ends() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    mesh.server.accept_task.abort();
    for socket in [&mut client, &mut server] {
        let error = soon(socket.read(&mut [0; 8])).await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    let outcome = soon(relay).await.unwrap();
    assert!(!matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
}

#[tokio::test]
async fn a_stream_error_is_not_a_tunnel_error() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let certificate = mesh.ca.issue(&id("server"));
    let server = tokio::spawn(async move {
        let builder = h2::server::Builder::new();
        let mut tunnel = raw::accept(&listener, &certificate, &builder).await;
        let (_request, mut respond) = tunnel.accept().await.unwrap().unwrap();
        respond.send_reset(h2::Reason::CONNECT_ERROR);
        while tunnel.accept().await.is_some() {}
    });
    match soon(mesh.open("10.0.0.1:80")).await {
        Err(OpenError::Tunnel { source, .. }) => {
            let code = u32::from(h2::Reason::CONNECT_ERROR);
            assert_eq!(source.fault(), TunnelFault::Reset { code });
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(
        mesh.pool.tunnels(),
        1,
        "a stream error does not close the tunnel"
    );
    server.abort();
}
