// SPDX-License-Identifier: Apache-2.0
//! Replaces the `fib` expression by lists of the host's addresses, for kernels without `nft_fib_inet`.
//!
//! The lists are a snapshot. Each comparison with the kernel takes a new one, so a changed address appears as drift, and the
//! repair updates the rules.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

use crate::NftError;
use crate::model::{Action, Family, Match, Rule, Table};

const LOOPBACK: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8);
/// No router forwards to it, and a node has an address in it for each pod.
pub const LINK_LOCAL: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);
const GROUPS: [IpNet; 3] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];
/// kube-proxy assigns the address of every Service to this interface.
const IPVS_INTERFACE: &str = "kube-ipvs0";

/// Whether the kernel lacks `fib`. It is tried once for each process.
pub fn is_missing() -> bool {
    static IS_MISSING: LazyLock<bool> = LazyLock::new(|| {
        let rule = Rule::new([Match::LocalSource], Action::Accept);
        crate::missing_modules(&[rule]).contains(&"nft_fib_inet")
    });
    *IS_MISSING
}

/// The addresses of one network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostAddresses {
    /// Without the link-local ones.
    own: BTreeSet<IpNet>,
    broadcasts: BTreeSet<IpNet>,
}

impl HostAddresses {
    /// Those of the calling thread's namespace, or `None` if the kernel has `fib`.
    pub fn if_needed() -> Result<Option<Self>, NftError> {
        is_missing().then(Self::read).transpose()
    }

    pub fn read() -> Result<Self, NftError> {
        let interfaces = getifaddrs().map_err(|errno| NftError::Read {
            object: "the host's addresses",
            cause: errno.to_string(),
        })?;

        let mut found = Self::default();
        for interface in interfaces.filter(|found| found.interface_name != IPVS_INTERFACE) {
            let Some(address) = interface.address.and_then(ip) else {
                continue;
            };
            if LINK_LOCAL.contains(&address) {
                continue;
            }

            // The kernel treats the whole subnet of an IPv4 address on `lo` as local.
            let subnet = interface.netmask.and_then(ip);
            let subnet = subnet.and_then(|mask| IpNet::with_netmask(address, mask).ok());
            match subnet.filter(|_| address.is_ipv4()) {
                Some(subnet) if interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) => {
                    found.own.insert(subnet.trunc());
                }
                Some(subnet) if subnet.prefix_len() < 31 => {
                    found.own.insert(address.into());
                    found.broadcasts.insert(subnet.broadcast().into());
                }
                _ => _ = found.own.insert(address.into()),
            }
        }

        // The ranges must not overlap, or a rule that does not end its chain would run twice.
        found.own.insert(LOOPBACK);
        found.own = BTreeSet::from_iter(IpNet::aggregate(&Vec::from_iter(found.own)));
        Ok(found)
    }

    /// Rules with the same effect that need no `fib`, except for [`Match::NoReversePath`].
    pub fn expand(&self, rules: &[Rule]) -> Vec<Rule> {
        let mut expanded = Vec::new();
        for rule in rules {
            let mut variants = vec![Vec::new()];
            for condition in &rule.matches {
                let alternatives = self.alternatives(condition);
                let extend = |start: &Vec<Match>| {
                    Vec::from_iter(alternatives.iter().map(|end| [&start[..], end].concat()))
                };
                variants = variants.iter().flat_map(extend).collect();
            }

            let variants = variants
                .into_iter()
                .filter(|matches| has_one_family(matches));
            expanded.extend(variants.map(|matches| Rule::new(matches, rule.action.clone())));
        }
        expanded
    }

    /// A packet meets the condition if it meets all conditions of one list.
    fn alternatives(&self, condition: &Match) -> Vec<Vec<Match>> {
        let destinations = || self.own.iter().copied().chain([LINK_LOCAL]);
        match condition {
            Match::LocalSource => {
                Vec::from_iter(self.own.iter().map(|own| vec![Match::SourceRange(*own)]))
            }
            Match::LocalDestination => {
                Vec::from_iter(destinations().map(|own| vec![Match::DestinationRange(own)]))
            }
            Match::UnicastDestination => Vec::from([Family::V4, Family::V6].map(|family| {
                let others = destinations().chain(self.broadcasts.iter().copied());
                let others = others.chain(GROUPS);
                let others = others.filter(|range| Family::of(range.addr()) == family);
                others.map(Match::DestinationOutside).collect()
            })),
            other => vec![vec![other.clone()]],
        }
    }
}

/// The tables as this kernel can load them.
pub(crate) fn for_this_kernel(tables: &[Table]) -> Result<Cow<'_, [Table]>, NftError> {
    let chains = tables.iter().flat_map(|table| &table.chains);
    let rules = chains.flat_map(|chain| &chain.rules);
    let uses_fib = rules.flat_map(|rule| &rule.matches).any(|condition| {
        matches!(
            condition,
            Match::LocalSource | Match::LocalDestination | Match::UnicastDestination
        )
    });
    if !(uses_fib && is_missing()) {
        return Ok(Cow::Borrowed(tables));
    }

    let addresses = HostAddresses::read()?;
    let mut tables = tables.to_vec();
    for chain in tables.iter_mut().flat_map(|table| &mut table.chains) {
        chain.rules = addresses.expand(&chain.rules);
    }
    Ok(Cow::Owned(tables))
}

/// A rule for both families at once matches nothing, and `nft` could not load it again.
fn has_one_family(matches: &[Match]) -> bool {
    BTreeSet::from_iter(matches.iter().filter_map(Match::family)).len() <= 1
}

fn ip(address: SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{CmpOp, Transport};

    fn expanded(matches: impl IntoIterator<Item = Match>) -> Vec<String> {
        let ranges = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let addresses = HostAddresses {
            own: ranges(&["10.0.0.5/32", "127.0.0.0/8", "fd00::5/128"]),
            broadcasts: ranges(&["10.0.0.255/32"]),
        };
        let rules = addresses.expand(&[Rule::new(matches, Action::Drop)]);
        rules.iter().map(Rule::to_string).collect()
    }

    #[test]
    fn a_neighbour_with_a_link_local_address_is_no_local_source() {
        assert_eq!(
            expanded([Match::LocalSource]),
            [
                "ip saddr 10.0.0.5/32 counter drop",
                "ip saddr 127.0.0.0/8 counter drop",
                "ip6 saddr fd00::5/128 counter drop",
            ]
        );
    }

    #[test]
    fn a_rule_of_one_family_gets_only_its_addresses() {
        let port = Match::DestinationPort(Transport::Tcp, CmpOp::Eq, 80);
        assert_eq!(
            expanded([Match::Family(Family::V6), Match::LocalDestination, port]),
            [
                "meta nfproto ipv6 ip6 daddr fd00::5/128 tcp dport 80 counter drop",
                "meta nfproto ipv6 ip6 daddr fe80::/10 tcp dport 80 counter drop",
            ]
        );
    }

    #[test]
    fn unicast_excludes_own_broadcast_and_multicast_addresses() {
        assert_eq!(
            expanded([Match::UnicastDestination]),
            [
                "ip daddr != 10.0.0.5/32 ip daddr != 127.0.0.0/8 ip daddr != 10.0.0.255/32 ip daddr != 224.0.0.0/4 ip daddr != 255.255.255.255/32 counter drop",
                "ip6 daddr != fd00::5/128 ip6 daddr != fe80::/10 ip6 daddr != ff00::/8 counter drop",
            ]
        );
    }

    #[test]
    fn a_new_namespace_has_only_its_loopback_addresses() {
        let netns = capture::Netns::create().unwrap();
        netns.loopback_up().unwrap();
        let found = netns.enter(HostAddresses::read).unwrap().unwrap();
        let expected = HostAddresses {
            own: [LOOPBACK, IpAddr::V6(Ipv6Addr::LOCALHOST).into()].into(),
            broadcasts: BTreeSet::new(),
        };
        assert_eq!(found, expected);
    }
}
