// SPDX-License-Identifier: Apache-2.0
//! Builds the report of each ingress Gateway from its resolved listeners and the number of routes on each.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint::listener::Kind as Protocol;

use super::listeners::{ObjectStatus, Owner};
use super::routes::Use;
use crate::index::store::replace;
use crate::index::{Findings, Index};
use crate::input::gateway_api::listener::Listener;
use crate::input::gateway_api::report::{
    ACCEPTED, GatewayReport, ListenerReport, ListenerSetReport, PortUse, RESOLVED_REFS, holds,
};
use crate::object::{NamespacedName, Problem};
use crate::status::{Condition, Verdict};

impl Index {
    /// The ports and the status of a Gateway. `None` unless it has an ingress class.
    pub fn gateway_report(&self, name: &NamespacedName) -> Option<Arc<GatewayReport>> {
        self.store.ingress.reports.get(name).cloned()
    }

    /// Builds the stale reports again, and returns the Gateways whose report has changed.
    pub(in crate::index) fn update_reports(&mut self) -> BTreeSet<NamespacedName> {
        let mut stale = mem::take(&mut self.store.ingress.stale_reports);
        stale.retain(|name| {
            let after = self.build_report(name).map(Arc::new);
            replace(&mut self.store.ingress.reports, name, after.clone()) != after
        });
        stale
    }

    fn build_report(&self, name: &NamespacedName) -> Option<GatewayReport> {
        let store = &self.store.ingress;
        let (spec, resolved) = (store.gateways.get(name)?, store.resolved.get(name)?);
        let listeners = |owner: Owner<'_>, specs: &[Listener], status: &ObjectStatus| {
            let report = |(listener, conditions): (&Listener, &Vec<Condition>)| {
                let key = Use::Listener(name.clone(), owner.listener_name(listener));
                ListenerReport {
                    name: listener.name.clone(),
                    supported_kinds: listener.kinds.clone(),
                    attached_routes: store.use_counts.get(&key).copied().unwrap_or_default(),
                    conditions: conditions.clone(),
                }
            };
            specs.iter().zip(&status.listeners).map(report).collect()
        };
        let sets = resolved.sets.iter().filter_map(|(name, status)| {
            let (kind, set) = (Kind::ListenerSet, store.sets.get(name)?);
            Some(ListenerSetReport {
                name: name.clone(),
                uid: set.uid.clone(),
                generation: set.generation,
                conditions: status.conditions.clone(),
                listeners: listeners(Owner { kind, name }, &set.listeners, status),
                current: store.set_statuses.get(name).cloned().unwrap_or_default(),
            })
        });
        let is_accepted = |set: &&ObjectStatus| holds(&set.conditions, ACCEPTED);
        let kind = Kind::Gateway;
        Some(GatewayReport {
            uid: spec.uid.clone(),
            generation: spec.generation,
            service_account: spec.service_account.clone(),
            ports: self.gateway_ports(name),
            conditions: resolved.status.conditions.clone(),
            attached_listener_sets: resolved.sets.values().filter(is_accepted).count(),
            listeners: listeners(Owner { kind, name }, &spec.listeners, &resolved.status),
            listener_sets: sets.collect(),
        })
    }

    fn gateway_ports(&self, name: &NamespacedName) -> BTreeMap<u16, PortUse> {
        let mut ports = BTreeMap::new();
        for listener in self.served_listeners(name) {
            let port = u16::try_from(listener.port).unwrap_or_default();
            let target = u16::try_from(listener.target_port).ok();
            ports.entry(port).or_insert(PortUse {
                target: target.filter(|target| *target != 0).unwrap_or(port),
                protocol: match listener.kind() {
                    Protocol::Http => "http",
                    Protocol::Https => "https",
                    Protocol::TlsPassthrough | Protocol::TlsTerminate => "tls",
                    Protocol::Tcp => "tcp",
                },
            });
        }
        ports
    }

    /// Reports the unsupported fields and the negative conditions of ingress Gateways and their ListenerSets.
    pub(in crate::index) fn check_ingress(&self, findings: &mut Findings) {
        let store = &self.store.ingress;
        let mut add = |object, problems: Vec<Problem>| {
            if !problems.is_empty() {
                findings.entry(object).or_default().extend(problems);
            }
        };
        for (name, report) in &store.reports {
            let fields = store.gateways.get(name).map(|spec| &spec.problems);
            let problems = problems(fields, &report.conditions, &report.listeners);
            add(name.key(Kind::Gateway), problems);
        }
        for set in store
            .reports
            .values()
            .flat_map(|report| &report.listener_sets)
        {
            let fields = store.sets.get(&set.name).map(|set| &set.problems);
            let problems = problems(fields, &set.conditions, &set.listeners);
            add(set.name.key(Kind::ListenerSet), problems);
        }
    }
}

/// The problems of a Gateway or ListenerSet, without the conditions that only repeat others.
fn problems(
    fields: Option<&Vec<Problem>>,
    conditions: &[Condition],
    listeners: &[ListenerReport],
) -> Vec<Problem> {
    let is_cause = |condition: &&Condition| {
        [ACCEPTED, RESOLVED_REFS].contains(&condition.kind)
            && condition.verdict == Verdict::False
            && (listeners.is_empty() || !condition.reason.starts_with("ListenersNot"))
    };
    let own = conditions.iter().filter(is_cause);
    let own = own.map(|condition| (condition, "spec", String::new()));
    let of_listeners = listeners.iter().flat_map(|listener| {
        let causes = listener.conditions.iter().filter(is_cause);
        causes.map(|condition| (condition, "spec.listeners", format!("{}: ", listener.name)))
    });
    let causes = own.chain(of_listeners).map(|(condition, field, prefix)| {
        match condition.message.split_once(": ") {
            Some((field, reason)) if field.starts_with("spec.") => Problem::new(field, reason),
            _ => Problem::new(field, format!("{prefix}{}", condition.message)),
        }
    });
    fields
        .into_iter()
        .flatten()
        .cloned()
        .chain(causes)
        .collect()
}
