// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn cart() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/cart".parse().unwrap()
}

#[track_caller]
fn check(header: ProxyHeader<'_>, expected: &[&[u8]]) {
    assert_eq!(header.encode(), expected.concat());
}

#[test]
fn version_1_is_a_line_with_addresses_of_one_family() {
    for (source, destination, expected) in [
        (
            "10.0.0.1:4",
            "10.96.0.2:80",
            "PROXY TCP4 10.0.0.1 10.96.0.2 4 80\r\n",
        ),
        (
            "[fd00::1]:4",
            "[fd00::2]:80",
            "PROXY TCP6 fd00::1 fd00::2 4 80\r\n",
        ),
        (
            "10.0.0.1:4",
            "[fd00::2]:80",
            "PROXY TCP6 ::ffff:a00:1 fd00::2 4 80\r\n",
        ),
    ] {
        let header = ProxyHeader {
            source: address(source),
            destination: address(destination),
            identity: None,
            service: None,
        };
        assert_eq!(String::from_utf8(header.encode_v1()).unwrap(), expected);
    }
}

#[test]
fn two_ipv4_addresses_take_twelve_bytes() {
    let header = ProxyHeader {
        source: address("10.0.0.1:40000"),
        destination: address("10.96.0.2:80"),
        identity: None,
        service: None,
    };
    let expected: &[&[u8]] = &[
        b"\x0d\x0a\x0d\x0a\x00\x0d\x0a\x51\x55\x49\x54\x0a",
        &[0x21, 0x11, 0, 12],
        &[10, 0, 0, 1],
        &[10, 96, 0, 2],
        &[0x9c, 0x40],
        &[0, 80],
    ];
    check(header, expected);
}

#[test]
fn identity_and_service_follow_the_addresses_as_tlvs() {
    let id = cart();
    let header = ProxyHeader {
        source: address("[fd00::1]:40000"),
        destination: address("[fd96::2]:80"),
        identity: Some(&id),
        service: Some("cart.shop.svc.cluster.local"),
    };
    let source: Ipv6Addr = "fd00::1".parse().unwrap();
    let destination: Ipv6Addr = "fd96::2".parse().unwrap();
    let expected: &[&[u8]] = &[
        b"\r\n\r\n\0\r\nQUIT\n",
        &[0x21, 0x21, 0, 36 + 3 + 38 + 3 + 27],
        &source.octets(),
        &destination.octets(),
        &[0x9c, 0x40],
        &[0, 80],
        &[0xd0, 0, 38],
        b"spiffe://cluster.local/ns/shop/sa/cart",
        &[0xd1, 0, 27],
        b"cart.shop.svc.cluster.local",
    ];
    check(header, expected);
}

#[test]
fn mixed_families_are_both_encoded_as_ipv6() {
    let mapped: Ipv6Addr = "::ffff:10.0.0.1".parse().unwrap();
    let v6: Ipv6Addr = "fd96::2".parse().unwrap();
    let mixed = |source, destination| ProxyHeader {
        source,
        destination,
        identity: None,
        service: None,
    };
    let (v4_addr, v6_addr) = (address("10.0.0.1:40000"), address("[fd96::2]:80"));
    let head: &[&[u8]] = &[b"\r\n\r\n\0\r\nQUIT\n", &[0x21, 0x21, 0, 36]];
    let forward: [&[u8]; 4] = [&mapped.octets(), &v6.octets(), &[0x9c, 0x40], &[0, 80]];
    check(mixed(v4_addr, v6_addr), &[head, &forward].concat());
    let reverse: [&[u8]; 4] = [&v6.octets(), &mapped.octets(), &[0, 80], &[0x9c, 0x40]];
    check(mixed(v6_addr, v4_addr), &[head, &reverse].concat());
}

#[test]
fn ipv4_mapped_address_is_encoded_as_ipv4() {
    let header = ProxyHeader {
        source: address("[::ffff:10.0.0.1]:40000"),
        destination: address("10.96.0.2:80"),
        identity: None,
        service: None,
    };
    assert_eq!(header.encode()[13], 0x11);
}

/// A parsed header. The parser is written from the specification, independently of the encoder.
#[derive(Debug, PartialEq, Eq)]
struct ParsedHeader {
    source: SocketAddr,
    destination: SocketAddr,
    tlvs: Vec<(u8, Vec<u8>)>,
}

fn parse(mut bytes: &[u8]) -> ParsedHeader {
    fn take<'b>(bytes: &mut &'b [u8], count: usize) -> &'b [u8] {
        let (taken, rest) = bytes.split_at(count);
        *bytes = rest;
        taken
    }
    let number = |bytes: &[u8]| usize::from(u16::from_be_bytes(bytes.try_into().unwrap()));
    assert_eq!(take(&mut bytes, 12), b"\r\n\r\n\0\r\nQUIT\n");
    assert_eq!(take(&mut bytes, 1), [0x21]);
    let family = take(&mut bytes, 1)[0];
    let length = number(take(&mut bytes, 2));
    assert_eq!(
        bytes.len(),
        length,
        "the length field covers the rest of the header"
    );
    let mut ip = || -> IpAddr {
        match family {
            0x11 => <[u8; 4]>::try_from(take(&mut bytes, 4)).unwrap().into(),
            0x21 => <[u8; 16]>::try_from(take(&mut bytes, 16)).unwrap().into(),
            other => panic!("family {other:#x}"),
        }
    };
    let (source, destination) = (ip(), ip());
    let ports = take(&mut bytes, 4);
    let port = |bytes: &[u8]| u16::from_be_bytes(bytes.try_into().unwrap());
    let (source_port, destination_port) = (port(&ports[..2]), port(&ports[2..]));
    let mut tlvs = Vec::new();
    while !bytes.is_empty() {
        let kind = take(&mut bytes, 1)[0];
        let length = number(take(&mut bytes, 2));
        tlvs.push((kind, take(&mut bytes, length).to_vec()));
    }
    ParsedHeader {
        source: SocketAddr::new(source, source_port),
        destination: SocketAddr::new(destination, destination_port),
        tlvs,
    }
}

fn any_address() -> impl Strategy<Value = SocketAddr> {
    let ip = prop_oneof![
        any::<[u8; 4]>().prop_map(IpAddr::from),
        any::<[u8; 16]>().prop_map(|octets| IpAddr::from(octets).to_canonical()),
    ];
    (ip, any::<u16>()).prop_map(SocketAddr::from)
}

proptest! {
    #[test]
    fn header_round_trips(
        source in any_address(),
        destination in any_address(),
        account in proptest::option::of("[a-z0-9]{1,63}"),
        service in proptest::option::of("[a-z0-9.-]{1,253}"),
    ) {
        let identity: Option<SpiffeId> = account
            .map(|account| format!("spiffe://cluster.local/ns/shop/sa/{account}").parse().unwrap());
        let header = ProxyHeader {
            source,
            destination,
            identity: identity.as_ref(),
            service: service.as_deref(),
        };
        let parsed = parse(&header.encode());
        // The addresses must match regardless of the family on the wire.
        prop_assert_eq!(parsed.source.ip().to_canonical(), source.ip());
        prop_assert_eq!(parsed.destination.ip().to_canonical(), destination.ip());
        prop_assert_eq!(parsed.source.port(), source.port());
        prop_assert_eq!(parsed.destination.port(), destination.port());
        let expected: Vec<(u8, Vec<u8>)> = [
            identity.map(|id| (0xd0, id.as_str().as_bytes().to_vec())),
            service.map(|host| (0xd1, host.into_bytes())),
        ]
        .into_iter()
        .flatten()
        .collect();
        prop_assert_eq!(parsed.tlvs, expected);
    }
}
