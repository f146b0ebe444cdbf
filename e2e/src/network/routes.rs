// SPDX-License-Identifier: Apache-2.0
//! Routes from one node to what is behind the other: its pods, and its cluster's load balancers.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, Result};
use netlink_packet_route::route::RouteType;
use rtnetlink::RouteMessageBuilder;

use crate::topology::{Cluster, IpFamily, IpPair, Layout, Node, POD_PREFIX};

/// What happens to the packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    Open,
    /// They are dropped, and the sender gets no ICMP error.
    BlackHole,
}

/// Sets the routes of `node`. The calling thread must be in its network namespace.
pub(crate) async fn replace(node: Node, layout: Layout, path: Path) -> Result<()> {
    let (connection, netlink, _messages) =
        rtnetlink::new_connection().context("cannot open a netlink socket")?;
    tokio::spawn(connection);
    let next_hop = node.other().uplink();
    for network in remote_networks(node, layout) {
        let v4 = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(network.v4, POD_PREFIX.v4);
        let v6 = RouteMessageBuilder::<Ipv6Addr>::new_static()
            .destination_prefix(network.v6, POD_PREFIX.v6);
        let routes = match path {
            Path::Open => [
                v4.gateway(next_hop.v4).build(),
                v6.gateway(next_hop.v6).build(),
            ],
            Path::BlackHole => [
                v4.kind(RouteType::BlackHole).build(),
                v6.kind(RouteType::BlackHole).build(),
            ],
        };
        let families = IpFamily::of_kernel().select(network).len();
        for route in routes.into_iter().take(families) {
            let replaced = netlink.route().replace(route).execute().await;
            replaced
                .with_context(|| format!("cannot set the route of {node} to {}", network.v4))?;
        }
    }
    Ok(())
}

/// The networks that `node` reaches through the other node.
pub(super) fn remote_networks(node: Node, layout: Layout) -> Vec<IpPair> {
    let pods = node.other().pod_network();
    let pool = match node {
        Node::A => Cluster::Second.load_balancer(0),
        Node::B => Cluster::First.load_balancer(0),
    };
    match layout {
        Layout::OneCluster => vec![pods],
        Layout::FlatNetwork => vec![pods, pool],
        Layout::TwoNetworks => vec![pool],
    }
}
