// SPDX-License-Identifier: Apache-2.0
//! Charges the Workloads that list many services and policies to the budget of their namespace.
//!
//! Each workload repeats the name of every Service and policy that selects it. Over the budget, a workload keeps its
//! address and identity, but is no endpoint of any service and denies all connections.

use std::collections::BTreeSet;

use kinds::ObjectKey;

use crate::index::budget::{Charges, Item};
use crate::index::derived::Resource;
use crate::index::policy::authorization::selecting_policies;
use crate::index::state::State;
use crate::input::kubernetes::service::Service;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::bypass;

/// What a port adds to a Workload.
pub(super) const PORT_BYTES: usize = 8;

/// What the name of a service or policy adds to a Workload besides its text.
pub(super) const NAME_BYTES: usize = 32;

/// Up to this size an object is not charged, so ordinary pods need no entry in a ledger.
const FREE_BYTES: usize = 2048;

/// If more objects select a workload, they are not read, and each counts as `LARGEST_SERVICE_BYTES`.
const MAX_READ_OBJECTS: usize = 1024;
const LARGEST_SERVICE_BYTES: usize = 32 << 10;

const PLACE: &str = "as an endpoint of any service";

/// Whether an object's workloads are within the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Admitted,
    Refused,
}

impl Admission {
    /// Charges the workloads of an object. Only the derivation of their resources calls this.
    pub(super) fn charge(
        state: &State,
        charges: &mut Charges,
        object: impl FnOnce() -> ObjectKey,
        created: Option<i64>,
        bytes: usize,
    ) -> Self {
        if bytes <= FREE_BYTES {
            return Self::Admitted;
        }
        let item = Item::new(object(), created.unwrap_or_default(), PLACE.to_owned());
        if charges.admit(state, item, bytes) {
            Self::Admitted
        } else {
            Self::Refused
        }
    }

    /// The result of [`Self::charge`].
    pub(super) fn of(state: &State, object: &ObjectKey) -> Self {
        let mut refused = state.budgets.refused(object);
        if refused.any(|item| item.place() == PLACE) {
            Self::Refused
        } else {
            Self::Admitted
        }
    }
}

/// An estimate of the Services and policies in the Workload with these labels. ServiceEntries pay for themselves.
pub(super) fn selected_bytes(state: &State, namespace: &str, labels: &Labels) -> usize {
    let workloads = &state.workloads;
    let services = workloads.services.selectors().selecting(namespace, labels);
    let entries = workloads.entries.selectors().selecting(namespace, labels);
    if services.len() + entries.len() > MAX_READ_OBJECTS {
        return (services.len() + entries.len()) * LARGEST_SERVICE_BYTES;
    }

    let memberships = services.into_iter().filter_map(|name| {
        let service = workloads.services.get(name)?;
        Some(membership_bytes(name, service))
    });
    memberships.sum::<usize>() + policy_bytes(state, namespace, labels)
}

/// An estimate of one Service in the Workload of an endpoint.
pub(super) fn membership_bytes(name: &NamespacedName, service: &Service) -> usize {
    NAME_BYTES + 2 * name.namespace.len() + name.name.len() + service.ports.len() * PORT_BYTES
}

/// An estimate of the policy names in the Workload with these labels.
pub(super) fn policy_bytes(state: &State, namespace: &str, labels: &Labels) -> usize {
    let policies = selecting_policies(state, namespace, labels);
    policies
        .map(|name| NAME_BYTES + name.namespace.len() + name.name.len())
        .sum()
}

/// The name of the policy that the refused workloads of an object have instead of their own. No object's name has an
/// underscore.
pub(super) fn denial_name(object: &ObjectKey) -> NamespacedName {
    let kind = object.kind.name().to_ascii_lowercase();
    NamespacedName::new(
        object.namespace.as_deref().unwrap_or_default(),
        format!("culvert_over_budget_{kind}_{}", object.name),
    )
}

/// The policy of [`denial_name`], which denies all connections.
pub(super) fn denial(state: &State, object: &ObjectKey) -> Resource {
    let name = denial_name(object);
    let policy = bypass::authorization(state.mesh(), &name, &BTreeSet::new());
    Resource::authorization(&name, &policy)
}
