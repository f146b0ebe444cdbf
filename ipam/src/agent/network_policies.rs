// SPDX-License-Identifier: Apache-2.0
//! Enforces NetworkPolicies for the node's pods, in nftables.
//!
//! ```text
//!  policies, namespaces, pods ─┬─► view ─► plan ─► the table's difference ─► a waiting ADD continues
//!  the node's allocations ─────┘                    └► logged packets ─► denials
//! ```
//!
//! A local pod's address comes from its allocation, so its rules exist before its interface does. The table of an earlier
//! agent stays until all inputs are listed.

mod cilium;
mod denials;
mod plan;
mod view;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ipam_core::node::Allocation;
use network_policy::Direction;
use nftables::NftError;
use nftables::fib::HostAddresses;
use ops::metrics::Metrics;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::plan::Plan;
use self::view::ClusterView;
use super::state::State;
use crate::api::Api;
use crate::datapath::{POLICY_TABLE, blocking};

/// Less than the time for which the CNI plugin waits.
const ADD_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known to be in force.
#[derive(Default)]
struct Applied {
    /// The namespaces that have a policy. Until the policies are listed, those that the previous agent has stored.
    namespaces: Option<BTreeSet<String>>,
    /// The allocations of pods whose rules are installed, or `None` before the first installation.
    allocations: Option<Vec<Allocation>>,
    plan: Arc<Plan>,
    /// The cluster has no policy and the node no rule, so an allocation needs no update.
    is_idle: bool,
}

impl Applied {
    fn covers(&self, allocation: &Allocation) -> bool {
        let Some((namespace, _)) = allocation.owner.split_once('/') else {
            return true;
        };
        let is_same = |other: &Allocation| {
            (other.ip, &other.owner, &other.pod_uid)
                == (allocation.ip, &allocation.owner, &allocation.pod_uid)
        };
        match &self.allocations {
            _ if self.is_idle => true,
            Some(allocations) => allocations.iter().any(is_same),
            None => self
                .namespaces
                .as_ref()
                .is_some_and(|namespaces| !namespaces.contains(namespace)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the pod's NetworkPolicies are not applied after {ADD_TIMEOUT:?}: the agent cannot read the Pod or the policies, or cannot install their rules"
)]
pub(super) struct NotApplied;

/// Lets an ADD wait for its pod's rules.
pub(super) struct PolicyGate(watch::Receiver<Applied>);

impl PolicyGate {
    pub(super) async fn wait_for(&self, allocations: &[Allocation]) -> Result<(), NotApplied> {
        let mut applied = self.0.clone();
        let covered = applied.wait_for(|applied| {
            allocations
                .iter()
                .all(|allocation| applied.covers(allocation))
        });
        match timeout(ADD_TIMEOUT, covered).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(NotApplied),
        }
    }
}

/// Starts enforcement, or removes its table if it is off.
pub(super) async fn start(
    api: Option<&Api>,
    state: &Arc<State>,
    metrics: &Metrics,
) -> Option<PolicyGate> {
    let report = &state.problems.datapath;
    let Some(api) = api.filter(|_| state.settings.enforces_network_policy()) else {
        let removed = blocking(|| nftables::apply_or_remove(POLICY_TABLE, None)).await;
        report.set_failure("network policy", removed.err());
        return None;
    };

    let namespaces_file = state.settings.state_dir.join("policy-namespaces.json");
    let stored = std::fs::read(&namespaces_file).ok();
    let (applied, gate) = watch::channel(Applied {
        namespaces: stored.and_then(|bytes| serde_json::from_slice(&bytes).ok()),
        ..Applied::default()
    });

    let current = gate.clone();
    let log = denials::start(metrics, Arc::clone(state), move || {
        Arc::clone(&current.borrow().plan)
    });
    // Policies are enforced without their log.
    let missing =
        nftables::missing_modules(&[plan::log_rule(denials::LOG_GROUP, Direction::Ingress)]);
    let has_log = log.is_ok() && missing.is_empty();
    let missing = (!missing.is_empty()).then_some(NftError::MissingModules(missing));
    report.set_failure("rules that log denied packets", missing);

    let node = &state.settings.node_name;
    let enforcer = Enforcer {
        view: ClusterView::watch(api, node),
        options: plan::Options {
            families: state.settings.families,
            log_group: has_log.then_some(denials::LOG_GROUP),
            passes_tunnels: state.settings.mesh_enforces_network_policy,
        },
        state: Arc::clone(state),
        installed: None,
        applied,
        namespaces_file,
    };
    report.set_errors("log of denied packets", log.err());
    ops::task::spawn("network policy", enforcer.run());
    Some(PolicyGate(gate))
}

struct Enforcer {
    state: Arc<State>,
    view: ClusterView,
    options: plan::Options,
    /// `None` while the kernel's table is not known.
    installed: Option<Arc<Plan>>,
    applied: watch::Sender<Applied>,
    namespaces_file: PathBuf,
}

impl Enforcer {
    async fn run(mut self) {
        let mut allocations = self.state.subscribe();
        let period = self.state.settings.datapath.resync_interval;
        let mut resync = tokio::time::interval_at(Instant::now() + period, period);
        let report = self.state.problems.datapath.clone();
        loop {
            let is_idle = self.applied.borrow().is_idle;
            tokio::select! {
                () = self.view.changed() => {}
                _ = allocations.changed(), if !is_idle => {}
                _ = resync.tick() => {
                    if !self.view.is_listed() {
                        report.set_failure("network policy", Some("NetworkPolicies, Pods or Namespaces cannot be listed"));
                    }
                    if self.is_intact().await {
                        continue;
                    }
                    self.installed = None;
                }
            }

            // The change may be the first policy, whose pods must wait also if the update fails.
            self.applied.send_modify(|applied| applied.is_idle = false);
            if self.view.is_listed() {
                let started = Instant::now();
                report.set_failure("network policy", self.update().await.err());
                // Many changes then share one update, and updates take at most half of a core.
                sleep(started.elapsed()).await;
            }
        }
    }

    async fn is_intact(&self) -> bool {
        let Some(plan) = self.installed.clone() else {
            return false;
        };
        plan.isolated.is_empty()
            || blocking(move || plan.table.is_installed(POLICY_TABLE))
                .await
                .unwrap_or(false)
    }

    async fn update(&mut self) -> anyhow::Result<()> {
        let mut allocations = self
            .state
            .read(|allocator| Vec::from_iter(allocator.allocations().cloned()));
        let cluster = self.view.snapshot(&allocations);
        if cluster.isolates_a_local_pod() && self.view.watch_all_pods() {
            return Ok(());
        }
        let namespaces = BTreeSet::from_iter(cluster.policies.keys().cloned());
        allocations.retain(|allocation| {
            let member = cluster.pods.get(&allocation.ip);
            member.is_some_and(|member| {
                !member.pod.is_unknown || !namespaces.contains(&*member.pod.namespace)
            })
        });

        let installed = self.installed.take();
        let options = self.options;
        let plan = blocking(move || {
            let plan = plan::plan(&cluster, options, HostAddresses::if_needed()?);
            install(plan, installed.as_deref())
        })
        .await?;
        self.state.problems.datapath.set_errors(
            "network policy rules",
            self.view.problems().chain(&plan.problems),
        );
        self.state.policy_status.lock().isolated_addresses =
            BTreeSet::from_iter(plan.isolated.keys().map(|(ip, _)| ip)).len();
        self.state.policy_status.lock().untranslated = self.view.untranslated();
        self.installed = Some(Arc::clone(&plan));

        let previous = self.applied.send_replace(Applied {
            namespaces: Some(namespaces.clone()),
            allocations: Some(allocations),
            plan,
            is_idle: namespaces.is_empty(),
        });
        // A file that is cut short reads as unknown, which makes every ADD wait.
        if previous.namespaces.as_ref() != Some(&namespaces) {
            let path = &self.namespaces_file;
            std::fs::write(path, serde_json::to_vec(&namespaces)?)
                .with_context(|| format!("writing {}", path.display()))?;
        }
        Ok(())
    }
}

/// A node without an isolated pod has no table, so its packets pass no rule.
fn install(plan: Plan, installed: Option<&Plan>) -> Result<Arc<Plan>, NftError> {
    let table = installed
        .filter(|installed| !installed.isolated.is_empty())
        .map(|installed| &installed.table);
    if !plan.isolated.is_empty() {
        // Another program may have changed the table.
        plan.table
            .install(POLICY_TABLE, table)
            .or_else(|_| plan.table.install(POLICY_TABLE, None))?;
    } else if table.is_some() || installed.is_none() {
        nftables::apply_or_remove(POLICY_TABLE, None)?;
    }
    Ok(Arc::new(plan))
}

#[cfg(test)]
mod format_v3;
