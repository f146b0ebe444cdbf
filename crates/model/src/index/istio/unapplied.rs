// SPDX-License-Identifier: Apache-2.0
//! Detects VirtualServices and DestinationRules that no waypoint applies, because their host does not exist or has no
//! waypoint.
//!
//! Wildcard hosts are not checked, since that would scan all services on every service change.

use crate::index::Index;
use crate::input::route::{Host, ParentKey, RouteId, Rules, is_exported};
use crate::input::waypoint::binding::Binding;
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict, summarize};

/// A host claimed by more ServiceEntries is not checked, which bounds the cost per object.
const MAX_CLAIMANTS: usize = 16;

/// Why no waypoint applies a resource to a host.
pub(in crate::index) struct UnappliedHost {
    reason: &'static str,
    pub(in crate::index) message: String,
}

impl Index {
    /// Extends a VirtualService's condition with the hosts for which no waypoint applies it.
    pub(in crate::index) fn with_unrouted_hosts(
        &self,
        id: &RouteId,
        condition: Condition,
    ) -> Condition {
        let Some(route) = self.route(id) else {
            return condition;
        };
        let Rules::VirtualService(rules) = &route.rules else {
            return condition;
        };
        let route_ns = &id.name.namespace;
        let applies = |service: &NamespacedName, binding: &Binding| {
            (service.namespace == *route_ns
                || binding
                    .gateways()
                    .any(|gateway| gateway.namespace == *route_ns))
                && binding
                    .gateways()
                    .any(|gateway| is_exported(&rules.export_to, route_ns, &gateway.namespace))
        };
        let hosts = route.hosts.iter();
        let unapplied: Vec<_> = hosts
            .filter_map(|host| self.check_host(host, applies))
            .collect();
        amend_condition(condition, "spec.hosts", &unapplied, route.hosts.len())
    }

    /// Extends a DestinationRule's condition if no waypoint connects to its host.
    pub(in crate::index) fn with_unreached_host(
        &self,
        host: Option<&Host>,
        condition: Condition,
    ) -> Condition {
        let unapplied = host.and_then(|host| self.check_host_used(host));
        amend_condition(condition, "spec.host", unapplied.as_slice(), 1)
    }

    /// Returns a reason if no waypoint connects to a host: it has no waypoint and is not the backend of any route.
    pub(in crate::index) fn check_host_used(&self, host: &str) -> Option<UnappliedHost> {
        let service = self.parse_service_host(host);
        let is_backend = self.store.routes_by_backend_host.contains_key(host)
            || service.is_some_and(|name| self.store.routes_by_service.contains_key(&name));
        match is_backend {
            true => None,
            false => self.check_host(host, |_, binding| binding.gateways().next().is_some()),
        }
    }

    fn check_host(
        &self,
        host: &str,
        applies: impl Fn(&NamespacedName, &Binding) -> bool,
    ) -> Option<UnappliedHost> {
        if host.starts_with('*') || self.claimants(host).nth(MAX_CLAIMANTS).is_some() {
            return None;
        }
        let service = self.service_of_host(host).map(ParentKey::Service);
        let entries = self
            .claimants(host)
            .map(|(name, _)| ParentKey::ServiceEntry(name.clone()));
        let (mut exists, mut has_waypoint) = (false, false);
        for parent in service.into_iter().chain(entries) {
            // No Gateway dependency is recorded: the service's own key tracks them and marks this key dirty.
            if let Some((_, binding)) = self.parent_service(&parent, &mut Vec::new()) {
                if applies(parent.name(), &binding) {
                    return None;
                }
                exists = true;
                has_waypoint |= binding.gateways().next().is_some();
            }
        }
        let (reason, message) = match (exists, has_waypoint) {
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
        Some(UnappliedHost { reason, message })
    }
}

fn amend_condition(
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
