// SPDX-License-Identifier: Apache-2.0
//! Global ServiceEntries: those with a `workloadSelector` and the label `istio.io/global=true`.
//!
//! Such an entry is shared as a Service is, under a name with a prefix that no Service can have. The local entry defines it. A
//! cluster contributes if it has a global entry of the same name with all of its hosts, because its gateway must know them.

use kinds::Kind;
use proto::workload::IpFamilies;

use super::exports::ExportedService;
use super::shared::{Form, Merged};
use crate::index::state::State;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::service::{Membership, Service};
use crate::object::NamespacedName;
use crate::wellknown;

const PREFIX: &str = "ServiceEntry/";

/// The name under which an entry is shared.
pub(crate) fn shared_name(entry: &NamespacedName) -> NamespacedName {
    NamespacedName::new(entry.namespace.clone(), format!("{PREFIX}{}", entry.name))
}

/// The entry that a shared name stands for. `None` for a Service.
pub(super) fn entry_of(shared: &NamespacedName) -> Option<NamespacedName> {
    let name = shared.name.strip_prefix(PREFIX)?;
    Some(NamespacedName::new(shared.namespace.clone(), name))
}

/// The kind and name of the object behind a shared name.
pub(super) fn origin(shared: &NamespacedName) -> (Kind, NamespacedName) {
    match entry_of(shared) {
        Some(entry) => (Kind::ServiceEntry, entry),
        None => (Kind::Service, shared.clone()),
    }
}

pub(super) fn is_labelled(entry: &ServiceEntry) -> bool {
    entry
        .labels
        .get(wellknown::GLOBAL)
        .is_some_and(|value| value == "true")
}

pub(crate) fn is_global(entry: &ServiceEntry) -> bool {
    is_labelled(entry) && !entry.selector.is_empty()
}

/// A host of the local entry that another cluster's lacks.
pub(super) fn missing_host<'e>(
    entry: &'e ServiceEntry,
    remote: &ExportedService,
) -> Option<&'e str> {
    let missing = entry
        .hosts
        .iter()
        .find(|host| !remote.hosts.contains(*host));
    missing.map(|host| &**host)
}

/// The members of an entry of this cluster. `None` unless it is global.
pub(super) fn members(state: &State, name: &NamespacedName) -> Option<Merged> {
    let entry = state
        .workloads
        .entries
        .get(name)
        .filter(|entry| is_global(entry) && state.is_multi_cluster())?;
    let (member, clusters) = (shared_name(name), &state.remote.clusters);
    let contributing = clusters.ids().filter(|id| {
        let remote = clusters.service(id, &member);
        remote.is_some_and(|remote| missing_host(entry, remote).is_none())
    });
    Some(Merged {
        form: Form::Global,
        is_local: true,
        clusters: contributing.cloned().collect(),
        member,
    })
}

/// What sharing needs of an entry. Its addresses have a meaning only in its own cluster.
pub(crate) fn as_service(entry: &ServiceEntry) -> Service {
    Service {
        created: entry.created,
        selector: entry.selector.clone(),
        vips: Vec::new(),
        balancer_addresses: Vec::new(),
        tunnelled_addresses: Vec::new(),
        is_headless: false,
        ports: entry.ports.clone(),
        udp_ports: Vec::new(),
        ip_families: IpFamilies::Automatic,
        distribution: entry.distribution,
        distribution_explicit: entry.distribution_explicit,
        membership: Membership::Ready,
        client_ip_affinity: false,
        waypoint: entry.waypoint.clone(),
        ingress: entry.ingress,
        bypass: None,
        linkerd: Default::default(),
        app_protocols: Default::default(),
    }
}
