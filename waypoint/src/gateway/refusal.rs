// SPDX-License-Identifier: Apache-2.0
//! Why a listener closed a connection, and its record in the log, the metrics and the config dump.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use l7_proxy::failure::Flag;
use l7_proxy::telemetry::{FailureEntry, Recorder};
use ops::metrics::Metrics;
use proxy_core::log_throttle::{LogThrottle, ThrottleDecision};
use proxy_core::proxy_protocol::InvalidHeader;
use rustls::CertificateError;
use tracing::warn;

const REFUSED: (&str, &str) = (
    "culvert_gateway_connections_refused_total",
    "Connections that a gateway's listeners refused or closed, by reason",
);

#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("limit of {0} connections reached, and this client has the most")]
    ConnectionLimit(usize),
    #[error("limit of {0} concurrent handshakes reached, and this client has the most")]
    HandshakeLimit(usize),
    #[error("the handshake did not complete within {0:?}")]
    HandshakeTimeout(Duration),
    #[error("no byte was sent or received for {0:?}")]
    Inactive(Duration),
    #[error("{0}")]
    ProxyHeader(#[from] InvalidHeader),
    #[error("{0}")]
    ClientHello(String),
    #[error("no listener accepts {}", .0.as_ref().map_or("a connection without SNI".into(), |name| format!("SNI {name:?}")))]
    NoListener(Option<Box<str>>),
    #[error("listener {listener} cannot terminate TLS: {reason}")]
    NoCertificate { listener: Arc<str>, reason: String },
    #[error("TLS handshake on listener {listener} failed: {}", describe(.error))]
    Handshake {
        listener: Arc<str>,
        error: io::Error,
    },
    #[error("the client's identity is not among the subjectAltNames of listener {0}")]
    Identity(Arc<str>),
    #[error("{0}")]
    Revoked(Arc<str>),
    #[error("listener {0} was removed, or its protocol or client validation changed")]
    ListenerRemoved(Arc<str>),
}

/// rustls prints a verifier's own errors in their `Debug` form.
fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(cause))) => {
            format!("invalid peer certificate: {cause}")
        }
        Some(rustls::Error::General(text)) if text == "no server certificate chain resolved" => {
            "the client offers no cipher suite or signature algorithm that fits the listener's certificates".to_owned()
        }
        _ => error.to_string(),
    }
}

impl Refusal {
    /// The metric's `reason`, and the response flag.
    fn classify(&self) -> (&'static str, Flag) {
        match self {
            Self::ConnectionLimit(_) => ("connection_limit", Flag::Overflow),
            Self::HandshakeLimit(_) => ("handshake_limit", Flag::Overflow),
            Self::HandshakeTimeout(_) => ("handshake_timeout", Flag::DownstreamProtocolError),
            Self::Inactive(_) => ("inactivity_timeout", Flag::DownstreamConnectionTermination),
            Self::ProxyHeader(_) => ("proxy_header", Flag::DownstreamProtocolError),
            Self::ClientHello(_) => ("client_hello", Flag::DownstreamProtocolError),
            Self::NoListener(_) => ("no_listener", Flag::NoRoute),
            Self::NoCertificate { .. } => ("no_certificate", Flag::Identity),
            Self::Handshake { error, .. } => {
                match error.get_ref().and_then(|error| error.downcast_ref()) {
                    Some(
                        rustls::Error::NoCertificatesPresented
                        | rustls::Error::InvalidCertificate(_),
                    ) => ("client_certificate", Flag::Identity),
                    _ => ("handshake", Flag::DownstreamProtocolError),
                }
            }
            Self::Identity(_) | Self::Revoked(_) => ("client_certificate", Flag::Identity),
            Self::ListenerRemoved(_) => ("listener_removed", Flag::NoRoute),
        }
    }
}

pub(super) struct Refusals {
    recorder: Arc<Recorder>,
    metrics: Metrics,
    throttle: LogThrottle,
}

impl Refusals {
    pub(super) fn new(recorder: Arc<Recorder>, metrics: Metrics) -> Self {
        metrics.describe(REFUSED.0, REFUSED.1);
        Self {
            recorder,
            metrics,
            throttle: LogThrottle::default(),
        }
    }

    pub(super) fn record(&self, source: SocketAddr, local: SocketAddr, refusal: &Refusal) {
        let (reason, flag) = refusal.classify();
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        self.recorder.recent_failures().push(FailureEntry {
            unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
            source,
            identity: None,
            destination: Some(local.to_string()),
            details: Default::default(),
            flag: flag.as_str().into(),
            reason: refusal.to_string(),
        });
        let counter = self.metrics.counter(REFUSED.0, &[("reason", reason)]);
        counter.increment(1);
        if let ThrottleDecision::Log { suppressed } = self.throttle.check(Instant::now()) {
            let (port, suppressed) = (local.port(), (suppressed > 0).then_some(suppressed));
            warn!(%source, port, reason, error = %refusal, suppressed, "connection refused");
        }
    }
}
