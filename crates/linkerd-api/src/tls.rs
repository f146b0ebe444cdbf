// SPDX-License-Identifier: Apache-2.0
//! The TLS configuration of the APIs. Sidecars expect the identities of Linkerd's controllers, and send them as SNI.

use std::sync::Arc;
use std::time::SystemTime;

use ca::ReloadableCa;
use ca::signing::{Ca, ServingName};
use identity::tls::linkerd::{Presence, client_auth};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use spiffe::LinkerdDomain;

/// The service accounts of Linkerd's controllers. The second serves both Destination and Policy.
const CONTROLLERS: [&str; 2] = ["linkerd-identity", crate::client::DESTINATION_ACCOUNT];

/// The TLS configurations of the listeners.
#[derive(Debug)]
pub struct ServerTls {
    /// For Identity, whose clients have no certificate yet.
    pub identity: Arc<ServerConfig>,
    /// A client needs a certificate under the trust anchors.
    pub destination: Arc<ServerConfig>,
    /// A sidecar asks for its policies before it has a certificate.
    pub policy: Arc<ServerConfig>,
}

impl ServerTls {
    /// The configurations follow `ca` as its signer and its roots change.
    ///
    /// # Errors
    /// The crypto provider does not support TLS 1.3.
    pub fn new(ca: &Arc<ReloadableCa>, domain: &LinkerdDomain) -> Result<Self, rustls::Error> {
        let names = CONTROLLERS
            .iter()
            .filter_map(|account| domain.account_name(domain.namespace(), account));
        let resolver = Arc::new(ControllerCertificates {
            ca: Arc::clone(ca),
            by_name: names.map(|name| (name, Mutex::default())).collect(),
        });
        let config = |clients: Arc<dyn ClientCertVerifier>| {
            let mut config = ServerConfig::builder_with_provider(identity::tls::provider())
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_client_cert_verifier(clients)
                .with_cert_resolver(Arc::clone(&resolver) as _);
            config.alpn_protocols = vec![identity::tls::ALPN_H2.to_vec()];
            // A resumed session could outlive its client's certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, rustls::Error>(Arc::new(config))
        };
        let ca = Arc::clone(ca);
        let roots = move || ca.active().root_bundle_pem().to_owned();
        Ok(Self {
            identity: config(Arc::new(NoClientAuth))?,
            destination: config(client_auth(Presence::Required, roots.clone()))?,
            policy: config(client_auth(Presence::Optional, roots))?,
        })
    }
}

/// Selects the certificate by SNI, and issues it if it is missing or outdated.
#[derive(Debug)]
struct ControllerCertificates {
    ca: Arc<ReloadableCa>,
    by_name: Vec<(String, Mutex<Option<Issued>>)>,
}

#[derive(Debug)]
struct Issued {
    key: Arc<CertifiedKey>,
    signer: Ca,
    /// From its issuance to its renewal. The clock may also be set back.
    current: std::ops::Range<SystemTime>,
}

impl Issued {
    fn new(signer: Ca, name: &str, now: SystemTime) -> Result<Self, Box<dyn std::error::Error>> {
        let issued = signer.issue_serving(&[ServingName::Dns(name.to_owned())], now)?;
        let key = CertifiedKey::from_der(issued.chain, issued.key, &identity::tls::provider())?;
        Ok(Self {
            key: Arc::new(key),
            signer,
            current: now..issued.renew_at,
        })
    }
}

impl ResolvesServerCert for ControllerCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let sni = hello.server_name().unwrap_or_default();
        let Some((name, slot)) = self.by_name.iter().find(|(name, _)| name == sni) else {
            tracing::warn!(
                ?sni,
                "the server name is not that of a Linkerd controller: check LINKERD_NAMESPACE and LINKERD_TRUST_DOMAIN"
            );
            return None;
        };
        let mut slot = slot.lock();
        let (active, now) = (self.ca.active(), SystemTime::now());
        let is_current =
            |issued: &Issued| issued.current.contains(&now) && issued.signer.same_signer(&active);
        if !slot.as_ref().is_some_and(is_current) {
            match Issued::new(active, name, now) {
                Ok(issued) => *slot = Some(issued),
                Err(error) => {
                    tracing::error!(name, %error, "failed to renew the serving certificate")
                }
            }
        }
        slot.as_ref().map(|issued| Arc::clone(&issued.key))
    }
}
