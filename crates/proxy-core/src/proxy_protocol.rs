// SPDX-License-Identifier: Apache-2.0
//! The PROXY protocol (<https://www.haproxy.org/download/2.9/doc/proxy-protocol.txt>). A gateway reads the header of a
//! load balancer. ztunnel writes a version 2 header, which gives an application the source and original destination of
//! a tunneled connection. A waypoint or gateway writes either version, if a DestinationRule asks for it.
//!
//! Two TLVs, in the format that Istio's waypoints read, add the source identity and the addressed service.

mod reader;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use spiffe::SpiffeId;

pub use self::reader::{InvalidHeader, MAX_HEADER_BYTES, ParsedHeader, parse};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, command PROXY.
const VERSION_AND_COMMAND: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;
/// TLV types from the application-specific range; these two are Istio's.
const SOURCE_IDENTITY: u8 = 0xd0;
const SERVICE_HOST: u8 = 0xd1;

/// The fields of a PROXY protocol header.
#[derive(Debug, Clone, Copy)]
pub struct ProxyHeader<'a> {
    /// The client's address.
    pub source: SocketAddr,
    /// The original destination.
    pub destination: SocketAddr,
    /// The client's authenticated identity.
    pub identity: Option<&'a SpiffeId>,
    /// The host name of the addressed service.
    pub service: Option<&'a str>,
}

impl ProxyHeader<'_> {
    /// Encodes the header, which precedes the connection's payload.
    ///
    /// Addresses of different families are both written as IPv6, as HAProxy does. If they were omitted, the application
    /// would authorize by the proxy's address.
    pub fn encode(&self) -> Vec<u8> {
        let (source, destination) = (self.source.ip(), self.destination.ip());
        let (family, mut body) = match (source.to_canonical(), destination.to_canonical()) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => (
                TCP_OVER_IPV4,
                [source.octets(), destination.octets()].concat(),
            ),
            (source, destination) => (
                TCP_OVER_IPV6,
                [to_ipv6(source).octets(), to_ipv6(destination).octets()].concat(),
            ),
        };
        body.extend_from_slice(&self.source.port().to_be_bytes());
        body.extend_from_slice(&self.destination.port().to_be_bytes());
        if let Some(identity) = self.identity {
            push_tlv(&mut body, SOURCE_IDENTITY, identity.as_str());
        }
        if let Some(service) = self.service {
            push_tlv(&mut body, SERVICE_HOST, service);
        }
        let length =
            u16::try_from(body.len()).expect("broken invariant: identity and host name are short");
        let mut header = SIGNATURE.to_vec();
        header.extend_from_slice(&[VERSION_AND_COMMAND, family]);
        header.extend_from_slice(&length.to_be_bytes());
        header.extend_from_slice(&body);
        header
    }

    /// Encodes only the addresses, as the text of version 1.
    pub fn encode_v1(&self) -> Vec<u8> {
        let addresses = match (
            self.source.ip().to_canonical(),
            self.destination.ip().to_canonical(),
        ) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => format!("TCP4 {source} {destination}"),
            (source, destination) => {
                format!(
                    "TCP6 {} {}",
                    hex_groups(to_ipv6(source)),
                    hex_groups(to_ipv6(destination))
                )
            }
        };
        format!(
            "PROXY {addresses} {} {}\r\n",
            self.source.port(),
            self.destination.port()
        )
        .into_bytes()
    }
}

/// Version 1 allows only hexadecimal groups, but `Display` writes a mapped address with dots.
fn hex_groups(address: Ipv6Addr) -> String {
    match address.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low] => format!("::ffff:{high:x}:{low:x}"),
        _ => address.to_string(),
    }
}

fn to_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    }
}

/// Appends a TLV. A value longer than any valid name (2,048 bytes for a SPIFFE id, 253 for a host) is omitted, because
/// a truncated name would be a different name.
fn push_tlv(body: &mut Vec<u8>, kind: u8, value: &str) {
    const MAX_VALUE_LEN: u16 = 2048;
    if let Ok(length @ ..=MAX_VALUE_LEN) = u16::try_from(value.len()) {
        body.push(kind);
        body.extend_from_slice(&length.to_be_bytes());
        body.extend_from_slice(value.as_bytes());
    }
}

#[cfg(test)]
mod tests;
