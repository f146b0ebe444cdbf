// SPDX-License-Identifier: Apache-2.0
//! The agent's routes in the main table. They have a protocol number of their own, and no other route is changed.
//! Their metrics are high, so that a pod's route, a bridge's, an administrator's or a routing daemon's wins.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::{fmt, io};

use ipnet::IpNet;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::Handle;

use super::netlink::{self, failed, is_errno};

/// Not assigned in linux/rtnetlink.h.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(203);
// The metric identifies the kind of next hop.
const FALLBACK_METRIC: u32 = 2046;
const TUNNEL_METRIC: u32 = 2047;
const DIRECT_METRIC: u32 = 2048;
const UNREACHABLE_METRIC: u32 = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub destination: IpNet,
    pub next_hop: NextHop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NextHop {
    Unreachable,
    /// The address of the node that owns the destination.
    Direct(IpAddr),
    /// A gateway on the tunnel's interface.
    Tunnel(IpAddr),
    /// The same, for a node on a link that does not carry pod addresses.
    Fallback(IpAddr),
}

impl NextHop {
    fn gateway(self) -> Option<IpAddr> {
        match self {
            Self::Unreachable => None,
            Self::Direct(ip) | Self::Tunnel(ip) | Self::Fallback(ip) => Some(ip),
        }
    }

    fn metric(self) -> u32 {
        match self {
            Self::Unreachable => UNREACHABLE_METRIC,
            Self::Direct(_) => DIRECT_METRIC,
            Self::Tunnel(_) => TUNNEL_METRIC,
            Self::Fallback(_) => FALLBACK_METRIC,
        }
    }
}

impl Route {
    /// `tunnel` is the index of the tunnel's interface.
    fn message(self, tunnel: Option<u32>) -> RouteMessage {
        let mut message = netlink::route(self.destination, self.next_hop.gateway(), None);
        message.header.protocol = PROTOCOL;
        message
            .attributes
            .push(RouteAttribute::Priority(self.next_hop.metric()));
        match self.next_hop {
            NextHop::Unreachable => message.header.kind = RouteType::Unreachable,
            NextHop::Direct(_) => {}
            NextHop::Tunnel(_) | NextHop::Fallback(_) => {
                message.header.flags |= RouteFlags::OnLink;
                message.attributes.extend(tunnel.map(RouteAttribute::Oif));
            }
        }
        message
    }
}

/// A route of another program.
#[derive(Debug)]
pub(super) struct ForeignRoute {
    pub destination: IpNet,
    pub gateway: Option<IpAddr>,
    pub is_on_link: bool,
    pub metric: u32,
}

impl fmt::Display for ForeignRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the route to {}", self.destination)?;
        if let Some(gateway) = self.gateway {
            write!(f, " via {gateway}")?;
        }
        write!(f, " with metric {}", self.metric)
    }
}

/// The routes of the main table.
#[derive(Debug, Default)]
pub(super) struct MainTable {
    pub own: BTreeSet<Route>,
    pub foreign: Vec<ForeignRoute>,
}

impl MainTable {
    pub(super) async fn read(handle: &Handle) -> io::Result<Self> {
        let mut table = Self::default();
        for message in netlink::main_routes(handle).await? {
            let Some((destination, gateway)) = netlink::parse_route(&message) else {
                continue;
            };
            let mut metric = 0;
            let mut is_on_link = gateway.is_none() && message.header.kind == RouteType::Unicast;
            for attribute in &message.attributes {
                match attribute {
                    RouteAttribute::Priority(value) => metric = *value,
                    RouteAttribute::Via(_) | RouteAttribute::MultiPath(_) => is_on_link = false,
                    _ => {}
                }
            }

            if message.header.protocol != PROTOCOL {
                table.foreign.push(ForeignRoute {
                    destination,
                    gateway,
                    is_on_link,
                    metric,
                });
                continue;
            }
            let next_hop = match (gateway, metric) {
                (None, _) => NextHop::Unreachable,
                (Some(ip), TUNNEL_METRIC) => NextHop::Tunnel(ip),
                (Some(ip), FALLBACK_METRIC) => NextHop::Fallback(ip),
                (Some(ip), _) => NextHop::Direct(ip),
            };
            table.own.insert(Route {
                destination,
                next_hop,
            });
        }
        Ok(table)
    }

    /// Whether the node reaches an address without a router.
    pub(super) fn is_on_link(&self, ip: IpAddr) -> bool {
        let matching = self
            .foreign
            .iter()
            .filter(|route| route.destination.contains(&ip));
        let best =
            matching.max_by_key(|route| (route.destination.prefix_len(), Reverse(route.metric)));
        best.is_some_and(|route| route.is_on_link)
    }

    /// A route that takes packets from `own` and sends them elsewhere.
    pub(super) fn hiding(&self, own: Route) -> Option<&ForeignRoute> {
        self.foreign.iter().find(|other| {
            let wins = other.destination != own.destination || other.metric < own.next_hop.metric();
            own.destination.contains(&other.destination)
                && wins
                && other.gateway != own.next_hop.gateway()
        })
    }

    /// Changes what differs, and returns the failures. One route's failure blocks no other.
    pub(super) async fn sync(
        &self,
        handle: &Handle,
        desired: &BTreeSet<Route>,
        tunnel: Option<u32>,
    ) -> Vec<io::Error> {
        let mut failures = Vec::new();
        // New routes come first, so that a destination has one at all times.
        for route in desired.difference(&self.own) {
            let to = route.destination;
            let operation = match route.next_hop {
                NextHop::Unreachable => format!("adding the unreachable route to {to}"),
                NextHop::Direct(node) => format!(
                    "adding the route to {to} via {node}, which must be on a link of this node"
                ),
                NextHop::Tunnel(_) | NextHop::Fallback(_) => {
                    format!("adding the route to {to} through the tunnel")
                }
            };
            let added = handle
                .route()
                .replace(route.message(tunnel))
                .execute()
                .await;
            failures.extend(added.map_err(failed(operation)).err());
        }

        for route in self.own.difference(desired) {
            if let Err(error) = handle.route().del(route.message(None)).execute().await
                && !is_errno(&error, libc::ESRCH)
            {
                failures.push(failed(format!(
                    "deleting the route to {}",
                    route.destination
                ))(error));
            }
        }
        failures
    }
}
