// SPDX-License-Identifier: Apache-2.0
//! Reads what a machine already has that matters to the capture rules, in the calling thread's network namespace.

use capture::contract::{CONNECTION_MARK, NAT_TABLE, ORIGINAL_SOURCE_MARK, PACKET_MARK};
use capture::xtables;

use crate::rules::istio::{IstioRules, SIDECAR_CHAINS, legacy, version};
use crate::rules::model::Family;
use crate::rules::nftables;
use crate::rules::nftables::firewall::{self, Chain, Effect, Table};
use crate::rules::plan::machine_routing;
use crate::rules::routes::{self, RouteConflict};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Where Docker's users restrict the access to published ports.
const DOCKER_USER: &str = "DOCKER-USER";

/// Something on the machine that the capture rules would break or bypass.
#[derive(Debug, thiserror::Error)]
pub(super) enum Conflict {
    #[error(transparent)]
    Routing(RouteConflict),
    #[error("Istio's iptables rules capture this machine; stop its agent and remove them")]
    Istio,
    #[error(
        "the chain {0} refuses forwarded traffic, but captured connections to published ports pass the input chains instead; repeat its rules there"
    )]
    ForwardRules(String),
    #[error(
        "the chain {0} forwards ports, but captured connections pass only the NAT rules of the output hook; repeat its rules there, or list the ports in EXCLUDE_INBOUND_PORTS"
    )]
    PortForwards(String),
    #[error(
        "the chain {0} has rules for users or cgroups, but ztunnel makes all captured connections; list their destinations in EXCLUDE_OUTBOUND_PORTS or EXCLUDE_OUTBOUND_IP_RANGES"
    )]
    OwnerRules(String),
    #[error(
        "the chain {0} refuses outbound traffic by default; it must accept the destinations 127.0.0.1 and ::1, where captured traffic goes first"
    )]
    ClosedOutput(String),
    #[error(
        "net.ipv4.conf.all.src_valid_mark is 1, so the kernel would drop a container's replies to captured connections; set it to 0, or list the published ports in EXCLUDE_INBOUND_PORTS"
    )]
    MarkedSourceCheck,
}

#[derive(Debug)]
pub(super) struct Host {
    /// Whether the capture rules are already installed.
    pub(super) is_captured: bool,
    /// The chains that can refuse connections to the machine.
    pub(super) firewall: Vec<String>,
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

        let tables = read_tables()?;
        conflicts.extend(published_port_conflicts(&tables));
        conflicts.extend(outbound_conflicts(&tables));
        let firewall = chains(&tables, libc::NF_INET_LOCAL_IN)
            .filter(|found| {
                found.chain.is_filter && (found.chain.drops || !found.chain.rules.is_empty())
            })
            .map(|found| found.to_string())
            .collect();

        Ok(Self {
            is_captured: !nftables::existing(&[NAT_TABLE])?.is_empty(),
            firewall,
            conflicts,
        })
    }
}

/// The machine's own tables.
fn read_tables() -> anyhow::Result<Vec<Table>> {
    let mut tables = firewall::read()?;
    tables.retain(|table| table.name != NAT_TABLE);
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

/// ztunnel's connection to a published port passes the output hook, and neither prerouting nor forward.
fn published_port_conflicts(tables: &[Table]) -> Vec<Conflict> {
    let translations = |tables, hook| {
        chains(tables, hook)
            .map(|found| found.count(&Effect::Translate))
            .sum::<usize>()
    };
    let mut conflicts = Vec::new();
    for table in tables.chunks(1) {
        if translations(table, libc::NF_INET_PRE_ROUTING)
            > translations(table, libc::NF_INET_LOCAL_OUT)
        {
            let first = chains(table, libc::NF_INET_PRE_ROUTING)
                .find(|found| found.count(&Effect::Translate) > 0);
            conflicts.extend(first.map(|found| Conflict::PortForwards(found.to_string())));
        }
    }

    // Docker's own chains and its policy refuse only what is not published. It can publish a port at any time.
    let has_published_ports = translations(tables, libc::NF_INET_PRE_ROUTING) > 0;
    if has_published_ports && checks_sources_with_marks() {
        conflicts.push(Conflict::MarkedSourceCheck);
    }
    let mut forward = chains(tables, libc::NF_INET_FORWARD);
    let refusing = forward.find(|found| {
        let refuses = found.count(&Effect::Refuse) > 0;
        if found.name == DOCKER_USER {
            return refuses
                || found
                    .chain
                    .rules
                    .iter()
                    .any(|rule| matches!(rule.effect, Effect::Jump(_)));
        }
        let drops = found.chain.drops && !found.table.chains.contains_key(DOCKER_USER);
        has_published_ports && !found.name.starts_with("DOCKER") && (refuses || drops)
    });
    conflicts.extend(refusing.map(|found| Conflict::ForwardRules(found.to_string())));
    conflicts
}

/// With the mark of a reply, the lookup of its source finds the route that makes every address local.
fn checks_sources_with_marks() -> bool {
    std::fs::read_to_string("/proc/sys/net/ipv4/conf/all/src_valid_mark")
        .is_ok_and(|value| value.trim() == "1")
}

/// The output chains see a captured connection twice: on its way to ztunnel, and then as ztunnel's own.
fn outbound_conflicts(tables: &[Table]) -> Vec<Conflict> {
    let mut conflicts = Vec::new();
    for found in chains(tables, libc::NF_INET_LOCAL_OUT) {
        let Chain {
            hook, drops, rules, ..
        } = found.chain;
        if rules.iter().any(|rule| rule.matches_owner) {
            conflicts.push(Conflict::OwnerRules(found.to_string()));
        }

        let refuses_the_rest = rules
            .last()
            .is_some_and(|rule| rule.effect == Effect::Refuse && !rule.has_conditions);
        if *drops || hook.is_some() && refuses_the_rest {
            conflicts.push(Conflict::ClosedOutput(found.to_string()));
        }
    }
    conflicts
}
