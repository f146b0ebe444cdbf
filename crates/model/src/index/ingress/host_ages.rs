// SPDX-License-Identifier: Apache-2.0
//! Since when each namespace names a host in an Ingress, an Istio Gateway or a VirtualService for a gateway.
//!
//! An object's creation time says nothing about a host that an edit has added. So the control plane records the order in which
//! the claims appear, and stores it. A claim that is not yet recorded comes after all that are. Without any record, as in an
//! analysis of manifests, creation times decide.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::Kind;

use super::istio_routes::bound_rules;
use crate::index::engine::{Table, Value, Work};
use crate::index::state::{Change, Component, State};
use crate::input::route::Host;
use crate::object::NamespacedName;

/// One namespace's claim on a host or a wildcard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAge {
    pub host: Arc<str>,
    pub namespace: Arc<str>,
    /// In Unix seconds: its creation time, or the first second after all earlier claims.
    pub since: i64,
}

#[derive(Debug, Default)]
pub(crate) struct HostAges {
    recorded: Table<Host, BTreeMap<Arc<str>, i64>>,
    /// Later than all that are recorded. `None` if none is.
    next: Value<Option<i64>>,
    pub(in crate::index) may_be_outdated: bool,
}

impl Component for HostAges {
    const KINDS: &[Kind] = &[
        Kind::ConfigMap,
        Kind::Ingress,
        Kind::IngressClass,
        Kind::IstioGateway,
        Kind::Namespace,
        Kind::VirtualService,
    ];

    fn apply(&mut self, _: &mut Change<'_>) {
        self.may_be_outdated = true;
    }
}

impl HostAges {
    /// Since when a namespace has a host that one of its objects names. `created` is that object's creation time.
    pub(super) fn since(&self, host: &str, namespace: &str, created: i64) -> i64 {
        let recorded = self.recorded.get(host).and_then(|all| all.get(namespace));
        let unrecorded = || self.next.get().map_or(created, |next| next.max(created));
        recorded.copied().unwrap_or_else(unrecorded)
    }

    /// The creation time with which an object competes for a host: later than its own, if another namespace had that host before.
    pub(super) fn age(&self, host: &str, namespace: &str, created: i64) -> i64 {
        let Some(all) = self.recorded.get(host) else {
            return created;
        };
        let since = self.since(host, namespace, created);
        if all.values().any(|other| *other < since) {
            created.max(since)
        } else {
            created
        }
    }

    pub(in crate::index) fn all(&self) -> impl Iterator<Item = HostAge> {
        self.recorded.iter().flat_map(|(host, all)| {
            all.iter().map(|(namespace, since)| HostAge {
                host: Arc::clone(host),
                namespace: Arc::clone(namespace),
                since: *since,
            })
        })
    }

    /// Of several ages of one claim, it keeps the earliest.
    pub(in crate::index) fn replace(&mut self, ages: Vec<HostAge>, work: &mut Work) {
        let latest = ages.iter().map(|age| age.since).max();
        self.next
            .set(latest.map(|since| since.saturating_add(1)), work);

        let mut by_host = BTreeMap::<_, BTreeMap<_, i64>>::new();
        for age in ages {
            let claims = by_host.entry(age.host).or_default();
            let since = claims.entry(age.namespace).or_insert(age.since);
            *since = age.since.min(*since);
        }
        self.recorded.set_all(by_host, work);
    }
}

/// The claims that exist now.
pub(in crate::index) fn current(state: &State) -> Vec<HostAge> {
    let mut ages = Vec::new();
    let mut add = |name: &NamespacedName, created, host: &Host| {
        ages.push(HostAge {
            host: Arc::clone(host),
            namespace: Arc::clone(&name.namespace),
            since: (state.ingress.host_ages).since(host, &name.namespace, created),
        });
    };

    for (name, ingress) in state.ingress.kubernetes.served().iter() {
        for host in ingress.claimed_hosts() {
            add(name, ingress.created, host);
        }
    }
    for (name, gateway) in state.ingress.istio_gateways.objects().iter() {
        for host in gateway.named_hosts() {
            add(name, gateway.created, host);
        }
    }
    for (id, route) in state.routes.virtual_services.objects().iter() {
        for host in bound_rules(route)
            .iter()
            .flat_map(|rules| &rules.gateway_hosts)
        {
            add(&id.name, route.created, host);
        }
    }
    ages
}
