// SPDX-License-Identifier: Apache-2.0
//! Who owns an address that objects of several clusters on this network claim.
//!
//! As within a cluster, an address that Kubernetes has assigned beats one that a user has declared, and the older declaration beats
//! the newer. Otherwise this cluster wins, and then the first by name.

use std::net::IpAddr;

use kinds::Kind;

use super::clusters::remote_claimants;
use super::object::RemoteObject;
use crate::index::state::State;
use crate::index::workloads::addresses::{Claimant, address_claimants};
use crate::object::NamespacedName;

/// An address of a remote object that belongs to another.
pub(super) struct Collision {
    pub(super) ip: IpAddr,
    pub(super) owner: String,
    /// Whether the owner is a pod or a Service, so that connections to the address cannot reach the remote object.
    pub(super) is_assigned: bool,
}

/// The lowest wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Assigned,
    /// A machine of the mesh, with its creation time.
    Machine(Option<i64>),
    Other,
}

fn rank(state: &State, object: &RemoteObject) -> Rank {
    if matches!(object.kind, Kind::Pod | Kind::Service) {
        return Rank::Assigned;
    }
    let machine = state.remote.clusters.mesh_pods().get(object);
    machine.map_or(Rank::Other, |machine| {
        Rank::Machine(machine.template.created)
    })
}

/// A namespace may declare its machine in each cluster, and then gets the local one.
fn beats(state: &State, object: &RemoteObject, local: Claimant<'_>) -> bool {
    !local.is_assigned()
        && match rank(state, object) {
            Rank::Assigned => true,
            Rank::Machine(created) => {
                object.name.namespace != local.name.namespace && created < local.created(state)
            }
            Rank::Other => false,
        }
}

/// The remote pod or machine to which an entry of this cluster loses an address.
pub(crate) fn remote_owner(state: &State, local: Claimant<'_>, ip: IpAddr) -> Option<String> {
    let clusters = &state.remote.clusters;
    let mut claimants = remote_claimants(state, ip);
    let owner =
        claimants.find(|object| clusters.owns_addresses(object) && beats(state, object, local))?;
    Some(owner.to_string())
}

pub(super) fn collision(
    state: &State,
    object: &RemoteObject,
    mut addresses: impl Iterator<Item = IpAddr>,
) -> Option<Collision> {
    let clusters = &state.remote.clusters;
    let own_rank = rank(state, object);

    addresses.find_map(|ip| {
        let mut locals = address_claimants(state, ip);
        if let Some(owner) =
            locals.find(|local| local.is_universal(state) && !beats(state, object, *local))
        {
            return Some(Collision {
                ip,
                owner: owner.to_string(),
                is_assigned: owner.is_assigned(),
            });
        }

        let owner = remote_claimants(state, ip).find(|other| {
            other.cluster != object.cluster
                && (rank(state, other), &other.cluster) < (own_rank, &object.cluster)
                && clusters.owns_addresses(object)
                && clusters.owns_addresses(other)
        })?;
        Some(Collision {
            ip,
            owner: owner.to_string(),
            is_assigned: rank(state, owner) == Rank::Assigned,
        })
    })
}

/// Whether Kubernetes has assigned an address to anything but the Services of this name.
pub(super) fn is_vip_taken(state: &State, name: &NamespacedName, vip: IpAddr) -> bool {
    let is_other = |kind: Kind, other: &NamespacedName| {
        kind == Kind::Pod || (kind == Kind::Service && other != name)
    };
    let mut assigned = address_claimants(state, vip).take_while(|other| other.is_assigned());
    assigned.any(|other| is_other(other.kind, other.name))
        || remote_claimants(state, vip).any(|other| is_other(other.kind, &other.name))
}
