// SPDX-License-Identifier: Apache-2.0
//! The CA client against an in-process gRPC server with real TLS.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use identity::testing::{TestCa, Validity};
use identity::{
    CaClient, CertificateError, Certificates, Config, ControlPlane, ControlPlaneConfig,
    ControlPlaneError, CsrRequest, IMPERSONATED_IDENTITY, IstioCa, RootSource, Secret, TokenSource,
};
use prost_types::value::Kind;
use proto::ca::istio_certificate_service_server::{
    IstioCertificateService, IstioCertificateServiceServer,
};
use proto::ca::{IstioCertificateRequest, IstioCertificateResponse};
use rustls::ServerConfig;
use spiffe::SpiffeId;
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

fn web() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap()
}

/// The fields that the service recorded from one request.
#[derive(Debug, Clone)]
struct RecordedRequest {
    authorization: Option<String>,
    cluster_id: Option<String>,
    extra: Option<String>,
    impersonated: Option<String>,
    validity: i64,
}

#[derive(Clone)]
struct Service {
    ca: Arc<TestCa>,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
}

#[tonic::async_trait]
impl IstioCertificateService for Service {
    async fn create_certificate(
        &self,
        request: Request<IstioCertificateRequest>,
    ) -> Result<Response<IstioCertificateResponse>, Status> {
        let header = |name: &str| {
            let value = request.metadata().get(name)?;
            Some(value.to_str().unwrap().to_owned())
        };
        let (authorization, cluster_id, extra) = (
            header("authorization"),
            header("clusterid"),
            header("x-team"),
        );
        let message = request.into_inner();
        let field = message
            .metadata
            .and_then(|mut metadata| metadata.fields.remove(IMPERSONATED_IDENTITY));
        let impersonated = match field.and_then(|value| value.kind) {
            Some(Kind::StringValue(identity)) => Some(identity),
            _ => None,
        };
        self.requests.lock().unwrap().push(RecordedRequest {
            authorization,
            cluster_id,
            extra,
            impersonated: impersonated.clone(),
            validity: message.validity_duration,
        });
        // Without impersonation the caller gets its own identity; every token here belongs to `web`.
        let identity: SpiffeId = match impersonated {
            Some(identity) => identity
                .parse()
                .map_err(|_| Status::unauthenticated("no identity"))?,
            None => web(),
        };
        let ttl = Duration::from_secs(message.validity_duration.unsigned_abs());
        let cert_chain = self
            .ca
            .sign_csr(&message.csr, &identity, Validity::lasting(ttl));
        Ok(Response::new(IstioCertificateResponse { cert_chain }))
    }
}

/// A control plane on loopback, whose serving certificate names `dns_name`.
struct ControlPlaneServer {
    service: Service,
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
}

impl ControlPlaneServer {
    async fn start(dns_name: &str) -> Self {
        let service = Service {
            ca: Arc::new(TestCa::new("root")),
            requests: Arc::default(),
        };
        let tls = service.ca.serving_config(dns_name);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::<AtomicUsize>::default();
        let incoming = terminate_tls(listener, tls, Arc::clone(&connections));
        tokio::spawn(
            Server::builder()
                .add_service(IstioCertificateServiceServer::new(service.clone()))
                .serve_with_incoming(incoming),
        );
        Self {
            service,
            address,
            connections,
        }
    }

    /// The number of accepted connections.
    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    fn config(&self, root: RootSource, token: TokenSource) -> ControlPlaneConfig {
        ControlPlaneConfig {
            address: format!("localhost:{}", self.address.port()),
            root,
            token,
            cluster_id: "east".into(),
            alt_hostname: None,
            headers: vec![("X-Team".into(), "mesh".into())],
        }
    }

    fn root(&self) -> RootSource {
        RootSource::Inline(self.service.ca.root_pem().into())
    }

    fn requests(&self) -> Vec<RecordedRequest> {
        self.service.requests.lock().unwrap().clone()
    }
}

/// Plain streams for tonic, whose own TLS is not compiled in.
fn terminate_tls(
    listener: TcpListener,
    config: Arc<ServerConfig>,
    connections: Arc<AtomicUsize>,
) -> ReceiverStream<std::io::Result<DuplexStream>> {
    let (accepted, incoming) = tokio::sync::mpsc::channel(8);
    tokio::spawn(async move {
        loop {
            let (tcp, _) = listener.accept().await.unwrap();
            let acceptor = TlsAcceptor::from(Arc::clone(&config));
            let accepted = accepted.clone();
            let connections = Arc::clone(&connections);
            tokio::spawn(async move {
                let Ok(mut tls) = acceptor.accept(tcp).await else {
                    return;
                };
                connections.fetch_add(1, Ordering::SeqCst);
                let (mut inside, outside) = duplex(64 << 10);
                let _ = accepted.send(Ok(outside)).await;
                let _ = copy_bidirectional(&mut tls, &mut inside).await;
            });
        }
    });
    ReceiverStream::new(incoming)
}

fn request() -> CsrRequest {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![identity::testing::uri(&web())];
    CsrRequest {
        csr_pem: params.serialize_request(&key).unwrap().pem().unwrap(),
        identity: web(),
        ttl: Duration::from_secs(3600),
    }
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
}

#[tokio::test]
async fn a_workload_certificate_comes_from_a_real_service() {
    let server = ControlPlaneServer::start("localhost").await;
    let token = TokenSource::Literal(Secret::from("secret-token".to_owned()));
    let control_plane = ControlPlane::new(server.config(server.root(), token)).unwrap();
    let certificates = Certificates::new(
        Arc::new(IstioCa::new(control_plane)),
        Config::default(),
        Handle::current(),
    );
    let certificate = certificates.certificate(&web()).await.unwrap();
    assert_eq!(certificate.identity(), &web());
    let recorded = &server.requests()[0];
    assert_eq!(recorded.impersonated.as_deref(), Some(web().as_str()));
    assert_eq!(recorded.validity, 86_400);
    assert_eq!(
        recorded.authorization.as_deref(),
        Some("Bearer secret-token")
    );
    assert_eq!(recorded.cluster_id.as_deref(), Some("east"));
    assert_eq!(recorded.extra.as_deref(), Some("mesh"));
}

#[tokio::test]
async fn a_request_for_the_own_identity_does_not_impersonate() {
    let server = ControlPlaneServer::start("localhost").await;
    let token = TokenSource::Literal(Secret::from("secret-token".to_owned()));
    let control_plane = ControlPlane::new(server.config(server.root(), token)).unwrap();
    let ca = IstioCa::for_own_identity(control_plane);
    assert!(!ca.sign(request()).await.unwrap().is_empty());
    assert_eq!(server.requests()[0].impersonated, None);
}

#[tokio::test]
async fn the_token_is_read_at_each_request_and_trimmed() {
    let server = ControlPlaneServer::start("localhost").await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    write(&file, " first\n");
    let config = server.config(server.root(), TokenSource::File(file.clone()));
    let ca = IstioCa::new(ControlPlane::new(config).unwrap());
    ca.sign(request()).await.unwrap();
    write(&file, "second\n");
    ca.sign(request()).await.unwrap();
    let tokens: Vec<_> = server
        .requests()
        .into_iter()
        .map(|recorded| recorded.authorization)
        .collect();
    assert_eq!(
        tokens,
        [
            Some("Bearer first".to_owned()),
            Some("Bearer second".to_owned())
        ]
    );

    for (content, reason) in [(Some("\n"), "is empty"), (None, "No such file")] {
        match content {
            Some(content) => write(&file, content),
            None => std::fs::remove_file(&file).unwrap(),
        }
        let error = ca.sign(request()).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(error.contains(&file.display().to_string()), "{error}");
    }
    assert_eq!(
        server.requests().len(),
        2,
        "nothing is sent without a token"
    );
}

#[tokio::test]
async fn without_a_token_source_requests_are_anonymous() {
    let server = ControlPlaneServer::start("localhost").await;
    let config = server.config(server.root(), TokenSource::None);
    let ca = IstioCa::new(ControlPlane::new(config).unwrap());
    ca.sign(request()).await.unwrap();
    let recorded = &server.requests()[0];
    assert_eq!(
        (&recorded.authorization, &recorded.cluster_id),
        (&None, &None)
    );
}

#[tokio::test]
async fn the_root_file_is_read_at_each_connection() {
    let server = ControlPlaneServer::start("localhost").await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("root-cert.pem");
    let config = server.config(RootSource::File(file.clone()), TokenSource::None);
    let ca = IstioCa::new(ControlPlane::new(config).unwrap());
    let error = ca.sign(request()).await.unwrap_err().to_string();
    assert!(error.contains("root-cert.pem"), "{error}");

    write(&file, TestCa::new("another").root_pem());
    let error = ca.sign(request()).await.unwrap_err().to_string();
    assert!(error.contains("UnknownIssuer"), "{error}");

    write(&file, server.service.ca.root_pem());
    ca.sign(request()).await.unwrap();

    // A root change replaces the channel, unless no connection can be made with the new roots.
    let other = ControlPlaneServer::start("localhost").await;
    write(&file, other.service.ca.root_pem());
    ca.sign(request()).await.unwrap();
    assert_eq!(
        server.requests().len(),
        2,
        "the existing channel stays in use"
    );
    let both = [other.service.ca.root_pem(), server.service.ca.root_pem()].concat();
    write(&file, &both);
    let accepted = server.connections();
    ca.sign(request()).await.unwrap();
    assert_eq!(
        server.connections(),
        accepted + 1,
        "reconnected with the new roots"
    );
    ca.sign(request()).await.unwrap();
    assert_eq!(
        server.connections(),
        accepted + 1,
        "the new channel is reused"
    );
}

#[tokio::test]
async fn the_alternative_server_name_is_accepted() {
    let server = ControlPlaneServer::start("istiod.istio-system.svc").await;
    let mut config = server.config(server.root(), TokenSource::None);
    let error = ControlPlane::new(config.clone())
        .unwrap()
        .channel()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("localhost") && error.contains("istiod.istio-system.svc"),
        "{error}"
    );
    config.alt_hostname = Some("istiod.istio-system.svc".into());
    ControlPlane::new(config).unwrap().channel().await.unwrap();
}

#[tokio::test]
async fn an_unreachable_control_plane_is_an_error_that_names_it() {
    // Bound but not listening, so that no other test can get the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = closed.local_addr().unwrap().to_string();
    let control_plane = ControlPlane::new(ControlPlaneConfig {
        address: address.clone(),
        root: RootSource::Inline(TestCa::new("root").root_pem().into()),
        token: TokenSource::None,
        cluster_id: String::new(),
        alt_hostname: None,
        headers: Vec::new(),
    })
    .unwrap();
    let error = IstioCa::new(control_plane)
        .sign(request())
        .await
        .unwrap_err();
    assert!(matches!(error, CertificateError::Ca { .. }));
    let error = error.to_string();
    assert!(
        error.contains(&address) && error.contains("refused"),
        "{error}"
    );
}

#[test]
fn only_addresses_of_https_servers_are_accepted() {
    let check = |address: &str| {
        ControlPlane::new(ControlPlaneConfig {
            address: address.into(),
            root: RootSource::System,
            token: TokenSource::None,
            cluster_id: String::new(),
            alt_hostname: None,
            headers: Vec::new(),
        })
        .map(|_| ())
    };
    for good in [
        "istiod.istio-system.svc:15012",
        "https://istiod.istio-system.svc:15012",
        "https://istiod.istio-system.svc:15012/",
        "10.77.0.2:15012",
        "[fd77::2]:15012",
        "https://istiod",
    ] {
        assert_eq!(check(good), Ok(()), "{good}");
    }
    for bad in [
        "http://istiod:15010",
        "https://istiod:1/path",
        "",
        "a b",
        "unix:///x",
    ] {
        let result = check(bad);
        assert!(
            matches!(result, Err(ControlPlaneError::Address { .. })),
            "{bad}: {result:?}"
        );
    }
}

#[test]
fn an_invalid_header_is_rejected_without_printing_its_value() {
    let error = ControlPlane::new(ControlPlaneConfig {
        address: "istiod:15012".into(),
        root: RootSource::System,
        token: TokenSource::None,
        cluster_id: String::new(),
        alt_hostname: None,
        headers: vec![("x-key".into(), "hush\n".into())],
    })
    .unwrap_err()
    .to_string();
    assert!(
        error.contains("x-key") && !error.contains("hush"),
        "{error}"
    );
}

#[test]
fn tokens_are_redacted_in_debug_output() {
    let token = TokenSource::Literal(Secret::from("hush".to_owned()));
    assert!(!format!("{token:?}").contains("hush"));
}
