// SPDX-License-Identifier: Apache-2.0
//! Detects VirtualServices and DestinationRules that no waypoint applies, because their host does not exist or has no
//! waypoint.
//!
//! Wildcard hosts are not checked, since that would scan all services on every service change.

use crate::index::state::State;
use crate::index::workloads::binding::parent_service;
use crate::index::workloads::hosts::{abbreviated_service, service_of_host};
use crate::input::route::ParentKey;
use crate::input::waypoint::binding::Binding;
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict, summarize};

/// A host claimed by more ServiceEntries is not checked, which bounds the cost per object.
const MAX_CLAIMANTS: usize = 16;

/// Why no waypoint applies a resource to a host.
pub(crate) struct UnappliedHost {
    reason: &'static str,
    pub(crate) message: String,
    /// Whether ztunnels know a service with this host.
    pub(crate) has_service: bool,
}

impl UnappliedHost {
    pub(crate) fn over_limit(message: String) -> Self {
        Self {
            reason: "TooManyRoutes",
            message,
            has_service: true,
        }
    }

    /// Whether no service has the host.
    pub(crate) fn is_unknown(&self) -> bool {
        self.reason == "TargetNotFound"
    }
}

/// Returns a reason if no waypoint connects to a host: it has no waypoint and is not the backend of any route.
pub(crate) fn check_host_used(state: &State, host: &str) -> Option<UnappliedHost> {
    if state.routes.backends.contains(host) {
        return None;
    }
    check_host(state, host, |_, binding| {
        binding.gateways().next().is_some()
    })
}

/// Returns a reason unless `applies` holds for a service with this host and its waypoint binding.
pub(crate) fn check_host(
    state: &State,
    host: &str,
    applies: impl Fn(&NamespacedName, &Binding) -> bool,
) -> Option<UnappliedHost> {
    let entries = &state.workloads.entries;
    if host.starts_with('*') || entries.claimants(host).nth(MAX_CLAIMANTS).is_some() {
        return None;
    }

    let service = service_of_host(state, host).map(ParentKey::Service);
    let entries = entries
        .claimants(host)
        .map(|(name, _)| ParentKey::ServiceEntry(name.clone()));

    let mut exists = false;
    let mut has_waypoint = false;
    for parent in service.into_iter().chain(entries) {
        if let Some((_, binding)) = parent_service(state, &parent) {
            if applies(parent.name(), &binding) {
                return None;
            }
            exists = true;
            has_waypoint |= binding.gateways().next().is_some();
        }
    }

    let (reason, message) = match (exists, has_waypoint) {
        (false, _) if names_service(state, host) => (
            "AncestorNotBound",
            format!(
                "{host} is an ExternalName Service or a short name, so no waypoint applies this"
            ),
        ),
        (false, _) => (
            "TargetNotFound",
            format!("no Service or ServiceEntry has the host {host}"),
        ),
        (true, false) => (
            "AncestorNotBound",
            format!("{host} is not bound to a waypoint, so nothing applies this"),
        ),
        (true, true) => (
            "AncestorNotBound",
            format!(
                "the waypoint of {host} does not see this: it must be in the service's or the waypoint's namespace, and exported to the waypoint's"
            ),
        ),
    };
    Some(UnappliedHost {
        reason,
        message,
        has_service: exists,
    })
}

/// Whether clients reach a Service under this name, although no proxy knows it. Knative writes such hosts for sidecars.
fn names_service(state: &State, host: &str) -> bool {
    abbreviated_service(state, host).is_some_and(|name| {
        let hostname = state.mesh().hostname(&name.namespace, &name.name);
        state.workloads.services.is_alias(&hostname) || service_of_host(state, &hostname).is_some()
    })
}

/// Extends a condition with the hosts that no waypoint applies its object to. `hosts` is the number of all its hosts.
pub(crate) fn amend_condition(
    condition: Condition,
    field: &str,
    unapplied: &[UnappliedHost],
    hosts: usize,
) -> Condition {
    let Some(first) = unapplied.first() else {
        return condition;
    };

    let (verdict, reason) = match condition.verdict {
        Verdict::False | Verdict::Unknown => (condition.verdict, condition.reason),
        Verdict::True if unapplied.len() == hosts => (Verdict::False, first.reason),
        Verdict::True => (Verdict::True, "PartiallyInvalid"),
    };
    let clauses = unapplied
        .iter()
        .map(|host| format!("{field}: {}", host.message));
    let clauses = summarize(&clauses.collect::<Vec<_>>());
    Condition {
        verdict,
        reason,
        message: match condition.message.as_str() {
            "" => clauses,
            before => format!("{before}; {clauses}"),
        },
        ..condition
    }
}
