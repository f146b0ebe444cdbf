// SPDX-License-Identifier: Apache-2.0
//! Resolves conflicts between objects that claim the same IP address.
//!
//! A pod or Service owns the address that Kubernetes assigned to it. Among ServiceEntries and WorkloadEntries of
//! different namespaces, the oldest owns it. The losing object gets a condition. Proxies apply the same order
//! (`mesh::Store::find`); claims that they could not rank, or that other proxies would rank wrongly, are not sent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::{iter, mem};

use ipnet::IpNet;

use super::links::{link, unlink};
use super::{DirtyKey, Index};
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::service_entry::ServiceEntry;
use crate::object::{NamespacedName, Problem};

/// The priority of a claim. The lowest value wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Assigned,
    /// Declared by an object with this creation time.
    Declared(Option<i64>),
    /// Assigned in another cluster on this network.
    Remote,
}

/// One address or range that an object claims.
pub(super) type Claim = (IpNet, Rank);

/// All address claims.
#[derive(Debug, Default)]
pub(super) struct AddressClaims {
    /// Each list is sorted.
    single: BTreeMap<IpAddr, Vec<(Rank, DirtyKey)>>,
    ranges: HashMap<IpNet, BTreeSet<DirtyKey>>,
    /// Addresses whose claimants must be derived again.
    changed: BTreeSet<IpNet>,
}

impl AddressClaims {
    /// Replaces the claims of an object.
    pub(super) fn replace(&mut self, key: &DirtyKey, before: &[Claim], after: &[Claim]) {
        if before == after {
            return;
        }
        for (address, rank) in before {
            self.mark_changed(*address, *rank);
            if let Some(ip) = single_ip(address) {
                let claims = self.single.entry(ip).or_default();
                claims.retain(|(_, other)| other != key);
                if claims.is_empty() {
                    self.single.remove(&ip);
                }
            } else {
                unlink(&mut self.ranges, address, key);
            }
        }
        for (address, rank) in after {
            if let Some(ip) = single_ip(address) {
                let (claims, claim) = (self.single.entry(ip).or_default(), (*rank, key.clone()));
                if let Err(position) = claims.binary_search(&claim) {
                    claims.reserve_exact(1);
                    claims.insert(position, claim);
                }
            } else {
                link(&mut self.ranges, address, key);
            }
            self.mark_changed(*address, *rank);
        }
    }

    /// Marks an entry's addresses as changed, because a change of its visibility can change their owner.
    pub(super) fn invalidate(&mut self, entry: &ServiceEntry) {
        let singles = entry.vips.iter().filter(|vip| single_ip(vip).is_some());
        self.changed.extend(singles);
    }

    /// Must be called while the claim is in the maps.
    fn mark_changed(&mut self, address: IpNet, rank: Rank) {
        let claims = single_ip(&address).and_then(|ip| self.single.get(&ip));
        if claims.is_some_and(|claims| claims.len() > 1) {
            self.changed.insert(address);
        }
        if rank == Rank::Assigned && !self.ranges.is_empty() {
            // Only the first and the last assigned address in a range change its condition.
            for range in iter::successors(address.supernet(), IpNet::supernet) {
                if self.ranges.contains_key(&range) && self.assigned_in(range).nth(1).is_none() {
                    self.changed.insert(range);
                }
            }
        }
    }

    /// The claimants of an address, the strongest first.
    pub(super) fn claimants(&self, ip: IpAddr) -> impl Iterator<Item = &DirtyKey> {
        self.single
            .get(&ip)
            .into_iter()
            .flatten()
            .map(|(_, key)| key)
    }

    fn assigned_in(&self, range: IpNet) -> impl Iterator<Item = &DirtyKey> {
        let within = self.single.range(range.network()..=range.broadcast());
        let claims = within.flat_map(|(_, claims)| claims);
        claims.filter_map(|(rank, key)| (*rank == Rank::Assigned).then_some(key))
    }

    /// Returns the keys affected by the changes since the last call.
    pub(super) fn take_affected(&mut self) -> Vec<DirtyKey> {
        let mut affected = Vec::new();
        for address in mem::take(&mut self.changed) {
            let claims = single_ip(&address).and_then(|ip| self.single.get(&ip));
            let claimants = claims.into_iter().flatten().map(|(_, key)| key);
            let claimants = claimants.chain(self.ranges.get(&address).into_iter().flatten());
            let can_lose = claimants.filter(|key| !matches!(key, DirtyKey::Pod(_)));
            affected.extend(can_lose.cloned());
        }
        affected
    }
}

fn single_ip(address: &IpNet) -> Option<IpAddr> {
    (address.prefix_len() == address.max_prefix_len()).then(|| address.addr())
}

/// The claims of a pod or Service.
pub(super) fn assigned(addresses: &[IpAddr]) -> Vec<Claim> {
    let claim = |ip: &IpAddr| (IpNet::from(*ip), Rank::Assigned);
    addresses.iter().map(claim).collect()
}

/// The VIPs of a ServiceEntry that are sent to proxies, and a message for each conflict.
#[derive(Debug, Default)]
pub(super) struct ResolvedVips {
    pub(super) vips: Vec<IpNet>,
    pub(super) conflicts: Vec<String>,
}

impl Index {
    /// The first claim on `ip` that applies to all clients, if it ranks before the claim of `key`.
    fn stronger_claim(&self, key: &DirtyKey, ip: IpAddr) -> Option<(Rank, &DirtyKey)> {
        let claims = self.store.addresses.single.get(&ip)?.iter();
        let mut earlier = claims.take_while(|(_, other)| other != key);
        let (rank, owner) =
            earlier.find(|(_, other)| self.applies_to_all_clients(other) == Some(true))?;
        Some((*rank, owner))
    }

    /// The kind and name of a local claimant, if its claim applies to all clients.
    pub(super) fn local_owner(&self, key: &DirtyKey) -> Option<String> {
        let (kind, name) = claimant(key)?;
        self.applies_to_all_clients(key)?
            .then(|| format!("{kind} {name}"))
    }

    fn applies_to_all_clients(&self, key: &DirtyKey) -> Option<bool> {
        let (_, name) = claimant(key)?;
        let ns = self.store.objects_in(&name.namespace)?;
        Some(match key {
            DirtyKey::Entry(_) => self.is_public(name, ns.entries.get(&name.name)?),
            DirtyKey::WorkloadEntry(_) => {
                self.is_on_this_network(&ns.workload_entries.get(&name.name)?.endpoint)
            }
            _ => true,
        })
    }

    fn is_on_this_network(&self, endpoint: &Endpoint) -> bool {
        let network = endpoint.network.as_deref();
        network.is_none_or(|network| network == self.network())
    }

    /// Resolves the conflicts of a ServiceEntry's VIPs.
    pub(super) fn resolve_vips(&self, name: &NamespacedName, entry: &ServiceEntry) -> ResolvedVips {
        let (key, is_public) = (DirtyKey::Entry(name.clone()), self.is_public(name, entry));
        let mut resolved = ResolvedVips::default();
        for vip in &entry.vips {
            let owner = single_ip(vip).and_then(|ip| self.stronger_claim(&key, ip));
            let owner = owner.and_then(|(rank, owner)| Some((rank, owner, claimant(owner)?)));
            if let Some((rank, owner, (kind, other))) = owner {
                let (ip, other_namespace) = (vip.addr(), other.namespace != name.namespace);
                if rank == Rank::Assigned || (other_namespace && is_public) {
                    // Proxies rank entries themselves, for each client.
                    let is_entry = matches!(owner, DirtyKey::Entry(_));
                    let effect = if is_entry {
                        "only clients of this namespace reach this entry there"
                    } else {
                        "connections to it go there"
                    };
                    let conflict = format!("{ip} belongs to {kind} {other}: {effect}");
                    resolved.conflicts.push(conflict);
                    if other_namespace && !is_entry {
                        continue;
                    }
                }
            } else if single_ip(vip).is_none()
                && self.store.addresses.assigned_in(*vip).next().is_some()
            {
                resolved.conflicts.push(format!(
                    "{vip} includes addresses of pods or Services: connections to those go there"
                ));
            }
            resolved.vips.push(*vip);
        }
        resolved
    }

    /// A conflict message if another object owns a WorkloadEntry's address.
    pub(super) fn address_conflict(
        &self,
        name: &NamespacedName,
        endpoint: &Endpoint,
    ) -> Option<String> {
        let ip = endpoint
            .ip()
            .filter(|_| self.is_on_this_network(endpoint))?;
        let (rank, owner) = self.stronger_claim(&DirtyKey::WorkloadEntry(name.clone()), ip)?;
        let (kind, other) = claimant(owner)?;
        (rank == Rank::Assigned || other.namespace != name.namespace)
            .then(|| format!("{ip} belongs to {kind} {other}: connections to it go there"))
    }

    /// Cluster IPs that another Service has too, which only a manifest directory can cause.
    pub(super) fn shared_cluster_ips(&self, key: &DirtyKey, vips: &[IpAddr]) -> Vec<Problem> {
        let problem = |ip: &IpAddr| {
            let mut claimants = self.store.addresses.single.get(ip)?.iter();
            let other = claimants.find_map(|(_, other)| match other {
                DirtyKey::Service(name) if other != key => Some(name),
                _ => None,
            })?;
            let reason = format!("{ip} is also an address of Service {other}");
            Some(Problem::new("spec.clusterIPs", reason))
        };
        vips.iter().filter_map(problem).collect()
    }
}

fn claimant(key: &DirtyKey) -> Option<(&'static str, &NamespacedName)> {
    match key {
        DirtyKey::Pod(name) => Some(("Pod", name)),
        DirtyKey::Service(name) => Some(("Service", name)),
        DirtyKey::Entry(name) => Some(("ServiceEntry", name)),
        DirtyKey::WorkloadEntry(name) => Some(("WorkloadEntry", name)),
        _ => None,
    }
}
