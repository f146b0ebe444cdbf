// SPDX-License-Identifier: Apache-2.0
//! Linkerd's mutual TLS at a waypoint: to endpoints with a sidecar, and from clients with one.

use std::net::SocketAddr;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use linkerd_bridge::header::{Header, SessionProtocol};
use linkerd_bridge::testing::{Incoming, Sidecar};
use mesh::workload::Linkerd;
use proto::waypoint as wire;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use waypoint::listener;

use crate::harness::{
    CLIENT, TestEnv, TestResponse, WAYPOINT, application, get, host, id, linkerd_domain,
    read_response, tcp_echo, with_timeout,
};

const APP: &str = "spiffe://cluster.local/ns/shop/sa/app";

fn sidecar(env: &TestEnv, identity: &str) -> Sidecar {
    let (chain, key) = env.ca.sidecar_pem(&id(identity), &linkerd_domain());
    Sidecar::from_pem(&chain, &key, env.ca.root_pem()).unwrap()
}

fn name(identity: &str) -> String {
    linkerd_domain().name(&id(identity)).unwrap()
}

/// Gives a workload Linkerd's settings, with this inbound port.
pub(crate) fn set_linkerd(
    env: &TestEnv,
    uid: &str,
    inbound_port: u16,
    change: impl FnOnce(&mut Linkerd),
) {
    let mut workload = mesh::Workload::clone(env.state.read().mesh.workload(uid).unwrap());
    let mut linkerd = Linkerd {
        admin_ports: Vec::new(),
        relays: Vec::new(),
        server_name: name(workload.identity.as_str()),
        inbound_port,
        sidecar: true,
        skipped_ports: Vec::new(),
        opaque_ports: Vec::new(),
        uri_identity: None,
    };
    change(&mut linkerd);
    workload.linkerd = Some(Arc::new(linkerd));
    env.state.update_mesh(|mesh| mesh.upsert_workload(workload));
}

/// Starts a sidecar in front of `app`. Returns its port, and the client's name and the header of each connection.
async fn serve_sidecar(
    sidecar: Sidecar,
    app: SocketAddr,
) -> (u16, mpsc::UnboundedReceiver<(String, Header)>) {
    let listener = TcpListener::bind((app.ip(), 0)).await.unwrap();
    let (port, (seen, receiver)) = (
        listener.local_addr().unwrap().port(),
        mpsc::unbounded_channel(),
    );
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (sidecar, seen) = (sidecar.clone(), seen.clone());
            tokio::spawn(async move {
                let Incoming {
                    client,
                    header,
                    mut stream,
                    ..
                } = sidecar.accept(socket).await.ok()?;
                seen.send((client, header)).ok()?;
                let mut app = TcpStream::connect(app).await.ok()?;
                tokio::io::copy_bidirectional(&mut stream, &mut app)
                    .await
                    .ok()
            });
        }
    });
    (port, receiver)
}

/// Starts the waypoint's Linkerd listener. Returns its address and its task.
async fn listen(env: &TestEnv) -> (SocketAddr, tokio::task::JoinHandle<anyhow::Result<()>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (
        address,
        tokio::spawn(listener::linkerd::serve(
            Arc::clone(env.waypoint()),
            listener,
        )),
    )
}

/// Connects as a sidecar that asks for port 80 of `service`.
async fn connect(
    env: &TestEnv,
    to: SocketAddr,
    service: Option<&str>,
) -> impl AsyncRead + AsyncWrite + Unpin + Send + use<> {
    let header = Header {
        name: service.map(|service| host(service).to_string()),
        ..Header::for_port(80)
    };
    let socket = TcpStream::connect(to).await.unwrap();
    with_timeout(sidecar(env, CLIENT).connect(socket, &name(WAYPOINT), &header))
        .await
        .unwrap()
}

async fn request(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> TestResponse {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    read_response(with_timeout(sender.send_request(get("/"))).await.unwrap()).await
}

async fn assert_echoes_after_half_close(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    stream.write_all(b"\0ping").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = Vec::new();
    with_timeout(stream.read_to_end(&mut response))
        .await
        .unwrap();
    assert_eq!(response, b"\0ping");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_reach_a_sidecar_with_the_protocol_that_its_port_expects() {
    let mut env = TestEnv::new().await;
    for (service, is_opaque, protocol) in [
        ("web", false, Some(SessionProtocol::Http1)),
        ("raw", true, None),
    ] {
        let app = application("app").await;
        let (port, mut seen) = serve_sidecar(sidecar(&env, APP), app).await;
        let vip = env.add_service(service, &[app]);
        env.serve(service, wire::Protocol::Http1, vec![]);
        set_linkerd(&env, &format!("c//Pod/shop/{service}-0"), port, |linkerd| {
            linkerd
                .opaque_ports
                .extend(is_opaque.then_some((app.port(), app.port())));
        });
        assert_eq!(env.get(vip, "/").await.status, 200);
        let header = Header {
            protocol,
            ..Header::for_port(app.port())
        };
        assert_eq!(seen.try_recv().unwrap(), (name(WAYPOINT), header));
        env.wait_for_metric(&["istio_requests_total", &host(service), APP, "mutual_tls"])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_with_another_name_gets_no_request_and_a_skipped_port_needs_none() {
    let mut env = TestEnv::new().await;
    let app = application("app").await;
    let (port, mut seen) = serve_sidecar(sidecar(&env, CLIENT), app).await;
    let vip = env.add_service("web", &[app]);
    env.serve("web", wire::Protocol::Http1, vec![]);
    set_linkerd(&env, "c//Pod/shop/web-0", port, |_| {});
    assert_eq!(env.get(vip, "/").await.status, 503);
    set_linkerd(&env, "c//Pod/shop/web-0", port, |linkerd| {
        linkerd.skipped_ports = vec![(app.port(), app.port())]
    });
    assert_eq!(env.get(vip, "/").await.status, 200);
    assert!(seen.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_is_relayed_to_a_sidecar_from_a_tunnel_and_from_a_sidecar() {
    let mut env = TestEnv::new().await;
    let app = tcp_echo().await;
    let (port, mut seen) = serve_sidecar(sidecar(&env, APP), app).await;
    let vip = env.add_service("db", &[app]);
    env.serve("db", wire::Protocol::Tcp, vec![]);
    set_linkerd(&env, "c//Pod/shop/db-0", port, |_| {});
    assert_echoes_after_half_close(env.connect(vip).await).await;
    assert_echoes_after_half_close(connect(&env, listen(&env).await.0, Some("db")).await).await;
    for _ in 0..2 {
        assert_eq!(
            seen.try_recv().unwrap(),
            (name(WAYPOINT), Header::for_port(app.port()))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecars_requests_are_served_and_authorized_with_its_identity() {
    let mut env = TestEnv::new().await;
    env.add_service("web", &[application("app").await]);
    env.serve("web", wire::Protocol::Http1, vec![]);
    let (address, serving) = listen(&env).await;
    let response = request(connect(&env, address, Some("web")).await).await;
    assert_eq!(response.echoed()["app"], "app");
    env.wait_for_metric(&["istio_requests_total", CLIENT, &host("web")])
        .await;
    let allow_nothing = wire::Policy {
        namespace: "shop".into(),
        name: "nothing".into(),
        action: wire::PolicyAction::Allow.into(),
        ..wire::Policy::default()
    };
    env.serve_with_authz("web", wire::Protocol::Http1, vec![], vec![allow_nothing]);
    assert_eq!(
        request(connect(&env, address, Some("web")).await)
            .await
            .status,
        403
    );

    let mut unnamed = connect(&env, address, None).await;
    assert!(with_timeout(unnamed.read_u8()).await.is_err());
    assert!(format!("{:?}", env.failures()).contains("names no service"));
    env.drain();
    with_timeout(serving).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_header_names_the_verified_caller_once_linkerd_support_is_on() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("web", &[application("app").await]);
    env.serve("web", wire::Protocol::Http1, vec![]);
    let received = async || {
        let mut request = get("/");
        for header in ["l5d-client-id", "l5d_client_id"] {
            request
                .headers_mut()
                .insert(header, "forged".parse().unwrap());
        }
        env.send(vip, request).await.echoed()["headers"].clone()
    };
    assert_eq!(received().await["l5d-client-id"], "forged");

    set_linkerd(&env, "c//Pod/shop/wp-1", 4143, |linkerd| {
        linkerd.sidecar = false
    });
    let headers = received().await;
    assert_eq!(headers["l5d-client-id"], name(CLIENT));
    assert!(!headers.to_string().contains("forged"), "{headers}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_cannot_report_a_plaintext_caller_for_another_pod() {
    let mut env = TestEnv::new().await;
    let app = application("app").await;
    env.add_service("web", &[app]);
    env.serve("web", wire::Protocol::Http1, vec![]);
    let header = Header {
        name: Some(host("web").to_string()),
        plaintext_client: Some("192.0.2.1:1000".parse().unwrap()),
        ..Header::for_port(app.port())
    };

    let socket = TcpStream::connect(listen(&env).await.0).await.unwrap();
    let mut stream = with_timeout(sidecar(&env, CLIENT).connect(socket, &name(WAYPOINT), &header))
        .await
        .unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: web\r\n\r\n")
        .await
        .unwrap();
    assert!(with_timeout(stream.read_u8()).await.is_err());
}
