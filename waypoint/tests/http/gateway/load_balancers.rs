// SPDX-License-Identifier: Apache-2.0
//! A gateway behind a load balancer: redirects, health checks and the drain.

use ops::admin::Routes;
use proto::waypoint::http_filter;
use proto::waypoint::listener::Kind;
use proto::{WAYPOINT_TYPE_URL, waypoint as wire};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

use super::fixture::{HttpClient, PORT, TestGateway, gateway, listener, request};
use crate::harness::{LONG_TIMEOUT, MAX_CONNECTIONS};
use crate::rules::filter;

#[tokio::test]
async fn a_redirect_keeps_the_scheme_that_a_trusted_proxy_reports() {
    let mut gw = TestGateway::new().await;
    let redirect = wire::HttpRule {
        filters: vec![filter(http_filter::Kind::Redirect(
            wire::Redirect::default(),
        ))],
        ..wire::HttpRule::default()
    };
    let mut client = gw.serve_rule(redirect).await;

    for (trusted_hops, host, expected) in [
        (0, "a.test", "http://a.test:18080/"),
        (1, "a.test", "https://a.test/"),
        (1, "a.test:8443", "https://a.test:8443/"),
    ] {
        let settings = wire::Waypoint {
            trusted_hops,
            ..wire::Waypoint::default()
        };
        gw.push(WAYPOINT_TYPE_URL, "shop/wp", &settings);
        let response = client.send(request(host, "/", &[("x-forwarded-proto", "https")]));
        assert_eq!(response.await.unwrap().header("location"), expected);
    }
}

#[tokio::test]
async fn a_health_check_may_have_a_proxy_header() {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let (_shutdown, drain) = ops::shutdown::channel();
    let routes = Routes::new().readiness(Default::default());
    tokio::spawn(waypoint::gateway::serve_readiness(routes, socket, drain));

    for header in [
        &b""[..],
        b"PROXY UNKNOWN\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(header).await.unwrap();
        let mut client = HttpClient::new(stream).await;
        let response = client.send(request("a", "/healthz/ready", &[])).await;
        assert_eq!(response.unwrap().status, 200);
    }
}

#[tokio::test]
async fn the_drain_duration_replaces_the_accept_period() {
    let mut gw = TestGateway::with(MAX_CONNECTIONS, |config| {
        config.drain_accept_period = LONG_TIMEOUT
    })
    .await;
    let message = wire::Gateway {
        drain_millis: Some(1),
        ..gateway(vec![listener("a", Kind::Http, PORT, "")])
    };
    gw.configure(&message).await;

    gw.env.drain();

    gw.wait_until_closed(PORT).await;
}
