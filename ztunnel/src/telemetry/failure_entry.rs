// SPDX-License-Identifier: Apache-2.0
//! An entry of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;
use spiffe::SpiffeId;

use super::{ConnectionLabels, Reporter};
use crate::failure::{Failure, ResponseFlag};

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
