// SPDX-License-Identifier: Apache-2.0
//! The findings of shared services, and the summary of each cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;

use super::addresses::{Collision, collision, is_vip_taken};
use super::clusters::{Cluster, find_cluster};
use super::derive::{Member, remote_members};
use super::entries;
use super::exporter::local_topology;
use super::exports::Endpoint;
use super::gateways::gateways_to;
use super::object::RemoteObject;
use super::shared::{Form, is_dns_label, local_sharing, owner_of, shared_names, sharings};
use super::waypoints::OwnWaypoint;
use crate::finding::Code;
use crate::index::findings::Findings;
use crate::index::mesh_config::discovers;
use crate::index::state::State;
use crate::index::workloads::binding::bind_service;
use crate::input::gateway_api::network_gateway::NetworkGateway;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::service::Service;
use crate::object::{NamespacedName, Problem};
use crate::wellknown;

/// How many omitted endpoints a summary lists.
const MAX_OMISSIONS: usize = 10;

/// What a cluster shares.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub network: String,
    /// The addresses of the east-west gateways that lead to it.
    pub gateways: Vec<GatewaySummary>,
    /// The number of its shared Services.
    pub services: usize,
    /// The number of their endpoints.
    pub endpoints: usize,
    /// Why its endpoints, or some of them, cannot be reached.
    pub problems: Vec<String>,
}

/// One address of an east-west gateway.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct GatewaySummary {
    pub network: String,
    /// An IP address or a host name.
    pub address: String,
    pub port: u16,
}

fn summarize<'a>(gateways: impl Iterator<Item = &'a NetworkGateway>) -> Vec<GatewaySummary> {
    let addresses = gateways.flat_map(|gateway| {
        gateway.addresses.iter().map(|address| GatewaySummary {
            network: gateway.network.clone(),
            address: address.to_string(),
            port: gateway.port,
        })
    });
    addresses.collect()
}

fn label_field(key: &str) -> String {
    format!("metadata.labels[{key}]")
}

/// What this cluster shares.
pub(crate) fn local_summary(state: &State) -> Summary {
    let is_shared = |name: &&NamespacedName| local_sharing(state, name).is_shared();
    let shared: Vec<_> = state
        .remote
        .shared
        .local_labels()
        .keys()
        .filter(is_shared)
        .collect();

    let workloads = &state.workloads;
    let mut endpoints = BTreeSet::new();
    let mut addresses = 0;
    let services = shared
        .iter()
        .filter_map(|name| Some((*name, &workloads.services.get(name)?.selector)));
    let global_entries = workloads
        .entries
        .objects()
        .iter()
        .filter(|(_, entry)| entries::is_global(entry));
    let selectors =
        Vec::from_iter(services.chain(global_entries.map(|(name, entry)| (name, &entry.selector))));
    for (name, selector) in &selectors {
        let pods = workloads.pods.labels().selected(&name.namespace, selector);
        endpoints.extend(pods.map(|(pod, _)| (Kind::Pod, &name.namespace, &*pod.name)));
        let entries = workloads
            .workload_entries
            .selected(&name.namespace, selector);
        endpoints
            .extend(entries.map(|(entry, _)| (Kind::WorkloadEntry, &name.namespace, &*entry.name)));
    }
    for name in &shared {
        for (_, slice) in workloads.slices.of_service(name) {
            endpoints.extend(
                slice
                    .pods
                    .iter()
                    .map(|pod| (Kind::Pod, &name.namespace, pod.name.as_str())),
            );
            addresses += slice.endpoints.len();
        }
    }

    let topology = local_topology(state);
    Summary {
        gateways: summarize(topology.gateways.values()),
        network: topology.network,
        services: selectors.len(),
        endpoints: endpoints.len() + addresses,
        problems: Vec::new(),
    }
}

/// What a remote cluster shares. `None` before its first update.
pub(crate) fn remote_summary(state: &State, id: &str) -> Option<Summary> {
    let cluster = find_cluster(state, id)?;
    let clusters = &state.remote.clusters;
    let own_endpoints = clusters
        .endpoints()
        .iter()
        .filter(|(object, _)| *object.cluster == *id);
    let mut problems = Vec::from_iter(missing_cluster_gateway(state, cluster));
    let objects = own_endpoints.clone().filter(|_| cluster.is_flat);
    let mut omissions = objects.flat_map(|(object, endpoints)| {
        let endpoints = endpoints.iter();
        endpoints.filter_map(move |endpoint| omission(state, object, endpoint))
    });

    problems.extend(omissions.by_ref().take(MAX_OMISSIONS));
    if let more @ 1.. = omissions.count() {
        problems.push(format!(
            "{more} more endpoints are left out for this reason"
        ));
    }
    let gateways = gateways_to(state, cluster).into_iter();
    Some(Summary {
        network: cluster.topology.network.clone(),
        gateways: summarize(gateways.map(|(_, gateway)| gateway)),
        services: clusters
            .services()
            .keys()
            .filter(|object| *object.cluster == *id)
            .count(),
        endpoints: own_endpoints.map(|(_, endpoints)| endpoints.len()).sum(),
        problems,
    })
}

fn missing_cluster_gateway(state: &State, cluster: Cluster<'_>) -> Option<String> {
    let id = cluster.id;
    (!cluster.is_flat && gateways_to(state, cluster).is_empty()).then(|| {
        format!(
            "cluster {id} is on network {:?}, not {:?}, and has no Gateway of class {} with an address and that network's label: its endpoints cannot be reached",
            cluster.topology.network,
            state.network(),
            wellknown::EAST_WEST_CLASS,
        )
    })
}

/// Adds the findings of shared services, on the name that clients use.
pub(crate) fn check_shared_services(state: &State, findings: &mut Findings) {
    let mut report = |name: &NamespacedName, problem| {
        let (kind, name) = entries::origin(name);
        let problems = findings.entry(name.key(kind)).or_default();
        let finding = Code::ClusterMismatch.of(problem);
        if !problems.contains(&finding) {
            problems.push(finding);
        }
    };
    for name in state.remote.shared.local_labels().keys() {
        check_local(state, name, &mut |problem| report(name, problem));
    }

    let remote = state
        .remote
        .clusters
        .services()
        .keys()
        .map(|object| &object.name);
    let members: BTreeSet<_> = remote
        .chain(state.remote.shared.local_labels().keys())
        .collect();
    for member in members {
        for (cluster, sharing) in sharings(state, member) {
            for (form, name) in shared_names(member, cluster, sharing) {
                if let Some(problem) = unpublished(state, &name, form, cluster, member) {
                    report(&name, problem);
                }
            }
        }
    }

    for name in state.remote.shared.merged().keys() {
        let Some(service) = state.workloads.services.get(name) else {
            continue;
        };
        for member in remote_members(state, name) {
            check_member(state, name, service, member, &mut |problem| {
                report(name, problem)
            });
        }
    }

    for (name, entry) in state.workloads.entries.objects().iter() {
        let name = entries::shared_name(name);
        check_entry(state, &name, entry, &mut |problem| report(&name, problem));
    }
}

/// `name` is the entry's shared name.
fn check_entry(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    report: &mut impl FnMut(Problem),
) {
    let label = || label_field(wellknown::GLOBAL);
    if entries::is_labelled(entry) && entry.selector.is_empty() {
        report(Problem::new(
            label(),
            "has no effect without a workloadSelector: an entry's own endpoints are not shared",
        ));
    }

    let clusters = &state.remote.clusters;
    for cluster in clusters.ids().filter_map(|id| find_cluster(state, id)) {
        if cluster.topology.entries_unreadable && entries::is_global(entry) {
            let reason = format!(
                "the ServiceEntries of cluster {} cannot be read: give its reader the rights of this release, as `ambient cluster link` does",
                cluster.id
            );
            report(Problem::new(label(), reason));
        }
    }

    for (id, remote) in clusters
        .ids()
        .filter_map(|id| Some((id, clusters.service(id, name)?)))
    {
        if !entries::is_global(entry) {
            let reason = format!(
                "the ServiceEntry is global in cluster {id}, but not here: it gets no endpoints from there"
            );
            report(Problem::new(label(), reason));
        } else if let Some(host) = entries::missing_host(entry, remote) {
            let reason = format!(
                "the ServiceEntry of cluster {id} lacks the host {host}: this one gets no endpoints from there"
            );
            report(Problem::new("spec.hosts", reason));
        }
    }

    for member in remote_members(state, name) {
        check_member(state, name, &entries::as_service(entry), member, report);
    }
}

fn check_local(state: &State, name: &NamespacedName, report: &mut impl FnMut(Problem)) {
    let Some((labels, service)) = state
        .remote
        .shared
        .local_labels()
        .get(name)
        .zip(state.workloads.services.get(name))
    else {
        return;
    };
    let sharing = local_sharing(state, name);

    for (key, is_effective, reason) in [
        (
            wellknown::EXPORTED,
            sharing.exported,
            "is not true or remote-discovery",
        ),
        (wellknown::FEDERATED, sharing.federated, "is not member"),
        (
            wellknown::GLOBAL,
            sharing.global,
            "matches no GLOBAL entry of serviceScopeConfigs",
        ),
    ] {
        if let Some(value) = labels.get(key).filter(|v| !is_effective && *v != "false") {
            let reason = format!("{value:?} {reason}: the label has no effect");
            report(Problem::new(label_field(key), reason));
        }
    }

    if let Some(waypoint) = shared_waypoint(state, name, service).filter(|_| !sharing.global) {
        report(Problem::new(
            label_field(wellknown::USE_WAYPOINT),
            format!(
                "the Service of waypoint {waypoint} is global, but this one is not: connections that go to another cluster's waypoint fail"
            ),
        ));
    }
}

/// A service's waypoint, if clients may pick an instance of it in another cluster.
fn shared_waypoint(
    state: &State,
    name: &NamespacedName,
    service: &Service,
) -> Option<NamespacedName> {
    let binding = bind_service(state, &service.waypoint, name, Visibility::Public);
    let mut gateways = binding.gateways();
    gateways
        .find(|gateway| state.remote.shared.has_remote_members(gateway))
        .cloned()
}

/// Why a cluster's Service is not a member of the service `name`.
fn unpublished(
    state: &State,
    name: &NamespacedName,
    form: Form,
    cluster: &str,
    member: &NamespacedName,
) -> Option<Problem> {
    let merged = state.remote.shared.merged().get(name);
    if merged.is_some_and(|merged| merged.form == form && merged.member == *member)
        || !discovers(state, &name.namespace)
    {
        return None;
    }

    let cause = match (owner_of(state, name), merged) {
        (Some((Kind::Service, _)), _) if form == Form::Global => {
            let reason = format!(
                "the Service is global in cluster {cluster}, but not here: it gets no endpoints from there"
            );
            return Some(Problem::new(label_field(wellknown::GLOBAL), reason));
        }
        (Some((kind, owner)), _) => format!("{kind} {owner} has this name"),
        (None, Some(merged)) => format!("the shared Service {} has this name", merged.member),
        (None, None) if is_dns_label(&name.name) => return None,
        (None, None) => "it is not a DNS label of at most 63 characters".to_owned(),
    };
    let reason = format!(
        "Service {member} of cluster {cluster} is not available as {}: {cause}",
        name.name
    );
    Some(Problem::new("metadata.name", reason))
}

fn check_member(
    state: &State,
    name: &NamespacedName,
    service: &Service,
    member: Member<'_>,
    report: &mut impl FnMut(Problem),
) {
    let id = member.cluster.id;
    let remote = &member.service.model;
    for port in &service.ports {
        if !remote.ports.iter().any(|other| other.port == port.port) {
            let reason = format!(
                "cluster {id} has no port {}: its endpoints do not serve it",
                port.port
            );
            report(Problem::new("spec.ports", reason));
        }
    }

    let own = OwnWaypoint::of(state, name, service);
    if let Some(other) = member
        .service
        .waypoints
        .iter()
        .find(|identity| !own.may_be_skipped_by(identity))
    {
        let reason = format!(
            "the waypoint of cluster {id} has another identity, so its requests must pass this cluster's too, where their client is {other}"
        );
        report(Problem::new(
            label_field(kinds::restriction::REQUIRE_WAYPOINT),
            reason,
        ));
    }

    if !member.cluster.is_flat {
        if let Some(reason) = missing_cluster_gateway(state, member.cluster) {
            report(Problem::new("endpoints", reason));
        }
        if let outside @ 1.. = member.endpoints().count() - member.behind_gateway().count() {
            let reason = format!(
                "the east-west gateway of cluster {id} does not forward to endpoints outside the mesh, and this service has {outside} there"
            );
            report(Problem::new("endpoints", reason));
        }
        return;
    }
    let endpoints = state.remote.clusters.endpoints_of(id, member.name);
    let omissions = endpoints.filter_map(|(object, endpoint)| omission(state, object, endpoint));

    for reason in omissions.take(MAX_OMISSIONS) {
        report(Problem::new("endpoints", reason));
    }

    if shared_waypoint(state, name, service).is_some() {
        for vip in remote
            .vips
            .iter()
            .filter(|vip| is_vip_taken(state, member.name, **vip))
        {
            let reason = format!(
                "{vip}, its address in cluster {id}, has another owner on this network: a global waypoint needs distinct Service ranges"
            );
            report(Problem::new("spec.clusterIPs", reason));
        }
    }
}

/// Why an endpoint on this cluster's network is left out.
fn omission(state: &State, object: &Arc<RemoteObject>, endpoint: &Endpoint) -> Option<String> {
    if endpoint.has_sidecar {
        return Some(format!(
            "{object} is left out: it has a Linkerd sidecar, which other clusters cannot reach with mutual TLS; move it to ambient mode"
        ));
    }
    let Collision { ip, owner, .. } =
        collision(state, object, endpoint.addresses()).filter(|collision| collision.is_assigned)?;
    Some(format!(
        "{object} is left out: its address {ip} belongs to {owner}, and clusters on one network need distinct ranges"
    ))
}
