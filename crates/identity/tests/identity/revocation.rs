// SPDX-License-Identifier: Apache-2.0
//! Revocation in handshakes and on live connections, between two ends over an in-memory stream.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use identity::testing::{TestCa, serial};
use identity::{
    PeerRole, PeerValidity, RevocationChecker, RevocationList, RevocationObserver,
    WorkloadCertificate, tls,
};
use spiffe::SpiffeId;
use tokio::io::DuplexStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

fn id(account: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/shop/sa/{account}")
        .parse()
        .unwrap()
}

#[derive(Clone, Default)]
struct CountingObserver(Arc<[AtomicUsize; 4]>);

impl CountingObserver {
    fn counter(&self, row: usize, peer: PeerRole) -> &AtomicUsize {
        &self.0[row * 2 + usize::from(peer == PeerRole::Server)]
    }

    fn rejected(&self, peer: PeerRole) -> usize {
        self.counter(0, peer).load(Ordering::Relaxed)
    }
}

impl RevocationObserver for CountingObserver {
    fn rejected(&self, peer: PeerRole) {
        self.counter(0, peer).fetch_add(1, Ordering::Relaxed);
    }

    fn untracked(&self, peer: PeerRole) {
        self.counter(1, peer).fetch_add(1, Ordering::Relaxed);
    }
}

/// Two workloads of one CA, each with its own CRLs.
struct Pair {
    ca: TestCa,
    counts: CountingObserver,
    client: Arc<WorkloadCertificate>,
    server: Arc<WorkloadCertificate>,
    /// The client's checker and the server's.
    checkers: [RevocationChecker; 2],
}

impl Pair {
    fn new() -> Self {
        let ca = TestCa::new("root");
        let counts = CountingObserver::default();
        let checkers = [(); 2].map(|()| RevocationChecker::new(counts.clone()));
        Self {
            client: ca.issue_with_crl(&id("web"), &checkers[0]),
            server: ca.issue_with_crl(&id("cart"), &checkers[1]),
            ca,
            counts,
            checkers,
        }
    }

    fn list(&self, certificate: &WorkloadCertificate) -> RevocationList {
        let text = self.ca.crl(&[serial(certificate, 0)]);
        RevocationList::parse(text.as_bytes()).unwrap()
    }

    async fn handshake(
        &self,
    ) -> (
        std::io::Result<client::TlsStream<DuplexStream>>,
        std::io::Result<server::TlsStream<DuplexStream>>,
    ) {
        let (near, far) = tokio::io::duplex(16 << 10);
        let connector =
            TlsConnector::from(tls::client_config(&self.client, &[id("cart")]).unwrap());
        let acceptor = TlsAcceptor::from(tls::server_config(&self.server).unwrap());
        tokio::join!(
            connector.connect(tls::server_name(), near),
            acceptor.accept(far)
        )
    }

    /// Completes a handshake. Returns the validity of the server as tracked by the client, and the reverse.
    async fn connected(&self) -> (PeerValidity, PeerValidity) {
        let (near, far) = self.handshake().await;
        (
            tls::register_peer(near.unwrap().get_ref().1, &self.client, PeerRole::Server),
            tls::register_peer(far.unwrap().get_ref().1, &self.server, PeerRole::Client),
        )
    }
}

async fn revocation_reason(validity: &mut PeerValidity) -> Option<Arc<str>> {
    let revoked = poll_fn(|cx| validity.poll_revoked(cx));
    timeout(Duration::from_millis(50), revoked).await.ok()
}

#[tokio::test]
async fn a_revoked_server_is_rejected_by_its_client() {
    let pair = Pair::new();
    pair.checkers[0].replace(pair.list(&pair.server));
    let (near, _) = pair.handshake().await;
    let error = near.unwrap_err();
    assert!(tls::is_revoked(&error), "{error}");
    assert_eq!(pair.counts.rejected(PeerRole::Server), 1);
    // The server need not have the CRL. An empty list lifts the revocation.
    pair.checkers[0].replace(RevocationList::default());
    assert!(pair.handshake().await.0.is_ok());
}

#[tokio::test]
async fn a_revoked_client_is_rejected_by_its_server() {
    let pair = Pair::new();
    pair.checkers[1].replace(pair.list(&pair.client));
    let (_, far) = pair.handshake().await;
    let error = far.unwrap_err();
    assert!(tls::is_revoked(&error), "{error}");
    assert_eq!(pair.counts.rejected(PeerRole::Client), 1);
    assert!(pair.client.revoked_by(&pair.checkers[1].list()).is_some());
    assert!(pair.server.revoked_by(&pair.checkers[1].list()).is_none());
}

#[tokio::test(start_paused = true)]
async fn an_established_connection_is_notified_when_its_peer_is_revoked() {
    let pair = Pair::new();
    let (mut server_validity, mut client_validity) = pair.connected().await;
    assert_eq!(
        pair.checkers.each_ref().map(RevocationChecker::tracked),
        [1, 1]
    );
    // A CRL that revokes the local certificate does not affect the peer's validity.
    assert_eq!(pair.checkers[0].replace(pair.list(&pair.client)), 0);
    assert_eq!(revocation_reason(&mut server_validity).await, None);
    assert_eq!(pair.checkers[1].replace(pair.list(&pair.client)), 1);
    let reason = revocation_reason(&mut client_validity).await.unwrap();
    assert!(
        reason.starts_with("peer's certificate with serial "),
        "{reason}"
    );
    assert_eq!(pair.counts.rejected(PeerRole::Client), 1);
    assert_eq!(
        pair.checkers[1].replace(pair.list(&pair.client)),
        0,
        "the peer is already deregistered"
    );
    assert_eq!(
        revocation_reason(&mut client_validity).await,
        None,
        "the revocation is reported once"
    );
    assert_eq!(revocation_reason(&mut server_validity).await, None);
    drop((server_validity, client_validity));
    assert_eq!(
        pair.checkers.each_ref().map(RevocationChecker::tracked),
        [0, 0]
    );
}

#[tokio::test(start_paused = true)]
async fn a_crl_loaded_between_handshake_and_registration_applies() {
    let pair = Pair::new();
    let (_near, far) = pair.handshake().await;
    let far = far.unwrap();
    pair.checkers[1].replace(pair.list(&pair.client));
    let mut validity = tls::register_peer(far.get_ref().1, &pair.server, PeerRole::Client);
    assert!(revocation_reason(&mut validity).await.is_some());
    assert_eq!(pair.counts.rejected(PeerRole::Client), 1);
    assert_eq!(pair.checkers[1].tracked(), 0);
}

#[tokio::test(start_paused = true)]
async fn revoking_an_intermediate_ends_the_connections_of_all_its_leaves() {
    let root = TestCa::new("root");
    let intermediate = root.intermediate("intermediate");
    let checker = RevocationChecker::new(CountingObserver::default());
    let server = root.issue_with_crl(&id("cart"), &checker);
    let clients = [
        intermediate.issue(&id("web")),
        intermediate.issue(&id("shop")),
    ];
    let mut validities = Vec::new();
    for client in &clients {
        let (near, far) = tokio::io::duplex(16 << 10);
        let connector = TlsConnector::from(tls::client_config(client, &[id("cart")]).unwrap());
        let acceptor = TlsAcceptor::from(tls::server_config(&server).unwrap());
        let (near, far) = tokio::join!(
            connector.connect(tls::server_name(), near),
            acceptor.accept(far)
        );
        near.unwrap();
        let far = far.unwrap();
        validities.push(tls::register_peer(
            far.get_ref().1,
            &server,
            PeerRole::Client,
        ));
    }
    let text = root.crl(&[serial(&clients[0], 1)]);
    assert_eq!(
        checker.replace(RevocationList::parse(text.as_bytes()).unwrap()),
        2
    );
    for validity in &mut validities {
        let reason = revocation_reason(validity).await.unwrap();
        assert!(reason.contains("CA certificate"), "{reason}");
    }
}
