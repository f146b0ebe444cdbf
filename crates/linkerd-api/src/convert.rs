// SPDX-License-Identifier: Apache-2.0
//! The small messages and text forms that all of Linkerd's APIs use.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use linkerd2_proxy_api::http_types::{HttpMethod, http_method};
use linkerd2_proxy_api::meta::{Metadata, Resource, metadata};
use model::index::linkerd::Target;
use prost_types::Duration;

/// How long a sidecar waits for the first bytes before it treats a connection as opaque.
pub(crate) const DETECT_TIMEOUT: Duration = seconds(10);
/// The length of a DNS name, and a port.
const MAX_AUTHORITY: usize = 260;

pub(crate) const fn seconds(seconds: i64) -> Duration {
    Duration { seconds, nanos: 0 }
}

/// Less than one second.
pub(crate) const fn millis(millis: i32) -> Duration {
    Duration {
        seconds: 0,
        nanos: millis * 1_000_000,
    }
}

pub(crate) fn duration(duration: std::time::Duration) -> Duration {
    duration.try_into().unwrap_or(seconds(i64::MAX))
}

pub(crate) fn labels<'a>(
    pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> HashMap<String, String> {
    let pairs = pairs.into_iter();
    pairs
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

pub(crate) fn builtin(name: &str) -> Metadata {
    Metadata {
        kind: Some(metadata::Kind::Default(name.to_owned())),
    }
}

/// A reference to an object. `port` is 0 if there is none.
pub(crate) fn resource(
    (group, kind): (&str, &str),
    namespace: &str,
    name: &str,
    port: u16,
) -> Metadata {
    Metadata {
        kind: Some(metadata::Kind::Resource(Resource {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            section: String::new(),
            port: port.into(),
        })),
    }
}

pub(crate) fn service(namespace: &str, name: &str, port: u16) -> Metadata {
    resource(("core", "Service"), namespace, name, port)
}

pub(crate) fn method(name: &str) -> HttpMethod {
    let registered = http_method::Registered::from_str_name(name);
    HttpMethod {
        r#type: Some(match registered {
            Some(method) => http_method::Type::Registered(method.into()),
            None => http_method::Type::Unregistered(name.to_owned()),
        }),
    }
}

/// Parses `host`, `host:port` or an address. The default port is 80.
pub(crate) fn parse_target(authority: &str) -> Result<Target, String> {
    if authority.len() > MAX_AUTHORITY {
        return Err(format!(
            "an authority has at most {MAX_AUTHORITY} characters"
        ));
    }
    let address = authority.parse::<SocketAddr>();
    if let Ok(address) = address.or_else(|_| authority.parse::<IpAddr>().map(|ip| (ip, 80).into()))
    {
        return Ok(Target::Address(address));
    }
    let (host, port) = authority.split_once(':').unwrap_or((authority, "80"));
    match port.parse() {
        Ok(port @ 1..) => Ok(Target::Host(
            host.trim_end_matches('.').to_ascii_lowercase(),
            port,
        )),
        _ => Err(format!("{authority:?} has no valid port")),
    }
}
