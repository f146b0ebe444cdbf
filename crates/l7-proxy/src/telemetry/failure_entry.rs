// SPDX-License-Identifier: Apache-2.0
//! Builds the entries of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

pub use admin_api::waypoint::Failure as FailureEntry;

use crate::failure::Failure;

pub(super) fn new(
    source: SocketAddr,
    identity: Option<&str>,
    destination: Option<&str>,
    failure: &Failure,
) -> FailureEntry {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    FailureEntry {
        unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
        source,
        identity: identity.map(str::to_owned),
        destination: destination.map(str::to_owned),
        flag: failure.flag().as_str().into(),
        reason: failure.to_string(),
    }
}
