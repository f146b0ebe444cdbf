// SPDX-License-Identifier: Apache-2.0
//! Removes the request headers with which a client outside the mesh could pose as a proxy or as another client.

use http::{HeaderMap, HeaderName, HeaderValue};

pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The client's address, as the outermost trusted proxy saw it.
pub const EXTERNAL_ADDRESS: HeaderName = HeaderName::from_static("x-envoy-external-address");

/// Names that only the mesh may set. A name that ends in `-` is a prefix. `baggage` is the application's: proxies read
/// mesh metadata only from that of a tunnel's CONNECT request.
const INTERNAL: [&str; 7] = [
    "x-envoy-",
    "x-istio-",
    // Applications behind a Linkerd sidecar trust `l5d-client-id`.
    "l5d-",
    "x-forwarded-client-cert",
    // RFC 9440.
    "client-cert",
    "client-cert-chain",
    "x-request-id",
];

/// Names that a trusted proxy in front of the gateway may set.
const FORWARDING: [&str; 12] = [
    "x-forwarded-",
    "forwarded",
    // The client's address, as other proxies name it.
    "x-real-ip",
    "x-original-forwarded-for",
    "client-ip",
    "x-client-ip",
    "true-client-ip",
    "x-cluster-client-ip",
    // The client's certificate, as other proxies name it.
    "ssl-client-",
    "x-ssl-client-",
    "x-client-cert",
    "x-client-cert-",
];

/// Removes the headers that cannot be trusted with `trusted_hops` proxies in front of the gateway. `X-Forwarded-For` keeps
/// the entries that those proxies added.
pub fn remove_untrusted(headers: &mut HeaderMap, trusted_hops: u32) {
    let is_untrusted = |name: &&HeaderName| {
        let name = name.as_str();
        // A proxy overwrites only the usual spelling of a name.
        let is_forgeable = || trusted_hops == 0 || name.contains('_');
        is_listed(name, &INTERNAL) || is_listed(name, &FORWARDING) && is_forgeable()
    };
    let untrusted: Vec<_> = headers.keys().filter(is_untrusted).cloned().collect();
    for name in untrusted {
        headers.remove(name);
    }
    if trusted_hops > 0 {
        keep_last_hops(headers, trusted_hops as usize);
    }
}

/// Removes the same names from trailers, where no trusted proxy sets them.
pub fn remove_untrusted_trailers(trailers: &mut HeaderMap) {
    remove_untrusted(trailers, 0);
}

/// Reads `_` as `-`, as servers in the CGI tradition do.
fn is_listed(name: &str, list: &[&str]) -> bool {
    list.iter().any(|listed| {
        let fits = name.len() == listed.len() || name.len() > listed.len() && listed.ends_with('-');
        let is_same = |(got, wanted): (u8, u8)| got == wanted || (got, wanted) == (b'_', b'-');
        fits && name.bytes().zip(listed.bytes()).all(is_same)
    })
}

fn keep_last_hops(headers: &mut HeaderMap, hops: usize) {
    let values = headers.get_all(FORWARDED_FOR).iter();
    let entries = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let entries: Vec<_> = entries.map(<[u8]>::trim_ascii).collect();
    // With too few entries, the request did not pass all proxies, and any entry may be the client's.
    let trusted = entries
        .len()
        .checked_sub(hops)
        .map(|first| entries[first..].join(&b", "[..]));
    match trusted.and_then(|trusted| HeaderValue::try_from(trusted).ok()) {
        Some(value) => headers.insert(FORWARDED_FOR, value),
        None => headers.remove(FORWARDED_FOR),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_headers_of_trusted_proxies_remain() {
        let internal = "x-envoy-internal:1 x_envoy_peer_metadata:1 x-istio-attributes:1 x-request-id:1 x-forwarded-client-cert:1 client-cert:1 client_cert:1 client-cert-chain:1 l5d-client-id:1";
        let forwarding = "forwarded:1 x-forwarded-proto:https x-real-ip:1";
        let harmless = "baggage:1 forwarded-by:1 x-envoy:1 traceparent:1";
        for (sent, hops, expected) in [
            (internal, 0, ""),
            (internal, 1, ""),
            (forwarding, 0, ""),
            (forwarding, 1, forwarding),
            (harmless, 0, harmless),
            (
                "true-client-ip:1 x-client-ip:1 ssl-client-verify:1 x-ssl-client-dn:1 x-client-cert:1",
                0,
                "",
            ),
            ("ssl-client-verify:1", 1, "ssl-client-verify:1"),
            ("x_forwarded_for:a x-forwarded_host:a", 1, ""),
            ("x-forwarded-for:a,b", 0, ""),
            ("x-forwarded-for:a,b", 1, "x-forwarded-for:b"),
            (
                "x-forwarded-for:a,b x-forwarded-for:c",
                2,
                "x-forwarded-for:b, c",
            ),
            ("x-forwarded-for:a", 2, ""),
        ] {
            let pairs = sent.split(' ').map(|pair| pair.split_once(':').unwrap());
            let pairs = pairs
                .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()));
            let mut headers: HeaderMap = pairs.collect();
            remove_untrusted(&mut headers, hops);
            let kept = headers
                .iter()
                .map(|(name, value)| format!("{name}:{}", value.to_str().unwrap()));
            assert_eq!(
                kept.collect::<Vec<_>>().join(" "),
                expected,
                "{sent}, {hops} hops"
            );
        }
    }
}
