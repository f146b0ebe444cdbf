// SPDX-License-Identifier: Apache-2.0
//! The hosts that a refused listener keeps, so that no other listener serves its clients with weaker settings.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kinds::restriction::resembles;
use kinds::{Defect, Loss, check_subdomain};
use serde_json::Value;

/// Assumed for a listener whose port cannot be read.
const HTTPS_PORT: u16 = 443;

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
#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct UnknownHosts {
    /// `None` if the port is unknown too.
    ports: BTreeSet<Option<u16>>,
}

impl UnknownHosts {
    pub(crate) const REASON: &str = "its wildcard may cover a host that asks for client certificates, and whose port or name cannot be read";

    pub(crate) fn add(&mut self, port: Option<u16>) {
        self.ports.insert(port);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.ports.extend(&other.ports);
    }

    /// Whether a listener with this port and hostname could get their clients.
    pub(crate) fn may_be_served_by(&self, port: u16, hostname: &str) -> bool {
        let is_wildcard = hostname.is_empty() || hostname.starts_with('*');
        is_wildcard && (self.ports.contains(&None) || self.ports.contains(&Some(port)))
    }
}

/// Whether a value that was not understood may be, or contain, a TLS mode that asks for client certificates.
pub(crate) fn mentions_mutual_tls(value: &impl ToString) -> bool {
    value.to_string().to_ascii_lowercase().contains("mutual")
}

/// Parses a DNS name that may begin with `*.`, into lower case.
pub(crate) fn parse_hostname(text: &str) -> Option<String> {
    let host = text.to_ascii_lowercase();
    let name = host.strip_prefix("*.").unwrap_or(&host);
    (name.parse::<IpAddr>().is_err() && check_subdomain(name).is_ok()).then_some(host)
}

/// The hosts that a mistaken listener or server may have meant, if it mentions client certificates. It may have any shape, and
/// may be a list of them or be nested in other keys.
pub(crate) fn intended_hosts(listener: &Value) -> Vec<HeldHost> {
    let fields = match listener {
        Value::Array(items) => return items.iter().flat_map(intended_hosts).collect(),
        Value::Object(fields) if mentions_mutual_tls(listener) => fields,
        _ => return Vec::new(),
    };
    let is_list = |key: &str| {
        ["servers", "listeners"]
            .iter()
            .any(|known| resembles(key, known))
    };
    if let Some((_, list)) = fields.iter().find(|(key, _)| is_list(key)) {
        return intended_hosts(list);
    }

    let ports = words_under(listener, &["port", "number"]);
    let port = ports
        .iter()
        .find_map(|word| word.parse().ok().filter(|port| *port != 0));
    let words = words_under(listener, &["hosts", "hostname"]);
    let names = words
        .iter()
        .map(|word| word.trim_matches('.'))
        .filter(|word| word.contains('.'));
    let held = |hostname| HeldHost {
        port: port.unwrap_or(HTTPS_PORT),
        hostname,
    };
    names.filter_map(parse_hostname).map(held).collect()
}

/// The [`intended_hosts`] of the values that the parser has dropped.
pub(crate) fn lost_hosts(defects: &[Defect]) -> impl Iterator<Item = HeldHost> {
    defects.iter().flat_map(|defect| match &defect.loss {
        Loss::Field { value, .. } => intended_hosts(value),
        Loss::Nothing | Loss::Spec => Vec::new(),
    })
}

/// The words in the values, at any depth, whose key resembles one of `keys`.
fn words_under(value: &Value, keys: &[&str]) -> Vec<String> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"*.-_".contains(c);
    let mut words = Vec::new();
    for (key, child) in value.as_object().into_iter().flatten() {
        if keys.iter().any(|known| resembles(key, known)) {
            words.extend(child.to_string().split(is_separator).map(str::to_owned));
        } else {
            words.extend(words_under(child, keys));
        }
    }
    words
}
