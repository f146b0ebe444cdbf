// SPDX-License-Identifier: Apache-2.0
//! The `forwarded` header (RFC 7239): the client's address and the service that it requested.

use std::fmt::Write as _;
use std::net::SocketAddr;

use http::HeaderValue;

use super::Authority;

/// The original source and destination of a tunneled connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Forwarded {
    /// `for`: where the connection came from.
    pub source: Option<SocketAddr>,
    /// `host`: the requested service.
    pub host: Option<String>,
}

impl Forwarded {
    /// Parses a header value: splits at `;`, trims whitespace and removes optional quotes. Names must be in lower case.
    /// Returns `None` if neither parameter is valid.
    pub fn parse(text: &str) -> Option<Self> {
        let mut forwarded = Self::default();
        for parameter in text.split(';') {
            let Some((name, value)) = parameter.split_once('=') else {
                continue;
            };
            let value = unquote(value.trim());
            match name.trim() {
                "for" if forwarded.source.is_none() => forwarded.source = parse_source(value),
                "host" if forwarded.host.is_none() && !value.is_empty() => {
                    forwarded.host = Some(value.to_owned());
                }
                _ => {}
            }
        }
        (forwarded != Self::default()).then_some(forwarded)
    }

    /// Encodes the header value, or returns `None` if it would be empty.
    pub(super) fn to_header(&self) -> Option<HeaderValue> {
        let mut text = String::with_capacity(96);
        if let Some(source) = self.source {
            let _ = write!(text, "for=\"{}\"", Authority::from(source));
        }
        if let Some(host) = self.host.as_deref().filter(|host| is_encodable(host)) {
            if !text.is_empty() {
                text.push(';');
            }
            text.push_str("host=");
            text.push_str(host);
        }
        if text.is_empty() {
            return None;
        }
        HeaderValue::try_from(text).ok()
    }
}

fn unquote(value: &str) -> &str {
    value
        .strip_prefix('"')
        .and_then(|value| value.strip_suffix('"'))
        .unwrap_or(value)
}

fn parse_source(value: &str) -> Option<SocketAddr> {
    match value.parse().ok()? {
        Authority::Addr(address) => Some(address),
        Authority::Host(..) => None,
    }
}

fn is_encodable(host: &str) -> bool {
    !host.is_empty()
        && host
            .bytes()
            .all(|b| b.is_ascii_graphic() && !matches!(b, b';' | b'"' | b','))
}
