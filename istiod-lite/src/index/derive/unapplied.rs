// SPDX-License-Identifier: Apache-2.0
//! VirtualServices and DestinationRules that no waypoint applies: their host does not exist, or has no waypoint.
//!
//! Wildcard hosts are not judged, since that would take a pass over all services at each change of one.

use super::Index;
use crate::{
    facts::NamespacedName,
    status::{Condition, Verdict},
    translate::{
        route::{Host, ParentKey, RouteId, Rules, is_exported, said},
        waypoint::Binding,
    },
};

/// A host that more ServiceEntries claim is not judged, which keeps the cost for each object constant.
const MAX_CLAIMANTS: usize = 16;

/// Why nothing applies a resource for a host.
pub(in crate::index) struct Unapplied {
    reason: &'static str,
    pub(in crate::index) message: String,
}

impl Index {
    /// Adds the hosts that no waypoint routes by a VirtualService to its condition.
    pub(super) fn with_unrouted_hosts(&self, id: &RouteId, condition: Condition) -> Condition {
        let Some(route) = self.route(id) else {
            return condition;
        };
        let Rules::Virtual(rules) = &route.rules else {
            return condition;
        };
        let own = &id.name.namespace;
        let applies = |service: &NamespacedName, binding: &Binding| {
            (service.namespace == *own || binding.gateways().any(|one| one.namespace == *own))
                && binding
                    .gateways()
                    .any(|one| is_exported(&rules.export_to, own, &one.namespace))
        };
        let hosts = route.hosts.iter();
        let unapplied: Vec<_> = hosts
            .filter_map(|host| self.unapplied(host, applies))
            .collect();
        amended(condition, "spec.hosts", &unapplied, route.hosts.len())
    }

    /// Adds to a DestinationRule's condition that no waypoint connects to its host, if that is so.
    pub(super) fn with_unreached_host(
        &self,
        host: Option<&Host>,
        condition: Condition,
    ) -> Condition {
        let unapplied = host.and_then(|host| self.unreached(host));
        amended(condition, "spec.host", unapplied.as_slice(), 1)
    }

    /// Why no waypoint connects to a host: it has none of its own, and no route leads to it.
    pub(in crate::index) fn unreached(&self, host: &str) -> Option<Unapplied> {
        let service = self.name_of_host(host);
        let is_backend = self.world.routes_by_host.contains_key(host)
            || service.is_some_and(|name| self.world.routes_by_service.contains_key(&name));
        match is_backend {
            true => None,
            false => self.unapplied(host, |_, binding| binding.gateways().next().is_some()),
        }
    }

    fn unapplied(
        &self,
        host: &str,
        applies: impl Fn(&NamespacedName, &Binding) -> bool,
    ) -> Option<Unapplied> {
        if host.starts_with('*') || self.claimants(host).nth(MAX_CLAIMANTS).is_some() {
            return None;
        }
        let service = self.service_of_host(host).map(ParentKey::Service);
        let entries = self
            .claimants(host)
            .map(|(name, _)| ParentKey::Entry(name.clone()));
        let (mut exists, mut has_waypoint) = (false, false);
        for parent in service.into_iter().chain(entries) {
            // The service's own subject follows its Gateways, and marks this one.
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
        Some(Unapplied { reason, message })
    }
}

fn amended(condition: Condition, field: &str, unapplied: &[Unapplied], hosts: usize) -> Condition {
    let Some(first) = unapplied.first() else {
        return condition;
    };
    let (verdict, reason) = match condition.verdict {
        Verdict::False => (Verdict::False, condition.reason),
        Verdict::True if unapplied.len() == hosts => (Verdict::False, first.reason),
        Verdict::True => (Verdict::True, "PartiallyInvalid"),
    };
    let clauses = unapplied
        .iter()
        .map(|one| format!("{field}: {}", one.message));
    let clauses = said(&clauses.collect::<Vec<_>>());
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
