// SPDX-License-Identifier: Apache-2.0
//! The findings of `ambient cluster check`: for each control plane, its own cluster and each of its links. Pure.

use admin_api::istiod::clusters::{ClusterStatus, GatewayProbe, Probe, SyncStatus};

use super::paths::{self, NodePaths};
use super::policies::{self, Policies};
use super::{DISABLED, list, trust};
use crate::commands::check::{Finding, Level};

const ADD_GATEWAY: &str = "create a Gateway of class istio-east-west with that network's label there, and check that its Service has a load balancer address";

/// What one control plane reports.
pub(super) struct Report {
    /// `/debug/clusterz`: its own cluster, then the remote ones.
    pub(super) clusters: Vec<ClusterStatus>,
    /// `/debug/cluster_probe`.
    pub(super) probe: Probe,
    /// What its ztunnels reach. `None` if the control plane was given by its address.
    pub(super) paths: Option<NodePaths>,
    /// The policies and routes of its shared services. `None` in the same case.
    pub(super) policies: Option<Result<Policies, String>>,
}

impl Report {
    fn own(&self) -> &ClusterStatus {
        &self.clusters[0]
    }

    pub(super) fn name(&self) -> &str {
        &self.own().id
    }

    fn links(&self) -> &[ClusterStatus] {
        &self.clusters[1..]
    }

    fn is_enabled(&self) -> bool {
        self.own().multi_cluster == Some(true)
    }

    /// The UID of the cluster that a link reads, if the probe could read it.
    fn uid_of(&self, link: &ClusterStatus) -> Option<&str> {
        self.probe.remotes.get(&link.id)?.uid.as_deref()
    }

    /// Whether a link of this control plane reads the cluster of `other`: by UID if both are known, else by name.
    fn leads_to(&self, link: &ClusterStatus, other: &Self) -> bool {
        match (self.uid_of(link), other.probe.uid.as_deref()) {
            (Some(linked), Some(uid)) => linked == uid,
            _ => link.id == other.name(),
        }
    }
}

fn is_refused(link: &ClusterStatus) -> bool {
    link.sync_status == SyncStatus::Refused
}

/// Checks each control plane, and compares it with the others.
pub(super) fn check(reports: &[Report]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, report) in reports.iter().enumerate() {
        let others = reports
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index);
        let others: Vec<&Report> = others.map(|(_, other)| other).collect();
        let mut add = |category: String, results: Vec<(Level, String)>| {
            let finding = |(level, message)| Finding::new(&category, level, message);
            findings.extend(results.into_iter().map(finding));
        };
        add(
            format!("cluster {}", report.name()),
            check_cluster(report, &others),
        );
        for link in report.links() {
            let peer = others
                .iter()
                .copied()
                .find(|other| report.leads_to(link, other));
            add(
                format!("link from {} to {}", report.name(), link.id),
                check_link(report, link, peer),
            );
        }
    }
    findings
}

/// The state of each link, from `/debug/clusterz` alone.
pub(super) fn summary(clusters: &[ClusterStatus]) -> Vec<Finding> {
    let links = match clusters {
        [own, links @ ..] if own.multi_cluster == Some(true) => links,
        _ => &[],
    };
    let mut findings = Vec::new();
    let mut add = |level, message| findings.push(Finding::new("remote clusters", level, message));
    for link in links {
        for (level, message) in check_state(link) {
            add(level, format!("{}: {message}", link.id));
        }
    }
    if !links.is_empty() {
        add(
            Level::Ok,
            "`ambient cluster check` also checks their roots and gateways".to_owned(),
        );
    }
    findings
}

fn check_cluster(report: &Report, others: &[&Report]) -> Vec<(Level, String)> {
    if !report.is_enabled() {
        return vec![(Level::Failure, DISABLED.to_owned())];
    }
    let (name, network) = (report.name(), network(report.own()));
    let mut results = vec![(Level::Ok, format!("multi-cluster is on, in {network}"))];
    for other in others {
        let is_linked = |from: &Report, to| from.links().iter().any(|link| from.leads_to(link, to));
        let other_name = other.name();
        if other_name == name {
            results.push((
                Level::Failure,
                format!("two of the checked control planes have the name {name}: give each cluster its own CLUSTER_ID"),
            ));
        } else if !is_linked(report, other) {
            let fix = format!(
                "run `ambient cluster link` in {name}, with the --remote-context of {other_name}"
            );
            results.push(match is_linked(other, report) {
                true => (Level::Warning, format!("linked in one direction only, so {name} cannot call the services of {other_name}: {fix}")),
                false => (Level::Failure, format!("not linked to {other_name}: {fix}")),
            });
        }
    }
    if others.is_empty() && report.links().is_empty() {
        results.push((
            Level::Warning,
            "no remote cluster is linked: run `ambient cluster link`".to_owned(),
        ));
    }
    results.extend(problems(report.own()));
    results
}

fn network(cluster: &ClusterStatus) -> String {
    match &*cluster.network {
        "" => "the default network".to_owned(),
        network => format!("network {network}"),
    }
}

/// What the control plane found in a cluster's objects, such as addresses that collide.
fn problems(cluster: &ClusterStatus) -> impl Iterator<Item = (Level, String)> {
    let problems = cluster.problems.iter();
    problems.map(|problem| (Level::Failure, problem.clone()))
}

fn check_link(
    report: &Report,
    link: &ClusterStatus,
    peer: Option<&Report>,
) -> Vec<(Level, String)> {
    let mut results = check_state(link);
    if is_refused(link) {
        return results;
    }
    let (local, remote) = (report.name(), &*link.id);
    let twin = report.links().iter().find(|other| {
        other.id != remote
            && report.uid_of(link).is_some()
            && report.uid_of(other) == report.uid_of(link)
    });
    if let Some(twin) = twin {
        results.push((
            Level::Failure,
            format!(
                "{} is the same cluster under another name: unlink one of them",
                twin.id
            ),
        ));
    }
    match peer {
        Some(peer) => {
            results.extend(compare(report, link, peer));
            results.extend(policies::compare(report, peer));
            results.push(trust::of_control_planes(
                (local, &report.probe),
                (remote, &peer.probe),
            ));
            // Otherwise the reverse link reports it.
            if !peer
                .links()
                .iter()
                .any(|link| !is_refused(link) && peer.leads_to(link, report))
            {
                results.push(trust::of_control_planes(
                    (remote, &peer.probe),
                    (local, &report.probe),
                ));
            }
        }
        None => {
            results.push(trust::of_config_map((local, &report.probe), remote));
            results.push((
                Level::Warning,
                format!("the name, trust domain and reverse link of {remote} are not checked: add its --remote-context"),
            ));
        }
    }
    // Until the first sync, the network and the gateways are unknown.
    if matches!(
        link.sync_status,
        SyncStatus::Synced | SyncStatus::Disconnected
    ) {
        results.extend(check_network(report, link));
        results.extend(paths::check(report.paths.as_ref(), remote));
    }
    results
}

/// Whether the Secret is valid and the remote API server is being read.
fn check_state(link: &ClusterStatus) -> Vec<(Level, String)> {
    let secret = &link.secret_name;
    let server = &link.server;
    let mut results = Vec::new();
    if let Some(reason) = &link.refused {
        let prefix = format!("Secret {secret}: ");
        let reason = reason.strip_prefix(&prefix).unwrap_or(reason);
        let effect = match is_refused(link) {
            true => "",
            false => "; its last valid form is in use until the control plane restarts",
        };
        let message = format!(
            "Secret {secret} is refused: {reason}{effect}: delete it, or replace it with `ambient cluster link`"
        );
        results.push((Level::Failure, message));
    }
    if is_refused(link) {
        return results;
    }
    let state = &link.sync_status;
    let message = match &link.last_error {
        Some(error) if error.contains("401 Unauthorized") => format!(
            "{server} rejects the credentials, which have expired or were revoked ({error}): run `ambient cluster link --rotate`"
        ),
        Some(error) if error.contains("403 Forbidden") => {
            format!(
                "the credentials lack a right ({error}): run `ambient cluster link` to grant it"
            )
        }
        Some(error) => format!(
            "{server} cannot be read ({error}): check that the control plane's pods reach it, or link again with --server"
        ),
        None if *state == SyncStatus::Synced => {
            let ClusterStatus {
                services,
                endpoints,
                ..
            } = link;
            results.push((
                Level::Ok,
                format!("synced with {server}: {services} services, {endpoints} endpoints"),
            ));
            return results;
        }
        None => format!(
            "not synced with {server} ({state}): repeat the check, and read the control plane's log if this lasts"
        ),
    };
    results.push((Level::Failure, message));
    results
}

/// Compares a link with what the remote control plane reports about itself.
fn compare(report: &Report, link: &ClusterStatus, peer: &Report) -> Vec<(Level, String)> {
    let (local, remote, own_name) = (report.name(), &*link.id, peer.name());
    let mut results = Vec::new();
    if own_name != remote {
        results.push((
            Level::Failure,
            format!("{remote} has the CLUSTER_ID {own_name}: run `ambient cluster unlink {remote}`, and link it with --name {own_name}"),
        ));
    }
    let [ours, theirs] =
        [report, peer].map(|report| report.own().trust_domain.as_deref().unwrap_or_default());
    let fix = format!("set multiCluster.trustDomains.{remote}={theirs} in {local}");
    results.push(match link.trust_domain.as_deref() {
        None if ours == theirs => (Level::Ok, format!("both have the trust domain {ours}")),
        Some(expected @ "cluster.local") if expected == theirs && ours != theirs => (
            Level::Warning,
            format!("{local} accepts the trust domain {theirs} of {remote}, but at its waypoints and gateways a principal in {theirs} also matches that account in {ours}, as in Istio"),
        ),
        Some(expected) if expected == theirs => (
            Level::Ok,
            format!("{local} accepts the trust domain {theirs} of {remote}"),
        ),
        None => (
            Level::Failure,
            format!("{local} has the trust domain {ours}, but {remote} has {theirs}: {fix}"),
        ),
        Some(expected) => (
            Level::Failure,
            format!(
                "{local} expects the trust domain {expected}, but {remote} has {theirs}: {fix}"
            ),
        ),
    });
    results
}

/// Whether the remote endpoints can be reached.
fn check_network(report: &Report, link: &ClusterStatus) -> Vec<(Level, String)> {
    let network = network(link);
    if network == self::network(report.own()) {
        let flat = (
            Level::Ok,
            format!("both are in {network}, so pods connect without a gateway"),
        );
        return [flat].into_iter().chain(problems(link)).collect();
    }
    if link.gateways.is_empty() {
        // The control plane's problems repeat this, without the fix.
        let message = format!("{network} has no east-west gateway with an address: {ADD_GATEWAY}");
        return vec![(Level::Failure, message)];
    }
    let probed = report
        .probe
        .remotes
        .get(&link.id)
        .into_iter()
        .flat_map(|remote| &remote.gateways);
    let result = |gateway: &GatewayProbe| {
        let address = list::address(&gateway.address, gateway.port);
        match &gateway.error {
            None => (
                Level::Ok,
                format!("gateway {address} accepts connections from the control plane"),
            ),
            Some(error) => (
                Level::Failure,
                format!(
                    "gateway {address} is not reachable from the control plane ({error}): check its pods, its load balancer and the firewalls between the networks"
                ),
            ),
        }
    };
    probed.map(result).chain(problems(link)).collect()
}
