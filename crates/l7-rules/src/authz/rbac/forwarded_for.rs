// SPDX-License-Identifier: Apache-2.0
//! Derives the original client address from `X-Forwarded-For` and the number of trusted proxies.

use std::net::IpAddr;

use http::HeaderMap;

const FORWARDED_FOR: &str = "x-forwarded-for";

/// The client address seen by the outermost of `trusted_hops` proxies. Each proxy appends its own peer to the header,
/// and the innermost proxy is `peer`. Falls back to `peer` if the header has too few entries or the entry is not an IP
/// address.
pub fn remote_ip(peer: IpAddr, headers: &HeaderMap, trusted_hops: u32) -> IpAddr {
    let Some(index_from_end) = trusted_hops.checked_sub(1) else {
        return peer;
    };
    let values = headers.get_all(FORWARDED_FOR).iter().rev();
    let mut entries = values.flat_map(|value| value.to_str().unwrap_or_default().rsplit(','));
    let entry = usize::try_from(index_from_end)
        .ok()
        .and_then(|n| entries.nth(n));
    let ip = entry.and_then(|text| text.trim().parse::<IpAddr>().ok());
    ip.map_or(peer, |ip| ip.to_canonical())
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
                (name, http::HeaderValue::from_static(value))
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
            (&["unknown"], 1, "10.0.0.1"),
            (&["::ffff:192.0.2.1"], 1, "192.0.2.1"),
            (&[], 1, "10.0.0.1"),
        ] {
            let ip = remote_ip(peer, &headers(values), trusted_hops);
            assert_eq!(ip.to_string(), expected, "{values:?} {trusted_hops}");
        }
    }
}
