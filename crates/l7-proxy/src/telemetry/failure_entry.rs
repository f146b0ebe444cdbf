// SPDX-License-Identifier: Apache-2.0
//! An entry of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use crate::failure::Failure;

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FailureEntry {
    /// Milliseconds since the Unix epoch.
    pub unix_milliseconds: u128,
    pub source: SocketAddr,
    /// The client's identity, if it was authenticated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// The CONNECT authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    pub flag: &'static str,
    pub reason: String,
}

impl FailureEntry {
    pub(super) fn new(
        source: SocketAddr,
        identity: Option<&str>,
        destination: Option<&str>,
        failure: &Failure,
    ) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
            source,
            identity: identity.map(str::to_owned),
            destination: destination.map(str::to_owned),
            flag: failure.flag().as_str(),
            reason: failure.to_string(),
        }
    }
}
