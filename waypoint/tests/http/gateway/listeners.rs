// SPDX-License-Identifier: Apache-2.0
//! Ports that follow the configuration, TCP listeners, the PROXY protocol, and the drain.

use std::io::ErrorKind;

use proto::waypoint as wire;
use proto::waypoint::listener::Kind;
use proto::{GATEWAY_ROUTE_TYPE_URL, GATEWAY_TYPE_URL};
use proxy_core::proxy_protocol::ProxyHeader;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::fixture::{
    HttpClient, OTHER_PORT, PORT, TestGateway, gateway, handshake, https, listener,
    read_until_closed, request, tcp_route, until,
};
use super::manifests::{ISTIO_GATEWAY, configure};
use super::pki::Ca;
use crate::harness::{tcp_echo, with_timeout};
use crate::tls::named_echo;

#[tokio::test]
async fn ports_follow_the_listeners_without_disturbing_other_connections() {
    let mut gw = TestGateway::new().await;
    gw.application("app", &["a", "b", "renamed"]).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let mut first = HttpClient::new(gw.connect(PORT).await).await;
    assert_eq!(first.ask("x.test").await, "app");

    let second_port = listener("b", Kind::Http, OTHER_PORT, "b.test");
    gw.listen(vec![listener("a", Kind::Http, PORT, ""), second_port])
        .await;
    let mut second = HttpClient::new(gw.connect(OTHER_PORT).await).await;
    assert_eq!(second.ask("b.test").await, "app");
    assert_eq!(second.ask("x.test").await, "404");

    gw.listen(vec![listener("renamed", Kind::Http, PORT, "")])
        .await;
    gw.wait_until_closed(OTHER_PORT).await;
    second.closed().await;
    gw.refused("listener_removed", "listener b was removed")
        .await;
    assert_eq!(first.ask("x.test").await, "app");

    gw.remove(GATEWAY_TYPE_URL, "shop/wp");
    gw.wait_until_closed(PORT).await;
    first.closed().await;
}

#[tokio::test]
async fn a_port_that_cannot_be_bound_is_reported_and_retried() {
    let mut gw = TestGateway::new().await;
    let occupant = TcpListener::bind((gw.address, OTHER_PORT)).await.unwrap();
    gw.application("app", &["a", "b"]).await;
    let listeners = [("a", PORT), ("b", OTHER_PORT), ("admin", 15000)];
    let listeners = listeners.map(|(name, port)| listener(name, Kind::Http, port, ""));
    gw.push(GATEWAY_TYPE_URL, "shop/wp", &gateway(listeners.into()));
    gw.env
        .wait_for_metric(&["culvert_gateway_unbound_ports 2"])
        .await;
    let problems = gw.problems().join("\n");
    assert!(
        problems.contains("port 15000: the port is reserved"),
        "{problems}"
    );
    assert!(
        problems.contains("port 18081: Address already in use"),
        "{problems}"
    );
    assert_eq!(gw.readiness.pending(), ["listeners"]);
    assert_eq!(
        HttpClient::new(gw.connect(PORT).await).await.ask("x").await,
        "app"
    );

    drop(occupant);
    until(|| gw.readiness.pending().is_empty()).await;
    assert_eq!(
        HttpClient::new(gw.connect(OTHER_PORT).await)
            .await
            .ask("x")
            .await,
        "app"
    );
    assert_eq!(gw.problems().len(), 1);
}

#[tokio::test]
async fn another_namespaces_unbound_port_does_not_delay_readiness() {
    let mut gw = TestGateway::new().await;
    let _occupant = TcpListener::bind((gw.address, OTHER_PORT)).await.unwrap();
    gw.application("app", &["a"]).await;
    let listeners = [("a", PORT), ("tenant/set/b", OTHER_PORT)];
    let listeners = listeners.map(|(name, port)| listener(name, Kind::Http, port, ""));
    gw.push(GATEWAY_TYPE_URL, "shop/wp", &gateway(listeners.into()));

    until(|| gw.readiness.pending().is_empty()).await;
    assert!(gw.problems().concat().contains("Address already in use"));
}

#[tokio::test]
async fn an_undecodable_resource_fails_closed_in_its_own_scope() {
    let mut gw = TestGateway::new().await;
    gw.application("a", &["a"]).await;
    gw.application("b", &["b"]).await;
    gw.listen(
        ["a", "b"]
            .map(|name| listener(name, Kind::Http, PORT, name))
            .into(),
    )
    .await;
    let mut client = HttpClient::new(gw.connect(PORT).await).await;
    assert_eq!(client.ask("a").await, "a");

    assert_eq!(
        gw.push_bytes(GATEWAY_ROUTE_TYPE_URL, "a", vec![0xff]).len(),
        1
    );
    assert_eq!([client.ask("a").await, client.ask("b").await], ["404", "b"]);
    assert!(gw.problems()[0].starts_with("GatewayRoute a: "));
    gw.remove(GATEWAY_ROUTE_TYPE_URL, "a");
    assert!(gw.problems().is_empty());

    assert_eq!(
        gw.push_bytes(GATEWAY_TYPE_URL, "shop/wp", vec![0xff]).len(),
        1
    );
    gw.wait_until_closed(PORT).await;
}

#[tokio::test]
async fn a_tcp_listener_relays_a_server_first_protocol_and_resets_without_a_route() {
    let mut gw = TestGateway::new().await;
    gw.env.add_service("db", &[named_echo("hello").await]);
    gw.route("db", &["tcp"], &[], tcp_route("db"));
    gw.listen(vec![listener("tcp", Kind::Tcp, PORT, "")]).await;
    let mut stream = gw.connect(PORT).await;
    let mut greeting = [0; 5];
    with_timeout(stream.read_exact(&mut greeting))
        .await
        .unwrap();
    assert_eq!(&greeting, b"hello");
    stream.write_all(b"ping").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    with_timeout(stream.read_to_string(&mut rest))
        .await
        .unwrap();
    assert_eq!(rest, "ping");

    gw.remove(GATEWAY_ROUTE_TYPE_URL, "db");
    let refused = with_timeout(async {
        let mut stream = tokio::net::TcpStream::connect((gw.address, PORT)).await?;
        stream.read(&mut greeting).await
    });
    assert_eq!(
        refused.await.unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

#[tokio::test]
async fn the_proxy_header_is_required_and_names_the_client() {
    let (mut gw, ca) = (TestGateway::new().await, Ca::new("ca"));
    gw.application("app", &["http", "https"]).await;
    gw.secret("shop/a", &ca.issue(&["a.test"]));
    let listeners = vec![
        listener("http", Kind::Http, OTHER_PORT, ""),
        https("https", "", &["shop/a"]),
    ];
    gw.configure(&wire::Gateway {
        proxy_protocol: true,
        ..gateway(listeners)
    })
    .await;

    let mut stream = gw.connect(OTHER_PORT).await;
    let bytes = b"PROXY TCP4 192.0.2.7 10.0.0.1 4000 80\r\nGET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    stream.write_all(bytes).await.unwrap();
    let response = read_until_closed(stream).await;
    assert!(
        response.contains(r#""x-forwarded-for":"192.0.2.7""#),
        "{response}"
    );

    let header = ProxyHeader {
        source: "[2001:db8::7]:4000".parse().unwrap(),
        destination: "[2001:db8::1]:443".parse().unwrap(),
        identity: None,
        service: Some("ignored"),
    };
    let mut stream = gw.connect(PORT).await;
    stream.write_all(&header.encode()).await.unwrap();
    let stream = handshake(stream, &ca.client(None), "a.test").await.unwrap();
    let response = HttpClient::new(stream)
        .await
        .send(request("a.test", "/", &[]))
        .await;
    assert_eq!(
        response.unwrap().echoed()["headers"]["x-forwarded-for"],
        "2001:db8::7"
    );

    let mut stream = gw.connect(OTHER_PORT).await;
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    assert_eq!(read_until_closed(stream).await, "");
    gw.refused(
        "proxy_header",
        "does not start with a PROXY protocol header",
    )
    .await;
}

#[tokio::test]
async fn a_drain_closes_the_ports_and_waits_for_open_connections() {
    let mut gw = TestGateway::new().await;
    gw.application("app", &["a"]).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let mut client = HttpClient::new(gw.connect(PORT).await).await;
    assert_eq!(client.ask("x").await, "app");
    gw.env.drain();
    gw.wait_until_closed(PORT).await;
    assert!(!gw.serving.is_finished());
    let last = client.send(request("x", "/", &[])).await.unwrap();
    assert_eq!((last.status, last.header("connection")), (200, "close"));
    with_timeout(&mut gw.serving).await.unwrap();
}

#[tokio::test]
async fn a_connection_survives_a_server_that_is_inserted_before_its_own() {
    let manifests = |servers: &str| {
        let route = "{apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: db, namespace: shop},
            spec: {hosts: ['*'], gateways: [edge], tcp: [{route: [{destination: {host: app}}]}]}}";
        let own = "{port: {number: 18080, protocol: TCP}, hosts: ['*']}";
        let gateway =
            ISTIO_GATEWAY.replace(&own.replace("TCP", "HTTP"), &format!("{servers}{own}"));
        format!("{gateway}---\n{route}")
    };
    let mut gw = TestGateway::new().await;
    gw.env.add_service("app", &[tcp_echo().await]);
    configure(&mut gw, &[&manifests("")]).await;
    let mut open = gw.connect(PORT).await;
    let mut echo = async || {
        open.write_all(b"x").await.unwrap();
        with_timeout(open.read_u8()).await.unwrap()
    };
    assert_eq!(echo().await, b'x');

    // The connection of the inserted server ends when that is removed. By then, any other would have ended too.
    let inserted = "{port: {number: 18082, protocol: TCP}, hosts: ['*']}, ";
    configure(&mut gw, &[&manifests(inserted)]).await;
    let mut other = gw.connect(18082).await;
    other.write_all(b"y").await.unwrap();
    with_timeout(other.read_u8()).await.unwrap();
    configure(&mut gw, &[&manifests("")]).await;
    read_until_closed(other).await;

    assert_eq!(echo().await, b'x');
}
