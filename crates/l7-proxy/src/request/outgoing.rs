// SPDX-License-Identifier: Apache-2.0
//! Builds the upstream request head: removes hop-by-hop headers and adds the headers that identify the client.

use http::header::{self, Entry, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Uri};
use l7_rules::detect::HttpVersion;
use l7_rules::gateway::headers::{FORWARDED_FOR, FORWARDED_PROTO};
use l7_rules::route::ForwardAction;
use l7_rules::traffic::tls::TlsSettings;
use l7_rules::validate;
use l7_rules::validate::{CLIENT_CERT, LINKERD_CLIENT_ID};

use super::RequestContext;
use super::reply::LocalReply;
use super::upgrade::UpgradeRequest;
use super::uri::NormalizedUri;

pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Applications behind Envoy build their links from it.
const ORIGINAL_PATH: HeaderName = HeaderName::from_static("x-envoy-original-path");

/// The method, path and headers of an upstream request.
#[derive(Debug, Clone)]
pub(super) struct OutgoingHead {
    pub(super) method: http::Method,
    pub(super) path: PathAndQuery,
    pub(super) headers: HeaderMap,
}

impl OutgoingHead {
    /// Builds the request for one HTTP version.
    pub(super) fn into_request(
        self,
        version: HttpVersion,
        tls: Option<&TlsSettings>,
    ) -> Request<()> {
        let mut request = Request::new(());
        *request.method_mut() = self.method;
        *request.headers_mut() = self.headers;
        let mut uri = http::uri::Parts::default();
        uri.path_and_query = Some(self.path);
        if version == HttpVersion::Http2 {
            let host = request.headers_mut().remove(header::HOST);
            uri.scheme = Some(match tls {
                Some(_) => http::uri::Scheme::HTTPS,
                None => http::uri::Scheme::HTTP,
            });
            uri.authority = host.and_then(|host| host.to_str().ok()?.parse().ok());
            *request.version_mut() = http::Version::HTTP_2;
            request.headers_mut().remove(header::EXPECT);
        }
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
        request
    }
}

impl RequestContext<'_> {
    /// Builds the upstream head: adds forwarding and trace headers, then applies the route's filters.
    pub(super) fn outgoing_head(
        &mut self,
        mut head: Parts,
        uri: &NormalizedUri,
        forward: Option<&ForwardAction<'_>>,
    ) -> Result<OutgoingHead, LocalReply> {
        let headers = &mut head.headers;
        // `sanitize` left these for policies and routes. Each attempt requests the upgrade in its own HTTP version.
        headers.remove(header::CONNECTION);
        headers.remove(header::UPGRADE);
        self.add_forwarding_headers(headers);
        self.record.propagate(headers);
        if self.downstream.outside().is_some()
            && forward.is_some_and(|forward| forward.path_and_query.is_some())
            && let Ok(original) = HeaderValue::from_bytes(uri.path_and_query()?.as_str().as_bytes())
        {
            headers.insert(ORIGINAL_PATH, original);
        }
        if let Some(forward) = forward {
            forward.edit_request(headers);
            self.set_linkerd_client(headers);
        }
        // After the route's filters, which must not hide a loop.
        if self.reentries > 0 {
            headers.insert(super::ingress::REENTRIES, u16::from(self.reentries).into());
        }
        let path = match uri.as_received(forward, &head.uri, headers) {
            Some(path) => path.clone(),
            None => {
                let (host, path) = uri.rewritten_by(forward)?;
                headers.insert(header::HOST, host);
                path
            }
        };
        Ok(OutgoingHead {
            method: head.method,
            path,
            headers: head.headers,
        })
    }

    /// Removes hop-by-hop headers and replaces the client's claimed identity with the authenticated one. This runs
    /// first, so that policies, routes and the endpoint see the same headers.
    pub(super) fn sanitize(&self, headers: &mut HeaderMap, upgrade: Option<&UpgradeRequest>) {
        validate::remove_hop_by_hop(headers);
        if let Some(upgrade) = upgrade {
            upgrade.write_headers(headers);
        }
        self.set_client_identity(headers);
    }

    /// Overwrites the headers that name the client with the identity that the listener authenticated.
    pub(super) fn set_client_identity(&self, headers: &mut HeaderMap) {
        match &self.downstream.client_headers().xfcc {
            Some(value) => validate::replace_header(headers, CLIENT_CERT, value.clone()),
            None => validate::remove_header(headers, &CLIENT_CERT),
        }
        self.set_linkerd_client(headers);
    }

    fn set_linkerd_client(&self, headers: &mut HeaderMap) {
        let Some(client) = &self.downstream.linkerd_client else {
            return;
        };
        match &client.id {
            Some(id) => validate::replace_header(headers, LINKERD_CLIENT_ID, id.clone()),
            None => validate::remove_header(headers, &LINKERD_CLIENT_ID),
        }
    }

    /// Sets the `x-forwarded-*` headers and the request id.
    fn add_forwarding_headers(&mut self, headers: &mut HeaderMap) {
        self.set_client_identity(headers);
        if !self.has_appended_peer {
            self.append_peer(headers);
        }
        headers
            .entry(FORWARDED_PROTO)
            .or_insert_with(|| HeaderValue::from_static(self.downstream.scheme()));
        self.ensure_request_id(headers);
    }

    /// Adds the peer's address to `X-Forwarded-For`.
    pub(super) fn append_peer(&mut self, headers: &mut HeaderMap) {
        self.has_appended_peer = true;
        let client = self.downstream.client_headers();
        match headers.entry(FORWARDED_FOR) {
            Entry::Vacant(entry) => {
                entry.insert(client.address.clone());
            }
            Entry::Occupied(mut entry) => {
                let existing = entry.iter().chain([&client.address]);
                let addresses: Vec<_> = existing.filter_map(|value| value.to_str().ok()).collect();
                if let Ok(value) = HeaderValue::try_from(addresses.join(", ")) {
                    entry.insert(value);
                }
            }
        }
    }

    pub(super) fn ensure_request_id(&mut self, headers: &mut HeaderMap) {
        if !headers.contains_key(REQUEST_ID) {
            let id = random_id();
            if let Ok(text) = std::str::from_utf8(&id) {
                self.record.set_request_id(text);
            }
            if let Ok(value) = HeaderValue::from_bytes(&id) {
                headers.insert(REQUEST_ID, value);
            }
        }
    }
}

/// Removes what the waypoint has added about its client. The client's own `X-Forwarded-For` stays.
pub(super) fn remove_client(headers: &mut HeaderMap, client: std::net::IpAddr) {
    validate::remove_header(headers, &CLIENT_CERT);
    validate::remove_header(headers, &LINKERD_CLIENT_ID);

    let Some(list) = headers
        .get(FORWARDED_FOR)
        .and_then(|list| list.to_str().ok())
    else {
        return;
    };
    let (earlier, last) = list.rsplit_once(", ").unwrap_or(("", list));
    if last.parse() == Ok(client) {
        match HeaderValue::from_bytes(earlier.as_bytes()) {
            Ok(earlier) if !earlier.is_empty() => headers.insert(FORWARDED_FOR, earlier),
            _ => headers.remove(FORWARDED_FOR),
        };
    }
}

/// Generates a random UUID (version 4).
fn random_id() -> [u8; 36] {
    let bits: u128 = rand::random();
    let bits = bits & !(0xf << 76) & !(0x3 << 62) | 0x4 << 76 | 0x2 << 62;
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [b'-'; 36];
    let mut at = 0;
    for byte in bits.to_be_bytes() {
        if matches!(at, 8 | 13 | 18 | 23) {
            at += 1;
        }
        text[at] = DIGITS[usize::from(byte >> 4)];
        text[at + 1] = DIGITS[usize::from(byte & 0xf)];
        at += 2;
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn request_id_is_a_random_uuid() {
        let id = super::random_id();
        let text = std::str::from_utf8(&id).unwrap();
        let parts: Vec<_> = text.split('-').map(str::len).collect();
        assert_eq!(parts, [8, 4, 4, 4, 12], "{text}");
        let is_hex = |byte: &u8| byte.is_ascii_hexdigit() || *byte == b'-';
        assert!(id.iter().all(is_hex), "{text}");
        // Version 4, and the variant of RFC 9562.
        assert_eq!(id[14], b'4', "{text}");
        assert!(b"89ab".contains(&id[19]), "{text}");
        assert_ne!(id, super::random_id());
    }
}
