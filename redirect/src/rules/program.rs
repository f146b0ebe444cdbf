// SPDX-License-Identifier: Apache-2.0
//! Programs a plan into a pod's or the host's network namespace.
//!
//! Each call runs on its own thread inside the namespace, because netlink sockets belong to the namespace of the thread
//! that opens them. Blocking.

use std::io;
use std::path::PathBuf;

use capture::Netns;
use capture::contract::{BRIDGES_TABLE, HOLD_TABLE, MANGLE_TABLE, NAT_TABLE, SYN_QUEUE, UDP_TABLE};
use tracing::{info, warn};

use crate::rules::istio::{HOST_CHAINS, IptablesError, IstioRules, POD_CHAINS};
use crate::rules::model::{Action, Family, Table};
use crate::rules::nftables::{ApplyOutcome, Drift, NftError};
use crate::rules::plan::{HostOptions, POD_TABLES, PodPlan, ProbedPods, TAG_TABLE};
use crate::rules::routes::RouteError;
use crate::rules::{conntrack, listeners, nftables, plan, routes};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    #[error(transparent)]
    Nftables(#[from] NftError),
    #[error(transparent)]
    Routes(#[from] RouteError),
    #[error("Istio's rules: {0}")]
    Iptables(#[from] IptablesError),
    #[error("entering the network namespace: {0}")]
    Enter(#[from] io::Error),
    #[error("the thread in the network namespace panicked")]
    Panicked,
}

/// What applying a pod's plan had to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramOutcome {
    /// Everything was already in place.
    Unchanged,
    /// None of our rules existed.
    Installed,
    /// Istio's agent had captured the pod with iptables.
    TakenOver,
    /// Our rules existed but had drifted; lists the differences.
    Repaired(Vec<String>),
}

/// Applies the plan: tables first, so that replies are marked before anything routes them. Connections opened before
/// the first capture are not redirected. Istio's iptables rules are deleted once the plan is in place.
pub fn apply(netns: &Netns, plan: &PodPlan) -> Result<ProgramOutcome, ProgramError> {
    let plan = plan.clone();
    in_netns(netns, move || {
        let existing = nftables::existing(&POD_TABLES)?;
        let redirects = plan.tables.iter().any(|table| table.name == NAT_TABLE);
        let istio = IstioRules::find(POD_CHAINS);
        let taken_over = istio.as_ref().is_ok_and(|istio| !istio.is_empty());
        if redirects && !existing.contains(&NAT_TABLE) && !taken_over {
            track_open_connections(&plan)?;
        }
        // A captured datagram without its route would fail the application's `send`.
        if !existing.contains(&UDP_TABLE) && plan.tables.iter().any(|table| table.name == UDP_TABLE)
        {
            routes::apply(&plan.routing)?;
        }
        let tables = nftables::apply(&plan.tables, &POD_TABLES).or_else(|refusal| {
            let fallback = plan::udp::for_user_namespace(&plan.tables).ok_or(refusal)?;
            nftables::apply(&fallback, &POD_TABLES)
        })?;
        let routing = routes::apply(&plan.routing)?;
        if let Err(error) = apply_hold_table(plan.hold) {
            warn!(%error, "the pod's SYNs are not held");
            metrics::counter!("redirect_failures_total", "step" => "capture").increment(1);
        }
        // The pod is captured either way, and the next check of its rules tries again.
        record_deletion(
            "pod",
            istio.and_then(|istio| istio.delete().map(|()| istio)),
        );
        Ok(match (tables, routing) {
            _ if taken_over => ProgramOutcome::TakenOver,
            _ if redirects && existing.is_empty() => ProgramOutcome::Installed,
            (ApplyOutcome::Installed, _) => ProgramOutcome::Installed,
            (ApplyOutcome::Repaired(drift), _) => {
                ProgramOutcome::Repaired(drift.iter().map(Drift::to_string).collect())
            }
            (ApplyOutcome::Unchanged, routes::SyncOutcome::Changed) => {
                ProgramOutcome::Repaired(vec![
                    "the routing of marked replies was missing".to_owned(),
                ])
            }
            (ApplyOutcome::Unchanged, routes::SyncOutcome::Unchanged) => ProgramOutcome::Unchanged,
        })
    })
}

/// Leaves the table out on a kernel that lacks a module for it, which ztunnel reports.
fn apply_hold_table(table: Option<Table>) -> Result<(), NftError> {
    let table = table.and_then(|mut table| {
        let queue = nftables::packet_queue::queue_action(SYN_QUEUE).ok()?;
        for rule in table.chains.iter_mut().flat_map(|chain| &mut chain.rules) {
            if rule.action == Action::Queue(SYN_QUEUE) {
                rule.action = queue.clone();
            }
        }
        Some(table)
    });
    nftables::apply_or_remove(HOLD_TABLE, table)
}

/// Enables conntrack and tracks the open connections before the redirect rules are installed.
fn track_open_connections(plan: &PodPlan) -> Result<(), ProgramError> {
    let tracking: Vec<_> = plan
        .tables
        .iter()
        .filter(|table| table.name == MANGLE_TABLE)
        .cloned()
        .collect();
    nftables::apply(&tracking, &[MANGLE_TABLE])?;
    match conntrack::adopt(plan.judged_but.as_ref()) {
        Ok(0) => {}
        Ok(open) => info!(
            open,
            "connections from before the capture are not redirected"
        ),
        // Losing those few connections is better than failing to capture the pod.
        Err(error) => warn!(%error, "connections from before the capture may break"),
    }
    Ok(())
}

/// Deletes the rules and ipsets of Istio's agent from the node; true if none is left. `lock` is the node's
/// `xtables.lock`.
pub(crate) fn take_over_host(netns: &Netns, lock: PathBuf) -> Result<bool, ProgramError> {
    in_netns(netns, move || {
        let deleted = IstioRules::find(HOST_CHAINS).and_then(|istio| {
            if !istio.is_empty() {
                istio.delete_from_host(&lock)?;
            }
            Ok(istio)
        });
        let done = deleted.is_ok();
        record_deletion("node", deleted);
        Ok(done)
    })
}

fn record_deletion(kind: &'static str, deleted: Result<IstioRules, IptablesError>) {
    match deleted {
        Ok(rules) if rules.is_empty() => {}
        Ok(_) => {
            info!(kind, "deleted the iptables rules of Istio's agent");
            metrics::counter!("redirect_istio_rules_removed_total", "where" => kind).increment(1);
        }
        Err(error) => {
            warn!(kind, %error, "failed to delete the iptables rules of Istio's agent");
            metrics::counter!("redirect_failures_total", "step" => "takeover").increment(1);
        }
    }
}

/// Removes all capture rules from a pod, both ours and Istio's.
pub fn remove(netns: &Netns) -> Result<(), ProgramError> {
    in_netns(netns, || {
        IstioRules::find(POD_CHAINS)?.delete()?;
        nftables::remove(&[&POD_TABLES[..], &[HOLD_TABLE]].concat())?;
        routes::remove(&FAMILIES.map(plan::routing))?;
        Ok(())
    })
}

/// Creates a machine's table for bridges again, so that its hooks are newer than those of `br_netfilter`, and adds the routes of new
/// interfaces. Returns whether the machine is captured; if not, nothing is changed.
pub fn apply_bridges(netns: &Netns, table: Table) -> Result<bool, ProgramError> {
    in_netns(netns, move || {
        let is_captured = !nftables::existing(&[NAT_TABLE])?.is_empty();
        if is_captured {
            nftables::recreate(&table)?;
            routes::apply_if_selected(&FAMILIES.map(plan::machine_routing))?;
        }
        Ok(is_captured)
    })
}

/// The value of `TUNNEL_PORTS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelPorts {
    All,
    Auto,
    List,
}

/// The setting with which a machine's ztunnel has started, if it is running.
pub fn running_tunnel_ports(netns: &Netns) -> Result<Option<TunnelPorts>, ProgramError> {
    in_netns(netns, || {
        Ok(
            if listeners::has_abstract_socket(capture::contract::TUNNEL_PORTS_SOCKET)? {
                Some(TunnelPorts::List)
            } else if listeners::has_abstract_socket(capture::contract::TUNNEL_PORTS_AUTO_SOCKET)? {
                Some(TunnelPorts::Auto)
            } else {
                listeners::has_hbone()?.then_some(TunnelPorts::All)
            },
        )
    })
}

/// Removes the mesh's rules from a machine, and nothing else.
pub fn remove_machine(netns: &Netns) -> Result<(), ProgramError> {
    in_netns(netns, || {
        nftables::remove(&[&POD_TABLES[..], &[BRIDGES_TABLE]].concat())?;
        Ok(routes::remove(&FAMILIES.map(plan::machine_routing))?)
    })
}

/// Whether the pod has a listener on the DNS capture port.
pub fn has_dns_listener(netns: &Netns) -> Result<bool, ProgramError> {
    in_netns(netns, || Ok(listeners::has_dns()?))
}

/// Whether the pod's rules capture its DNS.
pub fn captures_dns(netns: &Netns) -> Result<bool, ProgramError> {
    in_netns(netns, || {
        let table = plan::raw_table(plan::Dns::Captured);
        Ok(nftables::inspect(&[table], &[])?.is_empty())
    })
}

/// Whether ztunnel has the sockets for a pod's captured UDP.
pub fn has_udp_listeners(netns: &Netns) -> Result<bool, ProgramError> {
    in_netns(netns, || Ok(listeners::has_udp()?))
}

/// Whether the kernel lacks `nft_tproxy`.
pub fn lacks_tproxy(netns: &Netns) -> Result<bool, ProgramError> {
    in_netns(netns, || Ok(nftables::lacks_tproxy()))
}

/// How a pod's tables differ from the plan.
pub fn inspect(netns: &Netns, plan: &PodPlan) -> Result<Vec<Drift>, ProgramError> {
    let plan = plan.clone();
    in_netns(netns, move || {
        let drift = nftables::inspect(&plan.tables, &POD_TABLES)?;
        if !drift.is_empty()
            && let Some(fallback) = plan::udp::for_user_namespace(&plan.tables)
            && nftables::inspect(&fallback, &POD_TABLES)?.is_empty()
        {
            return Ok(Vec::new());
        }
        Ok(drift)
    })
}

/// Applies the host tables.
pub fn apply_host(
    netns: &Netns,
    options: &HostOptions,
    pods: &ProbedPods,
) -> Result<ApplyOutcome, ProgramError> {
    let tables = plan::host_plan(options, pods);
    let cgroup = options.pods_cgroup.clone();
    in_netns(netns, move || {
        cgroup.map_or(Ok(()), |cgroup| cgroup.enter_namespace())?;
        Ok(nftables::apply(&tables, &[NAT_TABLE, TAG_TABLE])?)
    })
}

/// Removes our tables from the host.
pub fn remove_host(netns: &Netns) -> Result<(), ProgramError> {
    in_netns(netns, || Ok(nftables::remove(&[NAT_TABLE, TAG_TABLE])?))
}

pub(super) fn in_netns<T: Send + 'static>(
    netns: &Netns,
    work: impl FnOnce() -> Result<T, ProgramError> + Send + 'static,
) -> Result<T, ProgramError> {
    let thread = netns.spawn_thread_in("redirect-visit", work)?;
    thread.join().map_err(|_| ProgramError::Panicked)??
}
