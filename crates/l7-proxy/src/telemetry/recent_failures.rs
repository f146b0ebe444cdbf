// SPDX-License-Identifier: Apache-2.0
//! A ring buffer of recent failures for the config dump, so that they can be diagnosed without the logs.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Serialize;

use crate::failure::Failure;

/// Capacity of the buffer; the oldest entry is evicted first.
const MAX_ENTRIES: usize = 256;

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

#[derive(Default)]
pub struct RecentFailures(Mutex<VecDeque<FailureEntry>>);

impl RecentFailures {
    pub(super) fn push(
        &self,
        source: SocketAddr,
        identity: Option<&str>,
        destination: Option<&str>,
        failure: &Failure,
    ) {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let entry = FailureEntry {
            unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
            source,
            identity: identity.map(str::to_owned),
            destination: destination.map(str::to_owned),
            flag: failure.flag().as_str(),
            reason: failure.to_string(),
        };
        let mut entries = self.0.lock();
        if entries.len() == MAX_ENTRIES {
            entries.pop_front();
        }
        entries.push_back(entry);
    }

    /// Returns the entries, oldest first.
    pub fn latest(&self) -> Vec<FailureEntry> {
        self.0.lock().iter().cloned().collect()
    }
}
