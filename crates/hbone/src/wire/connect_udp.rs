// SPDX-License-Identifier: Apache-2.0
//! The target of a CONNECT-UDP request, in the default URI template of RFC 9298 §3.

use std::net::SocketAddr;

use http::Uri;

use super::{Authority, MalformedRequest, PORT};

/// The value of `:protocol`.
pub(super) const PROTOCOL: &str = "connect-udp";

const PREFIX: &str = "/.well-known/masque/udp/";

pub(super) fn uri(target: &Authority) -> Result<Uri, http::Error> {
    let (proxy, host) = match target {
        Authority::Addr(address) => (
            Authority::from(SocketAddr::new(address.ip(), PORT)),
            address.ip().to_string().replace(':', "%3A"),
        ),
        Authority::Host(host, _) => (Authority::Host(host.clone(), PORT), host.clone()),
    };
    let path = format!("{PREFIX}{host}/{}/", target.port());
    Uri::builder()
        .scheme("https")
        .authority(proxy.to_string())
        .path_and_query(path)
        .build()
}

pub(super) fn target(uri: &Uri) -> Result<Authority, MalformedRequest> {
    let variables = uri
        .path()
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.strip_suffix('/')?.split_once('/'));
    let (host, port) = variables
        .filter(|(_, port)| !port.contains(':'))
        .ok_or(MalformedRequest::UdpTarget)?;
    let host = host.replace("%3A", ":").replace("%3a", ":");
    let authority = if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };
    Ok(authority.parse()?)
}
