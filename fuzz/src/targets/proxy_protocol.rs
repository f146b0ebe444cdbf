// SPDX-License-Identifier: Apache-2.0
//! Fuzzes PROXY protocol encoding with peer-controlled addresses and names, and parses the header as an application
//! would.
//!
//! ```text
//! first byte: 1 source is IPv6, 2 destination is IPv6, 4 has identity, 8 has service
//! then: addresses and ports, identity, newline, service
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use proxy_core::proxy_protocol::ProxyHeader;
use spiffe::SpiffeId;

pub(crate) fn run(data: &[u8]) {
    let Some((&flags, mut rest)) = data.split_first() else {
        return;
    };
    let (Some(source), Some(destination)) =
        (address(&mut rest, flags & 1), address(&mut rest, flags & 2))
    else {
        return;
    };
    let Ok(text) = std::str::from_utf8(rest) else {
        return;
    };
    let (identity, service) = text.split_once('\n').unwrap_or((text, ""));
    let identity: Option<SpiffeId> = (flags & 4 != 0).then(|| identity.parse().ok()).flatten();
    let service = (flags & 8 != 0).then_some(service);
    let original = ProxyHeader {
        source,
        destination,
        identity: identity.as_ref(),
        service,
    };
    let header = original.encode();
    let parsed = Header::parse(&header);
    assert_eq!(parsed.source, canonical(source));
    assert_eq!(parsed.destination, canonical(destination));
    // An oversized value is omitted, never truncated.
    let expected =
        |value: Option<&str>| value.filter(|value| value.len() <= 2048).map(str::to_owned);
    assert_eq!(
        parsed.identity,
        expected(identity.as_ref().map(SpiffeId::as_str))
    );
    assert_eq!(parsed.service, expected(service));
}

fn address(data: &mut &[u8], v6: u8) -> Option<SocketAddr> {
    let ip: IpAddr = if v6 == 0 {
        Ipv4Addr::from(take::<4>(data)?).into()
    } else {
        Ipv6Addr::from(take::<16>(data)?).into()
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(take(data)?)))
}

fn take<const N: usize>(data: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = data.split_first_chunk()?;
    *data = rest;
    Some(*taken)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

struct Header {
    source: SocketAddr,
    destination: SocketAddr,
    identity: Option<String>,
    service: Option<String>,
}

impl Header {
    /// Parses per section 2.2 of the specification, and panics on any violation.
    fn parse(mut header: &[u8]) -> Self {
        let data = &mut header;
        assert_eq!(
            take(data),
            Some(*b"\x0d\x0a\x0d\x0a\x00\x0d\x0a\x51\x55\x49\x54\x0a")
        );
        assert_eq!(take(data), Some([0x21]), "version 2, PROXY");
        let [family] = take(data).expect("a family");
        let length = u16::from_be_bytes(take(data).expect("a length"));
        assert_eq!(usize::from(length), data.len());
        let (source, destination): (IpAddr, IpAddr) = match family {
            0x11 => {
                let mut next = || Ipv4Addr::from(take::<4>(data).expect("an address"));
                (next().into(), next().into())
            }
            0x21 => {
                let mut next = || Ipv6Addr::from(take::<16>(data).expect("an address"));
                (next().into(), next().into())
            }
            other => panic!("family {other:#x}"),
        };
        let mut port = || u16::from_be_bytes(take(data).expect("a port"));
        let mut parsed = Self {
            source: canonical(SocketAddr::new(source, port())),
            destination: canonical(SocketAddr::new(destination, port())),
            identity: None,
            service: None,
        };
        while let Some([kind]) = take(data) {
            let length = u16::from_be_bytes(take(data).expect("a length"));
            let (value, rest) = data.split_at(usize::from(length));
            *data = rest;
            let value = Some(std::str::from_utf8(value).expect("is text").to_owned());
            match kind {
                0xd0 if parsed.identity.is_none() => parsed.identity = value,
                0xd1 if parsed.service.is_none() => parsed.service = value,
                other => panic!("value of type {other:#x}"),
            }
        }
        parsed
    }
}
