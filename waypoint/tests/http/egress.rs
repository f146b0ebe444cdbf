// SPDX-License-Identifier: Apache-2.0
//! Passthrough to the original destination, and the upstream HTTP version that a DestinationRule selects.

use std::convert::Infallible;
use std::net::SocketAddr;

use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh::service::Mode;
use mesh::{NetworkCidr, Service};
use proto::waypoint::connection_limits::HttpVersion;
use proto::waypoint::{ConnectionLimits, Protocol, TrafficPolicy};

use crate::harness::{TestEnv, application, echo_request, host};
use crate::rules::{backend_ref, rule};

/// Adds a ServiceEntry with resolution NONE for 127.0.0.0/29, whose port 80 maps to `target`.
fn passthrough(env: &mut TestEnv, target: u16) {
    env.add_service("outside", &[]);
    let mut service = Service::clone(
        env.state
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
    env.state.update_mesh(|mesh| mesh.upsert_service(service));
}

#[tokio::test]
async fn resolution_none_goes_to_the_dialled_address() {
    let mut env = TestEnv::new().await;
    let server = application("outside").await;
    passthrough(&mut env, server.port());
    for protocol in [Protocol::Http1, Protocol::Tcp] {
        env.serve("outside", protocol, vec![]);
        let response = env.get(SocketAddr::new(server.ip(), 80), "/").await;
        assert_eq!(response.header("x-app"), "outside", "{protocol:?}");
    }
    // A route from another service has no original destination within the ServiceEntry.
    let front = env.add_service("front", &[]);
    env.serve(
        "front",
        Protocol::Http1,
        vec![rule(vec![backend_ref("outside", 1)])],
    );
    assert_eq!(env.get(front, "/").await.status, 403);
}

#[tokio::test]
async fn a_dialled_address_is_checked_by_the_dial_guard() {
    let mut env = TestEnv::new().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.5:0").await.unwrap();
    let guarded = listener.local_addr().unwrap();
    passthrough(&mut env, guarded.port());
    env.serve("outside", Protocol::Tcp, vec![]);
    assert!(
        env.try_connect(SocketAddr::new(guarded.ip(), 80))
            .await
            .is_err()
    );
    let failures = format!("{:?}", env.failures());
    assert!(failures.contains("loopback"), "{failures}");
}

#[tokio::test]
async fn a_destination_rule_selects_the_http_version() {
    let mut env = TestEnv::new().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let http2 = env.add_service("http2", &[listener.local_addr().unwrap()]);
    let http1 = env.add_service("http1", &[application("http1").await]);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let service = service_fn(|request| async {
                Ok::<_, Infallible>(echo_request("http2", request).await)
            });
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
        env.serve_with_policy(name, protocol, vec![], Some(policy));
        assert_eq!(
            env.get(front, "/").await.echoed()["version"],
            expected,
            "{version:?}"
        );
    }
}
