// SPDX-License-Identifier: Apache-2.0
//! Revocation on an established tunnel: either end closes the tunnel and all its streams, and reports the reason.

use std::sync::Arc;

use super::common::{Mesh, ServerSide, echo, id, key, raw, soon};
use hbone::{Config, Engine, Pool, RelayEnd, ServeError};
use identity::testing::{TestCa, serial};
use identity::{
    FixedCertificates, PeerRole, RevocationChecker, RevocationList, RevocationObserver,
    WorkloadCertificate,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

struct NoopObserver;

impl RevocationObserver for NoopObserver {
    fn rejected(&self, _: PeerRole) {}
    fn untracked(&self, _: PeerRole) {}
}

/// A mesh in which each end checks the other against its own CRLs.
struct Fixture {
    mesh: Mesh,
    client: Arc<WorkloadCertificate>,
    server: Arc<WorkloadCertificate>,
    client_crls: RevocationChecker,
    server_crls: RevocationChecker,
}

impl Fixture {
    async fn new(engine: Engine) -> Self {
        let config = Config {
            engine,
            ..super::common::config()
        };
        let (client_crls, server_crls) = (
            RevocationChecker::new(NoopObserver),
            RevocationChecker::new(NoopObserver),
        );
        let mut mesh = Mesh::new().await;
        let ca = TestCa::new("root");
        let client = ca.issue_with_crl(&id("client"), &client_crls);
        let server = ca.issue_with_crl(&id("server"), &server_crls);
        mesh.server = ServerSide::start(config.clone(), Arc::clone(&server)).await;
        mesh.key = key(mesh.server.address);
        let certificates: FixedCertificates = [Arc::clone(&client)].into_iter().collect();
        mesh.pool = Pool::new(config, Arc::new(certificates));
        mesh.ca = ca;
        Self {
            mesh,
            client,
            server,
            client_crls,
            server_crls,
        }
    }

    fn crl_for(&self, certificate: &WorkloadCertificate) -> RevocationList {
        let text = self.mesh.ca.crl(&[serial(certificate, 0)]);
        RevocationList::parse(text.as_bytes()).unwrap()
    }
}

#[tokio::test]
async fn a_server_closes_the_tunnel_and_streams_of_a_revoked_client() {
    for engine in [Engine::Native, Engine::H2] {
        let mut fixture = Fixture::new(engine).await;
        let echo = echo().await;
        let (mut first_app, first) = fixture.mesh.connect(echo).await;
        let (mut second_app, second) = fixture.mesh.connect(echo).await;
        for application in [&mut first_app, &mut second_app] {
            application.write_all(b"hello").await.unwrap();
            soon(application.read_exact(&mut [0; 5])).await.unwrap();
        }
        assert_eq!(fixture.server_crls.tracked(), 1, "both share a tunnel");
        let list = fixture.crl_for(&fixture.client);
        assert_eq!(fixture.server_crls.replace(list), 1);
        let mesh = &mut fixture.mesh;
        match soon(mesh.server.ended.recv()).await.unwrap() {
            Err(ServeError::Revoked(reason)) => {
                assert!(reason.contains("was revoked by"), "{reason}");
            }
            other => panic!("{other:?}"),
        }
        for _ in 0..2 {
            let outcome = soon(mesh.server.outcomes.recv()).await.unwrap();
            assert!(
                matches!(outcome.end, RelayEnd::Revoked { .. }),
                "{outcome:?}"
            );
            assert_eq!(
                (outcome.sent, outcome.received),
                (10, 10),
                "total of both streams"
            );
        }
        // The client only sees a broken tunnel, without the reason.
        for (mut application, relay) in [(first_app, first), (second_app, second)] {
            let outcome = soon(relay).await.unwrap();
            assert!(
                matches!(
                    outcome.end,
                    RelayEnd::Reset { .. } | RelayEnd::Failed { .. }
                ),
                "{outcome:?}"
            );
            assert!(soon(application.read(&mut [0; 1])).await.is_err());
        }
        assert_eq!(mesh.pool.tunnels(), 0);
        assert!(
            soon(mesh.open(echo)).await.is_err(),
            "the revoked client cannot reconnect"
        );
    }
}

#[tokio::test]
async fn a_revoked_client_gets_goaway_with_no_error() {
    for engine in [Engine::Native, Engine::H2] {
        let fixture = Fixture::new(engine).await;
        let mut tls = raw::tls(fixture.mesh.server.address, &fixture.client).await;
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        tls.write_all(preface).await.unwrap();
        // The server's SETTINGS frame shows that it is serving the tunnel.
        let mut received = vec![0; 9];
        soon(tls.read_exact(&mut received)).await.unwrap();
        let list = fixture.crl_for(&fixture.client);
        assert_eq!(fixture.server_crls.replace(list), 1);
        soon(tls.read_to_end(&mut received)).await.unwrap();
        // Last stream 0, NO_ERROR.
        let goaway = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
        assert!(
            received
                .windows(goaway.len())
                .any(|window| window == goaway),
            "{received:02x?}"
        );
    }
}

#[tokio::test]
async fn a_client_drops_its_tunnel_to_a_revoked_server() {
    for engine in [Engine::Native, Engine::H2] {
        let fixture = Fixture::new(engine).await;
        let echo = echo().await;
        let (mut application, relay) = fixture.mesh.connect(echo).await;
        application.write_all(b"hello").await.unwrap();
        soon(application.read_exact(&mut [0; 5])).await.unwrap();
        assert_eq!(fixture.client_crls.tracked(), 1);
        let list = fixture.crl_for(&fixture.server);
        assert_eq!(fixture.client_crls.replace(list), 1);
        let outcome = soon(relay).await.unwrap();
        let RelayEnd::Revoked { reason } = outcome.end else {
            panic!("{outcome:?}");
        };
        assert!(reason.contains("was revoked by"), "{reason}");
        assert!(
            soon(application.read(&mut [0; 1])).await.is_err(),
            "it is reset"
        );
        assert_eq!(fixture.client_crls.tracked(), 0);
        let error = soon(fixture.mesh.open(echo)).await.unwrap_err();
        assert!(error.to_string().contains("evoked"), "{error}");
    }
}
