// SPDX-License-Identifier: Apache-2.0
//! Ethernet frames of ARP (RFC 826) and of IPv6 Neighbor Discovery (RFC 4861), for a host that answers for an address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub type Mac = [u8; 6];

pub const ETHERTYPE_ARP: u16 = 0x0806;
pub const ETHERTYPE_IPV6: u16 = 0x86dd;
pub const PROTOCOL_ICMPV6: u8 = 58;
pub const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
/// Proves that no router has forwarded the packet.
const HOP_LIMIT: u8 = 255;
const FLAG_SOLICITED: u8 = 0x40;
const FLAG_OVERRIDE: u8 = 0x20;
const OPTION_TARGET_MAC: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
const BROADCAST: Mac = [0xff; 6];
/// Hardware type Ethernet, protocol IPv4, and the lengths of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];

/// An ARP request or a Neighbor Solicitation. The source address is unspecified in duplicate address detection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Solicitation {
    Arp {
        source_mac: Mac,
        source: Ipv4Addr,
        target: Ipv4Addr,
    },
    Ndp {
        source_mac: Mac,
        source: Ipv6Addr,
        target: Ipv6Addr,
    },
}

impl Solicitation {
    /// Parses a frame. `None` for anything that must not be answered.
    pub fn parse(mut frame: &[u8]) -> Option<Self> {
        let _destination: Mac = take(&mut frame)?;
        let source_mac: Mac = take(&mut frame)?;
        match u16::from_be_bytes(take(&mut frame)?) {
            ETHERTYPE_ARP => parse_arp(frame),
            ETHERTYPE_IPV6 => parse_ndp(source_mac, frame),
            _ => None,
        }
    }

    /// The address that is asked for.
    pub fn target(&self) -> IpAddr {
        match *self {
            Self::Arp { target, .. } => target.into(),
            Self::Ndp { target, .. } => target.into(),
        }
    }

    /// The frame that says that the target is at `mac`.
    pub fn reply(&self, mac: Mac) -> Vec<u8> {
        match *self {
            Self::Arp {
                source_mac,
                source,
                target,
            } => arp(source_mac, ARP_REPLY, (mac, target), (source_mac, source)),
            // RFC 4861, 7.2.4.
            Self::Ndp { source, target, .. } if source.is_unspecified() => {
                advertisement((mac, target), (ALL_NODES_MAC, ALL_NODES), 0)
            }
            Self::Ndp {
                source_mac,
                source,
                target,
            } => advertisement((mac, target), (source_mac, source), FLAG_SOLICITED),
        }
    }
}

/// The frames that announce to all neighbors that `address` is now at `mac`. Devices differ in whether they accept a gratuitous
/// ARP request or reply, so there is one of each.
pub fn unsolicited(address: IpAddr, mac: Mac) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(address) => vec![
            arp(BROADCAST, ARP_REQUEST, (mac, address), ([0; 6], address)),
            arp(BROADCAST, ARP_REPLY, (mac, address), (mac, address)),
        ],
        IpAddr::V6(address) => vec![advertisement((mac, address), (ALL_NODES_MAC, ALL_NODES), 0)],
    }
}

/// The multicast group to which solicitations for an address are sent.
pub fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let prefix = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
    Ipv6Addr::from_bits(prefix.to_bits() | address.to_bits() & 0xff_ffff)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn is_unicast(mac: Mac) -> bool {
    mac[0] & 1 == 0
}

fn parse_arp(mut packet: &[u8]) -> Option<Solicitation> {
    let is_request = (take(&mut packet)?, take(&mut packet)?) == (ARP_HEADER, ARP_REQUEST);
    let source_mac = take(&mut packet)?;
    let source = Ipv4Addr::from_octets(take(&mut packet)?);
    let _target_mac: Mac = take(&mut packet)?;
    let target = Ipv4Addr::from_octets(take(&mut packet)?);
    // A request from the target itself is another host's gratuitous ARP.
    (is_request && is_unicast(source_mac) && source != target).then_some(Solicitation::Arp {
        source_mac,
        source,
        target,
    })
}

/// Validates as in RFC 4861, 7.1.1.
fn parse_ndp(source_mac: Mac, mut packet: &[u8]) -> Option<Solicitation> {
    let [version, _, _, _] = take(&mut packet)?;
    let length = u16::from_be_bytes(take(&mut packet)?);
    let protocol_and_hops = take(&mut packet)?;
    let source = Ipv6Addr::from_octets(take(&mut packet)?);
    let destination = Ipv6Addr::from_octets(take(&mut packet)?);
    let message = packet.get(..length.into())?;
    let mut rest = message;
    let [kind, code, ..] = take::<8>(&mut rest)?;
    let target = Ipv6Addr::from_octets(take(&mut rest)?);
    while !rest.is_empty() {
        let option_length = rest.get(1).filter(|length| **length > 0)?;
        rest = rest.get(usize::from(*option_length) * 8..)?;
    }
    let is_valid = version >> 4 == 6
        && protocol_and_hops == [PROTOCOL_ICMPV6, HOP_LIMIT]
        && (kind, code) == (NEIGHBOR_SOLICITATION, 0)
        && is_unicast(source_mac)
        && !source.is_multicast()
        && !target.is_multicast()
        && (destination == solicited_node(target)
            || destination == target && !source.is_unspecified())
        && checksum(source, destination, message) == 0;
    is_valid.then_some(Solicitation::Ndp {
        source_mac,
        source,
        target,
    })
}

fn arp(to: Mac, operation: [u8; 2], sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let ethernet = [&to[..], &sender.0, &ETHERTYPE_ARP.to_be_bytes()].concat();
    let entry = |(mac, address): (Mac, Ipv4Addr)| [&mac[..], &address.octets()].concat();
    [
        &ethernet[..],
        &ARP_HEADER,
        &operation,
        &entry(sender),
        &entry(target),
    ]
    .concat()
}

fn advertisement(target: (Mac, Ipv6Addr), to: (Mac, Ipv6Addr), flags: u8) -> Vec<u8> {
    let (mac, address) = target;
    let header = [
        NEIGHBOR_ADVERTISEMENT,
        0,
        0,
        0,
        flags | FLAG_OVERRIDE,
        0,
        0,
        0,
    ];
    let mut message = [
        &header[..],
        &address.octets(),
        &[OPTION_TARGET_MAC, 1],
        &mac,
    ]
    .concat();
    let sum = checksum(address, to.1, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let ethernet = [&to.0[..], &mac, &ETHERTYPE_IPV6.to_be_bytes()].concat();
    let ip = [
        0x60,
        0,
        0,
        0,
        0,
        message.len() as u8,
        PROTOCOL_ICMPV6,
        HOP_LIMIT,
    ];
    [
        &ethernet[..],
        &ip,
        &address.octets(),
        &to.1.octets(),
        &message,
    ]
    .concat()
}

/// The ICMPv6 checksum of a message of even length. It is 0 for a message that has the right one.
fn checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let words = message
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u16::from_be_bytes);
    let words = words.chain(source.segments()).chain(destination.segments());
    let mut sum =
        words.map(u64::from).sum::<u64>() + message.len() as u64 + u64::from(PROTOCOL_ICMPV6);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 0xaa];
    const ARP: &str = "ffffffffffff 020000000001 0806 0001 0800 06 04 0001 \
                       020000000001 0a000001 000000000000 0a0000c8";
    const NDP: &str = "3333ff000200 020000000001 86dd 60000000 0020 3a ff \
                       fd000000000000000000000000000001 ff0200000000000000000001ff000200 \
                       87 00 799b 00000000 fd000000000000000000000000000200 01 01 020000000001";

    fn bytes(hex: &str) -> Vec<u8> {
        let hex = hex.replace(' ', "");
        let byte = |index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    #[test]
    fn requests_are_answered_to_their_sender() {
        let reply = |frame| Solicitation::parse(&bytes(frame)).unwrap().reply(MAC);
        let arp = "020000000001 0200000000aa 0806 0001 0800 06 04 0002 \
                   0200000000aa 0a0000c8 020000000001 0a000001";
        assert_eq!(reply(ARP), bytes(arp));
        let ndp = "020000000001 0200000000aa 86dd 60000000 0020 3a ff \
                   fd000000000000000000000000000200 fd000000000000000000000000000001 \
                   88 00 17f6 60000000 fd000000000000000000000000000200 02 01 0200000000aa";
        assert_eq!(reply(NDP), bytes(ndp));
    }

    #[test]
    fn duplicate_address_detection_is_answered_to_all_nodes() {
        let target = "fd00::200".parse().unwrap();
        let probe = Solicitation::Ndp {
            source_mac: [2; 6],
            source: Ipv6Addr::UNSPECIFIED,
            target,
        };
        assert_eq!([probe.reply(MAC)], *unsolicited(target.into(), MAC));
    }

    #[test]
    fn announcements_and_malformed_requests_are_not_answered() {
        let mut frames = unsolicited([10, 0, 0, 200].into(), MAC);
        frames.extend(unsolicited("fd00::200".parse().unwrap(), MAC));
        frames.extend([
            bytes(&ARP.replace("0001 020000000001", "0001 ffffffffffff")),
            bytes(&NDP.replace("3a ff", "3a fe")),
            bytes(&NDP.replace("799b", "0000")),
            // An option of length zero, with the same checksum.
            bytes(&NDP.replace("01 01 020000000001", "01 00 020000000002")),
        ]);
        for frame in [ARP, NDP].map(bytes) {
            frames.extend((0..frame.len()).map(|length| frame[..length].to_vec()));
        }
        for frame in frames {
            assert_eq!(Solicitation::parse(&frame), None, "{frame:02x?}");
        }
    }

    proptest! {
        #[test]
        fn no_frame_causes_a_panic_or_a_reply_that_is_itself_answered(
            frame in prop::sample::select(&[ARP, NDP][..]),
            edits in prop::collection::vec(any::<(usize, u8)>(), 0..4),
            padding in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let mut frame = [bytes(frame), padding].concat();
            for (index, byte) in edits {
                let index = index % frame.len();
                frame[index] = byte;
            }
            if let Some(request) = Solicitation::parse(&frame) {
                prop_assert_eq!(Solicitation::parse(&request.reply(MAC)), None);
            }
        }
    }
}
