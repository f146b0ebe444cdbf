// SPDX-License-Identifier: Apache-2.0
//! Objects of one namespace that decide the same thing. Each is reported with one of the others.

use std::collections::BTreeMap;

use kinds::Kind;

use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::state::State;
use crate::index::workloads::hosts::{is_withheld, shared_claimants};
use crate::index::workloads::workload_entry::entry_workload;
use crate::input::istio::target_refs::valid_keys;
use crate::input::istio::telemetry::TelemetryScope;
use crate::input::route::Host;
use crate::object::{NamespacedName, Problem};

pub(super) fn check(state: &State, findings: &mut Findings) {
    let mut report = |name: &NamespacedName, kind, field, reason: String| {
        add_finding(
            findings,
            Code::Conflict,
            name.key(kind),
            Problem::new(field, reason),
        )
    };

    let routes = state.routes.virtual_services.objects().iter();
    let hosts = routes.flat_map(|(id, route)| {
        route.hosts.iter().map(|host| Claim {
            object: &id.name,
            subject: host,
            value: &id.name,
        })
    });
    for_each_conflict(hosts, |name, host, other| {
        report(
            name,
            Kind::VirtualService,
            "spec.hosts",
            format!("{other} also routes {host} in the mesh; the older one's rules come first"),
        );
    });

    let mut scopes = Vec::new();
    for (name, telemetry) in state.policy.telemetries.objects().iter() {
        let claim = |subject| Claim {
            object: name,
            subject,
            value: name,
        };
        match &telemetry.scope {
            TelemetryScope::All => scopes.push(claim((None, None))),
            TelemetryScope::Selected(labels) => scopes.push(claim((Some(labels), None))),
            TelemetryScope::Targets(targets) => {
                scopes.extend(valid_keys(targets).map(|target| claim((None, Some(target)))))
            }
        }
    }
    for_each_conflict(scopes, |name, _, other| {
        report(
            name,
            Kind::Telemetry,
            "spec",
            format!("{other} has the same scope"),
        )
    });

    let mut ports = Vec::new();
    for (name, entry) in state.workloads.entries.objects().iter() {
        for host in &entry.hosts {
            ports.extend(entry.ports.iter().map(|port| Claim {
                object: name,
                subject: (host, port.port),
                value: port.waypoint_protocol,
            }));
        }
    }
    for_each_conflict(ports, |name, (host, port), other| {
        report(
            name,
            Kind::ServiceEntry,
            "spec.ports",
            format!("{other} declares another protocol for {host}:{port}"),
        );
    });

    check_shadowed_entries(state, findings);
    check_private_waypoints(state, findings);
}

fn check_private_waypoints(state: &State, findings: &mut Findings) {
    for (name, entry) in state.workloads.workload_entries.objects().iter() {
        if entry.external.is_none() && entry_workload(state, name, entry).private_waypoint {
            let reason = "other namespaces' calls to this address are refused, because they would pass its waypoint";
            let problem = Problem::new("spec.address", reason);
            add_finding(
                findings,
                Code::NotShared,
                name.key(Kind::WorkloadEntry),
                problem,
            );
        }
    }
}

/// Several namespaces may have an entry for a host. A client gets that of its own namespace, or else the oldest.
fn check_shadowed_entries(state: &State, findings: &mut Findings) {
    // No namespace has this name, so it stands for all that have no entry.
    const OTHERS: &str = "";

    for (name, entry) in state.workloads.entries.objects().iter() {
        let mut exports = entry.export_to.iter().flatten();
        let is_shared = entry.export_to.is_none() || exports.any(|it| **it != *name.namespace);
        let is_withheld = |host: &&Host| is_withheld(state, name, entry, host);
        if let Some(host) = entry.hosts.iter().find(is_withheld).filter(|_| is_shared) {
            let reason = format!(
                "only clients in {} get this entry, because it would lead other namespaces' calls for {host} elsewhere",
                name.namespace
            );
            let problem = Problem::new("spec.exportTo", reason);
            add_finding(
                findings,
                Code::NotShared,
                name.key(Kind::ServiceEntry),
                problem,
            );
            continue;
        }
        if !entry.is_exported_to(OTHERS) {
            continue;
        }

        for host in &entry.hosts {
            let mut claimants = shared_claimants(state, host);
            if let Some((oldest, _)) = claimants.find(|(_, entry)| entry.is_exported_to(OTHERS))
                && oldest.namespace != name.namespace
            {
                let reason = format!(
                    "only clients in {} get this entry for {host}; the others get {oldest}",
                    name.namespace
                );
                add_finding(
                    findings,
                    Code::Shadowed,
                    name.key(Kind::ServiceEntry),
                    Problem::new("spec.hosts", reason),
                );
            }
        }
    }
}

/// An object gives a value to a subject.
struct Claim<'s, S, V> {
    object: &'s NamespacedName,
    subject: S,
    value: V,
}

fn for_each_conflict<'s, S: Ord, V: PartialEq>(
    claims: impl IntoIterator<Item = Claim<'s, S, V>>,
    mut report: impl FnMut(&NamespacedName, &S, &NamespacedName),
) {
    let mut by_subject = BTreeMap::<_, Vec<_>>::new();
    for Claim {
        object,
        subject,
        value,
    } in claims
    {
        by_subject
            .entry((&object.namespace, subject))
            .or_default()
            .push((object, value));
    }

    for ((_, subject), all) in &by_subject {
        let (first, first_value) = &all[0];
        if let Some((differing, _)) = all.iter().find(|(_, value)| value != first_value) {
            for (object, value) in all {
                report(
                    object,
                    subject,
                    if value == first_value {
                        differing
                    } else {
                        first
                    },
                );
            }
        }
    }
}
