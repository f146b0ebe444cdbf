// SPDX-License-Identifier: Apache-2.0
//! Resolves conflicts between objects that claim the same hostname.
//!
//! Within a namespace, a Service wins over any ServiceEntry, and an older entry over a newer one. Clients use their own
//! namespace's definition if there is one. Otherwise they use the canonical one: the Service, or else the oldest entry
//! that is visible to them. Only the namespaces that the operator trusts with it lead other namespaces' calls for an outside
//! host or address elsewhere, and their entries come first.

use kinds::ProblemKind;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::binding::names_waypoint;
use super::service_entry::merged_ports::host_ports;
use crate::index::state::State;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::service::ServicePort;
use crate::input::linkerd::egress;
use crate::input::route::{Host, ParentKey};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::service::Canonical;

/// The visibility of a namespace's ServiceEntries.
pub(crate) fn entry_visibility(state: &State, namespace: &str) -> Visibility {
    state
        .mesh_config()
        .visibility(&state.workloads.namespaces.labels(namespace))
}

/// The visibility of one host of a namespace's entries to a route or a provider that means this namespace. The name of an
/// ExternalName Service belongs to that Service's namespace, although it is no service that proxies know.
fn named_visibility(state: &State, namespace: &str, host: &str) -> Visibility {
    match entry_visibility(state, namespace) {
        Visibility::Public if foreign_alias(state, namespace, host).is_some() => {
            Visibility::Namespace
        }
        visibility => visibility,
    }
}

/// The visibility of one host of an entry to clients.
pub(crate) fn host_visibility(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    host: &str,
) -> Visibility {
    match named_visibility(state, &name.namespace, host) {
        Visibility::Public if is_withheld(state, name, entry, host) => Visibility::Namespace,
        visibility => visibility,
    }
}

/// The root namespace and those of `EGRESS_SERVICE_ENTRY_NAMESPACES`.
fn listed_namespaces(state: &State) -> impl Iterator<Item = &str> {
    let listed = &state.settings.startup.installation.egress.entry_namespaces;
    let operators = &state.settings.consent().operator_namespaces;
    operators.iter().chain(listed).map(String::as_str)
}

/// Whether the operator lets the entries of a namespace decide where other namespaces' calls to an outside host go.
pub(crate) fn may_redirect(state: &State, namespace: &str) -> bool {
    listed_namespaces(state).any(|listed| listed == namespace)
        || state
            .mesh_config()
            .publishes(&state.workloads.namespaces.labels(namespace))
}

/// Whether a declared workload's waypoint may not get other namespaces' calls, because the address could be an outside host's.
pub(super) fn has_private_waypoint(state: &State, workload: &proto::workload::Workload) -> bool {
    workload.waypoint.is_some() && !may_redirect(state, &workload.namespace)
}

/// Whether an entry would lead other namespaces' calls for an outside host or address elsewhere, and may not.
pub(crate) fn is_withheld(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    host: &str,
) -> bool {
    // No outside host has a name in the cluster's domain.
    let is_outside = !entry.vips.is_empty() || state.mesh().parse_hostname(host).is_none();
    is_outside
        && (entry.changes_destination() || names_waypoint(state, &entry.waypoint, &name.namespace))
        && !may_redirect(state, &name.namespace)
}

/// The name of the Service that a hostname, `name.namespace` or `name.namespace.svc` stands for. It need not exist.
pub(crate) fn abbreviated_service(state: &State, host: &str) -> Option<NamespacedName> {
    state.mesh().parse_hostname(host).or_else(|| {
        let (name, namespace) = host.strip_suffix(".svc").unwrap_or(host).split_once('.')?;
        (!namespace.contains('.')).then(|| NamespacedName::new(namespace, name))
    })
}

/// The ExternalName Service with this hostname, or with this short form of it, unless the namespace may redefine it for others.
pub(crate) fn foreign_alias(state: &State, namespace: &str, host: &str) -> Option<NamespacedName> {
    let name = abbreviated_service(state, host)?;
    let is_foreign =
        *name.namespace != *namespace && !state.settings.consent().is_operator(namespace);
    let hostname = state.mesh().hostname(&name.namespace, &name.name);
    (is_foreign && state.workloads.services.is_alias(&hostname)).then_some(name)
}

/// Whether clients of all namespaces see an entry.
pub(crate) fn is_public(state: &State, name: &NamespacedName, entry: &ServiceEntry) -> bool {
    entry.export_to.is_none()
        && entry_visibility(state, &name.namespace) == Visibility::Public
        && !(entry.hosts.iter()).all(|host| is_withheld(state, name, entry, host))
}

/// The existing Service with this hostname.
pub(crate) fn service_of_host(state: &State, host: &str) -> Option<NamespacedName> {
    let name = state.mesh().parse_hostname(host)?;
    state
        .workloads
        .services
        .objects()
        .contains_key(&name)
        .then_some(name)
}

/// The hostnames of a service.
pub(crate) fn hostnames_of(state: &State, key: &ParentKey) -> Vec<Host> {
    match key {
        ParentKey::Service(name) => vec![state.mesh().hostname(&name.namespace, &name.name).into()],
        ParentKey::ServiceEntry(name) => state
            .workloads
            .entries
            .get(name)
            .map_or_else(Vec::new, |entry| entry.hosts.clone()),
        ParentKey::EgressNetwork(name) => vec![egress::hostname(name).into()],
    }
}

/// The hosts that an entry owns, out of those that it claims.
pub(crate) fn owned_hosts<'e>(
    state: &State,
    name: &NamespacedName,
    entry: &'e ServiceEntry,
) -> Vec<&'e Host> {
    if entry_visibility(state, &name.namespace) == Visibility::None
        || entry.export_to.as_ref().is_some_and(BTreeSet::is_empty)
    {
        return Vec::new();
    }
    let is_owned = |host: &&Host| {
        service_of_host(state, host).is_none_or(|service| service.namespace != name.namespace)
            && state
                .workloads
                .entries
                .oldest_claimant(host, &name.namespace)
                == Some(name)
    };
    entry.hosts.iter().filter(is_owned).collect()
}

/// The entries that other namespaces may get for a host, the oldest first. Those of listed namespaces exclude all others, so that
/// a tenant cannot take their host by adding it to an older entry.
pub(crate) fn shared_claimants<'s>(
    state: &'s State,
    host: &str,
) -> impl Iterator<Item = (&'s NamespacedName, &'s ServiceEntry)> {
    let is_shared = move |(name, entry): &(&NamespacedName, &ServiceEntry)| {
        let mut exports = entry.export_to.iter().flatten();
        (entry.export_to.is_none() || exports.any(|namespace| **namespace != *name.namespace))
            && host_visibility(state, name, entry, host) == Visibility::Public
    };
    let entries = &state.workloads.entries;
    let listed =
        listed_namespaces(state).flat_map(|namespace| entries.claimants_in(host, namespace));
    let mut listed = Vec::from_iter(listed.filter(is_shared));
    listed.sort_by_key(|(name, entry)| (entry.created, *name));

    let tenants = listed
        .is_empty()
        .then(|| entries.claimants(host).filter(is_shared));
    listed.into_iter().chain(tenants.into_iter().flatten())
}

/// Whether this entry is a canonical definition of `host`, used by namespaces that have none of their own.
///
/// Those are the oldest entry that all namespaces see, and the older ones that only some see. A proxy picks the oldest
/// that its client sees.
pub(crate) fn canonical(state: &State, name: &NamespacedName, host: &str) -> Canonical {
    if service_of_host(state, host).is_some() {
        return Canonical::No;
    }
    for (other, entry) in shared_claimants(state, host) {
        if other == name {
            return Canonical::Yes;
        }
        if entry.export_to.is_none() {
            break;
        }
    }
    Canonical::No
}

/// The problem for a host that an entry claims but does not own.
pub(crate) fn host_conflict(state: &State, name: &NamespacedName, host: &str) -> Problem {
    let service = service_of_host(state, host);
    let service = service.filter(|service| service.namespace == name.namespace);
    let older = || {
        let other = state
            .workloads
            .entries
            .oldest_claimant(host, &name.namespace)?;
        Some(format!("the older ServiceEntry {other}"))
    };
    let owner = service
        .map(|service| format!("Service {service}"))
        .or_else(older);
    let owner = owner.unwrap_or_default();
    Problem::new(
        "spec.hosts",
        format!("{host} belongs to {owner}; it is left out here"),
    )
    .of_kind(ProblemKind::Taken)
}

/// The definition of a host that a client uses.
pub(crate) struct ResolvedHost<'s> {
    /// The namespace of the Service or ServiceEntry.
    pub(crate) namespace: &'s Arc<str>,
    pub(crate) ports: Cow<'s, [ServicePort]>,
}

/// Resolves a host for clients in `namespace`.
pub(crate) fn resolve_host<'s>(
    state: &'s State,
    host: &str,
    namespace: &str,
) -> Option<ResolvedHost<'s>> {
    let service = state.mesh().parse_hostname(host);
    let service = service.and_then(|name| state.workloads.services.objects().get_key_value(&name));
    let service = service.map(|(name, service)| ResolvedHost {
        namespace: &name.namespace,
        ports: Cow::Borrowed(&service.ports),
    });
    if service
        .as_ref()
        .is_some_and(|service| **service.namespace == *namespace)
    {
        return service;
    }

    let public_entry = || {
        let mut shared = shared_claimants(state, host);
        let (name, entry) = shared.find(|(_, entry)| entry.is_exported_to(namespace))?;
        Some(resolved_entry(state, name, entry, host))
    };
    exported_entry(state, host, namespace, namespace)
        .or(service)
        .or_else(public_entry)
}

/// The namespace of an extension provider's host for the proxies of `client`, if the mesh configuration names none. Proxies cannot
/// tell which is meant, and another namespace's newer entry must not get the calls. Empty while no object has the host.
pub(crate) fn provider_namespace(state: &State, host: &str, client: &str) -> String {
    let root = state.root_namespace();
    let entries = &state.workloads.entries;
    if exported_entry(state, host, client, client).is_some() {
        return client.to_owned();
    }
    if entries.oldest_claimant(host, root).is_some() {
        return root.to_owned();
    }
    if let Some(service) = state.mesh().parse_hostname(host) {
        return service.namespace.to_string();
    }
    if entries.claimants(host).next().is_none() {
        return String::new();
    }

    // As in Istio, the only entry counts even if it is private. If it is older than an exported one, either may be a tenant's.
    let shared = || {
        entries.claimants(host).filter(|(name, _)| {
            named_visibility(state, &name.namespace, host) == Visibility::Public
        })
    };
    let exported =
        shared().find(|(_, entry)| entry.is_exported_to(client) || entry.is_exported_to(root));
    let owner = match (shared().next(), exported) {
        (Some((oldest, private)), Some((name, entry)))
            if oldest.namespace != name.namespace && private.created < entry.created =>
        {
            None
        }
        (oldest, exported) => exported.or(oldest),
    };

    // The root namespace has no such host, so the calls fail.
    owner.map_or(root, |(name, _)| &name.namespace).to_owned()
}

/// The definition of a host by a ServiceEntry in the namespace `owner`, if clients in `client` see it.
pub(crate) fn exported_entry<'s>(
    state: &'s State,
    host: &str,
    owner: &str,
    client: &str,
) -> Option<ResolvedHost<'s>> {
    let mut claimants = state.workloads.entries.claimants_in(host, owner);
    let (name, entry) = claimants.find(|(_, entry)| entry.is_exported_to(client))?;
    let is_visible = match named_visibility(state, owner, host) {
        Visibility::Public => true,
        Visibility::Namespace => owner == client,
        Visibility::None => false,
    };
    is_visible.then(|| resolved_entry(state, name, entry, host))
}

fn resolved_entry<'s>(
    state: &'s State,
    name: &'s NamespacedName,
    entry: &'s ServiceEntry,
    host: &str,
) -> ResolvedHost<'s> {
    ResolvedHost {
        namespace: &name.namespace,
        ports: host_ports(state, name, entry, host),
    }
}
