// SPDX-License-Identifier: Apache-2.0
//! Certificates from one CA, and a server outside the mesh that speaks only HTTP/2 over TLS.

use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    IsCa, KeyPair, SanType,
};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::wasm::host::Host;
use crate::wasm::server::respond;

pub(crate) const PORT: u16 = 7443;

pub(crate) static CA: LazyLock<CertifiedIssuer<'static, KeyPair>> = LazyLock::new(|| {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap()
});
pub(crate) static CLIENT: LazyLock<Leaf> = LazyLock::new(|| Leaf::new("client"));
pub(crate) static GATEWAY: LazyLock<Leaf> = LazyLock::new(|| Leaf::new("app"));
pub(crate) static SERVER: LazyLock<Leaf> = LazyLock::new(|| Leaf::new("secure"));

pub(crate) struct Leaf {
    pub(crate) certificate: Certificate,
    pub(crate) key: KeyPair,
}

impl Leaf {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::new([format!("{name}.example")]).unwrap();
        params
            .subject_alt_names
            .push(SanType::URI(format!("urn:{name}").try_into().unwrap()));
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, "Shop");
        params.distinguished_name.push(DnType::CommonName, name);

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Self {
            certificate: params.signed_by(&key, &CA).unwrap(),
            key,
        }
    }

    fn private_key(&self) -> PrivateKeyDer<'static> {
        self.key.serialize_der().try_into().unwrap()
    }
}

/// Envoy's `CommonTlsContext` for the gateway's certificate.
pub(crate) fn envoy_context() -> Value {
    json!({
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        "alpn_protocols": ["h2"],
        "validation_context": {"trusted_ca": {"inline_string": CA.pem()}},
        "tls_certificates": [{
            "certificate_chain": {"inline_string": GATEWAY.certificate.pem()},
            "private_key": {"inline_string": GATEWAY.key.serialize_pem()},
        }],
    })
}

pub(crate) fn connector() -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CA.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = builder
        .with_client_auth_cert(vec![CLIENT.certificate.der().clone()], CLIENT.private_key())
        .unwrap();
    config.alpn_protocols = vec![b"h2".into()];
    Arc::new(config).into()
}

pub(crate) fn start_server(host: &Host) {
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let mut config = builder
        .with_single_cert(vec![SERVER.certificate.der().clone()], SERVER.private_key())
        .unwrap();
    config.alpn_protocols = vec![b"h2".into()];
    let acceptor = TlsAcceptor::from(Arc::new(config));

    host.run(async {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))
            .await
            .unwrap();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let handshake = acceptor.accept(socket);
                tokio::spawn(async {
                    let stream = TokioIo::new(handshake.await?);
                    anyhow::Ok(
                        http2::Builder::new(TokioExecutor::new())
                            .serve_connection(stream, service_fn(respond))
                            .await?,
                    )
                });
            }
        });
    });
}
