// SPDX-License-Identifier: Apache-2.0
//! Builds the entries of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use admin_api::cause::Cause;
pub use admin_api::waypoint::Failure as FailureEntry;
use admin_api::waypoint::FailureDetails;

use super::ConnectionInfo;
use crate::failure::{Failure, Flag};

/// What has gone wrong.
pub(super) struct Outcome {
    pub(super) flag: Flag,
    pub(super) cause: Cause,
    pub(super) reason: String,
}

impl From<&Failure> for Outcome {
    fn from(failure: &Failure) -> Self {
        Self {
            flag: failure.flag(),
            cause: failure.cause(),
            reason: failure.to_string(),
        }
    }
}

/// For a client of which only the address is known.
pub(super) fn anonymous(
    source: SocketAddr,
    Outcome {
        flag,
        cause,
        reason,
    }: Outcome,
) -> FailureEntry {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    FailureEntry {
        unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
        source,
        identity: None,
        destination: None,
        details: FailureDetails {
            cause,
            ..FailureDetails::default()
        },
        flag: flag.as_str().into(),
        reason,
    }
}

pub(super) fn new(conn: &ConnectionInfo, outcome: Outcome) -> FailureEntry {
    let mut entry = anonymous(conn.source, outcome);
    entry.identity = conn.principal().map(str::to_owned);
    entry.destination = Some(conn.authority.to_string());
    entry.details.port = conn
        .authority
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok());
    entry
}
