// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

const GREETING: &[u8] = &[5, 1, 0];

/// Feeds `input` in chunks of `chunk` bytes. Returns the result and the number of unread bytes.
fn feed(input: &[u8], chunk: usize) -> (Result<Option<Target>, Socks5Error>, usize) {
    let mut handshake = Handshake::default();
    let mut rest = input;
    loop {
        let buffer = handshake.read_buffer();
        let count = buffer.len().min(chunk).min(rest.len());
        if count == 0 {
            return (Ok(None), rest.len());
        }
        buffer[..count].copy_from_slice(&rest[..count]);
        rest = &rest[count..];
        match handshake.advance(count) {
            Ok(HandshakeProgress::NeedMore | HandshakeProgress::MethodSelected) => {}
            Ok(HandshakeProgress::Complete(target)) => return (Ok(Some(target)), rest.len()),
            Err(error) => return (Err(error), rest.len()),
        }
    }
}

/// Checks that every chunk size gives the same result and that no payload byte is consumed.
fn check(input: &[&[u8]], expected: Result<Option<&str>, Socks5Error>) {
    const PAYLOAD: &[u8] = b"GET / HTTP/1.1\r\n";
    let input = input.concat();
    for chunk in 1..=input.len() {
        let (result, left) = match expected {
            Ok(Some(_)) => feed(&[&input, PAYLOAD].concat(), chunk),
            _ => feed(&input, chunk),
        };
        let result = result.map(|target| target.map(|target| format_target(&target)));
        assert_eq!(
            result.as_ref().map(|target| target.as_deref()),
            expected.as_ref().copied(),
            "{input:?} in chunks of {chunk}"
        );
        if let Ok(Some(_)) = expected {
            assert_eq!(left, PAYLOAD.len(), "{input:?} in chunks of {chunk}");
        }
    }
}

fn format_target(target: &Target) -> String {
    match target {
        Target::Address(address) => address.to_string(),
        Target::Host(host, port) => format!("{host} port {port}"),
    }
}

fn domain_request(name: &[u8]) -> Vec<u8> {
    [
        &[5, 1, 0, 3, u8::try_from(name.len()).unwrap()],
        name,
        &[0, 80],
    ]
    .concat()
}

#[test]
fn each_address_type_is_parsed() {
    check(
        &[GREETING, &[5, 1, 0, 1, 10, 0, 0, 2, 0x1f, 0x90]],
        Ok(Some("10.0.0.2:8080")),
    );
    let v6 = Ipv6Addr::from_bits(0x2001_0db8 << 96 | 2).octets();
    check(
        &[GREETING, &[5, 1, 0, 4], &v6, &[0, 80]],
        Ok(Some("[2001:db8::2]:80")),
    );
    check(
        &[GREETING, &domain_request(b"cart.shop")],
        Ok(Some("cart.shop port 80")),
    );
    let longest = [b'a'; 255];
    let expected = format!("{} port 80", str::from_utf8(&longest).unwrap());
    check(&[GREETING, &domain_request(&longest)], Ok(Some(&expected)));
    check(&[GREETING, &domain_request(b"a")], Ok(Some("a port 80")));
}

#[test]
fn ip_literals_and_mapped_addresses_are_normalized() {
    check(
        &[GREETING, &domain_request(b"10.0.0.2")],
        Ok(Some("10.0.0.2:80")),
    );
    check(
        &[GREETING, &domain_request(b"2001:db8::2")],
        Ok(Some("[2001:db8::2]:80")),
    );
    let mapped = Ipv4Addr::new(10, 0, 0, 2).to_ipv6_mapped().octets();
    check(
        &[GREETING, &[5, 1, 0, 4], &mapped, &[0, 80]],
        Ok(Some("10.0.0.2:80")),
    );
}

#[test]
fn no_authentication_is_found_among_other_methods() {
    let request = &[5, 1, 0, 1, 10, 0, 0, 2, 0, 80];
    check(&[&[5, 3, 2, 1, 0], request], Ok(Some("10.0.0.2:80")));
    let many: Vec<u8> = (0..255).rev().collect();
    check(&[&[5, 255], &many, request], Ok(Some("10.0.0.2:80")));
    check(&[&[5, 2, 1, 2]], Err(Socks5Error::Methods(2)));
    check(&[&[5, 0]], Err(Socks5Error::Methods(0)));
}

#[test]
fn malformed_messages_report_the_specific_error() {
    check(
        &[&[4, 1, 0, 80, 10, 0, 0, 2, 0]],
        Err(Socks5Error::Greeting(4)),
    );
    check(&[b"GET / HTTP/1.1"], Err(Socks5Error::Greeting(b'G')));
    check(&[GREETING, &[4, 1]], Err(Socks5Error::Version(4)));
    for command in [0, 2, 3, 255] {
        check(
            &[GREETING, &[5, command]],
            Err(Socks5Error::Command(command)),
        );
    }
    for kind in [0, 2, 5, 255] {
        check(
            &[GREETING, &[5, 1, 0, kind]],
            Err(Socks5Error::AddressType(kind)),
        );
    }
    check(
        &[GREETING, &domain_request(b"")],
        Err(Socks5Error::EmptyName),
    );
    check(
        &[GREETING, &domain_request(&[0xff, 0xfe])],
        Err(Socks5Error::InvalidName),
    );
    check(
        &[GREETING, &[5, 1, 0, 1, 10, 0, 0, 2, 0, 0]],
        Err(Socks5Error::ZeroPort),
    );
}

#[test]
fn incomplete_message_waits_for_more_bytes() {
    let whole = [GREETING, &domain_request(b"cart.shop")].concat();
    for end in 0..whole.len() {
        let (result, left) = feed(&whole[..end], 1);
        assert_eq!((result, left), (Ok(None), 0), "{end} bytes");
    }
}

#[test]
fn each_error_has_the_reply_for_its_phase() {
    let check = |error: Socks5Error, expected: &[u8]| {
        assert_eq!(error.reply(), expected, "{error}");
    };
    check(Socks5Error::Greeting(4), &[5, 0xff]);
    check(Socks5Error::Methods(1), &[5, 0xff]);
    let reply = |code| [5, code, 0, 1, 0, 0, 0, 0, 0, 0];
    check(Socks5Error::Command(2), &reply(7));
    check(Socks5Error::AddressType(2), &reply(8));
    for error in [
        Socks5Error::Version(4),
        Socks5Error::EmptyName,
        Socks5Error::InvalidName,
        Socks5Error::ZeroPort,
    ] {
        check(error, &reply(1));
    }
}

proptest! {
    #[test]
    fn chunking_does_not_change_the_result_or_panic(input in prop::collection::vec(any::<u8>(), 0..600), chunk in 1..600_usize) {
        // After an error, the number of unread bytes does not matter.
        let normalize = |(outcome, rest): (Result<_, _>, _)| outcome.map(|target| (target, rest));
        prop_assert_eq!(normalize(feed(&input, chunk)), normalize(feed(&input, 600)));
    }

    #[test]
    fn request_round_trips(
        address in any::<IpAddr>(), port in 1..=u16::MAX, methods in prop::collection::vec(any::<u8>(), 0..254),
        payload in prop::collection::vec(any::<u8>(), 0..20), chunk in 1..300_usize,
    ) {
        let mut input = vec![5, u8::try_from(methods.len()).unwrap() + 1];
        input.extend(methods);
        input.push(0);
        input.extend([5, 1, 0]);
        match address {
            IpAddr::V4(v4) => { input.push(1); input.extend(v4.octets()); }
            IpAddr::V6(v6) => { input.push(4); input.extend(v6.octets()); }
        }
        input.extend(port.to_be_bytes());
        input.extend(&payload);
        let expected = Target::Address(SocketAddr::new(address.to_canonical(), port));
        prop_assert_eq!(feed(&input, chunk), (Ok(Some(expected)), payload.len()));
    }
}
