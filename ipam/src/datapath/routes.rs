// SPDX-License-Identifier: Apache-2.0
//! The agent's routes in the main table. They have a protocol number of their own, and no other route is changed.
//! Their metrics are high, so that a pod's route, a bridge's, an administrator's or a routing daemon's wins.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteType};
use rtnetlink::Handle;

use super::netlink::{self, failed, is_errno};

/// Not assigned in linux/rtnetlink.h.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(203);
const DIRECT_METRIC: u32 = 2048;
const UNREACHABLE_METRIC: u32 = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub destination: IpNet,
    /// The node that owns the destination. `None` makes it unreachable.
    pub gateway: Option<IpAddr>,
}

impl Route {
    fn message(self) -> RouteMessage {
        let mut message = netlink::route(self.destination, self.gateway, None);
        let (kind, metric) = match self.gateway {
            Some(_) => (RouteType::Unicast, DIRECT_METRIC),
            None => (RouteType::Unreachable, UNREACHABLE_METRIC),
        };
        message.header.protocol = PROTOCOL;
        message.header.kind = kind;
        message.attributes.push(RouteAttribute::Priority(metric));
        message
    }
}

pub(super) async fn installed(handle: &Handle) -> io::Result<BTreeSet<Route>> {
    let routes = netlink::main_routes(handle).await?;
    let own = routes
        .iter()
        .filter(|route| route.header.protocol == PROTOCOL);
    let own = own.filter_map(netlink::parse_route);
    Ok(own
        .map(|(destination, gateway)| Route {
            destination,
            gateway,
        })
        .collect())
}

/// Changes what differs, and returns the failures. One route's failure blocks no other.
pub(super) async fn sync(
    handle: &Handle,
    installed: &BTreeSet<Route>,
    desired: &BTreeSet<Route>,
) -> Vec<io::Error> {
    let mut failures = Vec::new();
    for route in installed.difference(desired) {
        match handle.route().del(route.message()).execute().await {
            Err(error) if !is_errno(&error, libc::ESRCH) => {
                failures.push(failed(format!(
                    "deleting the route to {}",
                    route.destination
                ))(error));
            }
            _ => {}
        }
    }
    for route in desired.difference(installed) {
        let operation = match route.gateway {
            Some(node) => format!(
                "adding the route to {} via {node}, which must be on a link of this node",
                route.destination
            ),
            None => format!("adding the unreachable route to {}", route.destination),
        };
        let added = handle.route().add(route.message()).execute().await;
        failures.extend(added.map_err(failed(operation)).err());
    }
    failures
}
