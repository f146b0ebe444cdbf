// SPDX-License-Identifier: Apache-2.0
//! A request's outcome, for the plugins that take part in it.

use std::time::Duration;

use l7_rules::attributes::{Progress, Properties};

use super::RequestRecord;
use crate::failure::Flag;

/// What is known of a request's outcome so far.
pub(crate) struct RequestSummary {
    /// 0 before there is a response.
    pub(crate) code: u16,
    pub(crate) grpc_status: Option<u8>,
    pub(crate) flag: Flag,
    /// The reason for a local reply or a failure.
    pub(crate) reason: Option<Box<str>>,
    pub(crate) progress: Progress,
    /// The bytes of the response body.
    pub(crate) sent: u64,
    /// Set once the request has ended.
    pub(crate) duration: Option<Duration>,
}

/// Lives as long as a request's record, and learns its outcome.
pub(crate) trait RequestObserver: Send + Sync {
    /// Returns what the plugins have set.
    fn on_finished(&self, summary: RequestSummary) -> Properties;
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
            progress: self.progress.as_deref().cloned().unwrap_or_default(),
            sent: self.sent,
            duration: None,
        }
    }

    pub(super) fn notify_observer(&mut self, flag: Flag, error: Option<&str>, duration: Duration) {
        if let Some(observer) = self.observer.take() {
            let properties = observer.on_finished(RequestSummary {
                flag,
                reason: error.map(Into::into),
                duration: Some(duration),
                ..self.summary()
            });
            if let Some(telemetry) = &mut self.telemetry {
                telemetry.properties = properties;
            }
        }
    }
}
