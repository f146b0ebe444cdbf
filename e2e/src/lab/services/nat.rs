// SPDX-License-Identifier: Apache-2.0
//! The lab's kube-proxy: an nftables table on each node that DNATs pods' Service connections to a random backend.
//! The load balancer is the same table on the external host, for that host's own connections. The benchmark's relay
//! captures a pod's connections with it.
//!
//! It is written over netlink in one batch, so the lab needs no `nft`. The constants are from
//! linux/netfilter/nf_tables.h.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;

use anyhow::{Context as _, Result};
use capture::contract::{OUTBOUND_PORT, PACKET_MARK};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
    sockopt,
};

use super::endpoints::{NodeRoutes, Routes};
use crate::topology::{
    Cluster, IpPair, Layout, Node, POD_PREFIX, PrimaryCni, external, load_balancer,
};

const TABLE: &str = "lab-services";
const SERVICES: &str = "services";
const HAIRPIN: &str = "hairpin";

const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = 0xa00;
const NEW_CHAIN: u16 = 0xa03;
const NEW_RULE: u16 = 0xa06;
const DELETE_RULES: u16 = 0xa08;
const PREROUTING: u32 = 0;
const OUTPUT: u32 = 3;
const POSTROUTING: u32 = 4;
const META_MARK: u32 = 3;
const META_FAMILY: u32 = 15;
const META_PROTOCOL: u32 = 16;
const META_RANDOM: u32 = 24;
const CT_DESTINATION_PORT: u32 = 12;
const CT_DESTINATION_V4: u32 = 20;
const CT_DESTINATION_V6: u32 = 22;
const CT_ORIGINAL: u8 = 0;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const AT_MOST: u32 = 3;
const SNAT: u32 = 0;
const DNAT: u32 = 1;
/// Registers.
const REG_1: u32 = 1;
const REG_2: u32 = 2;
/// Nothing listens on this port of a node or the external host.
const CLOSED_PORT: u16 = 1;

/// Replaces a node's rules. The calling thread must be in its network namespace.
pub(super) fn install(
    layout: Layout,
    primary: PrimaryCni,
    cluster: Cluster,
    node: Node,
    NodeRoutes {
        routes,
        masqueraded,
    }: &NodeRoutes,
) -> Result<()> {
    let backends = routes.values().flatten().map(|backend| backend.ip());
    let backends: BTreeSet<IpAddr> = backends.collect();
    let hairpins = backends.into_iter().filter_map(|backend| match primary {
        PrimaryCni::Simulated => hairpin(layout.pod_range(node), backend),
        PrimaryCni::Ipam => Some(routed_hairpin(node, backend)),
    });
    let mut rules: Vec<Vec<u8>> = hairpins.collect();
    rules.extend(masqueraded.iter().map(|key| masquerade_service(node, *key)));
    if layout != Layout::OneCluster {
        rules.extend(refusals(cluster.load_balancer(0), node.uplink()));
    }
    if layout == Layout::TwoNetworks {
        rules.extend(masquerade(
            layout.pod_range(node).pod_network(),
            node.uplink(),
        ));
    }
    replace_table(PREROUTING, routes, rules.into_iter())
}

/// Replaces the load balancer's rules. The calling thread must be in the external host's network namespace.
pub(super) fn install_load_balancer(routes: &Routes) -> Result<()> {
    replace_table(OUTPUT, routes, refusals(load_balancer(0), external()))
}

/// Makes `host` refuse connections to an address or port of the pool that has no backends.
fn refusals(pool: IpPair, host: IpPair) -> impl Iterator<Item = Vec<u8>> {
    pool.both()
        .into_iter()
        .zip(host.both())
        .map(|(pool, host)| {
            let prefix = if pool.is_ipv4() {
                POD_PREFIX.v4
            } else {
                POD_PREFIX.v6
            };
            let refuse = translate(DNAT, host, Some(CLOSED_PORT));
            rule(SERVICES, &[destination_in(pool, prefix), refuse])
        })
}

/// SNAT to the node's address for connections that leave the pod range, which is not unique outside the cluster.
fn masquerade(pods: IpPair, node: IpPair) -> impl Iterator<Item = Vec<u8>> {
    pods.both()
        .into_iter()
        .zip(node.both())
        .map(|(pods, node)| {
            let (prefix, source, destination) = match pods {
                IpAddr::V4(_) => (POD_PREFIX.v4, 12, 16),
                IpAddr::V6(_) => (POD_PREFIX.v6, 8, 24),
            };
            let network = &octets(pods)[..usize::from(prefix / 8)];
            let expressions = [
                meta(META_FAMILY, EQUAL, &[family(pods)]),
                payload(NETWORK_HEADER, source, EQUAL, network),
                payload(NETWORK_HEADER, destination, NOT_EQUAL, network),
                translate(SNAT, node, None),
            ];
            rule(HAIRPIN, &expressions)
        })
}

/// Redirects the outbound IPv4 TCP connections of the calling thread's pod as the node agent's rules do, except those
/// with ztunnel's mark and those to the loopback network.
pub fn capture_outbound() -> Result<()> {
    let localhost = Ipv4Addr::LOCALHOST;
    let expressions = [
        meta(META_FAMILY, EQUAL, &[family(localhost.into())]),
        meta(META_PROTOCOL, EQUAL, &[SockProtocol::Tcp as u8]),
        meta(META_MARK, NOT_EQUAL, &PACKET_MARK.value.to_ne_bytes()),
        payload(NETWORK_HEADER, 16, NOT_EQUAL, &localhost.octets()[..1]),
        translate(DNAT, localhost.into(), Some(OUTBOUND_PORT)),
    ];
    let rules = [rule(SERVICES, &expressions)];
    replace_table(OUTPUT, &Routes::new(), rules.into_iter())
}

fn replace_table(
    hook: u32,
    routes: &Routes,
    last_rules: impl Iterator<Item = Vec<u8>>,
) -> Result<()> {
    let mut batch = [
        message(BATCH_BEGIN, &[]),
        message(NEW_TABLE, &[name(1, TABLE)]),
        chain(SERVICES, hook, -100),
        // After the node agent's SNAT.
        chain(HAIRPIN, POSTROUTING, 110),
        message(DELETE_RULES, &[name(1, TABLE)]),
    ]
    .concat();
    for ((protocol, service), backends) in routes {
        for (index, backend) in backends.iter().enumerate() {
            // Each rule matches an equal share of the connections that earlier rules did not match.
            let share = u32::MAX / (backends.len() - index) as u32;
            let expressions = [
                destination_is(service.ip()),
                meta(META_PROTOCOL, EQUAL, &[*protocol]),
                payload(TRANSPORT_HEADER, 2, EQUAL, &service.port().to_be_bytes()),
                meta(META_RANDOM, AT_MOST, &share.to_be_bytes()),
                translate(DNAT, backend.ip(), Some(backend.port())),
            ];
            batch.extend(rule(SERVICES, &expressions));
        }
    }
    batch.extend(last_rules.flatten());
    batch.extend(message(BATCH_END, &[]));
    commit(&batch).context("nftables")
}

/// Hairpin SNAT to the gateway address, for connections whose replies would bypass the node's rules: from a pod to
/// itself and, without br_netfilter, between any two pods of the node.
fn hairpin(node: Node, backend: IpAddr) -> Option<Vec<u8>> {
    let (gateway, prefix, offset, tables): (IpAddr, _, _, _) = match backend {
        IpAddr::V4(_) => (node.gateway().v4.into(), POD_PREFIX.v4, 12, "iptables"),
        IpAddr::V6(_) => (node.gateway().v6.into(), POD_PREFIX.v6, 8, "ip6tables"),
    };
    let address = octets(backend);
    let network = &address[..usize::from(prefix / 8)];
    if !octets(gateway).starts_with(network) {
        return None;
    }
    let filtered = std::fs::read(format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"));
    let sources = if filtered.is_ok_and(|on| on.starts_with(b"1")) {
        &address
    } else {
        network
    };
    let expressions = [
        destination_is(backend),
        payload(NETWORK_HEADER, offset, EQUAL, sources),
        payload(NETWORK_HEADER, offset, NOT_EQUAL, &octets(gateway)),
        translate(SNAT, gateway, None),
    ];
    Some(rule(HAIRPIN, &expressions))
}

/// Hairpin SNAT to the node's address, for a routed pod that a Service sends back to itself.
fn routed_hairpin(node: Node, backend: IpAddr) -> Vec<u8> {
    let offset = if backend.is_ipv4() { 12 } else { 8 };
    let expressions = [
        destination_is(backend),
        payload(NETWORK_HEADER, offset, EQUAL, &octets(backend)),
        snat_to_node(node, backend),
    ];
    rule(HAIRPIN, &expressions)
}

/// SNAT to the node's address for the connections that were addressed to a Service.
fn masquerade_service(node: Node, (protocol, service): (u8, SocketAddr)) -> Vec<u8> {
    let original = |key: u32, value: &[u8]| {
        let fields = [
            number(1, REG_1),
            number(2, key),
            attribute(3, &[CT_ORIGINAL]),
        ];
        [expression("ct", &fields), compare(EQUAL, value)].concat()
    };
    let address_key = match service {
        SocketAddr::V4(_) => CT_DESTINATION_V4,
        SocketAddr::V6(_) => CT_DESTINATION_V6,
    };
    let expressions = [
        meta(META_FAMILY, EQUAL, &[family(service.ip())]),
        meta(META_PROTOCOL, EQUAL, &[protocol]),
        original(address_key, &octets(service.ip())),
        original(CT_DESTINATION_PORT, &service.port().to_be_bytes()),
        snat_to_node(node, service.ip()),
    ];
    rule(HAIRPIN, &expressions)
}

/// SNAT to the node's address in the family of `destination`.
fn snat_to_node(node: Node, destination: IpAddr) -> Vec<u8> {
    let [v4, v6] = node.uplink().both();
    translate(SNAT, if destination.is_ipv4() { v4 } else { v6 }, None)
}

fn commit(batch: &[u8]) -> nix::Result<()> {
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkNetFilter,
    )?;
    // A user namespace may only go up to net.core.wmem_max.
    setsockopt(&netlink, sockopt::SndBufForce, &batch.len())
        .or_else(|_| setsockopt(&netlink, sockopt::SndBuf, &batch.len()))?;
    send(netlink.as_raw_fd(), batch, MsgFlags::empty())?;
    // The kernel has processed the batch by now, and replies only on error: a header, then the negated errno.
    let mut reply = [0; 20];
    match recv(netlink.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT) {
        Err(Errno::EAGAIN) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => {
            let [.., a, b, c, d] = reply;
            Err(Errno::from_raw(-i32::from_ne_bytes([a, b, c, d])))
        }
    }
}

fn chain(chain: &str, hook: u32, priority: i32) -> Vec<u8> {
    let hook = nested(4, &[number(1, hook), attribute(2, &priority.to_be_bytes())]);
    message(
        NEW_CHAIN,
        &[name(1, TABLE), name(3, chain), hook, name(7, "nat")],
    )
}

fn rule(chain: &str, expressions: &[Vec<u8>]) -> Vec<u8> {
    message(
        NEW_RULE,
        &[name(1, TABLE), name(2, chain), nested(4, expressions)],
    )
}

fn destination_is(address: IpAddr) -> Vec<u8> {
    destination_in(address, if address.is_ipv4() { 32 } else { 128 })
}

/// `prefix` must be a multiple of 8.
fn destination_in(address: IpAddr, prefix: u8) -> Vec<u8> {
    let offset = if address.is_ipv4() { 16 } else { 24 };
    let network = &octets(address)[..usize::from(prefix / 8)];
    let destination = payload(NETWORK_HEADER, offset, EQUAL, network);
    [meta(META_FAMILY, EQUAL, &[family(address)]), destination].concat()
}

fn meta(key: u32, operator: u32, value: &[u8]) -> Vec<u8> {
    let load = expression("meta", &[number(1, REG_1), number(2, key)]);
    [load, compare(operator, value)].concat()
}

fn payload(header: u32, offset: u32, operator: u32, value: &[u8]) -> Vec<u8> {
    let fields = [
        number(1, REG_1),
        number(2, header),
        number(3, offset),
        number(4, value.len() as u32),
    ];
    [expression("payload", &fields), compare(operator, value)].concat()
}

fn compare(operator: u32, value: &[u8]) -> Vec<u8> {
    let value = nested(3, &[attribute(1, value)]);
    expression("cmp", &[number(1, REG_1), number(2, operator), value])
}

fn translate(kind: u32, address: IpAddr, port: Option<u16>) -> Vec<u8> {
    let load = |register, value: &[u8]| {
        expression(
            "immediate",
            &[number(1, register), nested(2, &[attribute(1, value)])],
        )
    };
    let mut loads = load(REG_1, &octets(address));
    let mut fields = vec![
        number(1, kind),
        number(2, family(address).into()),
        number(3, REG_1),
    ];
    if let Some(port) = port {
        loads.extend(load(REG_2, &port.to_be_bytes()));
        fields.push(number(5, REG_2));
    }
    [loads, expression("nat", &fields)].concat()
}

fn expression(kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[name(1, kind), nested(2, fields)])
}

fn message(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    // The flags, and a header with the subsystem nftables or the family inet.
    let (flags, header): (u16, _) = match kind {
        BATCH_BEGIN | BATCH_END => (0x001, [0, 0, 0, 10]),
        DELETE_RULES => (0x001, [1, 0, 0, 0]),
        NEW_RULE => (0xc01, [1, 0, 0, 0]),
        _ => (0x401, [1, 0, 0, 0]),
    };
    let body = attributes.concat();
    let length = (20 + body.len() as u32).to_ne_bytes();
    [
        &length[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &header,
        &body,
    ]
    .concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len() as u16).to_ne_bytes();
    let mut bytes = [&length, &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | 0x8000, &attributes.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn name(kind: u16, text: &str) -> Vec<u8> {
    attribute(kind, &[text.as_bytes(), &[0]].concat())
}

fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() { 2 } else { 10 }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}
