// SPDX-License-Identifier: Apache-2.0
//! An object that gets what another namespace has declared: an address, or the calls to an extension provider.
//!
//! An edit to an older object is enough for that, so both objects get a finding. What the operator's namespaces take is
//! not reported.

use std::fmt::Display;
use std::iter;

use kinds::{Kind, ObjectKey};

use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::state::State;
use crate::index::workloads::addresses::{Claimant, single_ip, stronger_claim};
use crate::index::workloads::hosts::provider_namespace;
use crate::input::istio::mesh_config;
use crate::object::{NamespacedName, Problem};

/// An object, and its field that makes a claim.
pub(crate) struct Party {
    object: ObjectKey,
    field: String,
}

impl Party {
    pub(crate) fn new(name: &NamespacedName, kind: Kind, field: impl Into<String>) -> Self {
        Self {
            object: name.key(kind),
            field: field.into(),
        }
    }
}

pub(crate) struct Takeover<T> {
    /// Such as `the host a.example`.
    pub(crate) what: T,
    pub(crate) winner: Party,
    pub(crate) loser: Party,
}

impl<T: Display> Takeover<T> {
    pub(crate) fn report(self, findings: &mut Findings) {
        let Self {
            what,
            winner,
            loser,
        } = self;
        let keeps = format!("has {what}, which {} declares too", loser.object);
        let keeps = Problem::new(winner.field, keeps);
        let loses = Problem::new(loser.field, format!("loses {what} to {}", winner.object));
        add_finding(findings, Code::TakenOver, winner.object, keeps);
        add_finding(findings, Code::TakenOver, loser.object, loses);
    }
}

pub(super) fn check(state: &State, findings: &mut Findings) {
    check_addresses(state, findings);
    check_providers(state, findings);
}

fn is_tenant(state: &State, name: &NamespacedName) -> bool {
    !state.settings.consent().is_operator(&name.namespace)
}

fn check_addresses(state: &State, findings: &mut Findings) {
    let party = |claimant: Claimant<'_>| match claimant.kind {
        Kind::ServiceEntry => Party::new(claimant.name, claimant.kind, "spec.addresses"),
        kind => Party::new(claimant.name, kind, "spec.address"),
    };
    let mut check = |kind, name, ip| {
        let own = Claimant { kind, name };
        if own.is_universal(state)
            && let Some(winner) = stronger_claim(state, own, ip)
            && !winner.is_assigned()
            && winner.name.namespace != name.namespace
            && is_tenant(state, winner.name)
        {
            let takeover = Takeover {
                what: format_args!("the address {ip}"),
                winner: party(winner),
                loser: party(own),
            };
            takeover.report(findings);
        }
    };

    for (name, entry) in state.workloads.entries.objects().iter() {
        for ip in entry.vips.iter().filter_map(single_ip) {
            check(Kind::ServiceEntry, name, ip);
        }
    }
    for (name, entry) in state.workloads.workload_entries.objects().iter() {
        if let Some(ip) = entry.endpoint.ip() {
            check(Kind::WorkloadEntry, name, ip);
        }
    }
}

/// A provider's host without a namespace falls to a tenant's entry if the operator has none.
fn check_providers(state: &State, findings: &mut Findings) {
    let config = state.mesh_config();
    let Some(origin) = &config.origin else {
        return;
    };
    let system_namespace = &state.settings.startup.installation.namespace;
    let config_map = NamespacedName::new(system_namespace.as_str(), origin.config_map.as_str());

    for provider in &config.providers {
        // A Service's name says which namespace is meant.
        let Some(("", host)) = provider.service() else {
            continue;
        };
        if state.mesh().parse_hostname(host).is_some() {
            continue;
        }

        for (name, entry) in state.workloads.entries.claimants(host) {
            let listed = entry.export_to.iter().flatten().map(String::as_str);
            let mut clients = iter::once(state.root_namespace()).chain(listed);
            let gets_calls = clients.any(|client| {
                *client != *name.namespace
                    && provider_namespace(state, host, client) == *name.namespace
            });
            if gets_calls && is_tenant(state, name) {
                let field = mesh_config::field("extensionProviders");
                let takeover = Takeover {
                    what: format_args!("the calls to the provider {:?} at {host}", provider.name),
                    winner: Party::new(name, Kind::ServiceEntry, "spec.hosts"),
                    loser: Party::new(&config_map, Kind::ConfigMap, field),
                };
                takeover.report(findings);
            }
        }
    }
}
