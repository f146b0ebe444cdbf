// SPDX-License-Identifier: Apache-2.0
//! Keeps the node's side of each running pod in place: its route, its host ports and its source check. Releases the
//! addresses of sandboxes that have ended without a DEL.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use ipam_core::node::Allocation;
use ipam_core::resource::{Metadata, Namespace, Pod};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::warn;

use super::host;
use super::recovery::{self, PodAddresses};
use super::service::{Service, key_of};
use super::state::State;
use crate::api::{self, Api, Key, NAMESPACES, Store, WatchSpec};
use crate::datapath::{Records, blocking, netlink, source_check, veth};
use crate::rest::AttachmentKey;

/// On a pod: it may send from any address, if its namespace has [`DELEGATE_ANNOTATION`].
const DISABLE_ANNOTATION: &str = "config.cilium.io/disable-source-ip-verification";
const DELEGATE_ANNOTATION: &str = "config.cilium.io/delegate-source-ip-verification";

/// Makes a first pass, and continues in a task.
pub(super) async fn start(api: Option<Api>, state: Arc<State>, service: Arc<Service>) {
    // Without `fib`, the rules list the routes to pods and the node's addresses.
    let routes = nftables::fib::is_missing()
        .then(netlink::watch_routes)
        .transpose();
    state
        .problems
        .datapath
        .set_errors("route changes", routes.as_ref().err());

    let mut upkeep = PodUpkeep {
        pods: api
            .as_ref()
            .map(|api| recovery::watch_pods(api, &state.settings.node_name)),
        namespaces: None,
        exempt: None,
        unseen: BTreeMap::new(),
        records: Records::beside(&state.settings.socket),
        api,
        state,
        service,
    };
    upkeep.update_exemptions();
    Box::pin(upkeep.repair()).await;
    ops::task::spawn("pod upkeep", upkeep.run(routes.ok().flatten()));
}

struct PodUpkeep {
    api: Option<Api>,
    state: Arc<State>,
    service: Arc<Service>,
    records: Records,
    pods: Option<Store<Pod>>,
    /// Watched from the first time that a pod asks for an exemption.
    namespaces: Option<Store<Namespace>>,
    /// The host interfaces without a source check; `None` until the pods are known.
    exempt: Option<BTreeSet<String>>,
    /// Since when nothing has shown the addresses of an attachment.
    unseen: BTreeMap<AttachmentKey, Instant>,
}

impl PodUpkeep {
    async fn run(mut self, mut routes: Option<watch::Receiver<()>>) {
        let mut changes = self.state.subscribe();
        let period = self.state.settings.datapath.resync_interval;
        let mut resync = tokio::time::interval_at(Instant::now() + period, period);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = changes.changed(), if self.namespaces.is_some() => {}
                () = api::changed(&mut self.pods) => {}
                () = api::changed(&mut self.namespaces) => {}
                Some(Ok(())) = OptionFuture::from(routes.as_mut().map(watch::Receiver::changed)) => self.sync_rules().await,
                _ = resync.tick() => Box::pin(self.repair()).await,
            }
            if self.update_exemptions() {
                self.sync_source_check().await;
            }
        }
    }

    async fn repair(&mut self) {
        let report = self.state.problems.datapath.clone();
        self.sync_rules().await;
        report.set_errors("pod routes", self.restore_routes().await.err());
        report.set_errors("ended pods", self.release_orphans().await.err());
    }

    async fn sync_rules(&self) {
        self.sync_source_check().await;
        let records = self.records.clone();
        let synced = blocking(move || records.sync_host_ports()).await;
        self.state
            .problems
            .datapath
            .set_failure("host ports", synced.err());
    }

    /// Returns whether they have changed.
    fn update_exemptions(&mut self) -> bool {
        if !self.state.settings.datapath.checks_sources()
            || self.pods.as_ref().is_some_and(|pods| !pods.is_listed())
        {
            return false;
        }

        let mut exempt = BTreeSet::new();
        let mut refusals = Vec::new();
        for (key, pod) in self.pods.iter().flat_map(Store::objects) {
            let Some(api) = self
                .api
                .as_ref()
                .filter(|_| is_true(&pod.metadata, DISABLE_ANNOTATION))
            else {
                continue;
            };
            let namespaces = self
                .namespaces
                .get_or_insert_with(|| api.watch(WatchSpec::metadata(&NAMESPACES)));
            if !namespaces.is_listed() {
                return false;
            }
            if !namespaces
                .get(&Key::cluster(&key.namespace))
                .is_some_and(|namespace| is_true(&namespace.metadata, DELEGATE_ANNOTATION))
            {
                refusals.push(format!("pod {key} has {DISABLE_ANNOTATION}, but its namespace lacks {DELEGATE_ANNOTATION}=true"));
                continue;
            }

            let owner = key.to_string();
            let is_its = |allocation: &&Allocation| {
                allocation.owner == owner && ["", &pod.metadata.uid].contains(&&*allocation.pod_uid)
            };
            self.state.read(|allocator| {
                exempt.extend(
                    allocator
                        .allocations()
                        .filter(is_its)
                        .filter_map(key_of)
                        .map(|key| veth::host_name(&key)),
                )
            });
        }

        self.state
            .problems
            .datapath
            .set_errors("source check exemptions", refusals);
        let previous = self.exempt.replace(exempt);
        previous != self.exempt
    }

    async fn sync_source_check(&self) {
        let applied = self.apply_source_check().await;
        self.state
            .problems
            .datapath
            .set_failure("source check", applied.err());
    }

    async fn apply_source_check(&self) -> io::Result<()> {
        let is_on = self.state.settings.datapath.checks_sources();
        let exempt = self.exempt.clone();
        let routes = source_check::routes_if_needed().await?;
        blocking(move || {
            // The previous agent's exemptions last until the pods are known.
            if is_on && exempt.is_none() && !nftables::existing(&[source_check::TABLE])?.is_empty()
            {
                return Ok(());
            }
            let table = source_check::plan(&exempt.unwrap_or_default(), routes.as_ref());
            nftables::apply_or_remove(source_check::TABLE, is_on.then_some(table))
        })
        .await
    }

    /// The allocations whose ADD has finished.
    fn attached(&self) -> Vec<(AttachmentKey, Allocation)> {
        self.state.read(|allocator| {
            let confirmed = allocator
                .allocations()
                .filter(|allocation| allocation.expiry.is_none());
            confirmed
                .filter_map(|allocation| Some((key_of(allocation)?, allocation.clone())))
                .collect()
        })
    }

    async fn restore_routes(&self) -> anyhow::Result<()> {
        let attached = self.attached();
        let handle = netlink::connect()?;
        let routes = netlink::main_routes(&handle).await?;
        let routed = BTreeSet::from_iter(routes.iter().filter_map(host::on_link_host));

        let mut result = Ok(());
        for (key, allocation) in attached {
            let Allocation { ip, owner, .. } = &allocation;
            // A DEL and another ADD may have come in between.
            let is_current = || {
                self.state
                    .read(|allocator| allocator.get(*ip) == Some(&allocation))
            };
            if !routed.contains(ip) && veth::host_index(&key)?.is_some() && is_current() {
                warn!(%ip, owner, "restoring the deleted route to a pod");
                result = result.and(veth::restore_route(&handle, &key, *ip).await);
            }
        }
        Ok(result?)
    }

    async fn release_orphans(&mut self) -> anyhow::Result<()> {
        let records = self.records.clone();
        let mut orphans = blocking(move || records.orphans()).await?;
        orphans.extend(self.long_unseen().await?);
        for key in orphans {
            self.service.release_orphan(key).await?;
        }
        Ok(())
    }

    /// Finds orphans that have no record, because another plugin has created their interface.
    /// The agent may be unable to see such an interface, so the Pod must be gone too.
    async fn long_unseen(&mut self) -> anyhow::Result<Vec<AttachmentKey>> {
        let Some(pods) = self.pods.as_ref().filter(|pods| pods.is_listed()) else {
            return Ok(Vec::new());
        };
        let has_no_pod = |allocation: &Allocation| {
            let Some((namespace, name)) = allocation.owner.split_once('/') else {
                return false;
            };
            pods.get(&Key::new(namespace, name))
                .is_none_or(|pod| !["", &pod.metadata.uid].contains(&&*allocation.pod_uid))
        };
        let mut candidates = self.attached();
        candidates.retain(|(_, allocation)| has_no_pod(allocation));
        if !candidates.is_empty() {
            let found = PodAddresses::read(&self.state.settings.netns_dir, Some(pods)).await?;
            let seen = BTreeSet::from_iter(
                candidates
                    .iter()
                    .filter(|(_, allocation)| found.contains(allocation.ip))
                    .map(|(key, _)| key.clone()),
            );
            candidates.retain(|(key, _)| !seen.contains(key));
        }

        let since = |(key, _): (AttachmentKey, Allocation)| {
            let since = self.unseen.get(&key).copied().unwrap_or_else(Instant::now);
            (key, since)
        };
        self.unseen = candidates.into_iter().map(since).collect();
        let due = self
            .unseen
            .iter()
            .filter(|(_, since)| since.elapsed() >= self.state.settings.expiration);
        Ok(due.map(|(key, _)| key.clone()).collect())
    }
}

/// Accepts the spellings of Go's `strconv.ParseBool`, as Cilium does.
fn is_true(metadata: &Metadata, annotation: &str) -> bool {
    metadata
        .annotation(annotation)
        .is_some_and(|value| ["1", "t", "true"].contains(&&*value.trim().to_lowercase()))
}
