// SPDX-License-Identifier: Apache-2.0
//! Packet parsing for captures: finds the flow of a frame and whether its payload is TLS. No I/O, and safe on arbitrary
//! bytes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A TCP or UDP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Packet<'a> {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub segment: Segment,
    pub payload: &'a [u8],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Segment {
    Tcp { sequence: u32, flags: u8 },
    Udp,
}

pub(crate) const FIN: u8 = 0x01;
pub(crate) const SYN: u8 = 0x02;
pub(crate) const RST: u8 = 0x04;
pub(crate) const ACK: u8 = 0x10;

impl Segment {
    pub(super) fn has(self, flag: u8) -> bool {
        matches!(self, Self::Tcp { flags, .. } if flags & flag != 0)
    }

    /// The TCP flags as text, such as `SYN+ACK`.
    pub(super) fn flags(self) -> String {
        let Self::Tcp { flags, .. } = self else {
            return "udp".into();
        };
        let names = [(SYN, "SYN"), (FIN, "FIN"), (RST, "RST"), (ACK, "ACK")];
        names
            .iter()
            .filter(|(flag, _)| flags & flag != 0)
            .map(|(_, name)| *name)
            .collect::<Vec<_>>()
            .join("+")
    }
}

/// Parses an Ethernet frame. Returns `None` for anything but TCP or UDP over IP.
pub(super) fn parse(frame: &[u8]) -> Option<Packet<'_>> {
    let ethertype = u16::from_be_bytes(frame.get(12..14)?.try_into().ok()?);
    let packet = frame.get(14..)?;
    parse_by_ethertype(ethertype, packet)
}

/// Parses an IP packet from a device without a link-layer header.
pub(crate) fn parse_ip(packet: &[u8]) -> Option<Packet<'_>> {
    match packet.first()? >> 4 {
        4 => parse_by_ethertype(0x0800, packet),
        6 => parse_by_ethertype(0x86dd, packet),
        _ => None,
    }
}

fn parse_by_ethertype(ethertype: u16, packet: &[u8]) -> Option<Packet<'_>> {
    match ethertype {
        0x0800 => parse_v4(packet),
        0x86dd => parse_v6(packet),
        _ => None,
    }
}

fn parse_v4(packet: &[u8]) -> Option<Packet<'_>> {
    let header = packet.get(..20)?;
    let header_length = usize::from(header[0] & 0x0f) * 4;
    let total = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let fragment = u16::from_be_bytes([header[6], header[7]]) & 0x1fff;
    if header[0] >> 4 != 4 || header_length < 20 || fragment != 0 {
        return None;
    }
    let address = |offset: usize| {
        IpAddr::from(Ipv4Addr::new(
            header[offset],
            header[offset + 1],
            header[offset + 2],
            header[offset + 3],
        ))
    };
    // A frame may be padded beyond the packet. Large offloaded segments have a length of 0.
    let end = if total == 0 {
        packet.len()
    } else {
        total.min(packet.len())
    };
    parse_transport(
        header[9],
        address(12),
        address(16),
        packet.get(header_length..end)?,
    )
}

fn parse_v6(packet: &[u8]) -> Option<Packet<'_>> {
    let header = packet.get(..40)?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    let address = |offset: usize| {
        let octets: [u8; 16] = header[offset..offset + 16].try_into().unwrap_or_default();
        IpAddr::from(Ipv6Addr::from(octets))
    };
    let end = if length == 0 {
        packet.len()
    } else {
        (40 + length).min(packet.len())
    };
    // A length of 0 marks a jumbogram, whose real length is in a hop-by-hop option.
    let (mut next, mut offset) = (header[6], 40);
    while matches!(next, 0 | 43 | 60) {
        let extension = packet.get(offset..offset + 2)?;
        next = extension[0];
        offset += (usize::from(extension[1]) + 1) * 8;
    }
    parse_transport(next, address(8), address(24), packet.get(offset..end)?)
}

fn parse_transport(
    protocol: u8,
    source: IpAddr,
    destination: IpAddr,
    bytes: &[u8],
) -> Option<Packet<'_>> {
    let ports = bytes.get(..4)?;
    let source = SocketAddr::new(source, u16::from_be_bytes([ports[0], ports[1]]));
    let destination = SocketAddr::new(destination, u16::from_be_bytes([ports[2], ports[3]]));
    match protocol {
        6 => {
            let header = bytes.get(..20)?;
            let length = usize::from(header[12] >> 4) * 4;
            let sequence = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
            let payload = bytes.get(length.max(20)..)?;
            Some(Packet {
                source,
                destination,
                segment: Segment::Tcp {
                    sequence,
                    flags: header[13],
                },
                payload,
            })
        }
        17 => Some(Packet {
            source,
            destination,
            segment: Segment::Udp,
            payload: bytes.get(8..)?,
        }),
        _ => None,
    }
}

/// Tracks one direction of a TCP stream and detects whether it consists of TLS records.
#[derive(Debug, Clone, Default)]
pub(super) struct TlsRecordTracker {
    /// The sequence number of the next new byte, once known.
    next_sequence: Option<u32>,
    /// The bytes of the current record that are still to come.
    remaining: usize,
    /// A partial record header, split by a segment boundary.
    header: Vec<u8>,
    in_sync: bool,
    pub handshake: u64,
    pub application: u64,
    /// Bytes that belong to no record.
    pub non_tls: u64,
}

const RECORD_HEADER_LEN: usize = 5;

impl TlsRecordTracker {
    /// Processes the next segment and returns its new bytes, without retransmitted ones.
    pub(super) fn push<'a>(&mut self, segment: Segment, payload: &'a [u8]) -> &'a [u8] {
        let Segment::Tcp { sequence, .. } = segment else {
            return payload;
        };
        if segment.has(SYN) {
            self.next_sequence = Some(sequence.wrapping_add(1));
            self.in_sync = true;
            return &[];
        }
        let new = match self.next_sequence {
            None => payload,
            Some(next_sequence) => {
                let behind = next_sequence.wrapping_sub(sequence);
                if behind == 0 {
                    payload
                } else if behind < 1 << 31 {
                    payload
                        .get(usize::try_from(behind).unwrap_or(usize::MAX)..)
                        .unwrap_or_default()
                } else {
                    // A segment was missed, so the record boundaries must be found again.
                    self.in_sync = false;
                    payload
                }
            }
        };
        if !new.is_empty() {
            let end = sequence.wrapping_add(u32::try_from(payload.len()).unwrap_or_default());
            self.next_sequence = Some(end);
            self.scan(new);
        }
        new
    }

    fn scan(&mut self, mut bytes: &[u8]) {
        if !self.in_sync {
            // Joined mid-stream: resynchronize at a segment that starts with a record header.
            if !is_record_header(bytes) {
                self.non_tls += if looks_like_text(bytes) {
                    bytes.len() as u64
                } else {
                    0
                };
                return;
            }
            (self.in_sync, self.remaining) = (true, 0);
            self.header.clear();
        }
        while !bytes.is_empty() {
            if self.remaining > 0 {
                let step = self.remaining.min(bytes.len());
                self.remaining -= step;
                bytes = &bytes[step..];
                continue;
            }
            let step = (RECORD_HEADER_LEN - self.header.len()).min(bytes.len());
            self.header.extend_from_slice(&bytes[..step]);
            if self.header.len() < RECORD_HEADER_LEN {
                // A partial header must at least start with a valid content type.
                if !(20..=23).contains(&self.header[0]) {
                    self.lose_sync(bytes.len());
                }
                return;
            }
            if !is_record_header(&self.header) {
                self.lose_sync(bytes.len());
                return;
            }
            bytes = &bytes[step..];
            self.remaining = usize::from(u16::from_be_bytes([self.header[3], self.header[4]]));
            if self.header[0] == 23 {
                self.application += 1
            } else {
                self.handshake += 1
            }
            self.header.clear();
        }
    }

    fn lose_sync(&mut self, non_tls: usize) {
        self.non_tls += non_tls as u64;
        self.in_sync = false;
        self.header.clear();
    }

    /// Whether at least one TLS record was seen, and nothing else.
    pub(crate) fn is_tls(&self) -> bool {
        self.non_tls == 0 && self.application + self.handshake > 0
    }
}

fn is_record_header(bytes: &[u8]) -> bool {
    let [kind, major, minor, high, low, ..] = bytes else {
        return false;
    };
    let length = u16::from_be_bytes([*high, *low]);
    // RFC 8446, 5.2: at most 2^14 + 256 bytes.
    (20..=23).contains(kind) && *major == 3 && *minor <= 4 && length <= (1 << 14) + 256
}

fn looks_like_text(bytes: &[u8]) -> bool {
    let printable = bytes
        .iter()
        .filter(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace())
        .count();
    !bytes.is_empty() && printable * 10 >= bytes.len() * 9
}

/// A short description of a payload.
pub(crate) fn describe(payload: &[u8]) -> String {
    if payload.is_empty() {
        return String::new();
    }
    if is_record_header(payload) {
        let length = u16::from_be_bytes([payload[3], payload[4]]);
        return match (payload[0], payload.get(RECORD_HEADER_LEN)) {
            (22, Some(1)) => format!("TLS client hello, {length} bytes"),
            (22, Some(2)) => format!("TLS server hello, {length} bytes"),
            (22, _) => format!("TLS handshake, {length} bytes"),
            (20, _) => "TLS change cipher spec (compatibility)".into(),
            (21, _) => "TLS alert".into(),
            _ => format!("TLS application data, {length} bytes"),
        };
    }
    if looks_like_text(payload) {
        return format!("PLAINTEXT {:?}", preview(payload));
    }
    format!("{} bytes", payload.len())
}

fn preview(payload: &[u8]) -> String {
    String::from_utf8_lossy(&payload[..payload.len().min(60)]).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(kind: u8, length: u16) -> Vec<u8> {
        let mut bytes = vec![kind, 3, 3];
        bytes.extend(length.to_be_bytes());
        bytes.extend(std::iter::repeat_n(0xaa, usize::from(length)));
        bytes
    }

    fn data(sequence: u32) -> Segment {
        Segment::Tcp {
            sequence,
            flags: ACK,
        }
    }

    #[test]
    fn records_are_tracked_across_segments() {
        let mut stream = record(22, 300);
        stream.extend(record(23, 1000));
        stream.extend(record(23, 7));
        for chunk_size in [1, 3, 4, 5, 300, 305, 308, 700] {
            let mut records = TlsRecordTracker::default();
            records.push(
                Segment::Tcp {
                    sequence: 99,
                    flags: SYN,
                },
                &[],
            );
            let mut offset = 100;
            for piece in stream.chunks(chunk_size) {
                records.push(data(offset), piece);
                offset += piece.len() as u32;
            }
            assert!(records.is_tls(), "chunk size {chunk_size}: {records:?}");
            assert_eq!(
                (records.handshake, records.application),
                (1, 2),
                "chunk size {chunk_size}"
            );
        }
    }

    #[test]
    fn text_is_not_tls() {
        let mut records = TlsRecordTracker::default();
        records.push(
            Segment::Tcp {
                sequence: 0,
                flags: SYN,
            },
            &[],
        );
        records.push(data(1), b"GET / HTTP/1.1\r\n");
        assert!(!records.is_tls() && records.non_tls > 0);
    }

    #[test]
    fn retransmission_counts_once() {
        let mut records = TlsRecordTracker::default();
        let bytes = record(23, 10);
        records.push(
            Segment::Tcp {
                sequence: 0,
                flags: SYN,
            },
            &[],
        );
        assert_eq!(records.push(data(1), &bytes).len(), bytes.len());
        assert!(records.push(data(1), &bytes).is_empty());
        assert_eq!(records.application, 1);
    }

    #[test]
    fn a_stream_joined_in_the_middle_is_recognised_at_the_next_record() {
        let mut records = TlsRecordTracker::default();
        records.push(data(500), &[0xaa; 50]);
        records.push(data(550), &record(23, 20));
        assert!(records.is_tls());
    }

    #[test]
    fn tcp_packet_is_parsed() {
        let mut frame = vec![0; 12];
        frame.extend([
            0x08, 0x00, 0x45, 0, 0, 42, 0, 0, 0, 0, 64, 6, 0, 0, 10, 77, 1, 10, 10, 77, 2, 11,
        ]);
        frame.extend([
            0x9c, 0x40, 0x3a, 0xa0, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 0x18, 0, 0, 0, 0, 0, 0, b'h',
            b'i', 0, 0,
        ]);
        let packet = parse(&frame).unwrap();
        assert_eq!(packet.source, "10.77.1.10:40000".parse().unwrap());
        assert_eq!(packet.destination, "10.77.2.11:15008".parse().unwrap());
        // The padding after the packet is not part of it.
        assert_eq!(packet.payload, b"hi");
        assert_eq!(parse_ip(&frame[14..]), Some(packet));
    }

    proptest! {
        #[test]
        fn arbitrary_frames_do_not_panic(frame in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut records = TlsRecordTracker::default();
            for kind in [[0x08, 0x00], [0x86, 0xdd]] {
                let mut frame = frame.clone();
                if frame.len() > 14 {
                    frame[12..14].copy_from_slice(&kind);
                    frame[14] = if kind[0] == 8 { 0x45 } else { 0x60 };
                }
                let ip_packet = frame.get(14..).unwrap_or_default();
                for packet in parse(&frame).into_iter().chain(parse_ip(ip_packet)) {
                    records.push(packet.segment, packet.payload);
                    describe(packet.payload);
                }
            }
        }

        #[test]
        fn arbitrary_streams_do_not_panic(pieces in proptest::collection::vec((any::<u32>(), any::<u8>(), proptest::collection::vec(any::<u8>(), 0..40)), 0..20)) {
            let mut records = TlsRecordTracker::default();
            for (sequence, flags, payload) in pieces {
                records.push(Segment::Tcp { sequence, flags }, &payload);
            }
        }
    }
}
