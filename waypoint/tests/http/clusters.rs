// SPDX-License-Identifier: Apache-2.0
//! Fixture: a service whose cluster asks for TLS.

use proto::waypoint as wire;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::LazyConfigAcceptor;

use crate::harness::{TestEnv, set_policy};

/// Adds the service. The task returns the SNI and the ALPN protocols of its first connection, and then closes it.
pub(crate) async fn add_tls_service(env: &mut TestEnv, name: &str) -> JoinHandle<String> {
    let listener = TcpListener::bind(("127.0.0.3", 0)).await.unwrap();
    env.add_service(name, &[listener.local_addr().unwrap()]);

    let tls = wire::Tls {
        server_name: "tls.example".into(),
        auto_sni: true,
        insecure_skip_verify: true,
        ..wire::Tls::default()
    };
    set_policy(
        env,
        name,
        wire::TrafficPolicy {
            tls: Some(tls),
            ..wire::TrafficPolicy::default()
        },
    );

    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let started = LazyConfigAcceptor::new(Default::default(), socket)
            .await
            .unwrap();
        let hello = started.client_hello();
        let protocols = Vec::from_iter(hello.alpn().into_iter().flatten()).join(&b',');
        format!(
            "{} {}",
            hello.server_name().unwrap(),
            protocols.escape_ascii()
        )
    })
}
