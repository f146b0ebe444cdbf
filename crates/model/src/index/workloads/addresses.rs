// SPDX-License-Identifier: Apache-2.0
//! Resolves conflicts between objects that claim the same IP address.
//!
//! A pod or Service owns the address that Kubernetes assigned to it. Among ServiceEntries and WorkloadEntries of
//! different namespaces, the oldest owns it; an entry's inline endpoint counts if it uses HBONE or a waypoint.
//! The losing object gets a condition. Proxies apply the same order
//! (`mesh::Store::find`); claims that they could not rank, or that other proxies would rank wrongly, are not sent.

use std::net::IpAddr;
use std::{fmt, iter};

use ipnet::IpNet;
use kinds::Kind;

use super::binding::bind_workload;
use super::hosts::is_public;
use super::networks::remote_network;
use super::service_entry::ByAge;
use crate::index::engine::MAX_READ_OWNERS;
use crate::index::remote::addresses::remote_owner;
use crate::index::state::State;
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::pod::Tunnel;
use crate::input::waypoint::WaypointChoice;
use crate::object::NamespacedName;

/// An object of this cluster that claims an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claimant<'a> {
    pub(crate) kind: Kind,
    pub(crate) name: &'a NamespacedName,
}

impl Claimant<'_> {
    pub(crate) fn is_assigned(self) -> bool {
        matches!(self.kind, Kind::Pod | Kind::Service)
    }

    /// The creation time of a ServiceEntry or WorkloadEntry.
    pub(crate) fn created(self, state: &State) -> Option<i64> {
        match self.kind {
            Kind::ServiceEntry => state.workloads.entries.get(self.name)?.created,
            Kind::WorkloadEntry => state.workloads.workload_entries.get(self.name)?.created,
            _ => None,
        }
    }

    /// Whether its claim applies to all clients of this network.
    pub(crate) fn is_universal(self, state: &State) -> bool {
        match self.kind {
            Kind::ServiceEntry => state
                .workloads
                .entries
                .get(self.name)
                .is_some_and(|entry| is_public(state, self.name, entry)),
            Kind::WorkloadEntry => {
                let entry = state.workloads.workload_entries.get(self.name);
                entry.is_some_and(|entry| remote_network(state, &entry.endpoint).is_none())
            }
            _ => true,
        }
    }
}

impl fmt::Display for Claimant<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// The strongest claimants of an address, in order. The namespaces of these could own the address anyway, so others do not matter.
pub(crate) fn address_claimants(state: &State, ip: IpAddr) -> impl Iterator<Item = Claimant<'_>> {
    let workloads = &state.workloads;
    let pods = workloads
        .pods
        .by_address()
        .get(ip)
        .iter()
        .map(|name| Claimant {
            kind: Kind::Pod,
            name,
        });
    let services = workloads
        .services
        .by_address()
        .get(ip)
        .iter()
        .map(|name| Claimant {
            kind: Kind::Service,
            name,
        });

    // Both lists are sorted by age. Most callers stop at the first claimant, so they are merged lazily.
    let mut entries = workloads.entries.by_address().get(ip).iter().peekable();
    let mut machines = workloads
        .workload_entries
        .by_address()
        .get(ip)
        .iter()
        .peekable();
    let declared = iter::from_fn(move || {
        let is_older =
            |(created, _): &&ByAge| machines.peek().is_none_or(|(other, _)| created <= other);
        match entries.next_if(is_older) {
            Some((_, name)) => Some(Claimant {
                kind: Kind::ServiceEntry,
                name,
            }),
            None => machines.next().map(|(_, name)| Claimant {
                kind: Kind::WorkloadEntry,
                name,
            }),
        }
    });
    pods.chain(services).chain(declared).take(MAX_READ_OWNERS)
}

/// The first claim on `ip` that applies to all clients, if it ranks before `own`.
pub(crate) fn stronger_claim<'s>(
    state: &'s State,
    own: Claimant<'_>,
    ip: IpAddr,
) -> Option<Claimant<'s>> {
    let mut earlier = address_claimants(state, ip).take_while(|other| *other != own);
    earlier.find(|other| other.is_universal(state))
}

/// Whether proxies use mutual TLS for the address of an entry's inline endpoint, to itself or to its waypoint.
fn is_protected(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    endpoint: &Endpoint,
) -> bool {
    let waypoint = || bind_workload(state, &WaypointChoice::parse(&endpoint.labels), name);
    entry.tunnel != Tunnel::None || waypoint().gateways().next().is_some()
}

/// A conflict message if the address is that of a linked cluster's pod or older machine, or of a protected endpoint of another
/// namespace's older entry. Proxies know no creation times of these, so the newer claim must not reach them.
pub(crate) fn older_endpoint(state: &State, own: Claimant<'_>, ip: IpAddr) -> Option<String> {
    if let Some(owner) = remote_owner(state, own, ip) {
        return Some(format!(
            "{ip} belongs to {owner}: connections to it go there"
        ));
    }

    let created = own.created(state);
    let entries = &state.workloads.entries;
    let is_older = |(other_created, other): &&ByAge| {
        *other_created < created
            || (*other_created == created && own.kind == Kind::ServiceEntry && other < own.name)
    };
    let older = entries
        .by_endpoint_address()
        .get(ip)
        .iter()
        .take_while(is_older);

    let (_, owner) = older
        .filter(|(_, name)| name.namespace != own.name.namespace)
        .find(|(_, name)| {
            let Some(entry) = entries
                .get(name)
                .filter(|entry| is_public(state, name, entry))
            else {
                return false;
            };
            let mut endpoints = entry
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.ip() == Some(ip));
            endpoints.any(|endpoint| {
                remote_network(state, endpoint).is_none()
                    && is_protected(state, name, entry, endpoint)
            })
        })?;
    Some(format!(
        "{ip} belongs to an endpoint of ServiceEntry {owner}: connections to it go there"
    ))
}

pub(crate) fn single_ip(address: &IpNet) -> Option<IpAddr> {
    (address.prefix_len() == address.max_prefix_len()).then(|| address.addr())
}

/// The VIPs of a ServiceEntry that are sent to proxies, and a message for each conflict.
#[derive(Debug, Default)]
pub(crate) struct ResolvedVips {
    pub(crate) vips: Vec<IpNet>,
    pub(crate) conflicts: Vec<String>,
}

/// Resolves the conflicts of a ServiceEntry's VIPs.
pub(crate) fn resolve_vips(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
) -> ResolvedVips {
    let own = Claimant {
        kind: Kind::ServiceEntry,
        name,
    };

    let mut resolved = ResolvedVips::default();
    for vip in &entry.vips {
        let Some(ip) = single_ip(vip) else {
            let assigned = [
                state.workloads.pods.by_address(),
                state.workloads.services.by_address(),
            ];
            if assigned.iter().any(|addresses| addresses.has_any_in(*vip)) {
                resolved.conflicts.push(format!(
                    "{vip} includes addresses of pods or Services: connections to those go there"
                ));
            }
            resolved.vips.push(*vip);
            continue;
        };

        // Clients have resolved a host to this address. Proxies that know no creation times must not get a second claim.
        let allocated = state.workloads.entries.by_allocated_address().get(ip);
        if let Some((_, owner)) = allocated.first()
            && owner.namespace != name.namespace
        {
            resolved.conflicts.push(format!(
                "{ip} is allocated to ServiceEntry {owner}: connections to it go there"
            ));
            continue;
        }

        if is_public(state, name, entry)
            && let Some(conflict) = older_endpoint(state, own, ip)
        {
            resolved.conflicts.push(conflict);
            continue;
        }

        let is_foreign = |owner: &Claimant<'_>| owner.name.namespace != name.namespace;
        let owner = stronger_claim(state, own, ip).filter(|owner| {
            owner.is_assigned() || (is_foreign(owner) && is_public(state, name, entry))
        });
        match owner {
            None => resolved.vips.push(*vip),
            // Proxies rank entries themselves, for each client.
            Some(owner) if owner.kind == Kind::ServiceEntry => {
                resolved.conflicts.push(format!(
                    "{ip} belongs to {owner}: only clients of this namespace reach this entry there"
                ));
                resolved.vips.push(*vip);
            }
            Some(owner) => {
                resolved.conflicts.push(format!(
                    "{ip} belongs to {owner}: connections to it go there"
                ));

                if !is_foreign(&owner) {
                    resolved.vips.push(*vip);
                }
            }
        }
    }
    resolved
}

/// A conflict message if another object owns a WorkloadEntry's address.
pub(crate) fn address_conflict(
    state: &State,
    name: &NamespacedName,
    endpoint: &Endpoint,
) -> Option<String> {
    if remote_network(state, endpoint).is_some() {
        return None;
    }
    let ip = endpoint.ip()?;
    let own = Claimant {
        kind: Kind::WorkloadEntry,
        name,
    };

    let owner = stronger_claim(state, own, ip)
        .filter(|owner| owner.is_assigned() || owner.name.namespace != name.namespace);
    owner
        .map(|owner| format!("{ip} belongs to {owner}: connections to it go there"))
        .or_else(|| older_endpoint(state, own, ip))
}
