// SPDX-License-Identifier: Apache-2.0
//! SSRF protection: the addresses that a JWKS or a Wasm module may not be fetched from. No I/O.
//!
//! The author of a RequestAuthentication or a plugin chooses an address that this process connects to, from inside the cluster and
//! with its network access. Host-local addresses and cloud metadata services are therefore forbidden.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Cloud metadata addresses that are not link-local.
const METADATA_ADDRESSES: [IpAddr; 4] = [
    // AWS.
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    // Google.
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    // Alibaba.
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    // Azure.
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
];

/// The message for an address that is forbidden.
pub(crate) fn refusal(address: IpAddr) -> Option<String> {
    forbidden(address).map(|reason| describe(address, reason))
}

pub(super) fn describe(address: IpAddr, reason: &str) -> String {
    format!("{address} {reason}, so fetching from it is forbidden")
}

/// Why an address is forbidden, or `None` if it is allowed.
pub(super) fn forbidden(address: IpAddr) -> Option<&'static str> {
    let embedded = match address {
        IpAddr::V4(_) => None,
        IpAddr::V6(v6) => embedded_ipv4(v6),
    };
    if let Some(v4) = embedded {
        return forbidden(IpAddr::V4(v4));
    }
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    match address {
        _ if address.is_loopback() => Some("is a loopback address"),
        _ if address.is_unspecified() => Some("is the unspecified address"),
        _ if is_link_local => Some("is link-local"),
        _ if address.is_multicast() => Some("is a multicast address"),
        _ if METADATA_ADDRESSES.contains(&address) => Some("is a cloud metadata address"),
        IpAddr::V4(v4) if v4.octets()[0] == 0 || v4.octets()[0] >= 240 => {
            Some("is a reserved address")
        }
        _ => None,
    }
}

/// The IPv4 address embedded in an IPv6 one: mapped, compatible, NAT64 (RFC 6052) or 6to4 (RFC 3056).
fn embedded_ipv4(v6: Ipv6Addr) -> Option<Ipv4Addr> {
    let to_v4 = |high: u16, low: u16| {
        let ([a, b], [c, d]) = (high.to_be_bytes(), low.to_be_bytes());
        Some(Ipv4Addr::new(a, b, c, d))
    };
    match v6.segments() {
        // "::" and "::1" are not IPv4-compatible addresses.
        [0, 0, 0, 0, 0, 0, 0, 0 | 1] => None,
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
            to_v4(high, low)
        }
        [0x2002, high, low, ..] => to_v4(high, low),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_local_and_metadata_addresses_are_forbidden_in_every_notation() {
        for text in [
            "127.0.0.1",
            "127.8.8.8",
            "::1",
            "::ffff:127.0.0.1",
            "::127.0.0.1",
            "64:ff9b::7f00:1",
            "2002:7f00:1::",
            "0.0.0.0",
            "0.1.2.3",
            "::",
            "169.254.169.254",
            "169.254.170.2",
            "::ffff:169.254.169.254",
            "64:ff9b::a9fe:a9fe",
            "fe80::1",
            "fd00:ec2::254",
            "100.100.100.200",
            "168.63.129.16",
            "224.0.0.1",
            "ff02::1",
            "255.255.255.255",
        ] {
            let address = text.parse().expect("an address");
            assert!(forbidden(address).is_some(), "{text}");
        }
        for text in [
            "10.0.0.1",
            "192.168.1.1",
            "8.8.8.8",
            "2001:db8::1",
            "fd00::1",
            "64:ff9b::808:808",
        ] {
            let address = text.parse().expect("an address");
            assert_eq!(forbidden(address), None, "{text}");
        }
    }
}
