// SPDX-License-Identifier: Apache-2.0
//! The hosts that a refused listener keeps, so that no other listener serves its clients with weaker settings.

/// A port and a hostname at which a gateway refuses all clients, unless an older listener has exactly these.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HeldHost {
    pub port: u16,
    /// Empty for any host.
    pub hostname: String,
}

/// The listeners of one object that may ask for client certificates, and whose port or hostname cannot be read.
///
/// Any wildcard of the same object could get their clients and their routes, so those are refused as well.
#[derive(Debug, Default)]
pub(crate) struct UnknownHosts {
    /// `None` if the port is unknown too.
    ports: Vec<Option<u16>>,
}

impl UnknownHosts {
    pub(crate) const REASON: &str = "its wildcard may cover a host that asks for client certificates, and whose port or name cannot be read";

    pub(crate) fn add(&mut self, port: Option<u16>) {
        if !self.ports.contains(&port) {
            self.ports.push(port);
        }
    }

    /// Whether a listener with this port and hostname could get their clients.
    pub(crate) fn may_be_served_by(&self, port: u16, hostname: &str) -> bool {
        let is_wildcard = hostname.is_empty() || hostname.starts_with('*');
        is_wildcard
            && self
                .ports
                .iter()
                .any(|unknown| unknown.is_none_or(|unknown| unknown == port))
    }
}

/// Whether a value that was not understood may be, or contain, a TLS mode that asks for client certificates.
pub(crate) fn mentions_mutual_tls(value: &impl ToString) -> bool {
    value.to_string().to_ascii_lowercase().contains("mutual")
}
