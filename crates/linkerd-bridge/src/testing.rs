// SPDX-License-Identifier: Apache-2.0
//! A stand-in for a Linkerd sidecar, for tests. It verifies certificates with rustls's standard verifiers and not with ours.

use std::error::Error;
use std::sync::Arc;

use identity::tls::{linkerd::ALPN_TRANSPORT, provider};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::header::Header;

pub type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The TLS client and server of one identity.
#[derive(Clone)]
pub struct Sidecar {
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
}

/// A connection that a [`Sidecar`] has accepted.
pub struct Incoming {
    /// The first DNS name in the client's certificate.
    pub client: String,
    /// The SNI.
    pub server_name: String,
    pub header: Header,
    pub stream: server::TlsStream<TcpStream>,
}

impl Sidecar {
    /// `chain` begins with the leaf.
    pub fn from_pem(chain: &str, key: &str, roots: &str) -> Result<Self> {
        let certificates = |pem: &str| -> Result<Vec<_>> {
            Ok(CertificateDer::pem_slice_iter(pem.as_bytes())
                .collect::<std::result::Result<_, _>>()?)
        };
        let (chain, key) = (
            certificates(chain)?,
            PrivateKeyDer::from_pem_slice(key.as_bytes())?,
        );
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(certificates(roots)?);
        let store = Arc::new(store);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&store), provider());
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(store)
            .with_client_auth_cert(chain, key)?;
        server.alpn_protocols = vec![ALPN_TRANSPORT.to_vec()];
        client.alpn_protocols = vec![ALPN_TRANSPORT.to_vec()];
        Ok(Self {
            client: Arc::new(client),
            server: Arc::new(server),
        })
    }

    /// Performs the handshake and sends the header.
    pub async fn connect(
        &self,
        socket: TcpStream,
        server_name: &str,
        header: &Header,
    ) -> Result<client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(server_name.to_owned())?;
        let connector = TlsConnector::from(Arc::clone(&self.client));
        let mut stream = connector.connect(name, socket).await?;
        stream.write_all(&header.encode()).await?;
        stream.flush().await?;
        Ok(stream)
    }

    /// Performs the handshake and reads the header.
    pub async fn accept(&self, socket: TcpStream) -> Result<Incoming> {
        let mut stream = TlsAcceptor::from(Arc::clone(&self.server))
            .accept(socket)
            .await?;
        let session = stream.get_ref().1;
        let leaf = session.peer_certificates().and_then(<[_]>::first);
        let leaf = webpki::EndEntityCert::try_from(leaf.ok_or("no client certificate")?)?;
        let client = leaf
            .valid_dns_names()
            .next()
            .ok_or("the client has no DNS name")?;
        let (client, server_name) = (
            client.to_owned(),
            session.server_name().ok_or("no SNI")?.to_owned(),
        );
        Ok(Incoming {
            client,
            server_name,
            header: Header::read(&mut stream).await?,
            stream,
        })
    }
}
