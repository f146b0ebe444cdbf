// SPDX-License-Identifier: Apache-2.0
//! mTLS handshakes over loopback: which peers are accepted, and which are rejected with what error.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::io;
use std::sync::Arc;
use std::time::Duration;

use identity::WorkloadCertificate;
use identity::testing::{TestCa, Validity, linkerd_name, uri};
use identity::tls::{self, PeerIdentityError, TlsError};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{
    CipherSuite, ClientConfig, CommonState, DigitallySignedStruct, HandshakeKind, NamedGroup,
    ProtocolVersion, ServerConfig, SignatureScheme,
};
use spiffe::{LinkerdDomain, SpiffeId, TrustDomain};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

fn id(text: &str) -> SpiffeId {
    text.parse().unwrap()
}

fn web() -> SpiffeId {
    id("spiffe://cluster.local/ns/shop/sa/web")
}

fn cart() -> SpiffeId {
    id("spiffe://cluster.local/ns/shop/sa/cart")
}

/// The negotiated parameters of a successful handshake, at one end.
#[derive(Debug)]
struct HandshakeInfo {
    peer: Result<SpiffeId, TlsError>,
    version: Option<ProtocolVersion>,
    suite: Option<CipherSuite>,
    group: Option<NamedGroup>,
    kind: Option<HandshakeKind>,
}

fn handshake_info(connection: &CommonState) -> HandshakeInfo {
    HandshakeInfo {
        peer: tls::authenticated_peer(connection),
        version: connection.protocol_version(),
        suite: connection
            .negotiated_cipher_suite()
            .map(|suite| suite.suite()),
        group: connection
            .negotiated_key_exchange_group()
            .map(|group| group.name()),
        kind: connection.handshake_kind(),
    }
}

/// Runs both ends. The client reads one byte, so that it notices a rejection by the server.
async fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> (io::Result<HandshakeInfo>, io::Result<HandshakeInfo>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = async {
        let (tcp, _) = listener.accept().await?;
        let mut stream = TlsAcceptor::from(server).accept(tcp).await?;
        stream.write_all(b"!").await?;
        stream.flush().await?;
        assert_eq!(stream.get_ref().1.server_name(), None, "no SNI is sent");
        let info = handshake_info(stream.get_ref().1);
        let _ = stream.shutdown().await;
        Ok(info)
    };
    let connect = async {
        let tcp = TcpStream::connect(address).await?;
        let mut stream = TlsConnector::from(client)
            .connect(tls::server_name(), tcp)
            .await?;
        stream.read_u8().await?;
        Ok(handshake_info(stream.get_ref().1))
    };
    tokio::time::timeout(Duration::from_secs(60), async {
        tokio::join!(connect, serve)
    })
    .await
    .expect("handshakes end")
}

fn error(result: io::Result<HandshakeInfo>) -> io::Error {
    result.expect_err("must be rejected")
}

#[tokio::test]
async fn the_expected_peer_is_accepted_with_the_preferred_tls_parameters() {
    let ca = TestCa::new("root");
    let (client, server) = (ca.issue(&web()), ca.issue(&cart()));
    let expected = [id("spiffe://cluster.local/ns/x/sa/y"), cart()];
    let client_config = tls::client_config(&client, &expected).unwrap();
    let server_config = tls::server_config(&server).unwrap();
    // Twice, to check that the second connection does not resume the first session.
    for _ in 0..2 {
        let (at_client, at_server) =
            handshake(Arc::clone(&client_config), Arc::clone(&server_config)).await;
        let (at_client, at_server) = (at_client.unwrap(), at_server.unwrap());
        assert_eq!(at_client.peer.unwrap(), cart());
        assert_eq!(at_server.peer.unwrap(), web());
        assert_eq!(at_client.version, Some(ProtocolVersion::TLSv1_3));
        assert_eq!(at_client.suite, Some(CipherSuite::TLS13_AES_256_GCM_SHA384));
        assert_eq!(at_client.group, Some(NamedGroup::X25519MLKEM768));
        assert_eq!(at_client.kind, Some(HandshakeKind::Full));
    }
}

#[test]
fn the_server_configuration_is_cached_per_certificate() {
    let certificate = TestCa::new("root").issue(&cart());
    let (first, second) = (
        tls::server_config(&certificate).unwrap(),
        tls::server_config(&certificate).unwrap(),
    );
    assert!(Arc::ptr_eq(&first, &second));
}

#[test]
fn groups_are_offered_post_quantum_first() {
    let groups: Vec<_> = tls::provider().kx_groups.iter().map(|g| g.name()).collect();
    assert_eq!(
        groups,
        [
            NamedGroup::X25519MLKEM768,
            NamedGroup::X25519,
            NamedGroup::secp256r1
        ]
    );
}

#[tokio::test]
async fn a_wrong_server_identity_is_rejected_and_the_error_names_both() {
    let ca = TestCa::new("root");
    let (client, server) = (ca.issue(&web()), ca.issue(&web()));
    let (at_client, at_server) = handshake(
        tls::client_config(&client, &[cart()]).unwrap(),
        tls::server_config(&server).unwrap(),
    )
    .await;
    let at_client = error(at_client);
    assert_eq!(
        tls::identity_error(&at_client),
        Some(&PeerIdentityError::WrongIdentity {
            expected: cart().to_string(),
            found: web(),
        })
    );
    assert!(at_client.to_string().contains("sa/web"), "{at_client}");
    error(at_server);
}

#[tokio::test]
async fn a_client_of_another_trust_domain_is_rejected_even_with_a_common_root() {
    let ca = TestCa::new("root");
    let foreign = id("spiffe://elsewhere.example/ns/shop/sa/web");
    let (client, server) = (ca.issue(&foreign), ca.issue(&cart()));
    let (at_client, at_server) = handshake(
        tls::client_config(&client, &[cart()]).unwrap(),
        tls::server_config(&server).unwrap(),
    )
    .await;
    assert_eq!(
        tls::identity_error(&error(at_server)),
        Some(&PeerIdentityError::WrongTrustDomain {
            expected: "cluster.local".into(),
            found: foreign,
        })
    );
    error(at_client);
}

#[tokio::test]
async fn a_client_without_a_certificate_is_rejected() {
    let ca = TestCa::new("root");
    let server = ca.issue(&cart());
    let mut client = anonymous_client();
    client.alpn_protocols = vec![tls::ALPN_H2.to_vec()];
    let (at_client, at_server) =
        handshake(Arc::new(client), tls::server_config(&server).unwrap()).await;
    let at_server = error(at_server).to_string();
    assert!(
        at_server.contains("peer sent no certificates"),
        "{at_server}"
    );
    let at_client = error(at_client).to_string();
    assert!(at_client.contains("CertificateRequired"), "{at_client}");
}

#[tokio::test]
async fn a_forged_identity_from_an_unknown_root_is_rejected() {
    let (ca, forger) = (TestCa::new("root"), TestCa::new("root"));
    let (real_web, real_cart) = (ca.issue(&web()), ca.issue(&cart()));
    // The forger trusts the real root, so that only the other side can reject the handshake.
    let forger = forger.also_trusting(&ca);
    let (forged_web, forged_cart) = (forger.issue(&web()), forger.issue(&cart()));

    let (_, at_server) = handshake(
        tls::client_config(&forged_web, &[cart()]).unwrap(),
        tls::server_config(&real_cart).unwrap(),
    )
    .await;
    let (at_client, _) = handshake(
        tls::client_config(&real_web, &[cart()]).unwrap(),
        tls::server_config(&forged_cart).unwrap(),
    )
    .await;
    for rejection in [error(at_server), error(at_client)] {
        let text = rejection.to_string();
        assert!(
            text.contains("UnknownIssuer") || text.contains("BadSignature"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn an_expired_certificate_is_rejected_on_either_side() {
    let ca = TestCa::new("root");
    let fresh = |identity: &SpiffeId| ca.issue(identity);
    let expired = |identity: &SpiffeId| ca.issue_valid(identity, Validity::expired());

    let (_, at_server) = handshake(
        tls::client_config(&expired(&web()), &[cart()]).unwrap(),
        tls::server_config(&fresh(&cart())).unwrap(),
    )
    .await;
    let (at_client, _) = handshake(
        tls::client_config(&fresh(&web()), &[cart()]).unwrap(),
        tls::server_config(&expired(&cart())).unwrap(),
    )
    .await;
    for rejection in [error(at_server), error(at_client)] {
        assert!(
            rejection.to_string().contains("certificate expired"),
            "{rejection}"
        );
    }
}

#[tokio::test]
async fn peers_of_both_roots_of_a_bundle_are_trusted() {
    let (old, new) = (TestCa::new("old"), TestCa::new("new"));
    let new = new.also_trusting(&old);
    let old = old.also_trusting(&new);
    for (client, server) in [
        (old.issue(&web()), new.issue(&cart())),
        (new.issue(&web()), old.issue(&cart())),
    ] {
        let (at_client, at_server) = handshake(
            tls::client_config(&client, &[cart()]).unwrap(),
            tls::server_config(&server).unwrap(),
        )
        .await;
        assert_eq!(at_client.unwrap().peer.unwrap(), cart());
        assert_eq!(at_server.unwrap().peer.unwrap(), web());
    }
}

#[tokio::test]
async fn a_certificate_without_a_spiffe_id_is_rejected_on_either_side() {
    let ca = TestCa::new("root");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let name = rcgen::SanType::DnsName("cart.shop".try_into().unwrap());
    let leaf = ca.sign(&key, vec![name], Validity::lasting(Duration::from_secs(60)));
    let chain = vec![CertificateDer::from(
        pem::parse(leaf).unwrap().into_contents(),
    )];
    let key = || PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));

    let mut no_id_config = ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
        .with_client_auth_cert(chain.clone(), key())
        .unwrap();
    no_id_config.enable_sni = false;
    let (_, at_server) = handshake(
        Arc::new(no_id_config),
        tls::server_config(&ca.issue(&cart())).unwrap(),
    )
    .await;
    assert_eq!(
        tls::identity_error(&error(at_server)),
        Some(&PeerIdentityError::NoIdentity {
            expected: "one of trust domain cluster.local".into(),
        })
    );

    let no_id_config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key())
        .unwrap();
    let (at_client, _) = handshake(
        tls::client_config(&ca.issue(&web()), &[cart()]).unwrap(),
        Arc::new(no_id_config),
    )
    .await;
    assert_eq!(
        tls::identity_error(&error(at_client)),
        Some(&PeerIdentityError::NoIdentity {
            expected: cart().to_string(),
        })
    );
}

#[tokio::test]
async fn a_peer_that_does_not_negotiate_h2_is_rejected() {
    let ca = TestCa::new("root");
    let (client, server) = (ca.issue(&web()), ca.issue(&cart()));
    let mut no_h2 = (*tls::client_config(&client, &[cart()]).unwrap()).clone();
    no_h2.alpn_protocols.clear();
    let (_, at_server) = handshake(
        Arc::new(no_h2.clone()),
        tls::server_config(&server).unwrap(),
    )
    .await;
    assert!(matches!(
        at_server.unwrap().peer,
        Err(TlsError::Protocol { .. })
    ));

    no_h2.alpn_protocols = vec![b"http/1.1".to_vec()];
    let (at_client, at_server) =
        handshake(Arc::new(no_h2), tls::server_config(&server).unwrap()).await;
    error(at_client);
    error(at_server);
}

#[tokio::test]
async fn an_older_peer_without_post_quantum_groups_is_accepted() {
    let ca = TestCa::new("root");
    let (client, server) = (ca.issue(&web()), ca.issue(&cart()));
    for group in [
        rustls::crypto::aws_lc_rs::kx_group::X25519,
        rustls::crypto::aws_lc_rs::kx_group::SECP256R1,
    ] {
        let mut provider = (*tls::provider()).clone();
        provider.kx_groups = vec![group];
        let mut older = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
            .with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(Arc::clone(
                client.certified_key(),
            ))));
        older.enable_sni = false;
        older.alpn_protocols = vec![tls::ALPN_H2.to_vec()];
        let (at_client, at_server) =
            handshake(Arc::new(older), tls::server_config(&server).unwrap()).await;
        assert_eq!(at_client.unwrap().group, Some(group.name()));
        assert_eq!(at_server.unwrap().peer.unwrap(), web());
    }
}

#[tokio::test]
async fn tls_1_2_is_rejected() {
    let server = TestCa::new("root").issue(&cart());
    let old = ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_protocol_versions(&[&rustls::version::TLS12])
    .unwrap()
    .dangerous()
    .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
    .with_no_client_auth();
    let (at_client, at_server) =
        handshake(Arc::new(old), tls::server_config(&server).unwrap()).await;
    let at_server = error(at_server).to_string();
    assert!(at_server.contains("peer is incompatible"), "{at_server}");
    error(at_client);
}

#[test]
fn a_client_configuration_requires_an_expected_identity() {
    let certificate = TestCa::new("root").issue(&web());
    assert!(matches!(
        tls::client_config(&certificate, &[]),
        Err(TlsError::NoExpectedIdentity)
    ));
}

fn anonymous_client() -> ClientConfig {
    let mut config = ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
        .with_no_client_auth();
    config.enable_sni = false;
    config
}

/// Accepts any server, so that only the server can reject the handshake.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn linkerd_domain(namespace: &str) -> LinkerdDomain {
    LinkerdDomain::new(namespace, "example.org", &TrustDomain::default()).unwrap()
}

#[tokio::test]
async fn hbone_accepts_an_added_linkerd_name_but_not_one_alone() {
    let (ca, domain) = (TestCa::new("root"), linkerd_domain("linkerd"));
    let connect = |client: &WorkloadCertificate, server: &WorkloadCertificate| {
        handshake(
            tls::client_config(client, &[cart()]).unwrap(),
            tls::server_config(server).unwrap(),
        )
    };
    let [client, server] = [web(), cart()].map(|id| ca.issue_linkerd(&id, &domain));
    let (at_client, at_server) = connect(&client, &server).await;
    assert_eq!(at_client.unwrap().peer.unwrap(), cart());
    assert_eq!(at_server.unwrap().peer.unwrap(), web());

    let (_, at_server) = connect(&ca.sidecar(&web(), &domain), &server).await;
    let (at_client, _) = connect(&client, &ca.sidecar(&cart(), &domain)).await;
    for refusal in [error(at_server), error(at_client)] {
        let reason = tls::identity_error(&refusal);
        assert!(
            matches!(reason, Some(PeerIdentityError::NoIdentity { .. })),
            "{refusal}"
        );
    }
}

#[tokio::test]
async fn linkerds_tls_accepts_only_one_consistent_identity_of_its_domain() {
    let (ca, domain) = (TestCa::new("root"), linkerd_domain("linkerd"));
    let name = |id: SpiffeId| linkerd_name(&id, &domain);
    let connect = |client: &WorkloadCertificate, server: &WorkloadCertificate| {
        let client = tls::linkerd::client_config(client, &[cart()]).unwrap();
        handshake(client, tls::linkerd::server_config(server).unwrap())
    };
    let server = ca.issue_linkerd(&cart(), &domain);
    let foreign_id = id("spiffe://example.org/ns/shop/sa/web");
    let machine = SpiffeId::parse_any("spiffe://example.org/db").unwrap();
    let host = rcgen::SanType::DnsName("db.example.org".try_into().unwrap());
    for (names, expected) in [
        (vec![uri(&machine)], Some(machine.clone())),
        (vec![host, uri(&machine)], Some(machine.clone())),
        (vec![name(web()), uri(&machine)], None),
        (vec![name(web())], Some(web())),
        (vec![name(web()), uri(&web())], Some(web())),
        (vec![uri(&web())], Some(web())),
        (vec![uri(&foreign_id)], None),
        (vec![name(web()), uri(&cart())], None),
        (vec![name(web()), name(cart())], None),
        (vec![linkerd_name(&web(), &linkerd_domain("other"))], None),
    ] {
        let client = ca.presenting(&web(), &domain, names.clone());
        let (_, at_server) = connect(&client, &server).await;
        assert_eq!(at_server.is_ok(), expected.is_some(), "{names:?}");
        let chain = &client.certified_key().cert;
        assert_eq!(
            tls::linkerd::peer_identity(chain, &domain),
            expected,
            "{names:?}"
        );
    }
    let client = ca.presenting(&web(), &domain, vec![uri(&machine)]);
    let in_hbone = tls::client_config(&client, &[cart()]).unwrap();
    let (_, at_server) = handshake(in_hbone, tls::server_config(&server).unwrap()).await;
    assert!(at_server.is_err(), "HBONE accepts only service accounts");

    let client = ca.issue_linkerd(&web(), &domain);
    connect(&client, &ca.sidecar(&cart(), &domain))
        .await
        .0
        .unwrap();
    let refusal = error(connect(&client, &ca.sidecar(&web(), &domain)).await.0);
    let reason = tls::identity_error(&refusal);
    assert!(
        matches!(reason, Some(PeerIdentityError::WrongIdentity { .. })),
        "{refusal}"
    );
    let stranger = TestCa::new("stranger")
        .also_trusting(&ca)
        .sidecar(&web(), &domain);
    error(connect(&stranger, &server).await.1);
}
