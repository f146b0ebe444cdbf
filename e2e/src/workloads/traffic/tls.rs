// SPDX-License-Identifier: Apache-2.0
//! Application-level TLS, independent of the mesh: the server presents its own certificate, and the client verifies it
//! by name.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client};

/// Terminates TLS with the chain and key from `file`. Also returns the client's SNI.
pub(super) async fn accept(
    stream: TcpStream,
    file: Option<&Path>,
) -> io::Result<(TlsStream<TcpStream>, Option<String>)> {
    // Reload for every connection, because the file is rewritten while the server runs.
    let stream = TlsAcceptor::from(config(file)?).accept(stream).await?;
    let sni = stream.get_ref().1.server_name().map(str::to_owned);
    Ok((stream, sni))
}

/// Originates TLS to the server `name`, verifying it against the root certificates in `roots_file`.
pub(super) async fn connect(
    stream: TcpStream,
    name: &str,
    roots_file: &Path,
) -> io::Result<client::TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    let text = std::fs::read(roots_file)?;
    for root in CertificateDer::pem_slice_iter(&text) {
        let root = root.map_err(io::Error::other)?;
        roots.add(root).map_err(io::Error::other)?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

fn config(file: Option<&Path>) -> io::Result<Arc<ServerConfig>> {
    let file = file.ok_or_else(|| io::Error::other("TLS_FILE is not set"))?;
    let text = std::fs::read(file)
        .map_err(|error| io::Error::other(format!("TLS_FILE {}: {error}", file.display())))?;
    let chain = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(io::Error::other)?;
    let key = PrivateKeyDer::from_pem_slice(&text).map_err(io::Error::other)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    let mut config = config.map_err(io::Error::other)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
