// SPDX-License-Identifier: Apache-2.0
//! `http` and `https` URLs, and the credentials in them. No I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};

/// Parses an absolute `http` or `https` URL.
pub fn parse(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    // `Uri` ignores a port that is not a number.
    let is_port_valid = url.port().is_some() || url.authority()?.as_str().ends_with(host);
    (is_port_valid && matches!(url.scheme_str(), Some("http" | "https"))).then_some(url)
}

/// Resolves a reference against the URL of a request (RFC 3986 §5.2).
pub(crate) fn resolve(base: &Uri, location: &str) -> Option<Uri> {
    let scheme = base.scheme_str()?;
    let host = host_and_port(base);
    let first_segment = location.split(['/', '?', '#']).next()?;

    if location.is_empty() {
        None
    } else if first_segment.contains(':') {
        parse(location)
    } else if location.starts_with("//") {
        parse(&format!("{scheme}:{location}"))
    } else if location.starts_with('/') {
        parse(&format!("{scheme}://{host}{location}"))
    } else if location.starts_with('?') {
        parse(&format!("{scheme}://{host}{}{location}", base.path()))
    } else {
        let (directory, _) = base.path().rsplit_once('/')?;
        parse(&format!("{scheme}://{host}{directory}/{location}"))
    }
}

pub(crate) fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Whether two URLs have the same scheme, host and port.
pub fn same_origin(a: &Uri, b: &Uri) -> bool {
    a.scheme() == b.scheme() && host_and_port(a).eq_ignore_ascii_case(host_and_port(b))
}

/// The authority without user information.
pub fn host_and_port(url: &Uri) -> &str {
    let authority = url.authority().map_or("", |authority| authority.as_str());
    authority.rsplit('@').next().unwrap_or_default()
}

/// The host, without the brackets of an IPv6 address.
pub(crate) fn bare_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(crate) fn port(url: &Uri) -> u16 {
    let default = if is_https(url) { 443 } else { 80 };
    url.port_u16().unwrap_or(default)
}

/// The `Authorization` header for `user:password`.
pub fn basic(user_and_password: &str) -> Option<HeaderValue> {
    sensitive(&format!("Basic {}", STANDARD.encode(user_and_password)))
}

/// The `Authorization` header for the user information of a URL.
pub fn authorization_of(url: &Uri) -> Option<HeaderValue> {
    let (user_info, _) = url.authority()?.as_str().rsplit_once('@')?;
    // Escapes what is special only in a form.
    let escaped = format!("={}", user_info.replace('+', "%2B").replace('&', "%26"));
    let (_, decoded) = form_urlencoded::parse(escaped.as_bytes()).next()?;
    let separator = if user_info.contains(':') { "" } else { ":" };
    basic(&format!("{decoded}{separator}"))
}

/// A header value that `Debug` hides.
pub fn sensitive(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_bytes(text.as_bytes()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// The URL without user information and query, which may hold credentials.
pub fn redact(url: &str) -> String {
    let url = url.split(['?', '#']).next().unwrap_or_default();
    let Some((scheme, rest)) = url.split_once("://") else {
        return url.to_owned();
    };
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = match authority.rsplit_once('@') {
        // In `oci://image@sha256:…`, it starts the digest.
        Some((_, host)) if !host.starts_with("sha256:") => host,
        _ => authority,
    };
    format!("{scheme}://{host}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_resolved_against_the_request() {
        let base = parse("https://user:pw@a.test:8443/x/y?q").unwrap();
        for (location, expected) in [
            ("http://b.test/z", Some("http://b.test/z")),
            ("//b.test/z", Some("https://b.test/z")),
            ("/z?u=http://c", Some("https://a.test:8443/z?u=http://c")),
            ("z", Some("https://a.test:8443/x/z")),
            ("?r", Some("https://a.test:8443/x/y?r")),
            ("file:///z", None),
            ("ftp://b.test/z", None),
            ("http://b.test:99999/z", None),
            ("", None),
        ] {
            let resolved = resolve(&base, location).map(|url| url.to_string());
            assert_eq!(resolved.as_deref(), expected, "{location}");
        }
    }

    #[test]
    fn a_redacted_url_has_no_credentials() {
        for (url, expected) in [
            (
                "https://u:pw@a.test/m.wasm?token=t",
                "https://a.test/m.wasm",
            ),
            ("http://u:pw@a.test", "http://a.test"),
            ("oci://a.test/m@sha256:00", "oci://a.test/m@sha256:00"),
            ("oci://m@sha256:00", "oci://m@sha256:00"),
            ("file:///a@b/m.wasm", "file:///a@b/m.wasm"),
        ] {
            assert_eq!(redact(url), expected);
        }
    }
}
