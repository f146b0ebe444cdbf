// SPDX-License-Identifier: Apache-2.0
//! Ethernet frames of ARP (RFC 826) and of IPv6 Neighbor Discovery (RFC 4861), for a host that answers for an address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An Ethernet address.
pub type Mac = [u8; 6];

pub const ETHERTYPE_ARP: u16 = 0x0806;
pub const ETHERTYPE_IPV6: u16 = 0x86dd;
pub const PROTOCOL_ICMPV6: u8 = 58;
pub const NEIGHBOR_SOLICITATION: u8 = 135;
pub const NEIGHBOR_ADVERTISEMENT: u8 = 136;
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

    /// The sender, if it only asks whether the address is in use, as with [`probe`].
    pub fn prober(&self) -> Option<Mac> {
        match *self {
            Self::Arp {
                source_mac, source, ..
            } => source.is_unspecified().then_some(source_mac),
            Self::Ndp {
                source_mac, source, ..
            } => source.is_unspecified().then_some(source_mac),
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

/// An ARP reply, a gratuitous ARP request or a Neighbor Advertisement: a host's statement that it has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advertisement {
    pub address: IpAddr,
    pub mac: Mac,
}

impl Advertisement {
    /// Parses a frame. `None` for anything else.
    pub fn parse(mut frame: &[u8]) -> Option<Self> {
        let _destination: Mac = take(&mut frame)?;
        let source_mac: Mac = take(&mut frame)?;
        let (address, mac) = match u16::from_be_bytes(take(&mut frame)?) {
            ETHERTYPE_ARP => {
                let arp = ArpPacket::parse(frame)?;
                let is_gratuitous = arp.operation == ARP_REQUEST && arp.source == arp.target;
                (arp.operation == ARP_REPLY || is_gratuitous)
                    .then_some((arp.source.into(), arp.source_mac))?
            }
            ETHERTYPE_IPV6 => {
                let ndp =
                    NdpPacket::parse(frame).filter(|ndp| ndp.kind == NEIGHBOR_ADVERTISEMENT)?;
                // A switch that answers on a host's behalf names that host in the option.
                (ndp.target.into(), ndp.target_mac.unwrap_or(source_mac))
            }
            _ => return None,
        };
        is_unicast(mac).then_some(Self { address, mac })
    }
}

/// The frame that asks whether another host has `address`, and changes no neighbor's cache: an ARP Probe (RFC 5227,
/// 2.1.1), or the solicitation of duplicate address detection (RFC 4862, 5.4.2).
pub fn probe(address: IpAddr, mac: Mac) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp(
            BROADCAST,
            ARP_REQUEST,
            (mac, Ipv4Addr::UNSPECIFIED),
            ([0; 6], address),
        ),
        IpAddr::V6(address) => {
            let group = solicited_node(address);
            let [.., a, b, c, d] = group.octets();
            let message = [&[NEIGHBOR_SOLICITATION][..], &[0; 7], &address.octets()].concat();
            icmpv6(
                (mac, Ipv6Addr::UNSPECIFIED),
                ([0x33, 0x33, a, b, c, d], group),
                message,
            )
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

struct ArpPacket {
    operation: [u8; 2],
    source_mac: Mac,
    source: Ipv4Addr,
    target: Ipv4Addr,
}

impl ArpPacket {
    fn parse(mut packet: &[u8]) -> Option<Self> {
        let header = take(&mut packet)?;
        let operation = take(&mut packet)?;
        let source_mac = take(&mut packet)?;
        let source = Ipv4Addr::from_octets(take(&mut packet)?);
        let _target_mac: Mac = take(&mut packet)?;
        let target = Ipv4Addr::from_octets(take(&mut packet)?);
        (header == ARP_HEADER).then_some(Self {
            operation,
            source_mac,
            source,
            target,
        })
    }
}

fn parse_arp(packet: &[u8]) -> Option<Solicitation> {
    let ArpPacket {
        operation,
        source_mac,
        source,
        target,
    } = ArpPacket::parse(packet)?;
    // A request from the target itself is another host's gratuitous ARP.
    (operation == ARP_REQUEST && is_unicast(source_mac) && source != target).then_some(
        Solicitation::Arp {
            source_mac,
            source,
            target,
        },
    )
}

/// What solicitations and advertisements have in common.
struct NdpPacket {
    kind: u8,
    source: Ipv6Addr,
    destination: Ipv6Addr,
    target: Ipv6Addr,
    target_mac: Option<Mac>,
}

impl NdpPacket {
    /// Validates as in RFC 4861, 7.1.
    fn parse(mut packet: &[u8]) -> Option<Self> {
        let [version, _, _, _] = take(&mut packet)?;
        let length = u16::from_be_bytes(take(&mut packet)?);
        let protocol_and_hops = take(&mut packet)?;
        let source = Ipv6Addr::from_octets(take(&mut packet)?);
        let destination = Ipv6Addr::from_octets(take(&mut packet)?);
        let message = packet.get(..length.into())?;
        let mut rest = message;
        let [kind, code, ..] = take::<8>(&mut rest)?;
        let target = Ipv6Addr::from_octets(take(&mut rest)?);

        let mut target_mac = None;
        while !rest.is_empty() {
            let option_length = rest.get(1).filter(|length| **length > 0)?;
            if let [OPTION_TARGET_MAC, 1, value @ ..] = rest {
                target_mac = value.first_chunk().copied();
            }
            rest = rest.get(usize::from(*option_length) * 8..)?;
        }

        let is_valid = version >> 4 == 6
            && protocol_and_hops == [PROTOCOL_ICMPV6, HOP_LIMIT]
            && code == 0
            && !source.is_multicast()
            && !target.is_multicast()
            && checksum(source, destination, message) == 0;
        is_valid.then_some(Self {
            kind,
            source,
            destination,
            target,
            target_mac,
        })
    }
}

fn parse_ndp(source_mac: Mac, packet: &[u8]) -> Option<Solicitation> {
    let NdpPacket {
        kind,
        source,
        destination,
        target,
        ..
    } = NdpPacket::parse(packet)?;
    let is_valid = kind == NEIGHBOR_SOLICITATION
        && is_unicast(source_mac)
        && (destination == solicited_node(target)
            || destination == target && !source.is_unspecified());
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
    let message = [
        &header[..],
        &address.octets(),
        &[OPTION_TARGET_MAC, 1],
        &mac,
    ]
    .concat();
    icmpv6(target, to, message)
}

/// The frame of a message whose checksum is still 0.
fn icmpv6(from: (Mac, Ipv6Addr), to: (Mac, Ipv6Addr), mut message: Vec<u8>) -> Vec<u8> {
    let (mac, address) = from;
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

    const ADDRESSES: [&str; 2] = ["10.0.0.200", "fd00::200"];

    #[test]
    fn the_answer_to_a_probe_names_the_owner() {
        let prober = [2, 0, 0, 0, 0, 1];
        for address in ADDRESSES.map(|text| text.parse().unwrap()) {
            let frame = probe(address, prober);
            assert_eq!(Advertisement::parse(&frame), None);
            let request = Solicitation::parse(&frame).unwrap();
            assert_eq!(request.prober(), Some(prober));
            let expected = Advertisement { address, mac: MAC };
            assert_eq!(Advertisement::parse(&request.reply(MAC)), Some(expected));
        }
    }

    #[test]
    fn only_a_whole_unsolicited_frame_is_an_advertisement() {
        for address in ADDRESSES.map(|text| text.parse().unwrap()) {
            for frame in unsolicited(address, MAC) {
                let expected = Advertisement { address, mac: MAC };
                assert_eq!(Advertisement::parse(&frame), Some(expected));
                assert!((0..frame.len()).all(|end| Advertisement::parse(&frame[..end]).is_none()));
            }
        }
    }

    #[test]
    fn an_ordinary_request_is_no_probe_or_advertisement() {
        for frame in [ARP, NDP].map(bytes) {
            assert_eq!(Solicitation::parse(&frame).unwrap().prober(), None);
            assert_eq!(Advertisement::parse(&frame), None);
        }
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
