// SPDX-License-Identifier: Apache-2.0
//! Ports, marks, addresses and table names that the capture rules and ztunnel must agree on. They match Istio
//! ambient's, so that either component can be replaced with Istio's.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;

/// Outbound connections of the pod are redirected here.
pub const OUTBOUND_PORT: u16 = 15001;
/// Plaintext connections to the pod are redirected here.
pub const INBOUND_PLAINTEXT_PORT: u16 = 15006;
/// HBONE: never redirected, peers connect to this port directly.
pub const INBOUND_HBONE_PORT: u16 = 15008;
/// DNS queries of the pod are redirected here (UDP and TCP).
pub const DNS_PORT: u16 = 15053;
/// The pod's other UDP to [`ALLOCATED_RANGES`] is redirected here. Istio has no such port.
pub const ENTRY_UDP_PORT: u16 = 15054;
/// The default ranges of the addresses that DNS capture returns for ServiceEntries.
pub const ALLOCATED_RANGES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(240, 240, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 0)), 48),
];
/// SOCKS5, if enabled.
pub const SOCKS5_PORT: u16 = 15080;

/// An abstract Unix socket that a machine's ztunnel holds while it limits the ports of tunnels. Istio has none.
pub const TUNNEL_PORTS_SOCKET: &str = "culvert-tunnel-ports";
/// The same while it relies on the capture rules to close the tunnel port behind a firewall.
pub const TUNNEL_PORTS_AUTO_SOCKET: &str = "culvert-tunnel-ports-auto";

/// A value to set or match in a packet or connection mark; only the bits of `mask` belong to us.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Mark {
    pub value: u32,
    pub mask: u32,
}

/// Set on every socket that ztunnel opens in a pod, to exempt it from capture.
pub const PACKET_MARK: Mark = Mark {
    value: 0x539,
    mask: 0xfff,
};
/// Set on ztunnel's connections to the application, so that replies are routed back to ztunnel's transparent socket.
pub const CONNECTION_MARK: Mark = Mark {
    value: 0x111,
    mask: 0xfff,
};

/// Set on the inbound connections that were open when their pod was captured. ztunnel judges them, but cannot relay them.
pub const OLDER_CONNECTION_MARK: Mark = Mark {
    value: 0x113,
    mask: 0xfff,
};

/// Set on sockets that connect to the application from the client's address: [`PACKET_MARK`] plus one Culvert-specific
/// bit.
///
/// The kernel picks their source ports without knowing the client's, so the client may have a redirected connection to
/// the pod with the same 4-tuple. This mark puts ztunnel's connection in conntrack zone [`ORIGINAL_SOURCE_ZONE`], so
/// that neither receives the other's packets. Rules that ignore the extra bit see [`PACKET_MARK`].
pub const ORIGINAL_SOURCE_MARK: Mark = Mark {
    value: 0x1539,
    mask: 0x1fff,
};
/// The conntrack zone for packets of original-source connections towards the application.
pub const ORIGINAL_SOURCE_ZONE: u16 = 2;

/// Replies with [`CONNECTION_MARK`] use this routing table, whose only route delivers locally.
pub const ROUTE_TABLE: u32 = 100;
/// Priority of the routing rule that selects [`ROUTE_TABLE`].
pub const RULE_PRIORITY: u32 = 32764;

/// A machine's [`ROUTE_TABLE`]. Hosts often use 100 themselves.
pub const MACHINE_ROUTE_TABLE: u32 = 15006;
/// A machine's [`RULE_PRIORITY`]. It precedes the usual rules that route by source address.
pub const MACHINE_RULE_PRIORITY: u32 = 90;
/// Set on the connections to a machine that ztunnel's transparent listener has taken.
pub const DIVERTED_MARK: Mark = Mark {
    value: 0x112,
    mask: 0xfff,
};

/// Kubelet probes are SNATed to this address, so that pods can distinguish them from other node traffic.
pub const PROBE_SOURCE_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 7, 127);
/// See [`PROBE_SOURCE_V4`].
pub const PROBE_SOURCE_V6: Ipv6Addr = Ipv6Addr::new(
    0xfd16, 0x9254, 0x7127, 0x1337, 0xffff, 0xffff, 0xffff, 0xffff,
);

/// The table that redirects traffic in pods, and SNATs probes on the node.
pub const NAT_TABLE: &str = "istio-ambient-nat";
/// The table that sets marks in pods.
pub const MANGLE_TABLE: &str = "istio-ambient-mangle";
/// The table that puts ztunnel's own traffic in separate conntrack zones, in pods.
pub const RAW_TABLE: &str = "istio-ambient-raw";

/// The chain in a machine's [`MANGLE_TABLE`] that exists only while it drops tunnels.
pub const CLOSED_TUNNELS_CHAIN: &str = "closed-tunnels";

/// The node's set of captured pods' IPv4 addresses, inside [`NAT_TABLE`].
pub const PROBE_SET_V4: &str = "istio-inpod-probes-v4";
/// The node's set of captured pods' IPv6 addresses, inside [`NAT_TABLE`].
pub const PROBE_SET_V6: &str = "istio-inpod-probes-v6";

// Holding SYNs is Culvert's own.

/// The table that queues SYNs, in pods that opt in.
pub const HOLD_TABLE: &str = "culvert-hold-syn";
/// The netfilter queue in which ztunnel holds them.
pub const SYN_QUEUE: u16 = 15001;
/// Set on a held SYN that the rules must answer with a reset.
pub const SYN_REFUSED_MARK: Mark = Mark {
    value: 0x53d,
    mask: 0xfff,
};
/// Set on one that they must answer with "host unreachable".
pub const SYN_UNREACHABLE_MARK: Mark = Mark {
    value: 0x53e,
    mask: 0xfff,
};

// UDP capture is Culvert's own.

/// The table that captures UDP, in pods that opt in.
pub const UDP_TABLE: &str = "culvert-udp";
/// A machine's rules for bridges and containers, which depend on no setting.
pub const BRIDGES_TABLE: &str = "culvert-bridges";
/// ztunnel's sockets for captured UDP. No UDP service is registered for these numbers. Unlike those of the TCP ports, they
/// are below the ranges from which media servers and the kernel pick ports.
pub const UDP_PORTS: RangeInclusive<u16> = UDP_OUTBOUND_PORT..=UDP_NETWORK_REPLY_PORT;
/// Takes the datagrams of the application as a client.
pub const UDP_OUTBOUND_PORT: u16 = 2373;
/// Takes the datagrams of a client in the network.
pub const UDP_PLAINTEXT_PORT: u16 = 2374;
/// Takes the application's replies to datagrams from a tunnel. Unlike its other datagrams, they never leave in plaintext.
pub const UDP_REPLY_PORT: u16 = 2375;
/// Takes the application's replies in a plaintext flow.
pub const UDP_PLAINTEXT_REPLY_PORT: u16 = 2376;
/// Takes the network's replies in a plaintext flow.
pub const UDP_NETWORK_REPLY_PORT: u16 = 2377;
/// Set on each captured datagram. ztunnel's sockets accept no others.
pub const UDP_CAPTURED_MARK: Mark = Mark {
    value: 0x2000,
    mask: 0x2000,
};
/// Set on a client's datagrams that ztunnel passes on unchanged.
pub const UDP_PASSED_MARK: Mark = Mark {
    value: 0x53a,
    mask: 0xfff,
};
/// The same for a server's.
pub const UDP_PASSED_REPLY_MARK: Mark = Mark {
    value: 0x53c,
    mask: 0xfff,
};
/// Set on the datagrams that ztunnel delivers from a tunnel.
pub const UDP_DELIVERED_MARK: Mark = Mark {
    value: 0x53b,
    mask: 0xfff,
};
/// The connection mark of a flow that has had such a datagram.
pub const UDP_TUNNELLED_FLOW: Mark = Mark {
    value: 0x8000,
    mask: 0xc000,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_stay_within_their_masks() {
        for mark in [PACKET_MARK, CONNECTION_MARK, ORIGINAL_SOURCE_MARK] {
            assert_eq!(mark.value & !mark.mask, 0);
        }
        assert_eq!(
            ORIGINAL_SOURCE_MARK.value & PACKET_MARK.mask,
            PACKET_MARK.value
        );
        assert_eq!(PACKET_MARK.value, 1337);
    }
}
