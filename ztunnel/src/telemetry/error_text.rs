// SPDX-License-Identifier: Apache-2.0
//! The access log's `error` field. It starts with the text that Istio's ztunnel logs for the same failure, so that
//! existing log queries match, and continues with Culvert's own message.

use std::borrow::Cow;

use hbone::{InnerTunnelError, OpenError};
use http::StatusCode;
use mesh::DenyReason;

use super::Reporter;
use crate::binding::BindingError;
use crate::failure::{Failure, ResponseFlag};
use crate::route::{GatewayRole, InboundRouteError, RouteError};

pub(super) fn error_text(failure: &Failure, reporter: Reporter) -> String {
    match prefix(failure, reporter) {
        Some(prefix) => format!("{prefix}: {failure}"),
        None => failure.to_string(),
    }
}

/// None where Istio's ztunnel has no such failure.
fn prefix(failure: &Failure, reporter: Reporter) -> Option<Cow<'static, str>> {
    const REJECTION: &str = "connection closed due to policy rejection";
    let prefix = match failure {
        _ if failure.flag() == ResponseFlag::CertRevoked => {
            "connection closed: peer certificate revoked by CRL"
        }
        Failure::Denied(reason, ..) => {
            return Some(match &**reason {
                DenyReason::Rule(rule) | DenyReason::UnparsableRule(rule) => {
                    format!("{REJECTION}: explicitly denied by: {}", rule.policy).into()
                }
                DenyReason::NotAllowed { .. } => {
                    format!("{REJECTION}: allow policies exist, but none allowed").into()
                }
                DenyReason::Missing { .. } | DenyReason::Guard { .. } => REJECTION.into(),
            });
        }
        Failure::SameNodeRejected { status, .. }
        | Failure::Tunnel(
            OpenError::Rejected { status, .. }
            | OpenError::InnerTunnel {
                source: InnerTunnelError::Rejected { status, .. },
                ..
            },
        ) => return Some(format!("http status: {}", StatusCode::from_u16(*status).ok()?).into()),
        Failure::NetworkPolicy(_) | Failure::Egress(_) => REJECTION,
        Failure::PolicyChanged(_) => "connection closed due to policy change",
        Failure::Drained | Failure::PodGone => "connection closed due to connection drain",
        Failure::Loop(_)
        | Failure::NoRoute(RouteError::Loop(_))
        | Failure::InboundRejected(InboundRouteError::Loop(_)) => {
            "attempted recursive call to ourselves"
        }
        Failure::PodBinding(BindingError::UnknownWorkload(_)) => {
            "failed to fetch information about local workload"
        }
        Failure::NoRoute(error) => route_prefix(error)?,
        Failure::InboundRejected(InboundRouteError::WrongDestination { .. }) => "ip mismatch",
        Failure::InboundRejected(InboundRouteError::UnknownHost(_)) => {
            "no service or workload for hostname"
        }
        Failure::Connect { .. } | Failure::ConnectTimeout { .. }
            if reporter == Reporter::Destination =>
        {
            "connection failed"
        }
        Failure::Tunnel(OpenError::DialTimeout { .. }) => {
            "connection timed out, maybe a NetworkPolicy is blocking HBONE port 15008"
        }
        Failure::Connect { .. }
        | Failure::ConnectTimeout { .. }
        | Failure::Relay(_)
        | Failure::Tunnel(
            OpenError::Dial { .. }
            | OpenError::Handshake { .. }
            | OpenError::HandshakeTimeout { .. }
            | OpenError::PeerIdentity { .. },
        ) => "io error",
        Failure::Tunnel(OpenError::Tunnel { .. }) | Failure::ClientProtocol(_) => "h2 failed",
        Failure::Tunnel(OpenError::PoolClosed) => "pool draining",
        Failure::LocalTls(_) => "tls error",
        _ if failure.flag() == ResponseFlag::IdentityError => "identity error",
        _ => return None,
    };
    Some(prefix.into())
}

fn route_prefix(error: &RouteError) -> Option<&'static str> {
    Some(match error {
        RouteError::NoEndpoint { .. } => "no healthy upstream",
        RouteError::UnknownHop { role, .. } | RouteError::NoHopEndpoint { role, .. } => {
            match role {
                GatewayRole::Waypoint => "unknown waypoint",
                GatewayRole::NetworkGateway => "unknown network gateway",
            }
        }
        RouteError::NoGateway { .. } => "unknown network gateway",
        RouteError::NoAddress(_) => "no valid routing destination for workload",
        RouteError::UnresolvedHost { .. } => "no ip addresses were resolved for workload",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_text_is_istios_prefix_plus_our_message() {
        let to = "10.0.0.1:80".parse().unwrap();
        let connect = || Failure::Connect {
            to,
            error: std::io::ErrorKind::ConnectionRefused.into(),
        };
        let (source, destination) = (Reporter::Source, Reporter::Destination);
        for (failure, reporter, prefix) in [
            (connect(), source, "io error: "),
            (connect(), destination, "connection failed: "),
            (
                Failure::SameNodeRejected { to, status: 401 },
                source,
                "http status: 401 Unauthorized: ",
            ),
            (
                Failure::Drained,
                source,
                "connection closed due to connection drain: ",
            ),
            (Failure::Socks5Truncated, source, ""),
        ] {
            assert_eq!(error_text(&failure, reporter), format!("{prefix}{failure}"));
        }
    }
}
