// SPDX-License-Identifier: Apache-2.0
//! Parses a PROXY protocol header of version 1 or 2. Only the source address is used: TLVs are skipped, so a sender
//! cannot claim an identity.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::{SIGNATURE, TCP_OVER_IPV4, TCP_OVER_IPV6, VERSION_AND_COMMAND};

const V1_PREFIX: &[u8] = b"PROXY ";
/// With the CRLF (section 2.1).
const V1_MAX_BYTES: usize = 107;

/// Version 2, command LOCAL: the sender's own connection, such as a health check.
const VERSION_AND_LOCAL: u8 = 0x20;
const UNSPECIFIED_FAMILY: u8 = 0x00;
const V2_FIXED_BYTES: usize = 16;

/// The most bytes that [`parse`] needs.
pub const MAX_HEADER_BYTES: usize = 4096;

/// A complete header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParsedHeader {
    /// Its size in bytes. The connection's payload follows.
    pub length: usize,
    /// The client's address. If `None`, the socket's peer is the client.
    pub source: Option<SocketAddr>,
}

/// Why the start of a connection is not a usable header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHeader {
    #[error("the connection does not start with a PROXY protocol header")]
    Missing,
    #[error("connection closed before the PROXY protocol header was complete")]
    Truncated,
    #[error("the PROXY protocol header is too long")]
    TooLong,
    #[error("the PROXY protocol header has an unknown version or command")]
    Command,
    #[error("the PROXY protocol header is not for TCP over IPv4 or IPv6")]
    Protocol,
    #[error("the PROXY protocol header has invalid addresses or ports")]
    Addresses,
}

/// Parses the first bytes of a connection. Returns `None` while more are needed.
///
/// # Errors
/// As soon as the bytes cannot be the start of a valid header.
pub fn parse(bytes: &[u8]) -> Result<Option<ParsedHeader>, InvalidHeader> {
    let may_start_with = |prefix: &[u8]| bytes.starts_with(prefix) || prefix.starts_with(bytes);
    let header = if may_start_with(&SIGNATURE) {
        parse_v2(bytes)?
    } else if may_start_with(V1_PREFIX) {
        parse_v1(bytes)?
    } else {
        return Err(InvalidHeader::Missing);
    };
    let canonical = |source: SocketAddr| SocketAddr::new(source.ip().to_canonical(), source.port());
    Ok(header.map(|header| ParsedHeader {
        source: header.source.map(canonical),
        ..header
    }))
}

fn parse_v1(bytes: &[u8]) -> Result<Option<ParsedHeader>, InvalidHeader> {
    let bytes = &bytes[..bytes.len().min(V1_MAX_BYTES)];
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return match bytes.len() {
            V1_MAX_BYTES => Err(InvalidHeader::TooLong),
            _ => Ok(None),
        };
    };
    let line = String::from_utf8_lossy(&bytes[..end]);
    let fields: Vec<&str> = line.split(' ').skip(1).collect();
    let source = match &fields[..] {
        ["UNKNOWN", ..] => None,
        ["TCP4", rest @ ..] => Some(v1_source::<Ipv4Addr>(rest).ok_or(InvalidHeader::Addresses)?),
        ["TCP6", rest @ ..] => Some(v1_source::<Ipv6Addr>(rest).ok_or(InvalidHeader::Addresses)?),
        _ => return Err(InvalidHeader::Protocol),
    };
    let length = end + 2;
    Ok(Some(ParsedHeader { length, source }))
}

fn v1_source<A: FromStr + Into<IpAddr>>(fields: &[&str]) -> Option<SocketAddr> {
    let [source, destination, source_port, destination_port] = fields else {
        return None;
    };
    // Signs and leading zeros are not allowed.
    let port = |text: &str| {
        text.parse()
            .ok()
            .filter(|port: &u16| port.to_string() == text)
    };
    destination.parse::<A>().ok()?;
    port(destination_port)?;
    let source = source.parse::<A>().ok()?;
    Some(SocketAddr::new(source.into(), port(source_port)?))
}

fn parse_v2(bytes: &[u8]) -> Result<Option<ParsedHeader>, InvalidHeader> {
    let Some(&[.., command, family, high, low]) = bytes.first_chunk::<V2_FIXED_BYTES>() else {
        return Ok(None);
    };
    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if length > MAX_HEADER_BYTES {
        return Err(InvalidHeader::TooLong);
    }
    let Some(body) = bytes.get(V2_FIXED_BYTES..length) else {
        return Ok(None);
    };
    let source = match (command, family) {
        (VERSION_AND_LOCAL, _) | (VERSION_AND_COMMAND, UNSPECIFIED_FAMILY) => None,
        (VERSION_AND_COMMAND, TCP_OVER_IPV4) => Some(v2_source::<4>(body)?),
        (VERSION_AND_COMMAND, TCP_OVER_IPV6) => Some(v2_source::<16>(body)?),
        (VERSION_AND_COMMAND, _) => return Err(InvalidHeader::Protocol),
        _ => return Err(InvalidHeader::Command),
    };
    Ok(Some(ParsedHeader { length, source }))
}

/// `body` starts with two addresses of `N` bytes and two ports.
fn v2_source<const N: usize>(body: &[u8]) -> Result<SocketAddr, InvalidHeader>
where
    IpAddr: From<[u8; N]>,
{
    match (body.first_chunk::<N>(), body.get(2 * N..2 * N + 4)) {
        (Some(&address), Some(&[high, low, _, _])) => Ok(SocketAddr::new(
            address.into(),
            u16::from_be_bytes([high, low]),
        )),
        _ => Err(InvalidHeader::Addresses),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        let length = u16::try_from(body.len()).unwrap().to_be_bytes();
        [&SIGNATURE[..], &[command, family], &length, body].concat()
    }

    #[test]
    fn a_header_is_complete_exactly_at_its_last_byte() {
        let with_tlv = [10, 0, 0, 1, 10, 0, 0, 2, 1, 2, 0, 80, 0xd0, 0, 1, b'x'];
        let ipv6 = [&Ipv6Addr::LOCALHOST.octets()[..], &[0; 16], &[0, 9, 0, 80]].concat();
        for (header, source) in [
            (&b"PROXY TCP4 10.0.0.1 10.0.0.2 9 80\r\n"[..], "10.0.0.1:9"),
            (b"PROXY TCP6 2001:db8::1 ::1 9 80\r\n", "[2001:db8::1]:9"),
            (b"PROXY TCP6 ::ffff:10.0.0.1 ::1 9 80\r\n", "10.0.0.1:9"),
            (b"PROXY UNKNOWN\r\n", ""),
            (b"PROXY UNKNOWN anything\r\n", ""),
            (&v2(0x21, 0x11, &with_tlv), "10.0.0.1:258"),
            (&v2(0x21, 0x21, &ipv6), "[::1]:9"),
            (&v2(0x20, 0x11, &with_tlv), ""),
            (&v2(0x21, 0x00, &[]), ""),
        ] {
            let (length, source) = (header.len(), source.parse().ok());
            for end in 0..length {
                assert_eq!(parse(&header[..end]), Ok(None), "{header:?} to {end}");
            }
            let with_payload = [header, b"GET /\r\n"].concat();
            assert_eq!(
                parse(&with_payload),
                Ok(Some(ParsedHeader { length, source }))
            );
        }
    }

    #[test]
    fn an_invalid_header_is_refused_with_its_cause() {
        use InvalidHeader::{Addresses, Command, Missing, Protocol, TooLong};
        for (header, error) in [
            (&b"G"[..], Missing),
            (b"\r\n\r\nGET", Missing),
            (b"PROXY UDP4 1.1.1.1 1.1.1.1 9 80\r\n", Protocol),
            (b"PROXY TCP4 ::1 ::1 9 80\r\n", Addresses),
            (b"PROXY TCP4 1.1.1.1 x 9 80\r\n", Addresses),
            (b"PROXY TCP4 1.1.1.1 1.1.1.1 +9 80\r\n", Addresses),
            (b"PROXY TCP4 1.1.1.1 1.1.1.1 9 65536\r\n", Addresses),
            (b"PROXY TCP4 1.1.1.1 1.1.1.1 9 80 x\r\n", Addresses),
            (&[V1_PREFIX, &[b'x'; 101]].concat(), TooLong),
            (&v2(0x21, 0x11, &[0; 11]), Addresses),
            (&v2(0x21, 0x12, &[0; 12]), Protocol),
            (&v2(0x31, 0x11, &[0; 12]), Command),
            (&v2(0x21, 0x11, &[0; 4081])[..16], TooLong),
        ] {
            assert_eq!(parse(header), Err(error), "{header:?}");
        }
    }
}
