// SPDX-License-Identifier: Apache-2.0
//! Ring buffer of recent rejections and failures, so that the admin API can explain them without the logs.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;
use spiffe::SpiffeId;

use super::{ConnectionLabels, Reporter};
use crate::failure::{Failure, ResponseFlag};

/// The oldest entry is evicted first.
const MAX_ENTRIES: usize = 256;

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FailureEntry {
    /// Milliseconds since 1970.
    pub unix_milliseconds: u128,
    pub direction: &'static str,
    pub src: SocketAddr,
    /// The source identity, if it is authenticated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src_identity: Option<SpiffeId>,
    pub dst: SocketAddr,
    pub flag: &'static str,
    pub reason: String,
}

impl FailureEntry {
    pub(super) fn new(
        labels: &ConnectionLabels,
        src: SocketAddr,
        dst: SocketAddr,
        failure: &Failure,
    ) -> Self {
        let (flag, reason) = (failure.flag(), failure.to_string());
        Self {
            src_identity: labels.source_identity().cloned(),
            ..Self::anonymous(labels.reporter, src, dst, flag, reason)
        }
    }

    /// An entry for a source of which only the address is known.
    pub(super) fn anonymous(
        reporter: Reporter,
        src: SocketAddr,
        dst: SocketAddr,
        flag: ResponseFlag,
        reason: String,
    ) -> Self {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            unix_milliseconds: since_epoch.as_millis(),
            direction: reporter.direction(),
            src,
            src_identity: None,
            dst,
            flag: flag.as_str(),
            reason,
        }
    }
}

#[derive(Default)]
pub(crate) struct RecentFailures(Mutex<VecDeque<FailureEntry>>);

impl RecentFailures {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn push(&self, entry: FailureEntry) {
        let mut entries = self.0.lock();
        if entries.len() == MAX_ENTRIES {
            entries.pop_front();
        }
        entries.push_back(entry);
    }

    /// Oldest first.
    pub(crate) fn latest(&self) -> Vec<FailureEntry> {
        self.0.lock().iter().cloned().collect()
    }
}
