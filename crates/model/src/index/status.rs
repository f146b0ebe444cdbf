// SPDX-License-Identifier: Apache-2.0
//! Decides which status writes are needed. Compares against the object's current status, so a deleted status file is
//! written again.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::{IngressLoadBalancerIngress, IngressLoadBalancerStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kinds::{Kind, ObjectKey};

use super::{Index, StatusTarget};
use crate::input::route::status::{self, StatusEntries};
use crate::status::{Condition, OWNED_TYPES, is_owned};

/// A status update for one object.
#[derive(Debug, Clone, PartialEq)]
pub enum StatusUpdate {
    /// Replace this controller's conditions and addresses.
    Write {
        /// The object to update.
        object: ObjectKey,
        /// Its UID, used as a precondition.
        uid: String,
        /// This controller's conditions.
        conditions: Vec<kinds::Condition>,
        /// The addresses allocated to a ServiceEntry's hosts.
        addresses: Option<Vec<kinds::ServiceEntryAddress>>,
        /// The target of an HTTPLocalRateLimitPolicy.
        target_ref: Option<Box<serde_json::Value>>,
        /// Other controllers' conditions, to be preserved.
        others: Vec<kinds::Condition>,
        /// The resource version that `others` was read at.
        version: String,
    },
    /// Replace this controller's entries in `status.parents` or `status.ancestors`.
    WriteParents {
        /// The route or policy.
        object: ObjectKey,
        /// Its UID, used as a precondition.
        uid: String,
        /// The resource version that other controllers' entries were read at.
        version: String,
        /// The name of the status list that `entries` are written to.
        list: &'static str,
        entries: StatusEntries,
    },
    /// Replace `status.loadBalancer` of an Ingress.
    WriteLoadBalancer {
        object: ObjectKey,
        /// Its UID, used as a precondition.
        uid: String,
        status: IngressLoadBalancerStatus,
    },
    /// Remove the status that this controller wrote.
    Remove {
        /// The object to update.
        object: ObjectKey,
    },
    /// Clean up after a deleted object.
    Deleted {
        /// The deleted object.
        object: ObjectKey,
    },
}

impl StatusUpdate {
    /// The object to update.
    pub fn object(&self) -> &ObjectKey {
        match self {
            Self::Write { object, .. }
            | Self::WriteParents { object, .. }
            | Self::WriteLoadBalancer { object, .. }
            | Self::Remove { object }
            | Self::Deleted { object } => object,
        }
    }
}

/// Computes the status updates for objects whose conditions may have changed.
pub fn compute_updates(
    index: &Index,
    objects: &BTreeSet<ObjectKey>,
    now: Timestamp,
) -> Vec<StatusUpdate> {
    let update_for = |object: &ObjectKey| {
        if let Some(list) = object.kind.controller_status_list() {
            return route_update(index, object, list, now);
        }
        if object.kind == Kind::Ingress {
            return ingress_update(index, object);
        }
        let desired = DesiredStatus {
            conditions: &index.conditions(object),
            addresses: index.allocation(object),
        };
        object_update(object, desired, index.status_target(object), now)
    };
    objects.iter().filter_map(update_for).collect()
}

/// The status of an Ingress that is not served here is left to its controller.
fn ingress_update(index: &Index, object: &ObjectKey) -> Option<StatusUpdate> {
    let Some(target) = index.status_target(object) else {
        return Some(StatusUpdate::Deleted {
            object: object.clone(),
        });
    };
    let desired = index
        .load_balancer(object)
        .filter(|desired| *desired != target.load_balancer)?;

    let entry = |address: &String| {
        let is_ip = address.parse::<IpAddr>().is_ok();
        IngressLoadBalancerIngress {
            ip: is_ip.then(|| address.clone()),
            hostname: (!is_ip).then(|| address.clone()),
            ports: None,
        }
    };
    Some(StatusUpdate::WriteLoadBalancer {
        object: object.clone(),
        uid: target.uid.clone(),
        status: IngressLoadBalancerStatus {
            ingress: Some(desired.iter().map(entry).collect()),
        },
    })
}

fn route_update(
    index: &Index,
    object: &ObjectKey,
    list: &'static str,
    now: Timestamp,
) -> Option<StatusUpdate> {
    let object = object.clone();
    let Some(target) = index.status_target(&object) else {
        return Some(StatusUpdate::Deleted { object });
    };
    let namespace = object.namespace.as_deref().unwrap_or_default();
    let entries = status::entries(
        list,
        index.parents(&object),
        &target.parents,
        target.generation,
        now,
        |parent| index.is_managed_elsewhere(parent, namespace),
    )?;
    if entries.own.is_empty() && entries.others.is_empty() {
        return Some(StatusUpdate::Remove { object });
    }
    Some(StatusUpdate::WriteParents {
        object,
        uid: target.uid.clone(),
        version: target.resource_version.clone(),
        list,
        entries,
    })
}

/// The desired state of this controller's part of a status.
#[derive(Debug, Clone, Copy, Default)]
struct DesiredStatus<'a> {
    conditions: &'a [Condition],
    /// `None` if this controller does not allocate the object's addresses.
    addresses: Option<&'a [kinds::ServiceEntryAddress]>,
}

fn object_update(
    object: &ObjectKey,
    desired: DesiredStatus<'_>,
    target: Option<&StatusTarget>,
    now: Timestamp,
) -> Option<StatusUpdate> {
    let Some(target) = target else {
        return Some(StatusUpdate::Deleted {
            object: object.clone(),
        });
    };
    // On Linkerd's kinds, this controller takes the place of Linkerd's.
    let is_owned = |current: &kinds::Condition| {
        is_owned(current) || object.kind.is_linkerd() && current.type_ == "Accepted"
    };
    let write = |conditions, addresses| {
        let others = target.conditions.iter();
        let others = others.filter(|current| !is_owned(current));
        Some(StatusUpdate::Write {
            object: object.clone(),
            uid: target.uid.clone(),
            conditions,
            addresses,
            target_ref: target.target_ref.clone(),
            others: others.cloned().collect(),
            version: target.resource_version.clone(),
        })
    };
    let remove = || match target.conditions.iter().all(is_owned) {
        true => Some(StatusUpdate::Remove {
            object: object.clone(),
        }),
        false => write(Vec::new(), None),
    };
    if target.other_revision {
        // Remove only what this control plane wrote, and skip the write if there is nothing.
        let may_have_owned = !target.addresses.is_empty() || target.conditions.iter().any(is_owned);
        return may_have_owned.then(remove).flatten();
    }
    // Istio sets `observedGeneration` on policies only.
    let observed_generation = target
        .generation
        .filter(|_| object.kind == Kind::AuthorizationPolicy);
    let find = |kind: &str| {
        target
            .conditions
            .iter()
            .find(|current| current.type_ == kind)
    };
    let obsolete = OWNED_TYPES.iter().any(|kind| {
        find(kind).is_some()
            && desired
                .conditions
                .iter()
                .all(|desired| desired.kind != *kind)
    });
    let unchanged = desired.conditions.iter().all(|desired| {
        find(desired.kind).is_some_and(|current| {
            // Linkerd's controller writes the same reasons without a message, and would undo each write while both run.
            let is_linkerds = object.kind.is_linkerd()
                && current.message.is_empty()
                && current.reason == desired.reason;
            is_linkerds || desired.matches(current, observed_generation)
        })
    });
    let same_addresses = desired
        .addresses
        .is_none_or(|desired| desired == target.addresses);
    if unchanged && !obsolete && same_addresses {
        return None;
    }
    if desired.conditions.is_empty() && desired.addresses.is_none_or(<[_]>::is_empty) {
        return remove();
    }
    let condition =
        |desired: &Condition| desired.to_api(find(desired.kind), observed_generation, Time(now));
    let conditions = desired.conditions.iter().map(condition);
    write(conditions.collect(), desired.addresses.map(<[_]>::to_vec))
}

#[cfg(test)]
mod tests;
