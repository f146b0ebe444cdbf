// SPDX-License-Identifier: Apache-2.0
//! Programs a plan in a pod's or the node's network namespace.
//!
//! Each call is one visit by a thread of its own: netlink sockets belong to the namespace of the thread that opens
//! them. Blocking.

use std::io;
use std::path::PathBuf;

use capture::Netns;
use capture::contract::{MANGLE_TABLE, NAT_TABLE};
use tracing::{info, warn};

use crate::conntrack;
use crate::istio_rules::{HOST_CHAINS, IptablesError, IstioRules, POD_CHAINS};
use crate::nftables::{self, Applied, Changed, Drift, Members, NftError};
use crate::plan::{self, Families, HostOptions, POD_TABLES, PodPlan, TAG_TABLE};
use crate::resolver;
use crate::routes::{self, RouteError};
use crate::rules::{Family, Table};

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
    #[error("the visit to the network namespace panicked")]
    Panicked,
}

/// What making a pod's plan hold took.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Programmed {
    /// All of it held already.
    Unchanged,
    /// Nothing of ours was there.
    Installed,
    /// Istio's agent had captured the pod with iptables.
    TakenOver,
    /// Ours was there, but not as planned; says what differed.
    Repaired(Vec<String>),
}

/// Makes the plan hold: tables first, so that marked replies exist before anything routes them. Connections that are
/// open where nothing was redirected before stay as they are. Istio's iptables rules are deleted once the plan holds.
pub fn apply(netns: &Netns, plan: &PodPlan) -> Result<Programmed, ProgramError> {
    let plan = plan.clone();
    visit(netns, move || {
        let existing = nftables::existing(&POD_TABLES)?;
        let redirects = plan.tables.iter().any(|table| table.name == NAT_TABLE);
        let istio = IstioRules::find(POD_CHAINS);
        let taken_over = istio.as_ref().is_ok_and(|istio| !istio.is_empty());
        if redirects && !existing.contains(&NAT_TABLE) && !taken_over {
            spare_what_is_open(&plan)?;
        }
        let tables = nftables::apply(&plan.tables, &POD_TABLES)?;
        let routing = routes::apply(&plan.routing)?;
        // The pod is captured either way, and the next check of its rules tries again.
        report_deletion(
            "pod",
            istio.and_then(|istio| istio.delete().map(|()| istio)),
        );
        Ok(match (tables, routing) {
            _ if taken_over => Programmed::TakenOver,
            _ if redirects && existing.is_empty() => Programmed::Installed,
            (Applied::Installed, _) => Programmed::Installed,
            (Applied::Repaired(drift), _) => {
                Programmed::Repaired(drift.iter().map(Drift::to_string).collect())
            }
            (Applied::Unchanged, routes::Changed::Yes) => {
                Programmed::Repaired(vec!["the routing of marked replies was missing".to_owned()])
            }
            (Applied::Unchanged, routes::Changed::No) => Programmed::Unchanged,
        })
    })
}

/// Between the rules that track connections and those that redirect them, what is open becomes known as such.
fn spare_what_is_open(plan: &PodPlan) -> Result<(), ProgramError> {
    let tracking: Vec<_> = plan
        .tables
        .iter()
        .filter(|table| table.name == MANGLE_TABLE)
        .cloned()
        .collect();
    nftables::apply(&tracking, &[MANGLE_TABLE])?;
    match conntrack::adopt() {
        Ok(0) => {}
        Ok(open) => info!(open, "connections from before the capture are left alone"),
        // Those few are lost; a pod that can't be captured for their sake would be worse.
        Err(error) => warn!(%error, "connections from before the capture may break"),
    }
    Ok(())
}

/// Deletes the rules and ipsets of Istio's agent from the node; true if none is left. `lock` is the node's `xtables.lock`.
pub fn take_over_host(netns: &Netns, lock: PathBuf) -> Result<bool, ProgramError> {
    visit(netns, move || {
        let deleted = IstioRules::find(HOST_CHAINS).and_then(|istio| {
            if !istio.is_empty() {
                istio.delete_from_host(&lock)?;
            }
            Ok(istio)
        });
        let done = deleted.is_ok();
        report_deletion("node", deleted);
        Ok(done)
    })
}

fn report_deletion(what: &'static str, deleted: Result<IstioRules, IptablesError>) {
    match deleted {
        Ok(rules) if rules.is_empty() => {}
        Ok(_) => {
            info!(what, "deleted the iptables rules of Istio's agent");
            metrics::counter!("redirect_istio_rules_removed_total", "where" => what).increment(1);
        }
        Err(error) => {
            warn!(what, %error, "failed to delete the iptables rules of Istio's agent");
            metrics::counter!("redirect_failures_total", "step" => "takeover").increment(1);
        }
    }
}

/// Leaves no capture rule in a pod, whether ours or Istio's.
pub fn remove(netns: &Netns) -> Result<(), ProgramError> {
    visit(netns, || {
        IstioRules::find(POD_CHAINS)?.delete()?;
        nftables::remove(&POD_TABLES)?;
        routes::remove(&[plan::routing(Family::V4), plan::routing(Family::V6)])?;
        Ok(())
    })
}

/// Whether somebody in a pod listens where captured DNS queries would be led.
pub fn resolver_listens(netns: &Netns) -> Result<bool, ProgramError> {
    visit(netns, || Ok(resolver::listens()?))
}

/// How a pod's tables differ from the plan, in words.
pub fn inspect(netns: &Netns, plan: &PodPlan) -> Result<Vec<Drift>, ProgramError> {
    let plan = plan.clone();
    visit(netns, move || {
        Ok(nftables::inspect(&plan.tables, &POD_TABLES)?)
    })
}

/// Makes the node's table hold and leaves the elements of its sets as they are.
pub fn apply_host_rules(netns: &Netns, table: &Table) -> Result<Applied, ProgramError> {
    let table = table.clone();
    visit(netns, move || {
        Ok(nftables::apply(std::slice::from_ref(&table), &[NAT_TABLE])?)
    })
}

/// Makes the node's tables and sets hold.
pub fn apply_host(
    netns: &Netns,
    options: &HostOptions,
    members: &Members,
) -> Result<Applied, ProgramError> {
    let mut tables = vec![plan::host_plan(options)];
    tables.extend(plan::tag_plan(options, members));
    let (families, members) = (options.families, members.clone());
    visit(netns, move || {
        let applied = nftables::apply(&tables, &[NAT_TABLE, TAG_TABLE])?;
        sync_probe_sets(families, &members)?;
        Ok(applied)
    })
}

/// Makes the node's tags and sets hold exactly these addresses.
pub fn sync_host(
    netns: &Netns,
    options: &HostOptions,
    members: &Members,
) -> Result<(), ProgramError> {
    let tags = plan::tag_plan(options, members);
    let (families, members) = (options.families, members.clone());
    visit(netns, move || {
        nftables::apply(tags.as_slice(), &[TAG_TABLE])?;
        sync_probe_sets(families, &members)?;
        Ok(())
    })
}

/// Leaves nothing of ours on the node.
pub fn remove_host(netns: &Netns) -> Result<(), ProgramError> {
    visit(netns, || Ok(nftables::remove(&[NAT_TABLE, TAG_TABLE])?))
}

fn sync_probe_sets(families: Families, members: &Members) -> Result<Changed, NftError> {
    let mut changed = nftables::sync_set(NAT_TABLE, plan::probe_set(Family::V4), members)?;
    if families == Families::Dual
        && nftables::sync_set(NAT_TABLE, plan::probe_set(Family::V6), members)? == Changed::Yes
    {
        changed = Changed::Yes;
    }
    Ok(changed)
}

fn visit<T: Send + 'static>(
    netns: &Netns,
    work: impl FnOnce() -> Result<T, ProgramError> + Send + 'static,
) -> Result<T, ProgramError> {
    let thread = netns.spawn_thread_in("redirect-visit", work)?;
    thread.join().map_err(|_| ProgramError::Panicked)??
}
