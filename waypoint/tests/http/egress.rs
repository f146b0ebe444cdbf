// SPDX-License-Identifier: Apache-2.0
//! Endpoints that the client chooses, and the version of HTTP that a DestinationRule chooses.

use std::convert::Infallible;
use std::net::SocketAddr;

use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh::service::Mode;
use mesh::{NetworkCidr, Service};
use proto::waypoint::connection_limits::HttpVersion;
use proto::waypoint::{ConnectionLimits, Protocol, TrafficPolicy};

use crate::harness::{World, application, echoed, host};
use crate::rules::{rule, to};

/// A ServiceEntry with resolution NONE for 127.0.0.0/29, whose port 80 has this target.
fn passthrough(world: &mut World, target: u16) {
    world.service("outside", &[]);
    let mut service = Service::clone(
        world
            .state
            .read()
            .mesh
            .service("shop", &host("outside"))
            .unwrap(),
    );
    service.name = "entry".into();
    service.vips.clear();
    service.cidr_vips = vec![NetworkCidr {
        network: "".into(),
        cidr: "127.0.0.0/29".parse().unwrap(),
    }];
    service.ports = [(80, target)].into_iter().collect();
    service.load_balancer.mode = Mode::Passthrough;
    world.state.update_mesh(|mesh| mesh.upsert_service(service));
}

#[tokio::test]
async fn resolution_none_goes_to_the_dialled_address() {
    let mut world = World::new().await;
    let server = application("outside").await;
    passthrough(&mut world, server.port());
    for protocol in [Protocol::Http1, Protocol::Tcp] {
        world.serve("outside", protocol, vec![]);
        let answer = world.get(SocketAddr::new(server.ip(), 80), "/").await;
        assert_eq!(answer.header("x-app"), "outside", "{protocol:?}");
    }
    // A route from another service has no address of the entry to go to.
    let front = world.service("front", &[]);
    world.serve("front", Protocol::Http1, vec![rule(vec![to("outside", 1)])]);
    assert_eq!(world.get(front, "/").await.status, 403);
}

#[tokio::test]
async fn a_dialled_address_passes_the_dial_guard() {
    let mut world = World::new().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.5:0").await.unwrap();
    let guarded = listener.local_addr().unwrap();
    passthrough(&mut world, guarded.port());
    world.serve("outside", Protocol::Tcp, vec![]);
    assert!(
        world
            .try_connect(SocketAddr::new(guarded.ip(), 80))
            .await
            .is_err()
    );
    let refusals = format!("{:?}", world.refusals());
    assert!(refusals.contains("loopback"), "{refusals}");
}

#[tokio::test]
async fn a_destination_rule_chooses_the_version_of_http() {
    let mut world = World::new().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let http2 = world.service("http2", &[listener.local_addr().unwrap()]);
    let http1 = world.service("http1", &[application("http1").await]);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let service =
                service_fn(|request| async { Ok::<_, Infallible>(echoed("http2", request).await) });
            tokio::spawn(
                Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service),
            );
        }
    });
    for (name, front, protocol, version, expected) in [
        (
            "http2",
            http2,
            Protocol::Http2,
            HttpVersion::AsDeclared,
            "HTTP/2.0",
        ),
        (
            "http1",
            http1,
            Protocol::Http2,
            HttpVersion::AsClient,
            "HTTP/1.1",
        ),
        (
            "http2",
            http2,
            Protocol::Http1,
            HttpVersion::AlwaysHttp2,
            "HTTP/2.0",
        ),
    ] {
        let limits = ConnectionLimits {
            http_version: version.into(),
            ..ConnectionLimits::default()
        };
        let policy = TrafficPolicy {
            limits: Some(limits),
            ..TrafficPolicy::default()
        };
        world.serve_by(name, protocol, vec![], Some(policy));
        assert_eq!(
            world.get(front, "/").await.seen()["version"],
            expected,
            "{version:?}"
        );
    }
}
