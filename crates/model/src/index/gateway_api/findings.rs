// SPDX-License-Identifier: Apache-2.0
//! Misconfigurations of ingress that no condition reports: missing parents, and certificates for another host.

use std::collections::HashMap;

use kinds::Kind;

use super::listeners::Owner;
use crate::index::{Findings, Index};
use crate::input::gateway_api::listener::Listener;
use crate::object::{NamespacedName, Problem};

impl Index {
    /// A missing parent has no controller, so the Gateway API allows no status for it.
    pub(in crate::index) fn check_parents(&self, findings: &mut Findings) {
        let store = &self.store.ingress;
        if store.disabled {
            return;
        }
        let gateways = store.gateways.keys().map(|name| (Kind::Gateway, name));
        let sets = store.sets.keys().map(|name| (Kind::ListenerSet, name));
        let mut namespaces: HashMap<(Kind, &str), Vec<&str>> = HashMap::new();
        for (kind, name) in gateways.chain(sets) {
            let same_name = namespaces.entry((kind, &name.name)).or_default();
            same_name.push(&name.namespace);
        }
        let missing = |kind, parent: &NamespacedName| {
            let existing = namespaces.get(&(kind, &*parent.name));
            let existing = existing.map_or(&[][..], Vec::as_slice);
            if existing.contains(&&*parent.namespace) || !self.discovers(&parent.namespace) {
                return None;
            }
            let hint = existing.first().map(|namespace| {
                format!(
                    "; for {namespace}/{}, set namespace: {namespace}",
                    parent.name
                )
            });
            Some(format!(
                "there is no {kind} {parent}{}",
                hint.unwrap_or_default()
            ))
        };
        for (id, attachment) in &store.attachments {
            for parent in &attachment.parents {
                if let Some(reason) = missing(parent.kind, &parent.name) {
                    let problems = findings.entry(id.name.key(id.kind)).or_default();
                    problems.push(Problem::new("spec.parentRefs", reason));
                }
            }
        }
        for (name, set) in &store.sets {
            if let Some(reason) = missing(Kind::Gateway, &set.gateway) {
                let problems = findings.entry(name.key(Kind::ListenerSet)).or_default();
                problems.push(Problem::new("spec.parentRef", reason));
            }
        }
    }

    /// Reports the listeners of Gateways and ListenerSets whose certificates are for other hosts.
    pub(in crate::index) fn check_certificate_names(&self, findings: &mut Findings) {
        let mut check = |gateway, owner: Owner<'_>, listeners: &[Listener]| {
            for (position, listener) in listeners.iter().enumerate() {
                let name = owner.listener_name(listener);
                let mut served = self.served_listeners(gateway).iter();
                let served = served.find(|served| served.name == name);
                if let Some(reason) = served.and_then(|served| self.uncovered_hostname(served)) {
                    let field = format!("spec.listeners[{position}].tls.certificateRefs");
                    let problems = findings.entry(owner.name.key(owner.kind)).or_default();
                    problems.push(Problem::new(field, reason));
                }
            }
        };
        for (name, gateway) in &self.store.ingress.gateways {
            let kind = Kind::Gateway;
            check(name, Owner { kind, name }, &gateway.listeners);
        }
        for (name, set) in &self.store.ingress.sets {
            let kind = Kind::ListenerSet;
            check(&set.gateway, Owner { kind, name }, &set.listeners);
        }
    }
}
