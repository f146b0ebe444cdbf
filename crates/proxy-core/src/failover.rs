// SPDX-License-Identifier: Apache-2.0
//! Which connect failures eject a remote cluster or network gateway, and how an ejection is logged, counted and shown.
//! The ejection rules are in [`mesh::failover`].

use std::fmt::Display;
use std::io;
use std::time::Instant;

use hbone::{InnerTunnelError, OpenError, TunnelFault};
use mesh::failover::{DomainHealth, FailureDomain, Outage};
use ops::metrics::Metrics;
use serde::Serialize;
use tracing::{info, warn};

const EJECTIONS: &str = "culvert_cluster_ejections_total";
const UNTRUSTED_ROOTS: &str = "culvert_untrusted_root_handshakes_total";

pub fn describe(metrics: &Metrics) {
    metrics.describe(
        EJECTIONS,
        "Ejections of a remote cluster or network gateway as a whole",
    );
    metrics.describe(
        UNTRUSTED_ROOTS,
        "HBONE handshakes that failed because the two ends share no root certificate",
    );
}

/// Counts a handshake that failed for lack of a shared root. `direction` is `inbound` or `outbound`.
pub fn count_untrusted_root(metrics: &Metrics, direction: &str) {
    let labels = [("direction", direction)];
    metrics.counter(UNTRUSTED_ROOTS, &labels).increment(1);
}

/// A failed connect, in either proxy.
#[derive(Debug, Clone, Copy)]
pub enum ConnectError<'a> {
    Timeout,
    Io(&'a io::Error),
    Tunnel(&'a OpenError),
}

impl ConnectError<'_> {
    /// The `reason` label, if the failure ejects the whole domain.
    ///
    /// A pod that refuses or resets a connection shows that its cluster is reachable, and a status concerns one
    /// service. Neither makes a client wait, so ejecting the endpoint is enough.
    pub fn outage_reason(self, domain: &FailureDomain) -> Option<&'static str> {
        let of_gateway = |reason| matches!(domain, FailureDomain::Gateway(_)).then_some(reason);
        match self {
            Self::Timeout => Some("timeout"),
            Self::Io(error) => match error.kind() {
                io::ErrorKind::TimedOut => Some("timeout"),
                io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable
                | io::ErrorKind::NetworkDown => Some("unreachable"),
                io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => {
                    of_gateway("refused")
                }
                _ => None,
            },
            Self::Tunnel(error) if error.is_untrusted_root() => Some("untrusted_root"),
            Self::Tunnel(error) => match error {
                OpenError::Dial { source, .. } => Self::Io(source).outage_reason(domain),
                OpenError::DialTimeout { .. }
                | OpenError::HandshakeTimeout { .. }
                | OpenError::ResponseTimeout { .. }
                | OpenError::InnerTunnel {
                    source: InnerTunnelError::HandshakeTimeout(_),
                    ..
                } => Some("timeout"),
                OpenError::Handshake { .. } | OpenError::PeerIdentity { .. } => {
                    of_gateway("handshake")
                }
                OpenError::Tunnel { source, .. } => {
                    (source.fault() == TunnelFault::PingTimeout).then_some("timeout")
                }
                OpenError::InnerTunnel { .. }
                | OpenError::Rejected { .. }
                | OpenError::Certificate { .. }
                | OpenError::CertificateTimeout { .. }
                | OpenError::Request { .. }
                | OpenError::PoolClosed => None,
            },
        }
    }
}

/// Records a failure of the whole domain. Returns whether it ejects the domain.
pub fn record_outage(
    health: &mut DomainHealth,
    metrics: &Metrics,
    domain: &FailureDomain,
    reason: &'static str,
    error: &impl Display,
) -> bool {
    let outage = Outage {
        reason,
        error: error.to_string().into(),
    };
    let is_new = health.record_failure(domain, outage, Instant::now());
    if is_new {
        let (kind, name) = (domain.kind(), domain.to_string());
        let labels = [("kind", kind), ("name", &*name), ("reason", reason)];
        metrics.counter(EJECTIONS, &labels).increment(1);
        warn!(kind, name, reason, %error, "remote cluster or gateway ejected");
    }
    is_new
}

/// Records that a connect or a probe reached the domain.
pub fn record_reachable(health: &mut DomainHealth, domain: &FailureDomain) {
    if health.record_success(domain, Instant::now()) {
        info!(kind = domain.kind(), name = %domain, "remote cluster or gateway recovered");
    }
}

/// An ejected cluster or gateway, for the admin API.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EjectedCluster {
    pub kind: &'static str,
    pub name: String,
    pub reason: &'static str,
    /// The latest failure.
    pub error: String,
    pub milliseconds_ejected: u128,
}

/// The ejected clusters and gateways, by name.
pub fn ejected(health: &DomainHealth) -> Vec<EjectedCluster> {
    let now = Instant::now();
    let views = health
        .ejected(now)
        .map(|(domain, ejection)| EjectedCluster {
            kind: domain.kind(),
            name: domain.to_string(),
            reason: ejection.outage.reason,
            error: ejection.outage.error.to_string(),
            milliseconds_ejected: now.duration_since(ejection.since).as_millis(),
        });
    let mut views: Vec<_> = views.collect();
    views.sort_by(|a, b| a.name.cmp(&b.name));
    views
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use mesh::{GatewayAddress, GatewayDestination, NetworkAddress};

    use super::*;

    #[test]
    fn silence_ejects_a_cluster_and_any_connect_failure_ejects_a_gateway() {
        let address: std::net::SocketAddr = "10.0.0.1:15008".parse().unwrap();
        let cluster = FailureDomain::Cluster("east".into());
        let gateway = FailureDomain::Gateway(Arc::new(GatewayAddress {
            destination: GatewayDestination::Address(NetworkAddress {
                network: "far".into(),
                address: address.ip(),
            }),
            hbone_mtls_port: address.port(),
        }));
        let dial = |kind: io::ErrorKind| OpenError::Dial {
            address,
            source: Arc::new(kind.into()),
        };
        let after = Duration::from_secs(1);
        let closed = || Arc::new(io::ErrorKind::UnexpectedEof.into());
        let (timeout, unreachable) = (Some("timeout"), Some("unreachable"));
        for (error, expected) in [
            (OpenError::DialTimeout { address, after }, [timeout; 2]),
            (dial(io::ErrorKind::HostUnreachable), [unreachable; 2]),
            (
                dial(io::ErrorKind::ConnectionRefused),
                [None, Some("refused")],
            ),
            (dial(io::ErrorKind::PermissionDenied), [None; 2]),
            (
                OpenError::Handshake {
                    address,
                    source: closed(),
                },
                [None, Some("handshake")],
            ),
            (
                OpenError::InnerTunnel {
                    gateway: address,
                    source: InnerTunnelError::Handshake(closed()),
                },
                [None; 2],
            ),
            (
                OpenError::Rejected {
                    address,
                    authority: "web:80".into(),
                    status: 503,
                },
                [None; 2],
            ),
            (OpenError::PoolClosed, [None; 2]),
        ] {
            let reason = |domain| ConnectError::Tunnel(&error).outage_reason(domain);
            assert_eq!([&cluster, &gateway].map(reason), expected, "{error}");
        }
    }
}
