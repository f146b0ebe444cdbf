// SPDX-License-Identifier: Apache-2.0
//! Keeps web pages from using an admin port through a port-forward: cross-site requests and DNS rebinding.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, header};

/// Who can connect to a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exposure {
    /// Local processes and port-forwards, which name the host `localhost` or by its address.
    Loopback,
    /// Also probes and scrapers, which may use any DNS name.
    Network,
}

impl Exposure {
    pub(super) fn of(address: std::net::SocketAddr) -> Self {
        if address.ip().to_canonical().is_loopback() {
            Self::Loopback
        } else {
            Self::Network
        }
    }
}

/// Why a request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ForeignRequest {
    #[error("the Host header must be an IP address, or a name without a dot such as localhost")]
    Host,
    #[error("the request comes from a web page of another origin")]
    Origin,
}

impl ForeignRequest {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Origin => "origin",
        }
    }
}

/// A request without these headers is not a browser's, and passes.
pub(super) fn check(headers: &HeaderMap, exposure: Exposure) -> Result<(), ForeignRequest> {
    let values = |name: &str| headers.get_all(name).into_iter().map(HeaderValue::as_bytes);

    if exposure == Exposure::Loopback {
        if !values("host").all(is_fixed_host) {
            return Err(ForeignRequest::Host);
        }
        // A browser sends no Origin with the GET of a link or an image.
        if values("sec-fetch-site").any(|site| !matches!(site, b"none" | b"same-origin")) {
            return Err(ForeignRequest::Origin);
        }
    }

    let host = headers.get(header::HOST).map(HeaderValue::as_bytes);
    let is_own = |origin: &[u8]| host.is_some() && origin.strip_prefix(b"http://") == host;
    if !values("origin").all(is_own) {
        return Err(ForeignRequest::Origin);
    }
    Ok(())
}

/// Whether no public DNS server decides what the host refers to. Nobody can register a name without a dot.
fn is_fixed_host(value: &[u8]) -> bool {
    Authority::try_from(value).is_ok_and(|authority| {
        let host = authority.host();
        host.trim_end_matches('.').eq_ignore_ascii_case("localhost")
            || !host.contains('.')
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::Exposure::{Loopback, Network};
    use super::ForeignRequest::{Host, Origin};
    use super::*;

    #[test]
    fn only_requests_of_foreign_web_pages_are_refused() {
        for (sent, exposure, expected) in [
            ("", Loopback, Ok(())),
            ("host=localhost", Loopback, Ok(())),
            ("host=127.0.0.1:15000", Loopback, Ok(())),
            ("host=[::1]:15000", Loopback, Ok(())),
            ("host=ztunnel", Loopback, Ok(())),
            (
                "host=localhost:1 origin=http://localhost:1",
                Loopback,
                Ok(()),
            ),
            ("host=localhost sec-fetch-site=none", Loopback, Ok(())),
            ("host=istiod.istio-system:15014", Network, Ok(())),
            ("host=page.example:15000", Loopback, Err(Host)),
            ("host=localhost.page.example", Loopback, Err(Host)),
            (
                "host=localhost:1 origin=http://localhost:2",
                Loopback,
                Err(Origin),
            ),
            (
                "host=localhost sec-fetch-site=cross-site",
                Loopback,
                Err(Origin),
            ),
            (
                "host=10.0.0.1 origin=https://page.example",
                Network,
                Err(Origin),
            ),
            ("origin=null", Network, Err(Origin)),
        ] {
            let pairs = sent.split_whitespace().map(|pair| {
                let (name, value) = pair.split_once('=').unwrap();
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            });
            assert_eq!(check(&pairs.collect(), exposure), expected, "{sent}");
        }
    }
}
