// SPDX-License-Identifier: Apache-2.0
//! A request's outcome, for the plugins that take part in it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use spiffe::SpiffeId;

use super::RequestRecord;
use crate::failure::Flag;

/// What is known of a request's outcome so far.
pub(crate) struct RequestSummary {
    pub(crate) code: u16,
    pub(crate) grpc_status: Option<u8>,
    pub(crate) flag: Flag,
    /// The reason for a local reply or a failure.
    pub(crate) reason: Option<Box<str>>,
    pub(crate) route: Option<Arc<str>>,
    pub(crate) upstream: Option<SocketAddr>,
    pub(crate) upstream_identity: Option<SpiffeId>,
    pub(crate) attempts: u32,
    /// The bytes of the response body.
    pub(crate) sent: u64,
    /// Set once the request has ended.
    pub(crate) duration: Option<Duration>,
}

/// Lives as long as a request's record, and learns its outcome.
pub(crate) trait RequestObserver: Send + Sync {
    fn on_finished(&self, summary: RequestSummary);
}

impl RequestRecord {
    pub(crate) fn set_observer(&mut self, observer: Box<dyn RequestObserver>) {
        self.observer = Some(observer);
    }

    pub(crate) fn summary(&self) -> RequestSummary {
        let (flag, reason) = self.flag_and_reason.clone().unzip();
        RequestSummary {
            code: self.key.code,
            grpc_status: self.key.grpc_status,
            flag: flag.unwrap_or(Flag::None),
            reason,
            route: self.route.clone(),
            upstream: self.upstream,
            upstream_identity: self.key.labels.destination.principal.clone(),
            attempts: self.attempts,
            sent: self.sent,
            duration: None,
        }
    }

    pub(super) fn notify_observer(&mut self, flag: Flag, error: Option<&str>, duration: Duration) {
        if let Some(observer) = self.observer.take() {
            observer.on_finished(RequestSummary {
                flag,
                reason: error.map(Into::into),
                duration: Some(duration),
                ..self.summary()
            });
        }
    }
}
