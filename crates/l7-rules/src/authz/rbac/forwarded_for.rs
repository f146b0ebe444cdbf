// SPDX-License-Identifier: Apache-2.0
//! Derives the original client address from `X-Forwarded-For` and the number of trusted proxies.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;

const FORWARDED_FOR: &str = "x-forwarded-for";

/// The client address seen by the outermost of `trusted_hops` proxies. Each proxy appends its own peer to the header,
/// and the innermost proxy is `peer`. With too few entries, the request did not pass those proxies, and `peer` is the
/// client. `None` if the entry is not an address.
pub fn remote_ip(peer: IpAddr, headers: &HeaderMap, trusted_hops: u32) -> Option<IpAddr> {
    let Some(index_from_end) = trusted_hops.checked_sub(1) else {
        return Some(peer);
    };

    // The client writes the earlier entries, which need not be text.
    let values = headers.get_all(FORWARDED_FOR).iter().rev();
    let mut entries = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    match entries.nth(index_from_end as usize) {
        Some(entry) => parse_entry(str::from_utf8(entry).ok()?.trim()),
        None => Some(peer),
    }
}

/// Some load balancers add the client's port, and brackets around an IPv6 address.
fn parse_entry(entry: &str) -> Option<IpAddr> {
    let in_brackets = entry
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let ip = in_brackets.unwrap_or(entry).parse::<IpAddr>();
    let ip = ip.or_else(|_| entry.parse::<SocketAddr>().map(|address| address.ip()));
    Some(ip.ok()?.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_added_by_trusted_proxies_are_used() {
        let peer: IpAddr = [10, 0, 0, 1].into();
        let headers = |values: &[&'static str]| {
            let pairs = values.iter().map(|value| {
                let name = http::HeaderName::from_static(FORWARDED_FOR);
                (
                    name,
                    http::HeaderValue::from_bytes(value.as_bytes()).unwrap(),
                )
            });
            pairs.collect::<HeaderMap>()
        };
        for (values, trusted_hops, expected) in [
            (&["192.0.2.1"][..], 0, "10.0.0.1"),
            (&["192.0.2.1"], 1, "192.0.2.1"),
            (&["192.0.2.1, 192.0.2.2"], 1, "192.0.2.2"),
            (&["192.0.2.1, 192.0.2.2"], 2, "192.0.2.1"),
            (&["192.0.2.1", "192.0.2.2"], 2, "192.0.2.1"),
            (&["192.0.2.1, 192.0.2.2"], 3, "10.0.0.1"),
            (&["unknown"], 1, "none"),
            (&["192.0.2.1:http"], 1, "none"),
            (&["192.0.2.1:4711"], 1, "192.0.2.1"),
            (&["[2001:db8::1]:4711"], 1, "2001:db8::1"),
            (&["[2001:db8::1]"], 1, "2001:db8::1"),
            (&["é, 192.0.2.1"], 1, "192.0.2.1"),
            (&["::ffff:192.0.2.1"], 1, "192.0.2.1"),
            (&[], 1, "10.0.0.1"),
        ] {
            let ip = remote_ip(peer, &headers(values), trusted_hops);
            let ip = ip.map_or("none".to_owned(), |ip| ip.to_string());
            assert_eq!(ip, expected, "{values:?} {trusted_hops}");
        }
    }
}
