// SPDX-License-Identifier: Apache-2.0
//! Gateway mode: the listeners of an ingress gateway, which accept connections from outside the mesh.
//!
//! ```text
//!  xDS ─► snapshot ─► ports: bind, accept ─► worker: PROXY header ─► ClientHello ─► TLS ─► l7-proxy
//! ```
//!
//! Clients are untrusted. Everything before the first HTTP byte is bounded here, in time and in number.

mod connection;
pub(crate) mod dump;
pub(crate) mod explain;
mod handshake;
mod port;
mod ports;
mod readiness;
mod refusal;
pub(crate) mod secret;
mod snapshot;
mod socket;
mod tls;
mod udp;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use l7_proxy::gateway::{BackendCertificate, HttpLimits};
use l7_proxy::proxy::Proxy;
use l7_rules::gateway::Listeners;
use ops::handshake_limiter::HandshakeLimiter;
use ops::metrics::Metrics;
use ops::quota::SharedQuota;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use self::port::Port;
pub use self::ports::serve;
pub use self::readiness::serve_readiness;
use self::refusal::Refusals;
use self::secret::{Secret, Secrets};
use self::snapshot::Snapshot;

/// The settings that only a gateway has.
#[derive(Debug, Clone, Copy)]
pub struct GatewayConfig {
    /// The address that the listeners' ports are bound on.
    pub address: IpAddr,
    /// Connections that may be in their PROXY header or TLS handshake at a time.
    pub handshakes: usize,
    pub handshake_timeout: Duration,
    pub http: HttpLimits,
    /// How long a connection of any protocol may go without a byte in either direction.
    pub inactivity_timeout: Duration,
    /// How long the ports stay open after the drain starts, while load balancers learn of it.
    pub drain_accept_period: Duration,
    /// How long connections stay open after their listener is removed.
    pub listener_drain_deadline: Duration,
    /// How long a UDP flow may go without a datagram in either direction.
    pub udp_idle_timeout: Duration,
    /// For each UDP listener.
    pub max_udp_flows: usize,
    /// For all of them together.
    pub total_udp_flows: usize,
}

/// The state that a gateway's ports and connections share.
pub struct Gateway {
    proxy: Arc<Proxy>,
    config: GatewayConfig,
    snapshot: watch::Sender<Arc<Snapshot>>,
    secrets: Mutex<Secrets>,
    /// The result of the last attempt to bind each port.
    ports: Mutex<BTreeMap<Port, Result<(), String>>>,
    /// Why a Gateway or GatewayRoute resource could not be decoded, by its name.
    pub(crate) rejected: Mutex<BTreeMap<String, String>>,
    handshakes: Arc<HandshakeLimiter>,
    connections: Arc<HandshakeLimiter>,
    udp_flows: SharedQuota,
    refusals: Refusals,
    metrics: Metrics,
}

impl Gateway {
    pub fn new(proxy: Arc<Proxy>, config: GatewayConfig, metrics: Metrics) -> Arc<Self> {
        proxy_core::udp::describe_metrics(&metrics);
        Arc::new(Self {
            snapshot: watch::Sender::default(),
            secrets: Mutex::default(),
            ports: Mutex::default(),
            rejected: Mutex::default(),
            handshakes: HandshakeLimiter::new(config.handshakes),
            connections: HandshakeLimiter::new(proxy.limits.connections),
            // Clients from outside open the flows, so the gateway's own namespace gets no more than another.
            udp_flows: SharedQuota::new(config.total_udp_flows, ""),
            refusals: Refusals::new(Arc::clone(&proxy.recorder), metrics.clone()),
            metrics,
            proxy,
            config,
        })
    }

    pub(crate) fn proxy(&self) -> &Arc<Proxy> {
        &self.proxy
    }

    /// Replaces the listeners. `None` closes all ports.
    pub(crate) fn update_listeners(&self, listeners: Option<Listeners>) {
        self.proxy.state.update_listeners(listeners);
        self.publish(&self.secrets.lock());
    }

    /// Updates the certificates. New handshakes use them; open connections are not affected.
    pub(crate) fn update_secrets(&self, updated: Secrets, removed: &[String]) {
        let mut secrets = self.secrets.lock();
        secrets.extend(updated);
        for name in removed {
            secrets.remove(name);
        }
        self.publish(&secrets);
    }

    /// A certificate that the control plane cannot send at present, and that this process does not have.
    pub(crate) fn missing_certificate(&self) -> Option<String> {
        let listeners = self.proxy.state.read().listeners.clone()?;
        let secrets = self.secrets.lock();
        let mut unread = listeners.unread_certificates.iter();
        let missing = unread.find(|name| !secrets.contains_key(*name))?;
        Some(format!("Secret {missing}"))
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.borrow())
    }

    fn publish(&self, secrets: &Secrets) {
        let listeners = self.proxy.state.read().listeners.clone();
        let previous = self.snapshot();
        let next = Snapshot::new(listeners, secrets, &previous);
        for problem in next.problems.difference(&previous.problems) {
            warn!(problem, "invalid gateway configuration");
        }
        if next.backend_certificate != previous.backend_certificate {
            let certificate = next.backend_certificate.as_deref().map(Secret::pem);
            let certificate = certificate.map(|pem| BackendCertificate {
                chain: pem.chain.clone(),
                key: pem.key.clone(),
            });
            self.proxy.state.update_backend_certificate(certificate);
        }
        self.snapshot.send_replace(Arc::new(next));
    }
}
