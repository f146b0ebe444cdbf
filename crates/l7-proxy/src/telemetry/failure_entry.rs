// SPDX-License-Identifier: Apache-2.0
//! Builds the entries of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

pub use admin_api::waypoint::Failure as FailureEntry;
use admin_api::waypoint::FailureDetails;

use super::ConnectionInfo;
use crate::failure::Flag;

/// For a client of which only the address is known.
pub(super) fn anonymous(source: SocketAddr, flag: Flag, reason: String) -> FailureEntry {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    FailureEntry {
        unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
        source,
        identity: None,
        destination: None,
        details: FailureDetails::default(),
        flag: flag.as_str().into(),
        reason,
    }
}

pub(super) fn new(conn: &ConnectionInfo, flag: Flag, reason: String) -> FailureEntry {
    let mut entry = anonymous(conn.source, flag, reason);
    entry.identity = conn.principal().map(str::to_owned);
    entry.destination = Some(conn.authority.to_string());
    entry.details.port = conn
        .authority
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok());
    entry
}
