// SPDX-License-Identifier: Apache-2.0
//! Merges the ports of entries that define one host in one namespace, as Istio does for its gateways.
//!
//! The oldest entry owns the host. A newer one adds its ports if it describes the same endpoints for the same clients.
//! A waypoint has the policies and routes of the owner alone, so nothing is merged into an entry that has one.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::index::state::State;
use crate::index::workloads::binding::bind_service;
use crate::index::workloads::hosts::entry_visibility;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::service::ServicePort;
use crate::object::NamespacedName;

/// Only this many entries after the oldest one are considered, which bounds the work per host.
const MAX_MERGED_ENTRIES: usize = 16;

/// The ports of a host that `entry` owns: its own, then those that newer entries add.
pub(crate) fn host_ports<'s>(
    state: &'s State,
    name: &NamespacedName,
    entry: &'s ServiceEntry,
    host: &str,
) -> Cow<'s, [ServicePort]> {
    let mut merged = merged_entries(state, name, entry, host).peekable();
    if merged.peek().is_none() {
        return Cow::Borrowed(&entry.ports);
    }
    let added = merged.flat_map(|(_, newer)| &newer.ports);
    Cow::Owned(distinct_ports(entry.ports.iter().chain(added)))
}

/// Whether an entry that does not own `host` has its ports merged into the owner's.
pub(crate) fn is_merged(state: &State, name: &NamespacedName, host: &str) -> bool {
    let owner = state
        .workloads
        .entries
        .claimants_in(host, &name.namespace)
        .next();
    owner.is_some_and(|(owner_name, owner)| {
        merged_entries(state, owner_name, owner, host).any(|(newer, _)| newer == name)
    })
}

/// The first port with each number.
fn distinct_ports<'p>(ports: impl Iterator<Item = &'p ServicePort>) -> Vec<ServicePort> {
    let mut seen = BTreeSet::new();
    ports
        .filter(|port| seen.insert(port.port))
        .cloned()
        .collect()
}

fn merged_entries<'s>(
    state: &'s State,
    name: &NamespacedName,
    owner: &'s ServiceEntry,
    host: &str,
) -> impl Iterator<Item = (&'s NamespacedName, &'s ServiceEntry)> + use<'s> {
    let claimants = state.workloads.entries.claimants_in(host, &name.namespace);
    let mut newer = claimants.skip(1).take(MAX_MERGED_ENTRIES).peekable();
    let is_mergeable = newer.peek().is_some() && {
        let visibility = entry_visibility(state, &name.namespace);
        let binding = bind_service(state, &owner.waypoint, name, visibility);
        binding.gateways().next().is_none()
    };
    newer.filter(move |(_, newer)| is_mergeable && differs_only_in_ports(owner, newer))
}

/// Labels count, because they choose the waypoint, and with it the policies of the ports.
fn differs_only_in_ports(a: &ServiceEntry, b: &ServiceEntry) -> bool {
    a.resolution == b.resolution
        && a.tunnel == b.tunnel
        && a.labels == b.labels
        && a.export_to == b.export_to
        && a.selector == b.selector
        && a.subject_alt_names == b.subject_alt_names
        && a.vips == b.vips
        && a.endpoints == b.endpoints
}
