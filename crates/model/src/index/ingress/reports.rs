// SPDX-License-Identifier: Apache-2.0
//! Builds the report of each ingress Gateway from its resolved listeners and the number of routes on each.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint::listener::Kind as Protocol;

use super::listeners::{ObjectStatus, Owner};
use crate::finding::Code;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Work};
use crate::index::findings::{Findings, add_finding};
use crate::index::state::{Component, State};
use crate::input::gateway_api::listener::Listener;
use crate::input::gateway_api::report::{
    ACCEPTED, GatewayReport, ListenerReport, ListenerSetReport, PortUse, RESOLVED_REFS, holds,
};
use crate::object::{NamespacedName, Problem};
use crate::status::{Condition, Verdict};

/// The ports and the status of each ingress Gateway.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    current: BTreeMap<NamespacedName, Arc<GatewayReport>>,
    /// For each report that was replaced during this batch, the one at its start.
    previous: BTreeMap<NamespacedName, Option<Arc<GatewayReport>>>,
}

impl Reports {
    /// Not for derivations.
    pub(crate) fn get(&self, gateway: &NamespacedName) -> Option<&Arc<GatewayReport>> {
        self.current.get(gateway)
    }

    /// The Gateways whose report differs from that at the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<NamespacedName> {
        let mut previous = mem::take(&mut self.previous);
        previous.retain(|gateway, report| self.get(gateway) != report.as_ref());
        previous.into_keys().collect()
    }
}

impl Component for Reports {
    /// Reports the unsupported fields and the negative conditions of ingress Gateways and their ListenerSets.
    fn check(&self, state: &State, findings: &mut Findings) {
        let gateways = &state.ingress.gateways;
        for (name, report) in &self.current {
            let fields = gateways.objects().get(name).map(|spec| &spec.problems);
            for problem in problems(fields, &report.conditions, &report.listeners) {
                // Every Gateway is also parsed as a waypoint, which reports the fields that both read.
                let reported = findings.entry(name.key(Kind::Gateway)).or_default();
                if !reported
                    .iter()
                    .any(|known| known.field == problem.field && known.reason == problem.reason)
                {
                    reported.push(Code::NotAccepted.of(problem));
                }
            }

            for set in &report.listener_sets {
                let fields = gateways.sets().get(&set.name).map(|set| &set.problems);
                for problem in problems(fields, &set.conditions, &set.listeners) {
                    add_finding(
                        findings,
                        Code::NotAccepted,
                        set.name.key(Kind::ListenerSet),
                        problem,
                    );
                }
            }
        }
    }
}

/// The report of one Gateway.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Report(pub(crate) NamespacedName);

impl Derivation for Report {
    type Stored = Option<GatewayReport>;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        Some(Derived::from_stored(Some(build_report(state, &self.0)?)))
    }

    fn store(&self, report: Self::Stored, state: &mut State, _: &mut Work) {
        let reports = &mut state.ingress.reports;
        let previous = match report {
            Some(report) => reports.current.insert(self.0.clone(), Arc::new(report)),
            None => reports.current.remove(&self.0),
        };
        reports.previous.entry(self.0.clone()).or_insert(previous);
    }
}

fn build_report(state: &State, name: &NamespacedName) -> Option<GatewayReport> {
    let gateways = &state.ingress.gateways;
    let spec = gateways.objects().get(name)?;
    let resolved = gateways.resolved(name)?;
    let listeners = |owner: Owner<'_>, specs: &[Listener], status: &ObjectStatus| {
        let report = |(listener, conditions): (&Listener, &Vec<Condition>)| ListenerReport {
            name: listener.name.clone(),
            supported_kinds: listener.kinds.clone(),
            attached_routes: state
                .ingress
                .routes
                .count_at(name, owner.listener_name(listener)),
            conditions: conditions.clone(),
        };
        specs.iter().zip(&status.listeners).map(report).collect()
    };

    let sets = resolved.sets.iter().filter_map(|(name, status)| {
        let kind = Kind::ListenerSet;
        let set = gateways.sets().get(name)?;
        Some(ListenerSetReport {
            name: name.clone(),
            uid: set.uid.clone(),
            generation: set.generation,
            conditions: status.conditions.clone(),
            listeners: listeners(Owner { kind, name }, &set.listeners, status),
            current: gateways.set_status(name).cloned().unwrap_or_default(),
        })
    });

    let is_accepted = |set: &&ObjectStatus| holds(&set.conditions, ACCEPTED);
    let kind = Kind::Gateway;
    Some(GatewayReport {
        uid: spec.uid.clone(),
        generation: spec.generation,
        service_account: spec.service_account.clone(),
        ports: gateway_ports(state, name),
        udp_ports: udp_ports(state, name),
        conditions: resolved.status.conditions.clone(),
        attached_listener_sets: resolved.sets.values().filter(is_accepted).count(),
        listeners: listeners(Owner { kind, name }, &spec.listeners, &resolved.status),
        listener_sets: sets.collect(),
    })
}

fn gateway_ports(state: &State, name: &NamespacedName) -> BTreeMap<u16, PortUse> {
    let mut ports = BTreeMap::new();
    for listener in state.ingress.gateways.served_listeners(name) {
        let port = u16::try_from(listener.port).unwrap_or_default();
        let target = u16::try_from(listener.target_port).ok();
        let protocol = match listener.kind() {
            Protocol::Http => "http",
            Protocol::Https => "https",
            Protocol::TlsPassthrough | Protocol::TlsTerminate => "tls",
            Protocol::Tcp => "tcp",
            Protocol::Udp => continue,
        };
        ports.entry(port).or_insert(PortUse {
            target: target.filter(|target| *target != 0).unwrap_or(port),
            protocol,
        });
    }
    ports
}

fn udp_ports(state: &State, name: &NamespacedName) -> BTreeSet<u16> {
    let listeners = state.ingress.gateways.served_listeners(name).iter();
    let udp = listeners.filter(|listener| listener.kind() == Protocol::Udp);
    udp.filter_map(|listener| listener.port.try_into().ok())
        .collect()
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
