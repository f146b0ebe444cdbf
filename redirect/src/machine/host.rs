// SPDX-License-Identifier: Apache-2.0
//! Reads what a machine already has that matters to the capture rules, in the calling thread's network namespace.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::sync::LazyLock;

use anyhow::Context as _;
use capture::contract::{
    BRIDGES_TABLE, CONNECTION_MARK, MANGLE_TABLE, NAT_TABLE, ORIGINAL_SOURCE_MARK, PACKET_MARK,
    RAW_TABLE,
};
use capture::xtables;
use ipnet::IpNet;
use libc::{
    NF_INET_FORWARD as FORWARD, NF_INET_LOCAL_IN as INPUT, NF_INET_LOCAL_OUT as OUTPUT,
    NF_INET_POST_ROUTING as POSTROUTING, NF_INET_PRE_ROUTING as PREROUTING,
};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;

use crate::rules::istio::{IstioRules, SIDECAR_CHAINS, version};
use crate::rules::model::{self, Family};
use crate::rules::nftables;
use crate::rules::nftables::firewall::{self, Chain, Effect, Rule, Table};
use crate::rules::nftables::legacy;
use crate::rules::plan::{
    MachineOptions, PodPlan, bridges_table, machine_plan, machine_routing, remove_tproxy,
};
use crate::rules::routes::{self, RouteConflict};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Where Docker's users restrict the access to published ports.
const DOCKER_USER: &str = "DOCKER-USER";

static LACKS_TPROXY: LazyLock<bool> = LazyLock::new(nftables::lacks_tproxy);

/// Something on the machine that the capture rules would break or bypass.
#[derive(Debug, thiserror::Error)]
pub(super) enum Conflict {
    #[error(transparent)]
    Routing(RouteConflict),
    #[error(
        "the kernel lacks the module nft_tproxy, so a firewall sees port 15006 for all captured plaintext, and cannot tell the real ports apart"
    )]
    NoTproxy,
    #[error("Istio's iptables rules capture this machine; stop its agent and remove them")]
    Istio,
    #[error(
        "the chain {0} refuses forwarded traffic, but captured connections to published ports pass the input chains instead; repeat its rules there, with the machine's address and the published port in place of the container's"
    )]
    ForwardRules(String),
    #[error(
        "the chain {0} refuses inbound traffic, and captured connections to published ports pass it too; it must accept those ports"
    )]
    InputRules(String),
    #[error(
        "the chain {0} refuses inbound traffic, and ztunnel's connections arrive on the interface lo; accept that interface first"
    )]
    ClosedLoopback(String),
    #[error(
        "the chain {0} forwards ports while forwarding is off, and captured connections would reach their targets; remove the rules that lead to other hosts"
    )]
    DormantForwards(String),
    #[error(
        "the chain {0} redirects ports, which has no effect on captured connections; use DNAT from and to the machine's address in both the prerouting and the output hook, or list the ports in EXCLUDE_INBOUND_PORTS"
    )]
    Redirects(String),
    #[error(
        "the chain {0} sets marks; it must leave the bits 0x1fff of packet and connection marks unchanged"
    )]
    Marks(String),
    #[error(
        "the chain {0} changes connection tracking, and untracked TCP is dropped because it cannot be captured; remove its TCP rules, or, for ports that no mesh workload calls, list them in EXCLUDE_INBOUND_PORTS or EXCLUDE_OUTBOUND_PORTS"
    )]
    Tracking(String),
    #[error(
        "the chain {0} forwards ports, but captured connections pass only the NAT rules of the output hook; repeat its rules there, with the same conditions and for the machine's own addresses, or list the ports in EXCLUDE_INBOUND_PORTS"
    )]
    PortForwards(String),
    #[error(
        "the chain {0} forwards ports, and captured connections from any client would pass it; give the prerouting and the output hook the same NAT rules, without conditions on the input interface, or list the ports in EXCLUDE_INBOUND_PORTS"
    )]
    OutputForwards(String),
    #[error(
        "the chain {0} has rules for users or cgroups, but ztunnel makes all captured connections; list their destinations in EXCLUDE_OUTBOUND_PORTS or EXCLUDE_OUTBOUND_IP_RANGES"
    )]
    OwnerRules(String),
    #[error(
        "the chain {0} refuses outbound traffic; it must accept the destinations 127.0.0.1 and ::1, where captured traffic goes first"
    )]
    ClosedOutput(String),
    #[error(
        "net.ipv4.conf.{0}.src_valid_mark is 1, so the kernel would drop a container's replies to captured connections; set it to 0, or list the published ports in EXCLUDE_INBOUND_PORTS"
    )]
    MarkedSourceCheck(String),
}

#[derive(Debug)]
pub(super) struct Host {
    /// Whether the capture rules are already installed.
    pub(super) is_captured: bool,
    /// The chains that can refuse connections to the machine.
    pub(super) firewall: Vec<String>,
    pub(super) has_published_ports: bool,
    pub(super) conflicts: Vec<Conflict>,
}

impl Host {
    pub(super) fn read() -> anyhow::Result<Self> {
        let marks = [PACKET_MARK, ORIGINAL_SOURCE_MARK, CONNECTION_MARK].map(|mark| mark.value);
        let routing = routes::conflicts(&FAMILIES.map(machine_routing), &marks)?;
        let mut conflicts = Vec::from_iter(routing.into_iter().map(Conflict::Routing));
        if !IstioRules::find(SIDECAR_CHAINS)?.is_empty() {
            conflicts.push(Conflict::Istio);
        }
        if *LACKS_TPROXY {
            conflicts.push(Conflict::NoTproxy);
        }

        let tables = read_tables()?;
        let addresses = own_addresses()?;
        conflicts.extend(forwarding_conflicts(&tables, &addresses));
        conflicts.extend(loopback_conflict(&tables));
        conflicts.extend(published_port_conflicts(&tables));
        conflicts.extend(outbound_conflicts(&tables));
        conflicts.extend(capture_conflicts(&tables));
        let firewall = chains(&tables, INPUT)
            .filter(|found| {
                found.chain.is_filter && (found.chain.drops || !found.chain.rules.is_empty())
            })
            .chain(
                chains(&tables, PREROUTING)
                    .chain(chains(&tables, firewall::INGRESS))
                    .filter(|found| {
                        found.chain.drops || found.has(|rule| may_close_port(rule, &addresses))
                    }),
            )
            .map(|found| found.to_string())
            .collect();

        Ok(Self {
            is_captured: !nftables::existing(&[NAT_TABLE])?.is_empty(),
            firewall,
            has_published_ports: translations(&tables, PREROUTING) > 0,
            conflicts,
        })
    }
}

/// The capture plan, as this kernel can load it.
/// The names of the copies that `watch` holds of the tables of [`plan`].
pub(super) const COPIED_TABLES: [&str; 3] = [
    "culvert-watch-mangle",
    "culvert-watch-nat",
    "culvert-watch-raw",
];

pub(super) fn plan(options: &MachineOptions) -> PodPlan {
    let mut plan = machine_plan(options);
    if *LACKS_TPROXY {
        plan.tables.iter_mut().for_each(remove_tproxy);
    }
    plan
}

/// The table for the machine's current subnets, as this kernel can load it.
pub(super) fn bridges() -> anyhow::Result<model::Table> {
    let mut table = bridges_table(&subnets().context("reading the machine's addresses")?);
    if *LACKS_TPROXY {
        remove_tproxy(&mut table);
    }
    Ok(table)
}

/// The machine's own tables.
fn read_tables() -> anyhow::Result<Vec<Table>> {
    let mut tables = firewall::read()?;
    tables.retain(|table| {
        ![MANGLE_TABLE, NAT_TABLE, RAW_TABLE, BRIDGES_TABLE].contains(&&*table.name)
            && !COPIED_TABLES.contains(&&*table.name)
    });
    for version in FAMILIES.map(version) {
        for name in xtables::names(version)? {
            tables.push(legacy::outline(
                &name,
                &xtables::read(version, &name)?,
                version,
            )?);
        }
    }
    Ok(tables)
}

struct FoundChain<'t> {
    table: &'t Table,
    name: &'t str,
    chain: &'t Chain,
}

impl FoundChain<'_> {
    fn has(&self, is_wanted: impl Fn(&Rule) -> bool) -> bool {
        self.chain.rules.iter().any(is_wanted)
    }

    fn has_refusing_rule(&self) -> bool {
        self.has(Rule::may_refuse)
    }

    fn may_refuse(&self) -> bool {
        self.chain.drops || self.has_refusing_rule()
    }

    fn count(&self, effect: &Effect) -> usize {
        self.chain
            .rules
            .iter()
            .filter(|rule| rule.effect == *effect)
            .count()
    }
}

impl std::fmt::Display for FoundChain<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {}", self.table.family, self.table.name, self.name)
    }
}

/// The chains that the packets of a hook may pass.
fn chains(tables: &[Table], hook: i32) -> impl Iterator<Item = FoundChain<'_>> {
    tables.iter().flat_map(move |table| {
        table
            .reachable(hook)
            .into_iter()
            .map(move |(name, chain)| FoundChain { table, name, chain })
    })
}

/// One conflict that names all the chains of these hooks that cause it.
fn conflict_in(
    tables: &[Table],
    hooks: &[i32],
    conflict: fn(String) -> Conflict,
    is_cause: impl Fn(&FoundChain<'_>) -> bool,
) -> Option<Conflict> {
    let found = hooks.iter().flat_map(|hook| chains(tables, *hook));
    let names = BTreeSet::from_iter(found.filter(is_cause).map(|found| found.to_string()));
    (!names.is_empty()).then(|| conflict(Vec::from_iter(names).join(" or ")))
}

fn translations(tables: &[Table], hook: i32) -> usize {
    chains(tables, hook)
        .map(|found| found.count(&Effect::Translate))
        .sum()
}

/// ztunnel's connection to the application passes the output hook, and not prerouting.
fn forwarding_conflicts(tables: &[Table], addresses: &[Vec<u8>]) -> impl Iterator<Item = Conflict> {
    let forwards = conflict_in(tables, &[PREROUTING], Conflict::PortForwards, |found| {
        let table = std::slice::from_ref(found.table);
        found.count(&Effect::Translate) > 0
            && translations(table, PREROUTING) > translations(table, OUTPUT)
    });

    // In the output hook a redirect leads to 127.0.0.1, which cannot reply to the client's address.
    let redirects = conflict_in(tables, &[PREROUTING], Conflict::Redirects, |found| {
        found.count(&Effect::Redirect) > 0
    });
    let opened = conflict_in(tables, &[OUTPUT], Conflict::OutputForwards, |found| {
        let is_for_machine = |rule: &Rule| {
            addresses
                .iter()
                .any(|address| address.starts_with(&rule.destination))
        };
        found.has(|rule| rule.effect == Effect::Translate && is_for_machine(rule))
            && !has_same_nat_in_both_hooks(found.table)
    });
    forwards.into_iter().chain(redirects).chain(opened)
}

fn own_addresses() -> nix::Result<Vec<Vec<u8>>> {
    let octets = |address: SockaddrStorage| {
        let ipv4 = address
            .as_sockaddr_in()
            .map(|address| address.ip().octets().to_vec());
        ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().octets().to_vec()))
    };
    Ok(getifaddrs()?
        .filter_map(|interface| octets(interface.address?))
        .collect())
}

/// The subnets of the interfaces, without loopback, link-local and single addresses.
fn subnets() -> nix::Result<Vec<IpNet>> {
    let ip = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(address) => Some(IpAddr::V4(address.ip())),
        None => Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())),
    };
    let subnets = getifaddrs()?.filter_map(|interface| {
        let subnet = IpNet::with_netmask(ip(interface.address?)?, ip(interface.netmask?)?).ok()?;
        let is_link_local = matches!(subnet.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        let has_others = subnet.prefix_len() < subnet.max_prefix_len();
        (has_others && !is_link_local && !subnet.addr().is_loopback()).then(|| subnet.trunc())
    });
    Ok(BTreeSet::from_iter(subnets).into_iter().collect())
}

/// Docker's own restrictions name one of its bridges, or protect a loopback address.
fn is_dockers(rule: &Rule) -> bool {
    // The bridge of a user-defined network has twelve digits of its ID.
    let is_bridge_name = |name: &[u8]| {
        name.strip_prefix(b"br-")
            .is_some_and(|id| id.iter().all(u8::is_ascii_hexdigit))
    };
    rule.mentions("docker0\0")
        || rule.mentions("docker_gwbridge\0")
        || rule.encoded.windows(15).any(is_bridge_name)
        || rule.matches_loopback && rule.mentions("\x7f\0\0")
}

/// Whether it is the administrator's, and may refuse.
fn is_own_refusal(rule: &Rule) -> bool {
    rule.may_refuse() && !is_dockers(rule)
}

/// Whether a rule before the routing decision may refuse connections to the machine. Docker's name a container's or a loopback address.
fn may_close_port(rule: &Rule, addresses: &[Vec<u8>]) -> bool {
    let mut reachable = addresses
        .iter()
        .filter(|address| !address.starts_with(&[127]));
    let is_for_machine = rule.destination.is_empty()
        || reachable.any(|address| address.starts_with(&rule.destination));
    rule.may_refuse() && (is_for_machine || !is_dockers(rule))
}

/// A firewall that decides by the interface, or by default, must have a rule for `lo`.
fn loopback_conflict(tables: &[Table]) -> Option<Conflict> {
    conflict_in(tables, &[INPUT], Conflict::ClosedLoopback, |found| {
        let has = |test: fn(&Rule) -> bool| {
            chains(std::slice::from_ref(found.table), INPUT).any(|found| found.has(test))
        };
        found.may_refuse()
            && (found.chain.drops || has(|rule| rule.matches_arrival))
            && !has(|rule| rule.matches_loopback)
    })
}

/// Whether the output hook forwards only the connections that prerouting would.
fn has_same_nat_in_both_hooks(table: &Table) -> bool {
    // Docker's rules differ only for loopback addresses and its own bridges.
    let rules = |hook| {
        let chains = table.reachable_from(|chain| chain.is_nat && chain.hook == Some(hook));
        chains
            .into_iter()
            .flat_map(|(name, chain)| {
                chain.rules.iter().filter(|rule| {
                    !name.starts_with("DOCKER") || rule.matches_arrival && !is_dockers(rule)
                })
            })
            .filter(
                |rule| !matches!(&rule.effect, Effect::Jump(name) if name.starts_with("DOCKER")),
            )
    };
    let encoded = |hook| rules(hook).map(|rule| &rule.encoded);
    encoded(PREROUTING).eq(encoded(OUTPUT)) && rules(PREROUTING).all(|rule| !rule.matches_arrival)
}

/// A captured connection to a published port passes the input hook in place of the forward hook.
fn published_port_conflicts(tables: &[Table]) -> Vec<Conflict> {
    let has_published_ports = translations(tables, PREROUTING) > 0;
    let has_own_forwards = chains(tables, PREROUTING)
        .any(|found| !found.name.starts_with("DOCKER") && found.count(&Effect::Translate) > 0);

    // Docker's own chains and its policy refuse only what is not published. It can publish a port at any time.
    let forward = conflict_in(tables, &[FORWARD], Conflict::ForwardRules, |found| {
        if found.name == DOCKER_USER {
            return found.has_refusing_rule()
                || found.has(|rule| matches!(rule.effect, Effect::Jump(_)));
        }
        if found.name.starts_with("DOCKER") {
            return found
                .has(|rule| is_own_refusal(rule) || found.name == "DOCKER" && rule.matches_source);
        }
        let drops = found.chain.drops
            && (has_own_forwards || !found.table.chains.contains_key(DOCKER_USER));
        has_published_ports && (found.has_refusing_rule() || drops)
    });

    let mut conflicts = Vec::from_iter(forward);
    if has_published_ports {
        conflicts.extend(conflict_in(
            tables,
            &[PREROUTING],
            Conflict::ForwardRules,
            |found| {
                let late = found
                    .table
                    .reachable_from(|chain| chain.hook == Some(PREROUTING) && chain.follows_nat);
                found.may_refuse() && late.iter().any(|(name, _)| *name == found.name)
            },
        ));
        let is_on = |name: &&str| {
            fs::read_to_string(format!("/proc/sys/net/{name}"))
                .is_ok_and(|value| value.trim() != "0")
        };
        if !["ipv4/ip_forward", "ipv6/conf/all/forwarding"]
            .iter()
            .any(is_on)
        {
            conflicts.extend(conflict_in(
                tables,
                &[PREROUTING],
                Conflict::DormantForwards,
                |found| found.count(&Effect::Translate) > 0,
            ));
        }
        conflicts.extend(conflict_in(
            tables,
            &[INPUT],
            Conflict::InputRules,
            |found| found.may_refuse(),
        ));
        conflicts.extend(interface_that_checks_marks().map(Conflict::MarkedSourceCheck));
    }
    conflicts
}

/// With the mark of a reply, the lookup of its source finds the route that makes every address local.
fn interface_that_checks_marks() -> Option<String> {
    let mut interfaces = fs::read_dir("/proc/sys/net/ipv4/conf").ok()?.flatten();
    let found = interfaces.find(|interface| {
        fs::read_to_string(interface.path().join("src_valid_mark"))
            .is_ok_and(|value| value.trim() == "1")
    });
    found?.file_name().into_string().ok()
}

/// The output chains see a captured connection twice: on its way to ztunnel, and then as ztunnel's own.
fn outbound_conflicts(tables: &[Table]) -> impl Iterator<Item = Conflict> {
    let owners = conflict_in(tables, &[OUTPUT], Conflict::OwnerRules, |found| {
        found.has(|rule| rule.matches_owner)
    });
    let refusals = conflict_in(tables, &[OUTPUT], Conflict::ClosedOutput, |found| {
        found.may_refuse()
    });
    owners.into_iter().chain(refusals)
}

/// The capture rules depend on their marks and on connection tracking.
fn capture_conflicts(tables: &[Table]) -> impl Iterator<Item = Conflict> {
    let hooks = [PREROUTING, INPUT, OUTPUT, POSTROUTING];
    let marks = conflict_in(tables, &hooks, Conflict::Marks, |found| {
        found.has(|rule| rule.sets_mark)
    });
    let tracking = conflict_in(tables, &hooks, Conflict::Tracking, |found| {
        found.has(|rule| rule.changes_tracking)
    });
    marks.into_iter().chain(tracking)
}
