// SPDX-License-Identifier: Apache-2.0
//! Request validation and header sanitizing, so that no upstream can interpret a request differently than the waypoint.
//!
//! Takes the method, version, target and headers as parsed by hyper, and returns authority, path and query, or an
//! error. `framing` has already checked the raw HTTP/1.1 bytes. The libraries' own checks are not repeated or tested
//! here:
//! - hyper (HTTP/1): invalid bytes in names and values, a `Transfer-Encoding` that does not end in `chunked` or is used
//!   with HTTP/1.0 (400), too many or too large headers (431).
//! - h2: connection-specific headers, upper-case names, missing, repeated or misplaced pseudo-headers, a
//!   `content-length` that differs from the data, and floods.

pub mod framing;
pub mod path;

use std::net::Ipv6Addr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, StatusCode, Uri, Version};

/// The validated target of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestTarget<'r> {
    /// The host, with the port if the client sent one.
    pub authority: &'r str,
    /// Not normalized; `*` for a server-wide OPTIONS request.
    pub path: &'r str,
    /// Without the question mark.
    pub query: Option<&'r str>,
}

/// Why a request is rejected before authorization and routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    #[error("the request has no host")]
    NoHost,
    /// Several `Host` headers, or one that differs from `:authority`.
    #[error("the request has several hosts")]
    MultipleHosts,
    /// Not of the form `host[:port]`.
    #[error("the request's host is invalid")]
    BadHost,
    /// A CONNECT inside the HBONE tunnel.
    #[error("CONNECT is not supported")]
    Connect,
    /// The path is missing, or is `*` with a method other than OPTIONS.
    #[error("the request target is invalid for its method")]
    BadTarget,
    /// A transfer coding other than `chunked`, on which parsers disagree.
    #[error("unsupported transfer coding")]
    TransferCoding,
    /// `Connection` lists a header that frames, addresses or authenticates the message.
    #[error("the Connection header lists a header that must not be removed")]
    Connection,
    /// `Content-Length` is repeated, not a number, or combined with `Transfer-Encoding`.
    #[error("invalid or ambiguous Content-Length")]
    ContentLength,
    /// A stray CR, LF or NUL, or a header without a colon.
    #[error("invalid request line or header line")]
    BadLine,
    /// Obsolete line folding, on which parsers disagree.
    #[error("obsolete line folding in a header")]
    LineFolding,
    /// Earlier input on the connection makes the start of this request ambiguous.
    #[error("the start of the request is ambiguous")]
    AmbiguousStart,
    /// An `Expect` value other than `100-continue`.
    #[error("unsupported Expect header")]
    Expectation,
    /// Some servers read `delete` as `DELETE`, which a policy does not.
    #[error("the method is not in upper case")]
    MethodCase,
    /// The request line and headers exceed the limit.
    #[error("the request's headers are too large")]
    HeadersTooLarge,
}

impl InvalidRequest {
    pub fn status(self) -> StatusCode {
        match self {
            Self::Connect => StatusCode::NOT_FOUND,
            Self::TransferCoding => StatusCode::NOT_IMPLEMENTED,
            Self::Expectation => StatusCode::EXPECTATION_FAILED,
            Self::HeadersTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::MethodCase
            | Self::NoHost
            | Self::MultipleHosts
            | Self::BadHost
            | Self::BadTarget
            | Self::Connection
            | Self::ContentLength
            | Self::BadLine
            | Self::LineFolding
            | Self::AmbiguousStart => StatusCode::BAD_REQUEST,
        }
    }

    /// Whether the connection must be closed, because the start of the next request is unknown.
    pub fn closes_connection(self) -> bool {
        matches!(
            self,
            Self::ContentLength
                | Self::BadLine
                | Self::LineFolding
                | Self::AmbiguousStart
                | Self::TransferCoding
                | Self::HeadersTooLarge
        )
    }
}

/// Validates a request and returns its target.
///
/// # Errors
/// If the request is invalid or ambiguous.
pub fn request<'r>(
    method: &Method,
    version: Version,
    uri: &'r Uri,
    headers: &'r HeaderMap,
) -> Result<RequestTarget<'r>, InvalidRequest> {
    if method
        .as_str()
        .bytes()
        .any(|byte| byte.is_ascii_lowercase())
    {
        return Err(InvalidRequest::MethodCase);
    }
    if *method == Method::CONNECT && uri.path_and_query().is_none() {
        return Err(InvalidRequest::Connect);
    }
    check_framing(headers)?;
    let authority = authority(version, uri, headers)?;
    let target = uri.path_and_query().ok_or(InvalidRequest::BadTarget)?;
    let path = match target.path() {
        "*" if *method == Method::OPTIONS => "*",
        path if path.starts_with('/') => path,
        _ => return Err(InvalidRequest::BadTarget),
    };
    Ok(RequestTarget {
        authority,
        path,
        query: target.query(),
    })
}

/// The authority in the request target takes precedence. In HTTP/1, `Host` is then ignored (RFC 9112 §3.2.2); in HTTP/2
/// the two must be equal (RFC 9113 §8.3.1).
fn authority<'r>(
    version: Version,
    uri: &'r Uri,
    headers: &'r HeaderMap,
) -> Result<&'r str, InvalidRequest> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next().map(HeaderValue::to_str);
    if hosts.next().is_some() {
        return Err(InvalidRequest::MultipleHosts);
    }
    let host = host.transpose().map_err(|_| InvalidRequest::BadHost)?;
    let authority = match (uri.authority().map(Authority::as_str), host) {
        (None, None) => return Err(InvalidRequest::NoHost),
        (None, Some(host)) => host,
        (Some(authority), Some(host)) if version >= Version::HTTP_2 => {
            if !authority.eq_ignore_ascii_case(host) {
                return Err(InvalidRequest::MultipleHosts);
            }
            authority
        }
        (Some(authority), _) => authority,
    };
    match authority {
        "" => Err(InvalidRequest::NoHost),
        authority if split_host(authority).is_some() => Ok(authority),
        _ => Err(InvalidRequest::BadHost),
    }
}

/// Splits an authority into host and port. Returns `None` unless the host is an IP address or a name of letters,
/// digits, `-`, `.` and `_`. This rules out userinfo, lists and paths.
pub fn split_host(authority: &str) -> Option<(&str, Option<u16>)> {
    let length = match authority.strip_prefix('[') {
        Some(rest) => {
            let length = rest.find(']')?;
            rest[..length].parse::<Ipv6Addr>().ok()?;
            length + 2
        }
        None => {
            let is_name_char = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
            authority.bytes().take_while(is_name_char).count()
        }
    };
    let (host, rest) = authority
        .split_at_checked(length)
        .filter(|(host, _)| !host.is_empty())?;
    match rest.strip_prefix(':') {
        None => rest.is_empty().then_some((host, None)),
        Some(port) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
            Some((host, Some(port.parse().ok()?)))
        }
        Some(_) => None,
    }
}

fn check_framing(headers: &HeaderMap) -> Result<(), InvalidRequest> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    if let Some(coding) = codings.next() {
        let is_chunked = coding
            .as_bytes()
            .trim_ascii()
            .eq_ignore_ascii_case(b"chunked");
        if !is_chunked || codings.next().is_some() {
            return Err(InvalidRequest::TransferCoding);
        }
    }
    // An empty value lists no expectation.
    let expected = headers.get_all(header::EXPECT).into_iter();
    let mut expected = expected.filter(|value| !value.is_empty());
    if expected.any(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        return Err(InvalidRequest::Expectation);
    }
    const PROTECTED: [&[u8]; 5] = [
        b"content-length",
        b"host",
        b"cookie",
        b"authorization",
        b"x-forwarded-for",
    ];
    let is_protected = |token: &[u8]| {
        PROTECTED
            .iter()
            .any(|name| name.eq_ignore_ascii_case(token))
    };
    match connection_tokens(headers).any(is_protected) {
        true => Err(InvalidRequest::Connection),
        false => Ok(()),
    }
}

/// The tokens of all `Connection` headers.
fn connection_tokens(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(header::CONNECTION).iter();
    let tokens = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    tokens
        .map(<[u8]>::trim_ascii)
        .filter(|token| !token.is_empty())
}

/// The protocol that an HTTP/1.1 request wants to upgrade to, if `Connection` lists `upgrade` and `Upgrade` names
/// exactly one. `h2c` is not supported (RFC 9113 §3.1 deprecates it).
pub fn upgrade(version: Version, headers: &HeaderMap) -> Option<HeaderValue> {
    let mut protocols = headers.get_all(header::UPGRADE).iter();
    let is_requested =
        || connection_tokens(headers).any(|token| token.eq_ignore_ascii_case(b"upgrade"));
    let protocol = protocols
        .next()
        .filter(|_| version == Version::HTTP_11 && is_requested())?;
    let is_single = protocols.next().is_none() && !protocol.as_bytes().contains(&b',');
    let is_h2c = protocol.as_bytes().eq_ignore_ascii_case(b"h2c");
    (is_single && !is_h2c).then(|| protocol.clone())
}

/// Whether a header is hop-by-hop (RFC 9110 §7.6.1) even if `Connection` does not list it.
fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "http2-settings"
            | "transfer-encoding"
            | "upgrade"
            | "te"
    )
}

/// Removes the hop-by-hop headers, except `TE: trailers`, which gRPC requires. A caller that forwards an upgrade must
/// restore the value of [`upgrade`].
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let present = headers.keys().filter(|name| is_hop_by_hop(name));
    let mut names: Vec<_> = present.cloned().collect();
    if names.is_empty() {
        return;
    }
    names.extend(connection_tokens(headers).filter_map(|token| HeaderName::from_bytes(token).ok()));
    let values = headers.get_all(header::TE).iter();
    let mut codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let keeps_trailers =
        codings.any(|coding| coding.trim_ascii().eq_ignore_ascii_case(b"trailers"));
    for name in names {
        headers.remove(name);
    }
    if keeps_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Maximum number of cookies searched per request.
const MAX_COOKIES: usize = 256;

/// The values of the request's cookies that have this name.
pub(crate) fn cookie_values<'h>(
    headers: &'h HeaderMap,
    name: &str,
) -> impl Iterator<Item = &'h [u8]> {
    let values = headers.get_all(header::COOKIE).iter();
    let cookies = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    cookies.take(MAX_COOKIES).filter_map(|cookie| {
        let value = cookie.trim_ascii().strip_prefix(name.as_bytes())?;
        value.strip_prefix(b"=")
    })
}

/// Joins the `cookie` fields of an HTTP/2 request into the one line that HTTP/1 servers expect (RFC 9113 §8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
    let fields = headers.get_all(header::COOKIE);
    if fields.iter().nth(1).is_none() {
        return;
    }
    let crumbs: Vec<_> = fields.iter().map(HeaderValue::as_bytes).collect();
    if let Ok(mut line) = HeaderValue::from_bytes(&crumbs.join(&b"; "[..])) {
        line.set_sensitive(fields.iter().any(HeaderValue::is_sensitive));
        headers.insert(header::COOKIE, line);
    }
}

/// The client's identity, as authenticated by its tunnel. Only the waypoint writes this header.
pub const CLIENT_CERT: HeaderName = HeaderName::from_static("x-forwarded-client-cert");

/// Linkerd's name of the verified caller.
pub const LINKERD_CLIENT_ID: HeaderName = HeaderName::from_static("l5d-client-id");

/// Whether servers in the CGI tradition (WSGI, PHP, Rack) read two names as one: they map both `-` and `_` to `_`.
pub(crate) fn is_same_name(left: &HeaderName, right: &HeaderName) -> bool {
    let (left, right) = (left.as_str(), right.as_str());
    let dashed = |byte| if byte == b'_' { b'-' } else { byte };
    left.len() == right.len() && left.bytes().map(dashed).eq(right.bytes().map(dashed))
}

/// Removes a header under each name for which [`is_same_name`] holds.
pub fn remove_header(headers: &mut HeaderMap, name: &HeaderName) {
    let matching = headers.keys().filter(|key| is_same_name(key, name));
    for key in matching.cloned().collect::<Vec<_>>() {
        headers.remove(key);
    }
}

/// Sets a header, and removes it under each other name for which [`is_same_name`] holds.
pub fn replace_header(headers: &mut HeaderMap, name: HeaderName, value: HeaderValue) {
    if headers
        .keys()
        .any(|key| *key != name && is_same_name(key, &name))
    {
        remove_header(headers, &name);
    }
    headers.insert(name, value);
}

/// Removes request trailers that a server could confuse with headers that the waypoint has checked: those about the
/// client and the target, and the `verified` ones set from JWTs and by ext_authz.
pub fn sanitize_trailers(trailers: &mut HeaderMap, verified: &[HeaderName]) {
    let always = [
        CLIENT_CERT,
        LINKERD_CLIENT_ID,
        HeaderName::from_static("x-forwarded-for"),
        HeaderName::from_static("x-forwarded-proto"),
        header::AUTHORIZATION,
        header::COOKIE,
        header::HOST,
    ];
    for name in always.iter().chain(verified) {
        remove_header(trailers, name);
    }
}

#[cfg(test)]
mod tests;
