// SPDX-License-Identifier: Apache-2.0
//! Who owns an address that several objects claim.
//!
//! A pod or Service owns the address that Kubernetes assigned to it. Between ServiceEntries and WorkloadEntries of different
//! namespaces, the oldest owns it. The losing object gets a condition. Proxies apply the same order (`mesh::Store::find`);
//! the claims that they could not rank, or that other proxies would rank wrongly, are withheld here.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    iter, mem,
    net::IpAddr,
};

use ipnet::IpNet;

use super::{Index, Subject};
use crate::facts::{NamespacedName, Problem, endpoint::Endpoint, service_entry::ServiceEntry};

/// The strength of a claim; the least wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Assigned,
    /// By an object with this creation time.
    Declared(Option<i64>),
}

/// One address or range that an object claims.
pub(super) type Claim = (IpNet, Rank);

/// All claims.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// Each list is sorted.
    single: BTreeMap<IpAddr, Vec<(Rank, Subject)>>,
    ranges: HashMap<IpNet, BTreeSet<Subject>>,
    /// Addresses whose claimants are to be derived again.
    changed: BTreeSet<IpNet>,
}

impl Addresses {
    /// Replaces the claims of a subject.
    pub(super) fn replace(&mut self, subject: &Subject, before: &[Claim], now: &[Claim]) {
        if before == now {
            return;
        }
        for (address, rank) in before {
            self.note_change(*address, *rank);
            if let Some(ip) = single(address) {
                let claims = self.single.entry(ip).or_default();
                claims.retain(|(_, other)| other != subject);
                if claims.is_empty() {
                    self.single.remove(&ip);
                }
            } else if let Some(claims) = self.ranges.get_mut(address) {
                claims.remove(subject);
                if claims.is_empty() {
                    self.ranges.remove(address);
                }
            }
        }
        for (address, rank) in now {
            if let Some(ip) = single(address) {
                let (claims, claim) =
                    (self.single.entry(ip).or_default(), (*rank, subject.clone()));
                if let Err(at) = claims.binary_search(&claim) {
                    claims.reserve_exact(1);
                    claims.insert(at, claim);
                }
            } else {
                let claims = self.ranges.entry(*address).or_default();
                claims.insert(subject.clone());
            }
            self.note_change(*address, *rank);
        }
    }

    /// Notes that an entry is seen by other clients than before, which can change who owns its addresses.
    pub(super) fn reconsider(&mut self, entry: &ServiceEntry) {
        let singles = entry.vips.iter().filter(|vip| single(vip).is_some());
        self.changed.extend(singles);
    }

    /// Called while the claim is in the maps.
    fn note_change(&mut self, address: IpNet, rank: Rank) {
        let claims = single(&address).and_then(|ip| self.single.get(&ip));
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

    fn assigned_in(&self, range: IpNet) -> impl Iterator<Item = &Subject> {
        let within = self.single.range(range.network()..=range.broadcast());
        let claims = within.flat_map(|(_, claims)| claims);
        claims.filter_map(|(rank, subject)| (*rank == Rank::Assigned).then_some(subject))
    }

    /// The subjects that are affected by the changes since the last call.
    pub(super) fn take_affected(&mut self) -> Vec<Subject> {
        let mut affected = Vec::new();
        for address in mem::take(&mut self.changed) {
            let claims = single(&address).and_then(|ip| self.single.get(&ip));
            let claimants = claims.into_iter().flatten().map(|(_, subject)| subject);
            let claimants = claimants.chain(self.ranges.get(&address).into_iter().flatten());
            let can_lose = claimants.filter(|subject| !matches!(subject, Subject::Pod(_)));
            affected.extend(can_lose.cloned());
        }
        affected
    }
}

fn single(address: &IpNet) -> Option<IpAddr> {
    (address.prefix_len() == address.max_prefix_len()).then(|| address.addr())
}

/// The claims of a pod or Service.
pub(super) fn assigned(addresses: &[IpAddr]) -> Vec<Claim> {
    let claim = |ip: &IpAddr| (IpNet::from(*ip), Rank::Assigned);
    addresses.iter().map(claim).collect()
}

/// The addresses of a ServiceEntry that proxies get, and a message for each that it loses.
#[derive(Debug, Default)]
pub(super) struct Granted {
    pub(super) vips: Vec<IpNet>,
    pub(super) conflicts: Vec<String>,
}

impl Index {
    /// The first claim on an address that is valid for all clients, unless the subject's own comes before it.
    fn stronger_claim(&self, subject: &Subject, ip: IpAddr) -> Option<(Rank, &Subject)> {
        let claims = self.world.addresses.single.get(&ip)?.iter();
        let mut earlier = claims.take_while(|(_, other)| other != subject);
        let (rank, owner) = earlier.find(|(_, other)| self.claims_for_all(other) == Some(true))?;
        Some((*rank, owner))
    }

    fn claims_for_all(&self, subject: &Subject) -> Option<bool> {
        let (_, name) = claimant(subject)?;
        let here = self.world.inhabitants(&name.namespace)?;
        Some(match subject {
            Subject::Entry(_) => self.is_public(name, here.entries.get(&name.name)?),
            Subject::WorkloadEntry(_) => {
                self.is_on_this_network(&here.workload_entries.get(&name.name)?.endpoint)
            }
            _ => true,
        })
    }

    fn is_on_this_network(&self, endpoint: &Endpoint) -> bool {
        let network = endpoint.network.as_deref();
        network.is_none_or(|network| network == self.network())
    }

    /// Which of its addresses a ServiceEntry keeps.
    pub(super) fn granted(&self, name: &NamespacedName, entry: &ServiceEntry) -> Granted {
        let (subject, is_public) = (Subject::Entry(name.clone()), self.is_public(name, entry));
        let mut granted = Granted::default();
        for vip in &entry.vips {
            let owner = single(vip).and_then(|ip| self.stronger_claim(&subject, ip));
            let owner = owner.and_then(|(rank, owner)| Some((rank, owner, claimant(owner)?)));
            if let Some((rank, owner, (kind, other))) = owner {
                let (ip, is_foreign) = (vip.addr(), other.namespace != name.namespace);
                if rank == Rank::Assigned || (is_foreign && is_public) {
                    // Proxies rank entries themselves, for each client.
                    let is_entry = matches!(owner, Subject::Entry(_));
                    let effect = if is_entry {
                        "only clients of this namespace reach this entry there"
                    } else {
                        "connections to it go there"
                    };
                    let conflict = format!("{ip} belongs to {kind} {other}: {effect}");
                    granted.conflicts.push(conflict);
                    if is_foreign && !is_entry {
                        continue;
                    }
                }
            } else if single(vip).is_none()
                && self.world.addresses.assigned_in(*vip).next().is_some()
            {
                granted.conflicts.push(format!(
                    "{vip} includes addresses of pods or Services: connections to those go there"
                ));
            }
            granted.vips.push(*vip);
        }
        granted
    }

    /// Why a WorkloadEntry does not own its address.
    pub(super) fn lost_address(
        &self,
        name: &NamespacedName,
        endpoint: &Endpoint,
    ) -> Option<String> {
        let ip = endpoint
            .ip()
            .filter(|_| self.is_on_this_network(endpoint))?;
        let (rank, owner) = self.stronger_claim(&Subject::WorkloadEntry(name.clone()), ip)?;
        let (kind, other) = claimant(owner)?;
        (rank == Rank::Assigned || other.namespace != name.namespace)
            .then(|| format!("{ip} belongs to {kind} {other}: connections to it go there"))
    }

    /// Cluster IPs that another Service has too, which only a manifest directory can cause.
    pub(super) fn shared_cluster_ips(&self, subject: &Subject, vips: &[IpAddr]) -> Vec<Problem> {
        let problem = |ip: &IpAddr| {
            let mut claimants = self.world.addresses.single.get(ip)?.iter();
            let other = claimants.find_map(|(_, other)| match other {
                Subject::Service(name) if other != subject => Some(name),
                _ => None,
            })?;
            let reason = format!("{ip} is also an address of Service {other}");
            Some(Problem::new("spec.clusterIPs", reason))
        };
        vips.iter().filter_map(problem).collect()
    }
}

fn claimant(subject: &Subject) -> Option<(&'static str, &NamespacedName)> {
    match subject {
        Subject::Pod(name) => Some(("Pod", name)),
        Subject::Service(name) => Some(("Service", name)),
        Subject::Entry(name) => Some(("ServiceEntry", name)),
        Subject::WorkloadEntry(name) => Some(("WorkloadEntry", name)),
        _ => None,
    }
}
