// SPDX-License-Identifier: Apache-2.0
//! Drops the packets that a pod sends from an address that the node does not route to it.
//!
//! One rule covers every pod, so a new pod is checked from its first packet. It does not depend on `rp_filter`, which
//! the node's own settings can override and which IPv6 lacks. On a kernel without `fib`, each route to a pod has a rule, and a new
//! pod can send nothing until the agent has added it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use nftables::fib::LINK_LOCAL;
use nftables::model::{Action, BaseChain, Chain, ChainKind, Hook, Match, Rule, Table};
use nix::net::if_::if_indextoname;

use super::netlink;
use super::veth::HOST_PREFIX;

pub(crate) const TABLE: &str = "culvert-source-check";
const PODS: &str = "pods";
/// Before connection tracking, so that such a packet changes no connection's state.
pub(super) const RAW: BaseChain = BaseChain {
    kind: ChainKind::Filter,
    hook: Hook::Prerouting,
    priority: -300,
};

/// The ranges that the node routes to each pod, by the pod's host interface.
pub(crate) type PodRoutes = BTreeSet<(String, IpNet)>;

/// `None` if the kernel has `fib`, with which the rule looks the routes up itself.
pub(crate) async fn routes_if_needed() -> io::Result<Option<PodRoutes>> {
    if !nftables::fib::is_missing() {
        return Ok(None);
    }

    let routes = netlink::main_routes(&netlink::connect()?).await?;
    let to_pod = |route: &RouteMessage| {
        let (mut interface, mut destination) = (None, None);
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Oif(index) => interface = if_indextoname(*index).ok(),
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => {
                    destination = Some(IpAddr::V4(*ip))
                }
                RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
                    destination = Some(IpAddr::V6(*ip))
                }
                _ => {}
            }
        }
        let interface = interface?.into_string().ok()?;
        let range = IpNet::new(destination?, route.header.destination_prefix_length).ok()?;
        (interface.starts_with(HOST_PREFIX) && !LINK_LOCAL.contains(&range))
            .then_some((interface, range))
    };
    Ok(Some(routes.iter().filter_map(to_pod).collect()))
}

/// The table that checks all pods but those with these host interfaces.
pub(crate) fn plan(exempt: &BTreeSet<String>, routes: Option<&PodRoutes>) -> Table {
    let mut rules = Vec::from_iter(
        exempt
            .iter()
            .map(|name| Rule::new([Match::InInterface(name.clone())], Action::Accept)),
    );
    // LXC's bridges share the prefix.
    rules.push(Rule::new(
        [Match::InInterfacePrefix("lxcbr".into())],
        Action::Accept,
    ));

    let from_pod = Match::InInterfacePrefix(HOST_PREFIX.into());
    let mut chains = Vec::new();
    match routes {
        None => rules.push(Rule::new([from_pod, Match::NoReversePath], Action::Drop)),
        Some(routes) => {
            rules.push(Rule::new([from_pod], Action::Jump(PODS)));
            chains.push(Chain::regular(PODS, pod_rules(routes)));
        }
    }

    chains.push(RAW.with_rules(rules));
    Table {
        name: TABLE,
        sets: Vec::new(),
        chains,
    }
}

fn pod_rules(routes: &PodRoutes) -> Vec<Rule> {
    let allow = |(interface, range): &(String, IpNet)| {
        let is_own = [
            Match::InInterface(interface.clone()),
            Match::SourceRange(*range),
        ];
        Rule::new(is_own, Action::Accept)
    };
    let mut rules = Vec::from_iter(routes.iter().map(allow));

    // The sources of neighbour discovery, which are never forwarded.
    let on_link = [LINK_LOCAL, IpAddr::V6(Ipv6Addr::UNSPECIFIED).into()];
    rules.extend(on_link.map(|range| Rule::new([Match::SourceRange(range)], Action::Accept)));
    rules.push(Rule::new([], Action::Drop));
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_fib_a_pod_sends_only_from_the_addresses_that_are_routed_to_it() {
        let routes = [("lxc1", "10.0.0.5/32"), ("lxc2", "fd00::6/128")];
        let routes = routes.map(|(name, range)| (name.to_owned(), range.parse().unwrap()));
        let table = plan(&["lxc3".to_owned()].into(), Some(&routes.into()));
        let rules = table.chains.iter().rev().flat_map(|chain| &chain.rules);
        assert_eq!(
            Vec::from_iter(rules.map(Rule::to_string)),
            [
                r#"iifname "lxc3" counter accept"#,
                r#"iifname "lxcbr*" counter accept"#,
                r#"iifname "lxc*" jump pods"#,
                r#"iifname "lxc1" ip saddr 10.0.0.5/32 counter accept"#,
                r#"iifname "lxc2" ip6 saddr fd00::6/128 counter accept"#,
                "ip6 saddr fe80::/10 counter accept",
                "ip6 saddr ::/128 counter accept",
                "counter drop",
            ]
        );
    }
}
