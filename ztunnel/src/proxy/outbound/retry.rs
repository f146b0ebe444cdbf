// SPDX-License-Identifier: Apache-2.0
//! Classifies connect failures: whether another endpoint may be tried, and whether the failure counts against this one.
//!
//! No application data is sent before a connect succeeds, so a retry repeats nothing. A policy denial or a bad request
//! is final: other endpoints would reject it too, or must not be tried. Local errors are final as well.

use std::io;

use hbone::{InnerTunnelError, OpenError, TunnelFault};

use crate::failure::Failure;

/// The kind of peer that an attempt connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HopRole {
    /// The destination itself.
    Destination,
    /// A waypoint, which connects on to the destination.
    Intermediary,
    /// The gateway of another network.
    Gateway,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryDecision {
    Final,
    Retry {
        cause: RetryReason,
        scope: FailureScope,
    },
}

/// Which endpoint this connection skips on retry, and whether other connections should avoid it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureScope {
    /// The endpoint is at fault: skip it, and count the failure towards its ejection.
    Endpoint,
    /// Only this connection skips the endpoint.
    ThisConnection,
    /// Skip and eject the endpoint behind the gateway, not the gateway.
    BehindGateway,
}

/// The `reason` label of a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryReason {
    Refused,
    Timeout,
    Unreachable,
    Handshake,
    PeerIdentity,
    TunnelError,
    Status,
}

impl RetryReason {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Timeout => "timeout",
            Self::Unreachable => "unreachable",
            Self::Handshake => "handshake",
            Self::PeerIdentity => "peer_identity",
            Self::TunnelError => "tunnel",
            Self::Status => "status",
        }
    }
}

pub(super) fn classify(failure: &Failure, role: HopRole) -> RetryDecision {
    match failure {
        Failure::Connect { error, .. } => classify_io(error),
        Failure::ConnectTimeout { .. } => retry(RetryReason::Timeout),
        Failure::Tunnel(error) => classify_tunnel(error, role),
        Failure::SameNodeRejected { status, .. } if is_unavailable(*status) => {
            retry(RetryReason::Status)
        }
        _ => RetryDecision::Final,
    }
}

fn retry(cause: RetryReason) -> RetryDecision {
    RetryDecision::Retry {
        cause,
        scope: FailureScope::Endpoint,
    }
}

/// Retries only errors from the network or the peer. A lack of file descriptors or permissions is a local problem.
fn classify_io(error: &io::Error) -> RetryDecision {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => retry(RetryReason::Refused),
        io::ErrorKind::TimedOut => retry(RetryReason::Timeout),
        io::ErrorKind::HostUnreachable
        | io::ErrorKind::NetworkUnreachable
        | io::ErrorKind::NetworkDown
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::ConnectionAborted => retry(RetryReason::Unreachable),
        _ => RetryDecision::Final,
    }
}

fn classify_tunnel(error: &OpenError, role: HopRole) -> RetryDecision {
    match error {
        OpenError::Dial { source, .. } => classify_io(source),
        OpenError::DialTimeout { .. }
        | OpenError::HandshakeTimeout { .. }
        | OpenError::ResponseTimeout { .. } => retry(RetryReason::Timeout),
        // A TLS alert may concern this source's certificate, so it does not show that the endpoint is unhealthy.
        OpenError::Handshake { source, .. } if source.kind() == io::ErrorKind::InvalidData => {
            RetryDecision::Retry {
                cause: RetryReason::Handshake,
                scope: FailureScope::ThisConnection,
            }
        }
        OpenError::Handshake { .. } => retry(RetryReason::Handshake),
        // No request was sent to the wrong peer. Most likely the address has been reassigned.
        OpenError::PeerIdentity { .. } => retry(RetryReason::PeerIdentity),
        OpenError::Tunnel { source, .. } if source.fault() == TunnelFault::Aborted => {
            RetryDecision::Final
        }
        OpenError::Tunnel { .. } => retry(RetryReason::TunnelError),
        // A gateway answers 404 for a service that its cluster no longer exposes.
        OpenError::Rejected { status, .. }
            if is_unavailable(*status) || (role == HopRole::Gateway && *status == 404) =>
        {
            RetryDecision::Retry {
                cause: RetryReason::Status,
                scope: match role {
                    HopRole::Destination => FailureScope::Endpoint,
                    // The status may concern one backend, and the intermediary serves other services too.
                    HopRole::Intermediary => FailureScope::ThisConnection,
                    HopRole::Gateway => FailureScope::BehindGateway,
                },
            }
        }
        OpenError::InnerTunnel { source, .. } => classify_inner(source),
        OpenError::Rejected { .. }
        | OpenError::Certificate { .. }
        | OpenError::CertificateTimeout { .. }
        | OpenError::Request { .. }
        | OpenError::PoolClosed => RetryDecision::Final,
    }
}

/// Classifies an inner tunnel failure. This side does not know which endpoint behind the gateway responded.
fn classify_inner(error: &InnerTunnelError) -> RetryDecision {
    let cause = match error {
        InnerTunnelError::Handshake(_) => RetryReason::Handshake,
        InnerTunnelError::HandshakeTimeout(_) | InnerTunnelError::ResponseTimeout { .. } => {
            RetryReason::Timeout
        }
        InnerTunnelError::PeerIdentity { .. } => RetryReason::PeerIdentity,
        InnerTunnelError::Tunnel(_) => RetryReason::TunnelError,
        InnerTunnelError::Rejected { status, .. } if is_unavailable(*status) => RetryReason::Status,
        InnerTunnelError::Rejected { .. } => return RetryDecision::Final,
    };
    RetryDecision::Retry {
        cause,
        scope: FailureScope::BehindGateway,
    }
}

fn is_unavailable(status: u16) -> bool {
    (500..600).contains(&status)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::time::Duration;

    use nix::errno::Errno;

    use super::*;
    use crate::route::RouteError;

    const ADDR: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 80);

    fn check(failure: &Failure, expected: Option<(RetryReason, FailureScope)>) {
        let expected = match expected {
            Some((cause, scope)) => RetryDecision::Retry { cause, scope },
            None => RetryDecision::Final,
        };
        assert_eq!(
            classify(failure, HopRole::Destination),
            expected,
            "{failure}"
        );
    }

    fn rejected(status: u16) -> Failure {
        Failure::Tunnel(OpenError::Rejected {
            address: ADDR,
            authority: "a:1".into(),
            status,
        })
    }

    #[test]
    fn network_errors_are_retried_and_local_errors_are_not() {
        let endpoint_fault = |cause| Some((cause, FailureScope::Endpoint));
        for (code, expected) in [
            (Errno::ECONNREFUSED, endpoint_fault(RetryReason::Refused)),
            (Errno::ETIMEDOUT, endpoint_fault(RetryReason::Timeout)),
            (
                Errno::EHOSTUNREACH,
                endpoint_fault(RetryReason::Unreachable),
            ),
            (Errno::ENETUNREACH, endpoint_fault(RetryReason::Unreachable)),
            (Errno::ECONNRESET, endpoint_fault(RetryReason::Unreachable)),
            (Errno::EMFILE, None),
            (Errno::ENFILE, None),
            (Errno::EADDRNOTAVAIL, None),
            (Errno::EPERM, None),
            (Errno::EACCES, None),
        ] {
            let error = || io::Error::from(code);
            check(
                &Failure::Connect {
                    to: ADDR,
                    error: error(),
                },
                expected,
            );
            let dial = OpenError::Dial {
                address: ADDR,
                source: Arc::new(error()),
            };
            check(&Failure::Tunnel(dial), expected);
        }
    }

    #[test]
    fn only_5xx_statuses_are_retried() {
        for status in [400, 401, 403, 404, 429] {
            check(&rejected(status), None);
        }
        for status in [500, 502, 503, 504] {
            check(
                &rejected(status),
                Some((RetryReason::Status, FailureScope::Endpoint)),
            );
            let intermediary = classify(&rejected(status), HopRole::Intermediary);
            let (cause, scope) = (RetryReason::Status, FailureScope::ThisConnection);
            assert_eq!(intermediary, RetryDecision::Retry { cause, scope });
        }
    }

    #[test]
    fn a_gateways_status_concerns_only_the_service() {
        let (cause, scope) = (RetryReason::Status, FailureScope::BehindGateway);
        let elsewhere = RetryDecision::Retry { cause, scope };
        for (status, expected) in [
            (503, elsewhere),
            (404, elsewhere),
            (403, RetryDecision::Final),
        ] {
            assert_eq!(classify(&rejected(status), HopRole::Gateway), expected);
        }
    }

    #[test]
    fn inner_tunnel_failure_does_not_count_against_the_gateway() {
        let behind = |source| {
            Failure::Tunnel(OpenError::InnerTunnel {
                gateway: ADDR,
                source,
            })
        };
        let rejected = |status| {
            behind(InnerTunnelError::Rejected {
                authority: "a:1".into(),
                status,
            })
        };
        check(
            &rejected(503),
            Some((RetryReason::Status, FailureScope::BehindGateway)),
        );
        check(&rejected(401), None);
        let slow = behind(InnerTunnelError::HandshakeTimeout(Duration::from_secs(1)));
        check(
            &slow,
            Some((RetryReason::Timeout, FailureScope::BehindGateway)),
        );
    }

    #[test]
    fn denials_and_local_errors_are_final() {
        let identity: spiffe::SpiffeId = "spiffe://cluster.local/ns/a/sa/b".parse().unwrap();
        for failure in [
            Failure::Denied(
                Box::new(mesh::DenyReason::Missing {
                    policy: "a/b".into(),
                }),
                "no".into(),
                Box::default(),
            ),
            Failure::PolicyChanged("no".into()),
            Failure::Loop(ADDR),
            Failure::NoRoute(RouteError::Loop(ADDR)),
            Failure::Drained,
            Failure::Relay("broke".into()),
            Failure::Tunnel(OpenError::PoolClosed),
            Failure::Tunnel(OpenError::CertificateTimeout {
                identity: identity.clone(),
                after: Duration::from_secs(1),
            }),
            Failure::Tunnel(OpenError::Certificate {
                identity,
                reason: "none".into(),
            }),
        ] {
            check(&failure, None);
        }
    }

    #[test]
    fn timeouts_and_handshake_failures_are_retried() {
        let after = Duration::from_secs(1);
        let timeouts = [
            Failure::ConnectTimeout {
                to: ADDR,
                limit: after,
            },
            Failure::Tunnel(OpenError::DialTimeout {
                address: ADDR,
                after,
            }),
            Failure::Tunnel(OpenError::HandshakeTimeout {
                address: ADDR,
                after,
            }),
            Failure::Tunnel(OpenError::ResponseTimeout {
                address: ADDR,
                authority: "a:1".into(),
                after,
            }),
        ];
        for failure in timeouts {
            check(
                &failure,
                Some((RetryReason::Timeout, FailureScope::Endpoint)),
            );
        }
        let handshake = |kind: io::ErrorKind| {
            Failure::Tunnel(OpenError::Handshake {
                address: ADDR,
                source: Arc::new(kind.into()),
            })
        };
        let (cause, eof) = (RetryReason::Handshake, io::ErrorKind::UnexpectedEof);
        check(&handshake(eof), Some((cause, FailureScope::Endpoint)));
        let alert = io::ErrorKind::InvalidData;
        check(
            &handshake(alert),
            Some((cause, FailureScope::ThisConnection)),
        );
        let impostor = Failure::Tunnel(OpenError::PeerIdentity {
            address: ADDR,
            expected: Arc::default(),
            reason: "another".into(),
        });
        check(
            &impostor,
            Some((RetryReason::PeerIdentity, FailureScope::Endpoint)),
        );
    }
}
