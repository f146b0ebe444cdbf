// SPDX-License-Identifier: Apache-2.0
//! Keeps a host for the namespaces that its first Istio Gateway admits.
//!
//! The servers of a port share their routes. Without this, any namespace could admit itself with a server of its own.

use std::collections::{BTreeMap, BTreeSet};

use crate::index::state::State;
use crate::object::NamespacedName;

/// By the port that the proxy binds and the exact host, which is empty for a TCP port.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct HostOwners(BTreeMap<u16, BTreeMap<String, Owner>>);

#[derive(Debug, PartialEq)]
struct Owner {
    gateway: Claimant,
    /// `None` stands for all namespaces.
    admitted: BTreeSet<Option<String>>,
}

/// An Istio Gateway, an Ingress or a VirtualService at one gateway.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claimant {
    pub(super) name: NamespacedName,

    /// Whether it is in the namespace of the gateway's pods, or the operator's.
    pub(super) is_trusted: bool,
}

impl Claimant {
    pub(super) fn new(state: &State, gateway: &NamespacedName, name: &NamespacedName) -> Self {
        Self {
            name: name.clone(),
            is_trusted: is_trusted(state, gateway, &name.namespace),
        }
    }
}

/// Whether it is the namespace of the gateway's pods, or the operator's.
pub(super) fn is_trusted(state: &State, gateway: &NamespacedName, namespace: &str) -> bool {
    *gateway.namespace == *namespace || state.settings.consent().is_operator(namespace)
}

impl HostOwners {
    pub(super) fn claim(&mut self, port: u16, host: &str, by: &Claimant, admitted: Option<&str>) {
        let hosts = self.0.entry(port).or_default();
        let owner = hosts.entry(host.to_owned()).or_insert_with(|| Owner {
            gateway: by.clone(),
            admitted: BTreeSet::new(),
        });
        if !owner.restricts(by) {
            owner.admitted.insert(admitted.map(str::to_owned));
        }
    }

    /// Each port with each of its hosts that has an owner.
    pub(super) fn claimed(&self) -> impl Iterator<Item = (u16, &str)> {
        self.0
            .iter()
            .flat_map(|(port, hosts)| hosts.keys().map(|host| (*port, host.as_str())))
    }

    pub(super) fn is_claimed(&self, port: u16, host: &str) -> bool {
        self.owner(port, host).is_some()
    }

    /// Whether a trusted Gateway has given a host to this namespace alone.
    pub(super) fn is_assigned_to(&self, port: u16, host: &str, namespace: &str) -> bool {
        self.owner(port, host).is_some_and(|owner| {
            owner.gateway.is_trusted
                && owner
                    .admitted
                    .iter()
                    .all(|admitted| admitted.as_deref() == Some(namespace))
        })
    }

    fn owner(&self, port: u16, host: &str) -> Option<&Owner> {
        self.0.get(&port)?.get(host)
    }

    /// Whether only some namespaces may route an exact host.
    pub(super) fn is_restricted(&self, port: u16, host: &str) -> bool {
        let owner = self.owner(port, host);
        !host.is_empty() && owner.is_some_and(|owner| !owner.admitted.contains(&None))
    }

    /// The Gateway that keeps a host from a VirtualService, whichever Gateway that is bound to.
    pub(super) fn refusing(
        &self,
        port: u16,
        host: &str,
        route: &Claimant,
    ) -> Option<&NamespacedName> {
        // The proxy takes all these forms for one name.
        let host = host
            .trim_start_matches('*')
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let owner = self.owner(port, &host)?;
        let is_refused = owner.restricts(route)
            && !owner.admitted.contains(&None)
            && !owner
                .admitted
                .contains(&Some(route.name.namespace.to_string()));
        is_refused.then_some(&owner.gateway.name)
    }
}

impl Owner {
    fn restricts(&self, other: &Claimant) -> bool {
        other.name.namespace != self.gateway.name.namespace && !other.is_trusted
    }
}
