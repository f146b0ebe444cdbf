// SPDX-License-Identifier: Apache-2.0
//! Lowers rules to nftables expressions, the kernel's register-based form of a rule. No I/O.
//!
//! [`lower`] translates a rule, [`Expression::encode`] writes an expression to a netlink message, and [`matches_dump`]
//! compares a rule with the kernel's dump. Constants are from linux/netfilter/nf_tables.h.

mod wire;

use std::net::IpAddr;

use self::wire::{Attribute, bytes, data, expression, nested, number, text};
pub(crate) use self::wire::{Expression, matches_dump};
use crate::model::{Action, CmpOp, Family, Match, Rejection, Rule, Transport};

const REGISTER: u32 = 1;
const SECOND_REGISTER: u32 = 2;
const VERDICT_REGISTER: u32 = 0;

const NFTA_DATA_VERDICT: u16 = 2;

const META_MARK: u32 = 3;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const META_SKUID: u32 = 10;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;
const SOCKET_CGROUPV2: u32 = 3;
const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
const CT_ZONE: u32 = 17;
const IP_CT_DIR_ORIGINAL: u8 = 0;
const CT_STATE_ESTABLISHED_OR_RELATED: u32 = 0b110;
const CT_STATE_NEW: u32 = 1 << 3;
const CT_STATE_UNTRACKED: u32 = 1 << 6;
const IPS_SRC_NAT: u32 = 1 << 4;
const FIB_RESULT_OIF: u32 = 1;
const FIB_RESULT_ADDRTYPE: u32 = 3;
const FIB_SADDR: u32 = 1;
const FIB_IIF: u32 = 1 << 3;
const FIB_DADDR: u32 = 1 << 1;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const INTERFACE_NAME_LENGTH: usize = 16;
const CHECKSUM_INET: u32 = 1;

// Offsets in a TCP header, and two of its flags.
const TCP_DESTINATION_PORT: u32 = 2;
const TCP_ACKNOWLEDGMENT: u32 = 8;
const TCP_FLAGS: u32 = 13;
const TCP_CHECKSUM: u32 = 16;
const TCP_URGENT: u32 = 18;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The offset from the start of the UDP header.
const VXLAN_ID: u32 = 12;

const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
const NFT_JUMP: u32 = -3i32 as u32;
const NFT_RETURN: u32 = -5i32 as u32;
const NFT_NAT_SNAT: u32 = 0;
const NFT_NAT_DNAT: u32 = 1;
const NFT_QUEUE_BYPASS: u16 = 1;
const NFT_REJECT_TCP_RST: u32 = 1;
const NFT_REJECT_ICMPX_UNREACH: u32 = 2;
const NFT_REJECT_ICMPX_HOST_UNREACH: u8 = 2;
const NFT_CMP_LTE: u32 = 3;
const NFT_CMP_GTE: u32 = 5;

/// Like [`lower`], without a leading test for the table's own `NFPROTO_*` family. iptables cannot read a table that has one.
pub(crate) fn lower_in(family: u8, rule: &Rule) -> Vec<Expression> {
    let mut exprs = lower(rule);
    let implied = [meta(META_NFPROTO), compare(CmpOp::Eq, [family])];
    if exprs.starts_with(&implied) {
        exprs.drain(..implied.len());
    }
    exprs
}

/// The expressions of a rule, in order.
pub(crate) fn lower(rule: &Rule) -> Vec<Expression> {
    let mut exprs = Vec::new();
    let family = rule.matches.iter().find_map(Match::family);
    for condition in &rule.matches {
        lower_match(condition, family, &mut exprs);
    }
    if !matches!(rule.action, Action::Jump(_)) {
        exprs.push(expression("counter", []));
    }
    lower_action(&rule.action, &mut exprs);
    exprs
}

fn lower_match(condition: &Match, rule_family: Option<Family>, exprs: &mut Vec<Expression>) {
    match condition {
        Match::InInterface(name) => {
            exprs.extend([meta(META_IIFNAME), compare(CmpOp::Eq, interface(name))])
        }
        Match::OutInterface(op, name) => {
            exprs.extend([meta(META_OIFNAME), compare(*op, interface(name))])
        }
        Match::InInterfacePrefix(prefix) => {
            exprs.extend([meta(META_IIFNAME), compare(CmpOp::Eq, prefix.as_bytes())])
        }
        Match::OutInterfacePrefix(prefix) => {
            exprs.extend([meta(META_OIFNAME), compare(CmpOp::Eq, prefix.as_bytes())])
        }
        Match::Transport(transport) => exprs.extend(match_transport(*transport)),
        Match::Source(op, address) => exprs.extend(match_address(*address, Side::Source, *op)),
        Match::Destination(op, address) => {
            exprs.extend(match_address(*address, Side::Destination, *op))
        }
        Match::SourceRange(range) => exprs.extend(match_range(*range, Side::Source, CmpOp::Eq)),
        Match::DestinationRange(range) => {
            exprs.extend(match_range(*range, Side::Destination, CmpOp::Eq))
        }
        Match::DestinationOutside(range) => {
            exprs.extend(match_range(*range, Side::Destination, CmpOp::Ne))
        }
        Match::SourceIn(set) => exprs.extend(match_set(set.name, set.family, Side::Source)),
        Match::DestinationIn(set) => {
            exprs.extend(match_set(set.name, set.family, Side::Destination))
        }
        Match::SourceInGenerated(set) => {
            exprs.extend(match_set(&set.to_string(), set.1, Side::Source))
        }
        Match::DestinationInGenerated(set) => {
            exprs.extend(match_set(&set.to_string(), set.1, Side::Destination))
        }
        Match::SourcePort(transport, op, port) => {
            exprs.extend(match_port(*transport, Side::Source, *op, *port))
        }
        Match::DestinationPort(transport, op, port) => {
            exprs.extend(match_port(*transport, Side::Destination, *op, *port))
        }
        Match::DestinationPorts(transport, ports) => {
            exprs.extend(match_transport(*transport));
            exprs.extend([
                payload(TRANSPORT_HEADER, TCP_DESTINATION_PORT, 2),
                cmp(NFT_CMP_GTE, ports.start().to_be_bytes().into()),
                cmp(NFT_CMP_LTE, ports.end().to_be_bytes().into()),
            ]);
        }
        Match::PacketMark(op, mark) => exprs.extend([
            meta(META_MARK),
            bitwise(mark.mask, 0),
            compare(*op, mark.value.to_ne_bytes()),
        ]),
        Match::ConnectionMark(op, mark) => exprs.extend([
            ct(CT_MARK),
            bitwise(mark.mask, 0),
            compare(*op, mark.value.to_ne_bytes()),
        ]),
        Match::UntrackedSyn => {
            exprs.extend(match_ct_flag(CT_STATE, CT_STATE_UNTRACKED));
            exprs.extend(match_syn());
        }
        Match::Syn(tag) => {
            exprs.extend(match_syn());
            exprs.extend([
                payload(TRANSPORT_HEADER, TCP_ACKNOWLEDGMENT, 4),
                compare(CmpOp::Eq, tag.acknowledgment.to_be_bytes()),
                payload(TRANSPORT_HEADER, TCP_URGENT, 2),
                compare(CmpOp::Eq, tag.urgent.to_be_bytes()),
            ]);
        }
        Match::NoSyn => {
            exprs.extend(match_transport(Transport::Tcp));
            exprs.extend([
                payload(TRANSPORT_HEADER, TCP_FLAGS, 1),
                bitwise_bytes([SYN], [0]),
                compare(CmpOp::Eq, [0]),
            ]);
        }
        Match::FromNetwork => {
            exprs.extend([meta(META_IIFNAME), compare(CmpOp::Ne, interface("lo"))])
        }
        Match::LocalDestination => exprs.extend(match_fib(
            FIB_DADDR,
            FIB_RESULT_ADDRTYPE,
            libc::RTN_LOCAL.into(),
        )),
        Match::LocalSource => exprs.extend(match_fib(
            FIB_SADDR,
            FIB_RESULT_ADDRTYPE,
            libc::RTN_LOCAL.into(),
        )),
        Match::NoReversePath => exprs.extend(match_fib(FIB_SADDR | FIB_IIF, FIB_RESULT_OIF, 0)),
        Match::VxlanId(id) => exprs.extend([
            payload(TRANSPORT_HEADER, VXLAN_ID, 3),
            compare(CmpOp::Eq, &id.to_be_bytes()[1..]),
        ]),
        Match::NewConnection => exprs.extend(match_ct_flag(CT_STATE, CT_STATE_NEW)),
        Match::KnownConnection => {
            exprs.extend(match_ct_flag(CT_STATE, CT_STATE_ESTABLISHED_OR_RELATED))
        }
        Match::Reply => exprs.extend([ct(CT_DIRECTION), compare(CmpOp::Ne, [IP_CT_DIR_ORIGINAL])]),
        Match::UntrackedIcmpv6 => {
            exprs.extend(match_ct_flag(CT_STATE, CT_STATE_UNTRACKED));
            exprs.extend([
                meta(META_L4PROTO),
                compare(CmpOp::Eq, [libc::IPPROTO_ICMPV6 as u8]),
            ]);
        }
        Match::UnicastDestination => exprs.extend(match_fib(
            FIB_DADDR,
            FIB_RESULT_ADDRTYPE,
            libc::RTN_UNICAST.into(),
        )),
        Match::Rate(rate) => {
            // packets, seconds, burst
            let wide = |kind, value: u32| bytes(kind, u64::from(value).to_be_bytes().into());
            exprs.push(expression(
                "limit",
                [wide(1, *rate), wide(2, 1), number(3, *rate)],
            ));
        }
        Match::SourceTranslated => exprs.extend(match_ct_flag(CT_STATUS, IPS_SRC_NAT)),
        Match::Family(family) => exprs.extend(match_family(*family)),
        Match::Tproxy(transport, port) => {
            exprs.extend(match_transport(*transport));
            // `nft` cannot load a saved rule that has a family if its `tproxy` has none.
            let family = match rule_family {
                Some(Family::V4) => libc::NFPROTO_IPV4,
                Some(Family::V6) => libc::NFPROTO_IPV6,
                None => libc::NFPROTO_UNSPEC,
            };
            // family, register of the port
            exprs.extend([
                immediate(port.to_be_bytes().to_vec()),
                expression("tproxy", [number(1, family as u32), number(3, REGISTER)]),
            ]);
        }
        Match::InvertPorts => {
            // base, offset, length, source register
            let write = [
                number(2, TRANSPORT_HEADER),
                number(3, 0),
                number(4, 4),
                number(5, REGISTER),
            ];
            exprs.extend([
                payload(TRANSPORT_HEADER, 0, 4),
                bitwise(u32::MAX, u32::MAX),
                expression("payload", write),
            ]);
        }
        Match::SocketOwner(uid) => {
            exprs.extend([meta(META_SKUID), compare(CmpOp::Eq, uid.to_ne_bytes())])
        }
        // key, destination register, level
        Match::SocketCgroup { level, id } => exprs.extend([
            expression(
                "socket",
                [
                    number(1, SOCKET_CGROUPV2),
                    number(2, REGISTER),
                    number(3, *level),
                ],
            ),
            compare(CmpOp::Eq, id.to_ne_bytes()),
        ]),
    }
}

fn lower_action(action: &Action, exprs: &mut Vec<Expression>) {
    match action {
        Action::Jump(chain) => exprs.push(verdict(vec![number(1, NFT_JUMP), text(2, chain)])),
        Action::JumpToGenerated(chain) => exprs.push(verdict(vec![
            number(1, NFT_JUMP),
            text(2, &chain.to_string()),
        ])),
        Action::Log { group, prefix } => exprs.push(expression(
            "log",
            [bytes(1, group.to_be_bytes().into()), text(2, prefix)],
        )),
        Action::Accept => exprs.push(verdict(vec![number(1, NF_ACCEPT)])),
        Action::Drop => exprs.push(verdict(vec![number(1, NF_DROP)])),
        Action::Return => exprs.push(verdict(vec![number(1, NFT_RETURN)])),
        // register of the lowest port
        Action::Redirect(port) => {
            exprs.extend([
                immediate(port.to_be_bytes().to_vec()),
                expression("redir", [number(1, REGISTER)]),
            ]);
        }
        Action::MarkConnection(mark) => exprs.extend([
            ct(CT_MARK),
            bitwise(!mark.mask, mark.value),
            set_ct(CT_MARK),
        ]),
        Action::MarkPacket(mark) => exprs.extend([
            meta(META_MARK),
            bitwise(!mark.mask, mark.value),
            set_meta(META_MARK),
        ]),
        Action::Dnat(to) => {
            let port = [
                number(1, SECOND_REGISTER),
                data(2, to.port().to_be_bytes().into()),
            ];
            let mut nat = nat(NFT_NAT_DNAT, Family::of(to.ip()));
            // register of the lowest port
            nat.attributes.push(number(5, SECOND_REGISTER));
            exprs.extend([
                immediate(octets(to.ip())),
                expression("immediate", port),
                nat,
            ]);
        }
        Action::RestoreMark => exprs.extend([ct(CT_MARK), set_meta(META_MARK)]),
        Action::Zone(zone) => {
            exprs.extend([immediate(zone.to_ne_bytes().to_vec()), set_ct(CT_ZONE)])
        }
        Action::OriginalZone(zone) => {
            // key, direction, source register
            let set = [
                number(2, CT_ZONE),
                bytes(3, vec![IP_CT_DIR_ORIGINAL]),
                number(4, REGISTER),
            ];
            exprs.extend([
                immediate(zone.to_ne_bytes().to_vec()),
                expression("ct", set),
            ]);
        }
        Action::Tag(tag) => {
            exprs.extend(set_tcp(
                TCP_ACKNOWLEDGMENT,
                &tag.acknowledgment.to_be_bytes(),
            ));
            exprs.extend(set_tcp(TCP_URGENT, &tag.urgent.to_be_bytes()));
        }
        // number, flags
        Action::Queue(queue) => exprs.push(expression(
            "queue",
            [
                bytes(1, queue.to_be_bytes().into()),
                bytes(3, NFT_QUEUE_BYPASS.to_be_bytes().into()),
            ],
        )),
        Action::CompatQueue(queue) => {
            // `struct xt_NFQ_info_v3`: the number, how many queues, flags, padding
            let info = [*queue, 1, NFT_QUEUE_BYPASS, 0]
                .map(u16::to_ne_bytes)
                .concat();
            // name, revision, data
            exprs.push(expression(
                "target",
                [text(1, "NFQUEUE"), number(2, 3), bytes(3, info)],
            ));
        }
        // type, ICMP code
        Action::Reject(Rejection::TcpReset) => {
            exprs.push(expression("reject", [number(1, NFT_REJECT_TCP_RST)]))
        }
        Action::Reject(Rejection::HostUnreachable) => exprs.push(expression(
            "reject",
            [
                number(1, NFT_REJECT_ICMPX_UNREACH),
                bytes(2, vec![NFT_REJECT_ICMPX_HOST_UNREACH]),
            ],
        )),
        Action::Masquerade => exprs.push(expression("masq", [])),
        Action::Snat(address) => exprs.extend([
            immediate(octets(*address)),
            nat(NFT_NAT_SNAT, Family::of(*address)),
        ]),
        Action::KeepDestination(family) => exprs.extend([
            load_address(*family, Side::Destination),
            nat(NFT_NAT_DNAT, *family),
        ]),
    }
}

#[derive(Clone, Copy)]
enum Side {
    Source,
    Destination,
}

fn match_transport(transport: Transport) -> [Expression; 2] {
    let protocol = match transport {
        Transport::Tcp => libc::IPPROTO_TCP,
        Transport::Udp => libc::IPPROTO_UDP,
        Transport::Sctp => libc::IPPROTO_SCTP,
    };
    [meta(META_L4PROTO), compare(CmpOp::Eq, [protocol as u8])]
}

fn match_family(family: Family) -> [Expression; 2] {
    [meta(META_NFPROTO), compare(CmpOp::Eq, [nfproto(family)])]
}

fn nfproto(family: Family) -> u8 {
    match family {
        Family::V4 => libc::NFPROTO_IPV4 as u8,
        Family::V6 => libc::NFPROTO_IPV6 as u8,
    }
}

fn match_set(name: &str, family: Family, side: Side) -> impl Iterator<Item = Expression> + use<> {
    // set, source register, flags
    let lookup = expression("lookup", [text(1, name), number(2, REGISTER), number(5, 0)]);
    match_family(family)
        .into_iter()
        .chain([load_address(family, side), lookup])
}

fn match_fib(keys: u32, result: u32, expected: u32) -> [Expression; 2] {
    // destination register, result, flags
    let lookup = expression(
        "fib",
        [number(1, REGISTER), number(2, result), number(3, keys)],
    );
    [lookup, compare(CmpOp::Eq, expected.to_ne_bytes())]
}

fn match_ct_flag(key: u32, flag: u32) -> [Expression; 3] {
    [ct(key), bitwise(flag, 0), compare(CmpOp::Ne, [0; 4])]
}

fn match_syn() -> impl Iterator<Item = Expression> {
    match_transport(Transport::Tcp).into_iter().chain([
        payload(TRANSPORT_HEADER, TCP_FLAGS, 1),
        bitwise_bytes([SYN | ACK], [0]),
        compare(CmpOp::Eq, [SYN]),
    ])
}

fn match_address(address: IpAddr, side: Side, op: CmpOp) -> impl Iterator<Item = Expression> {
    let family = Family::of(address);
    match_family(family)
        .into_iter()
        .chain([load_address(family, side), compare(op, octets(address))])
}

fn match_range(range: ipnet::IpNet, side: Side, op: CmpOp) -> impl Iterator<Item = Expression> {
    let family = Family::of(range.addr());
    let mask = match range.netmask() {
        IpAddr::V4(mask) => bitwise_bytes(mask.octets(), [0; 4]),
        IpAddr::V6(mask) => bitwise_bytes(mask.octets(), [0; 16]),
    };
    let network = compare(op, octets(range.network()));
    let matching = [load_address(family, side), mask, network];
    match_family(family).into_iter().chain(matching)
}

fn load_address(family: Family, side: Side) -> Expression {
    let (offset, length) = match (family, side) {
        (Family::V4, Side::Source) => (12, 4),
        (Family::V4, Side::Destination) => (16, 4),
        (Family::V6, Side::Source) => (8, 16),
        (Family::V6, Side::Destination) => (24, 16),
    };
    payload(NETWORK_HEADER, offset, length)
}

fn match_port(
    transport: Transport,
    side: Side,
    op: CmpOp,
    port: u16,
) -> impl Iterator<Item = Expression> {
    let offset = match side {
        Side::Source => 0,
        Side::Destination => 2,
    };
    match_transport(transport).into_iter().chain([
        payload(TRANSPORT_HEADER, offset, 2),
        compare(op, port.to_be_bytes()),
    ])
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

fn interface(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(INTERFACE_NAME_LENGTH, 0);
    bytes
}

// The comment in each builder lists its attributes in the order of the kernel header.

fn meta(key: u32) -> Expression {
    // destination register, key
    expression("meta", [number(1, REGISTER), number(2, key)])
}

fn set_meta(key: u32) -> Expression {
    // key, source register
    expression("meta", [number(2, key), number(3, REGISTER)])
}

fn ct(key: u32) -> Expression {
    // destination register, key
    expression("ct", [number(1, REGISTER), number(2, key)])
}

fn set_ct(key: u32) -> Expression {
    // key, source register
    expression("ct", [number(2, key), number(4, REGISTER)])
}

fn nat(kind: u32, family: Family) -> Expression {
    // type, family, register of the lowest address
    let family = number(2, nfproto(family).into());
    expression("nat", [number(1, kind), family, number(3, REGISTER)])
}

fn payload(base: u32, offset: u32, length: u32) -> Expression {
    // destination register, base, offset, length
    expression(
        "payload",
        [
            number(1, REGISTER),
            number(2, base),
            number(3, offset),
            number(4, length),
        ],
    )
}

fn set_tcp(offset: u32, value: &[u8]) -> [Expression; 2] {
    // base, offset, length, source register, kind and offset of the checksum
    let write = [
        number(2, TRANSPORT_HEADER),
        number(3, offset),
        number(4, value.len() as u32),
        number(5, REGISTER),
        number(6, CHECKSUM_INET),
        number(7, TCP_CHECKSUM),
    ];
    [immediate(value.to_vec()), expression("payload", write)]
}

fn compare(op: CmpOp, bytes: impl Into<Vec<u8>>) -> Expression {
    let operation = match op {
        CmpOp::Eq => 0,
        CmpOp::Ne => 1,
    };
    cmp(operation, bytes.into())
}

fn cmp(operation: u32, bytes: Vec<u8>) -> Expression {
    // source register, operation, data
    expression(
        "cmp",
        [number(1, REGISTER), number(2, operation), data(3, bytes)],
    )
}

fn bitwise(mask: u32, xor: u32) -> Expression {
    bitwise_bytes(mask.to_ne_bytes(), xor.to_ne_bytes())
}

fn bitwise_bytes<const N: usize>(mask: [u8; N], xor: [u8; N]) -> Expression {
    // source register, destination register, length, mask, xor
    expression(
        "bitwise",
        [
            number(1, REGISTER),
            number(2, REGISTER),
            number(3, N as u32),
            data(4, mask.to_vec()),
            data(5, xor.to_vec()),
        ],
    )
}

fn immediate(bytes: Vec<u8>) -> Expression {
    // destination register, data
    expression("immediate", [number(1, REGISTER), data(2, bytes)])
}

fn verdict(attributes: Vec<Attribute>) -> Expression {
    expression(
        "immediate",
        [
            number(1, VERDICT_REGISTER),
            nested(2, vec![nested(NFTA_DATA_VERDICT, attributes)]),
        ],
    )
}

#[cfg(test)]
mod tests {
    use netlink_bindings::utils::{finalize_nested_header, push_nested_header};

    use super::*;

    fn encoded(exprs: &[Expression]) -> Vec<u8> {
        let mut buffer = Vec::new();
        for expression in exprs {
            let element = push_nested_header(&mut buffer, 1);
            expression.encode(&mut buffer);
            finalize_nested_header(&mut buffer, element);
        }
        buffer
    }

    fn accept_port(port: u16) -> Vec<Expression> {
        lower(&Rule {
            matches: vec![Match::DestinationPort(Transport::Tcp, CmpOp::Ne, port)],
            action: Action::Accept,
        })
    }

    #[test]
    fn a_redirect_is_a_port_in_a_register_and_the_redir_expression() {
        let bytes = encoded(
            &lower(&Rule {
                matches: Vec::new(),
                action: Action::Redirect(15001),
            })[1..],
        );
        #[rustfmt::skip]
        let expected = [
            44, 0, 1, 0x80, // list element
            14, 0, 1, 0, b'i', b'm', b'm', b'e', b'd', b'i', b'a', b't', b'e', 0, 0, 0,
            24, 0, 2, 0x80,
            8, 0, 1, 0, 0, 0, 0, 1, // destination register
            12, 0, 2, 0x80, 6, 0, 1, 0, 0x3a, 0x99, 0, 0, // 15001
            28, 0, 1, 0x80,
            10, 0, 1, 0, b'r', b'e', b'd', b'i', b'r', 0, 0, 0,
            12, 0, 2, 0x80,
            8, 0, 1, 0, 0, 0, 0, 1, // register of the port
        ];
        assert_eq!(bytes, expected);
    }

    #[test]
    fn a_rule_equals_its_own_bytes_and_no_other_rule() {
        let exprs = accept_port(15008);
        assert!(matches_dump(&exprs, &encoded(&exprs)));
        assert!(!matches_dump(&exprs, &encoded(&accept_port(15009))));
        assert!(!matches_dump(&exprs, &encoded(&exprs[1..])));
        assert!(!matches_dump(&exprs[1..], &encoded(&exprs)));
        assert!(!matches_dump(&exprs, &[]));
    }
}
