// SPDX-License-Identifier: Apache-2.0
//! The connection pool: tunnels are shared, bounded, replaced when dead and released when idle.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::common::{
    Mesh, ServerSide, advance, config, echo, id, listen, raw, reserve_port, soon, until,
};
use futures_util::future::join_all;
use hbone::wire::ConnectRequest;
use hbone::{Config, OpenError, Pool, RelayEnd, Stream, TunnelFault};
use identity::FixedCertificates;
use identity::testing::Validity;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Asserts that the server's tunnel closed cleanly.
async fn assert_clean_close(mesh: &mut Mesh) {
    let ended = soon(mesh.server.ended.recv()).await.unwrap();
    assert!(ended.is_ok(), "{ended:?}");
}

#[tokio::test]
async fn connections_between_the_same_ends_share_a_tunnel() {
    let mesh = Mesh::new().await;
    let target = echo().await;
    let mut streams = Vec::new();
    for _ in 0..20 {
        streams.push(soon(mesh.open(target)).await.unwrap());
    }
    assert_eq!(
        (mesh.dial.count(), mesh.pool.tunnels(), mesh.pool.streams()),
        (1, 1, 20)
    );
    assert!(streams[1..].iter().all(|(_, info)| info.reused));
    drop(streams);
    assert_eq!(mesh.pool.streams(), 0);
}

/// Opens a stream to `target` in a mesh where one account's certificate expires soon. Also returns the expiry time.
async fn open_before_expiry(expiring: &str, target: SocketAddr) -> (Mesh, Stream, SystemTime) {
    let mut lifetime = Duration::from_secs(2);
    loop {
        let mut mesh = Mesh::new().await;
        let validity = Validity::lasting(lifetime);
        let expiry = validity.not_after;
        let issue = |account| match account == expiring {
            true => mesh.ca.issue_valid(&id(account), validity),
            false => mesh.ca.issue(&id(account)),
        };
        let certificates: FixedCertificates = [issue("client")].into_iter().collect();
        mesh.server = ServerSide::start(config(), issue("server")).await;
        mesh.pool = Pool::new(config(), Arc::new(certificates));
        mesh.key = super::common::key(mesh.server.address);
        let opened = soon(mesh.open(target)).await;
        // Certificates expire by the system clock, in whole seconds. If the set-up took too long, it needs a longer lifetime.
        if SystemTime::now() + Duration::from_secs(1) < expiry {
            return (mesh, opened.unwrap().0, expiry);
        }
        lifetime *= 2;
    }
}

#[tokio::test]
async fn a_tunnel_takes_no_new_streams_after_a_certificate_expires() {
    let cases = ["client", "server"].map(async |expiring| {
        let target = echo().await;
        let (mut mesh, mut stream, expiry) = open_before_expiry(expiring, target).await;
        // Validity is in whole seconds and includes the last one.
        let remaining = expiry.duration_since(SystemTime::now()).unwrap_or_default();
        tokio::time::sleep(remaining + Duration::from_secs(1)).await;
        let result = soon(mesh.open(target)).await;
        assert!(result.is_err(), "the {expiring}'s certificate has expired");
        assert_eq!(mesh.dial.count(), 2);
        let result = soon(mesh.server.ended.recv()).await.unwrap();
        assert!(result.is_err());
        // The open stream continues until it ends, and so does its tunnel.
        stream.write_all(b"hello").await.unwrap();
        let mut echoed = [0; 5];
        soon(stream.read_exact(&mut echoed)).await.unwrap();
        assert_eq!(&echoed, b"hello");
        drop(stream);
        assert_clean_close(&mut mesh).await;
    });
    join_all(cases).await;
}

#[tokio::test]
async fn concurrent_opens_make_one_tunnel() {
    let mesh = Mesh::new().await;
    let target = echo().await;
    let opened = soon(join_all((0..60).map(|_| mesh.open(target)))).await;
    assert!(opened.iter().all(Result::is_ok));
    assert_eq!(mesh.dial.count(), 1);
}

#[tokio::test]
async fn concurrent_opens_share_a_failure() {
    let mut mesh = Mesh::new().await;
    let (_reserved, address) = reserve_port();
    mesh.key = super::common::key(address);
    let opened = soon(join_all((0..60).map(|_| mesh.open("10.0.0.1:80")))).await;
    assert!(
        opened
            .iter()
            .all(|o| matches!(o, Err(OpenError::Dial { .. })))
    );
    assert_eq!(mesh.dial.count(), 1);
    assert_eq!(mesh.pool.tunnels(), 0);
}

#[tokio::test]
async fn a_waiter_takes_over_when_the_dialing_caller_is_cancelled() {
    let mesh = Mesh::new().await;
    let (_silent, address) = listen().await;
    let real = mesh.server.address;
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let target = echo().await;
    let mut dialer = Box::pin(mesh.open(target));
    let mut waiter = Box::pin(mesh.open(target));
    // The first caller dials a peer that never completes the handshake; the second waits for that tunnel.
    assert!(futures_util::poll!(&mut dialer).is_pending());
    assert!(futures_util::poll!(&mut waiter).is_pending());
    *mesh.dial.redirect_to.lock().unwrap() = Some(real);
    drop(dialer);
    assert!(soon(waiter).await.is_ok());
    assert_eq!(mesh.dial.count(), 2);
}

#[tokio::test]
async fn a_spare_tunnel_is_opened_before_the_current_one_is_full() {
    let mesh = Mesh::new().await;
    let target = echo().await;
    let mut streams = Vec::new();
    for open in 1..=101 {
        streams.push(soon(mesh.open(target)).await.unwrap());
        let tunnels = if open < 75 { 1 } else { 2 };
        assert_eq!(mesh.dial.count(), tunnels, "at {open} streams");
        until(|| mesh.pool.tunnels() == tunnels).await;
    }
    assert!(streams[100].1.reused);
}

#[tokio::test]
async fn the_first_and_last_tunnels_of_a_burst_are_kept() {
    let mesh = Mesh::with(Config {
        pool_max_streams: 8,
        ..config()
    })
    .await;
    let target = echo().await;
    let mut burst = Vec::new();
    for _ in 0..41 {
        burst.push(soon(mesh.open(target)).await.unwrap());
    }
    assert_eq!(mesh.pool.tunnels(), 6);
    drop(burst);
    until(|| mesh.pool.tunnels() == 2).await;
    advance(Duration::from_millis(1200)).await;
    assert_eq!(mesh.pool.tunnels(), 2);
}

#[tokio::test]
async fn a_failed_spare_tunnel_fails_no_stream() {
    let mesh = Mesh::new().await;
    let target = echo().await;
    let mut streams = vec![soon(mesh.open(target)).await.unwrap()];
    let (_reserved, closed_port) = reserve_port();
    *mesh.dial.redirect_to.lock().unwrap() = Some(closed_port);
    while streams.len() < 100 {
        streams.push(soon(mesh.open(target)).await.unwrap());
    }
    assert_eq!((mesh.dial.count(), mesh.pool.tunnels()), (2, 1));
    *mesh.dial.redirect_to.lock().unwrap() = None;
    // The next burst retries.
    streams.clear();
    while streams.len() < 75 {
        streams.push(soon(mesh.open(target)).await.unwrap());
    }
    until(|| mesh.pool.tunnels() == 2).await;
}

#[tokio::test]
async fn a_dead_spare_tunnel_does_not_use_up_the_retry() {
    let mut mesh = Mesh::with(Config {
        pool_max_streams: 4,
        ..config()
    })
    .await;
    let (listener, address) = listen().await;
    mesh.key = super::common::key(address);
    let certificate = mesh.ca.issue(&id("server"));
    tokio::spawn(async move {
        // Each tunnel serves this many requests and dies on the next one.
        for responses in [3, 0, 1] {
            let mut tunnel =
                raw::accept(&listener, &certificate, &h2::server::Builder::new()).await;
            tokio::spawn(async move {
                let mut open = Vec::new();
                while let Some(Ok((_, mut respond))) = tunnel.accept().await
                    && open.len() < responses
                {
                    open.push(respond.send_response(http::Response::new(()), false));
                }
            });
        }
    });
    let first = soon(join_all((0..3).map(|_| mesh.open(address)))).await;
    assert!(first.iter().all(Result::is_ok));
    until(|| mesh.pool.tunnels() == 2).await;
    assert!(!soon(mesh.open(address)).await.unwrap().1.reused);
}

#[tokio::test]
async fn a_full_tunnel_adds_another_and_stream_slots_are_reused() {
    let config = Config {
        pool_max_streams: 2,
        ..config()
    };
    let mesh = Mesh::with(config).await;
    let target = echo().await;
    let first = soon(mesh.open(target)).await.unwrap();
    let second = soon(mesh.open(target)).await.unwrap();
    let third = soon(mesh.open(target)).await.unwrap();
    assert_eq!((mesh.dial.count(), mesh.pool.tunnels()), (2, 2));
    drop(first);
    let again = soon(mesh.open(target)).await.unwrap();
    assert!(again.1.reused);
    assert_eq!(mesh.dial.count(), 2);
    drop((second, third, again));
    for _ in 0..50 {
        drop(soon(mesh.open(target)).await.unwrap());
    }
    assert_eq!((mesh.dial.count(), mesh.pool.streams()), (2, 0));
}

async fn spreading_mesh(pool_max_tunnels: usize) -> Mesh {
    Mesh::with(Config {
        pool_always_spreads: true,
        pool_max_tunnels,
        ..config()
    })
    .await
}

#[tokio::test]
async fn spread_streams_get_sixteen_tunnels_and_half_of_the_pool_at_most() {
    for (pool_max_tunnels, expected) in [(500, 16), (8, 4)] {
        let (mesh, target) = (spreading_mesh(pool_max_tunnels).await, echo().await);
        let mut streams = Vec::new();
        for _ in 0..40 {
            streams.push(soon(mesh.open(target)).await.unwrap());
        }
        assert_eq!(
            (mesh.dial.count(), mesh.pool.tunnels()),
            (expected, expected)
        );
    }
}

#[tokio::test]
async fn a_spread_burst_stays_within_the_bound_and_empty_tunnels_are_reused() {
    let (mesh, target) = (spreading_mesh(500).await, echo().await);
    for _ in 0..3 {
        drop(soon(mesh.open(target)).await.unwrap());
    }
    assert_eq!(mesh.dial.count(), 1);

    let burst = soon(join_all((0..40).map(|_| mesh.open(target)))).await;

    assert!(burst.iter().all(Result::is_ok));
    assert_eq!(mesh.dial.count(), 16);
}

#[tokio::test]
async fn a_stream_shares_a_tunnel_if_its_own_is_refused_or_not_answered() {
    let (mesh, target) = (spreading_mesh(500).await, echo().await);
    let _first = soon(mesh.open(target)).await.unwrap();
    let ((_reserved, refusing), (_listener, silent)) = (reserve_port(), listen().await);

    for (dials, address) in [(2, refusing), (3, silent)] {
        *mesh.dial.redirect_to.lock().unwrap() = Some(address);
        let (_stream, info) = soon(mesh.open(target)).await.unwrap();
        assert!(info.reused);
        assert_eq!(mesh.dial.count(), dials);
    }
}

#[tokio::test]
async fn the_peers_stream_limit_is_respected() {
    let server = Config {
        max_streams: 3,
        ..config()
    };
    let mesh = Mesh::with_configs(config(), server).await;
    let target = echo().await;
    let mut streams = Vec::new();
    for _ in 0..7 {
        streams.push(soon(mesh.open(target)).await.unwrap());
    }
    assert_eq!(mesh.dial.count(), 3, "3 + 3 + 1");
}

#[tokio::test]
async fn a_burst_beyond_the_peers_limit_is_spread_over_tunnels() {
    let server = Config {
        max_streams: 5,
        ..config()
    };
    let mesh = Mesh::with_configs(config(), server).await;
    let target = echo().await;
    let opened = soon(join_all((0..20).map(|_| mesh.open(target)))).await;
    let failed: Vec<_> = opened.iter().filter_map(|o| o.as_ref().err()).collect();
    assert!(failed.is_empty(), "{failed:?}");
    assert!(mesh.dial.count() >= 4);
}

#[tokio::test]
async fn different_pool_keys_get_different_tunnels() {
    let mesh = Mesh::new().await;
    let target = echo().await;
    let keys = [
        mesh.key.clone(),
        hbone::PoolKey {
            source_ip: "127.0.0.2".parse().unwrap(),
            ..mesh.key.clone()
        },
        hbone::PoolKey {
            destination: Arc::new([id("server"), id("other")]),
            ..mesh.key.clone()
        },
    ];
    for key in keys.iter().chain(&keys) {
        let request = ConnectRequest::new(target.into());
        soon(mesh.pool.open(key, &mesh.dial, request))
            .await
            .unwrap();
    }
    assert_eq!((mesh.dial.count(), mesh.pool.tunnels()), (3, 3));
}

#[tokio::test]
async fn the_pool_size_is_bounded_and_streams_survive_eviction() {
    let config = Config {
        pool_max_tunnels: 2,
        ..config()
    };
    let mesh = Mesh::with(config).await;
    let target = echo().await;
    let mut streams = Vec::new();
    for last in 1..=5 {
        let key = hbone::PoolKey {
            source_ip: format!("127.0.0.{last}").parse().unwrap(),
            ..mesh.key.clone()
        };
        let request = ConnectRequest::new(target.into());
        let (stream, _) = soon(mesh.pool.open(&key, &mesh.dial, request))
            .await
            .unwrap();
        streams.push(stream);
        assert!(mesh.pool.tunnels() <= 2);
    }
    for stream in &mut streams {
        stream.write_all(b"alive").await.unwrap();
        soon(stream.read_exact(&mut [0; 5])).await.unwrap();
    }
}

#[tokio::test]
async fn a_tunnel_that_died_while_idle_is_replaced() {
    let mesh = Mesh::new().await;
    let target = echo().await;
    drop(soon(mesh.open(target)).await.unwrap());
    let other = ServerSide::start(config(), mesh.ca.issue(&id("server"))).await;
    mesh.server.accept_task.abort();
    *mesh.dial.redirect_to.lock().unwrap() = Some(other.address);
    // Open immediately, before the pool has noticed.
    let (_stream, info) = soon(mesh.open(target)).await.unwrap();
    assert!(!info.reused);
    assert_eq!((mesh.dial.count(), mesh.pool.tunnels()), (2, 1));
}

#[tokio::test]
async fn a_tunnel_that_dies_during_a_request_is_replaced_once() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let certificate = mesh.ca.issue(&id("server"));
    // Each connection serves its first request and dies during the second.
    let server = tokio::spawn(async move {
        let builder = h2::server::Builder::new();
        loop {
            let mut tunnel = raw::accept(&listener, &certificate, &builder).await;
            let (_request, mut respond) = tunnel.accept().await.unwrap().unwrap();
            let _send = respond
                .send_response(http::Response::new(()), false)
                .unwrap();
            let _ = tunnel.accept().await;
        }
    });
    let first = soon(mesh.open("10.0.0.1:80")).await.unwrap();
    let second = soon(mesh.open("10.0.0.1:80")).await.unwrap();
    assert!(!second.1.reused);
    assert_eq!(mesh.dial.count(), 2);
    drop((first, second));
    server.abort();
}

#[tokio::test]
async fn a_failure_on_a_fresh_tunnel_is_not_retried() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let certificate = mesh.ca.issue(&id("server"));
    let server = tokio::spawn(async move {
        let builder = h2::server::Builder::new();
        loop {
            let mut tunnel = raw::accept(&listener, &certificate, &builder).await;
            let _ = tunnel.accept().await;
        }
    });
    match soon(mesh.open("10.0.0.1:80")).await {
        Err(OpenError::Tunnel { source, .. }) => {
            assert_ne!(source.fault(), TunnelFault::Aborted);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(mesh.dial.count(), 1);
    server.abort();
}

#[tokio::test]
async fn an_unused_tunnel_is_released_and_a_used_one_kept() {
    let unused_release = config().pool_unused_release;
    let mut mesh = Mesh::with(Config {
        // No PING may cross the release when the clock jumps.
        ping_interval: unused_release * 10,
        ..config()
    })
    .await;
    let target = echo().await;
    let (stream, _) = soon(mesh.open(target)).await.unwrap();
    advance(unused_release * 2).await;
    assert_eq!(mesh.pool.tunnels(), 1);
    drop(stream);
    advance(unused_release).await;
    until(|| mesh.pool.tunnels() == 0).await;
    assert_clean_close(&mut mesh).await;
    let (_stream, info) = soon(mesh.open(target)).await.unwrap();
    assert!(!info.reused);
}

#[tokio::test]
async fn a_closed_pool_opens_nothing_and_lets_streams_finish() {
    let mut mesh = Mesh::new().await;
    let target = echo().await;
    let (mut client, relay) = mesh.connect(target).await;
    mesh.pool.close();
    assert!(matches!(
        soon(mesh.open(target)).await,
        Err(OpenError::PoolClosed)
    ));
    client.write_all(b"alive").await.unwrap();
    soon(client.read_exact(&mut [0; 5])).await.unwrap();
    drop(client);
    assert!(matches!(soon(relay).await.unwrap().end, RelayEnd::Finished));
    assert_clean_close(&mut mesh).await;
}

#[tokio::test]
async fn an_aborted_pool_resets_its_streams() {
    let mesh = Mesh::new().await;
    let (mut client, relay) = mesh.connect(echo().await).await;
    mesh.pool.abort();
    assert!(soon(client.read(&mut [0; 8])).await.is_err());
    assert!(!matches!(
        soon(relay).await.unwrap().end,
        RelayEnd::Finished
    ));
}

#[tokio::test]
async fn a_dropped_pool_closes_its_tunnels() {
    let mut mesh = Mesh::new().await;
    drop(soon(mesh.open(echo().await)).await.unwrap());
    let certificates: FixedCertificates = [mesh.ca.issue(&id("client"))].into_iter().collect();
    mesh.pool = Pool::new(config(), Arc::new(certificates));
    assert_clean_close(&mut mesh).await;
}

#[tokio::test]
async fn cancelled_opens_leak_no_stream_slots() {
    let mesh = Mesh::new().await;
    for round in 0..200 {
        let mut open = Box::pin(mesh.open("hang:80"));
        assert!(futures_util::poll!(&mut open).is_pending());
        if round % 2 == 0 {
            let _ = tokio::time::timeout(Duration::from_millis(2), &mut open).await;
        }
        drop(open);
    }
    until(|| mesh.pool.streams() == 0).await;
    assert!(soon(mesh.open(echo().await)).await.is_ok());
}
