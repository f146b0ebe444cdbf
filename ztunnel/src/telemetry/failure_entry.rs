// SPDX-License-Identifier: Apache-2.0
//! Builds the entries of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

pub(super) use admin_api::ztunnel::Failure as FailureEntry;

use super::Reporter;
use crate::failure::ResponseFlag;

/// An entry for a source of which only the address is known.
pub(super) fn anonymous(
    reporter: Reporter,
    src: SocketAddr,
    dst: SocketAddr,
    flag: ResponseFlag,
    reason: String,
) -> FailureEntry {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    FailureEntry {
        unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
        direction: reporter.direction().into(),
        src,
        src_identity: None,
        dst,
        flag: flag.as_str().into(),
        reason,
    }
}
