// SPDX-License-Identifier: Apache-2.0
//! Test fixture: Linkerd's issuer and trust anchors as manifests, and a sidecar's gRPC connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use identity::BoxFuture;
use istiod_lite::config::LinkerdAddresses;
use linkerd2_proxy_api::identity::identity_client::IdentityClient;
use linkerd2_proxy_api::identity::{CertifyRequest, CertifyResponse};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::support::{Caller, TestServer};

pub const AUDIENCE: &str = "identity.l5d.io";

/// The Linkerd name of a service account.
pub fn name(namespace: &str, account: &str) -> String {
    format!("{account}.{namespace}.serviceaccount.identity.linkerd.cluster.local")
}

/// A trust anchor and an issuer under it, in PEM.
pub struct Issuer {
    pub anchor: String,
    pub certificate: String,
    pub key: String,
}

impl Issuer {
    pub fn new(name: &str) -> Self {
        let params = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let [root_key, key] =
            [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
        let root = params(name);
        let signer = rcgen::Issuer::from_params(&root, &root_key);
        let certificate = params(&format!("{name} issuer")).signed_by(&key, &signer);
        Self {
            anchor: root.self_signed(&root_key).expect("a root").pem(),
            certificate: certificate.expect("an issuer").pem(),
            key: key.serialize_pem(),
        }
    }

    /// The chain of a certificate that has only this URI, as SPIRE issues it.
    pub fn sign_uri(&self, uri: &str, key: &KeyPair) -> Vec<CertificateDer<'static>> {
        let signer = rcgen::Issuer::from_ca_cert_pem(
            &self.certificate,
            KeyPair::from_pem(&self.key).expect("a key"),
        );
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![rcgen::SanType::URI(uri.try_into().expect("ASCII"))];

        let leaf = params
            .signed_by(key, &signer.expect("an issuer"))
            .expect("a certificate");
        vec![
            leaf.der().clone(),
            CertificateDer::from_pem_slice(self.certificate.as_bytes()).expect("PEM"),
        ]
    }

    /// The Secret in the scheme `linkerd.io/tls`.
    pub fn secret(&self) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": {"namespace": "linkerd", "name": "linkerd-identity-issuer"},
            "stringData": {"crt.pem": self.certificate, "key.pem": self.key},
        })
    }

    /// Starts a control plane with Linkerd support, this issuer and further manifests.
    pub async fn start(&self, files: &[(&str, Value)]) -> TestServer {
        let own = [
            ("issuer.json", self.secret()),
            ("roots.json", trust_roots(&self.anchor)),
        ];
        TestServer::start_with(&[files, &own].concat(), &["--linkerd=true"]).await
    }
}

/// The ConfigMap of the trust anchors.
pub fn trust_roots(bundle: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "linkerd", "name": "linkerd-identity-trust-roots"},
        "data": {"ca-bundle.crt": bundle},
    })
}

/// The control plane's clients in one sidecar.
pub struct Sidecar {
    pub addresses: LinkerdAddresses,
    pub key: KeyPair,
    /// Its certificate, leaf first. Empty until it is certified.
    pub chain: Vec<CertificateDer<'static>>,
    anchors: String,
}

impl Sidecar {
    pub fn new(server: &TestServer, anchors: &str) -> Self {
        Self {
            addresses: server.running.linkerd.expect("Linkerd support is on"),
            key: KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
            chain: Vec::new(),
            anchors: anchors.to_owned(),
        }
    }

    /// A sidecar that has the certificate of `caller`.
    pub async fn certified(server: &TestServer, anchors: &str, caller: Caller<'_>) -> Self {
        let mut sidecar = Self::new(server, anchors);
        let response = sidecar.certify(sidecar.request(server, caller)).await;
        let response = response.expect("a certificate");
        let chain = [
            vec![response.leaf_certificate],
            response.intermediate_certificates,
        ]
        .concat();
        sidecar.chain = chain.into_iter().map(CertificateDer::from).collect();
        sidecar
    }

    /// The request that linkerd2-proxy sends.
    pub fn request(&self, server: &TestServer, caller: Caller<'_>) -> CertifyRequest {
        let name = name(caller.namespace, caller.account);
        CertifyRequest {
            token: server.token_for(caller, AUDIENCE).into_bytes(),
            certificate_signing_request: self.csr(&name, &[&name]),
            identity: name,
        }
    }

    pub fn csr(&self, common_name: &str, sans: &[&str]) -> Vec<u8> {
        let sans: Vec<_> = sans.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(sans).expect("names");
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params
            .serialize_request(&self.key)
            .expect("a CSR")
            .der()
            .to_vec()
    }

    pub async fn certify(&self, request: CertifyRequest) -> Result<CertifyResponse, Status> {
        let channel = self.channel(
            self.addresses.identity,
            &name("linkerd", "linkerd-identity"),
        );
        Ok(IdentityClient::new(channel)
            .certify(request)
            .await?
            .into_inner())
    }

    /// A channel to the Destination or the Policy address.
    pub fn discovery(&self, address: SocketAddr) -> Channel {
        self.channel(address, &name("linkerd", "linkerd-destination"))
    }

    /// A channel that connects at its first call, and verifies the server's name and chain.
    pub fn channel(&self, address: SocketAddr, server_name: &str) -> Channel {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(self.anchors.as_bytes()).flatten(),
        );
        let builder = ClientConfig::builder_with_provider(identity::tls::provider());
        let builder = builder.with_safe_default_protocol_versions().expect("TLS");
        let builder = builder.with_root_certificates(roots);
        let key = PrivateKeyDer::Pkcs8(self.key.serialize_der().into());
        let config = match self.chain.is_empty() {
            true => builder.with_no_client_auth(),
            false => builder
                .with_client_auth_cert(self.chain.clone(), key)
                .expect("a matching key"),
        };
        Endpoint::from_static("http://controller").connect_with_connector_lazy(Connector {
            address,
            name: server_name.to_owned().try_into().expect("a server name"),
            tls: Arc::new(config).into(),
        })
    }
}

#[derive(Clone)]
struct Connector {
    address: SocketAddr,
    name: ServerName<'static>,
    tls: TlsConnector,
}

impl tonic::codegen::Service<http::Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let Self { address, name, tls } = self.clone();
        Box::pin(async move {
            let socket = TcpStream::connect(address).await?;
            tls.connect(name, socket).await.map(TokioIo::new)
        })
    }
}
