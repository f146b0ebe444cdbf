// SPDX-License-Identifier: Apache-2.0
//! Interning of values that many workloads share: namespaces, nodes, versions and service memberships.

use std::hash::Hash;
use std::sync::Arc;

use foldhash::HashSet;
use spiffe::SpiffeId;

use crate::address::GatewayAddress;
use crate::workload::{Locality, Membership, Workload};

/// Smaller pools are never swept: it would cost more than it frees.
const MIN_SWEEP_SIZE: usize = 1024;

/// One pool per interned type.
#[derive(Debug, Default)]
pub(crate) struct Interner {
    strings: Pool<str>,
    services: Pool<[Membership]>,
    localities: Pool<Locality>,
    gateways: Pool<GatewayAddress>,
}

/// A set of interned values. Unreferenced values are swept whenever the set has doubled, so its size stays proportional
/// to the live values.
#[derive(Debug)]
struct Pool<T: ?Sized> {
    values: HashSet<Arc<T>>,
    sweep_at: usize,
}

impl<T: ?Sized> Default for Pool<T> {
    fn default() -> Self {
        Self {
            values: HashSet::default(),
            sweep_at: MIN_SWEEP_SIZE,
        }
    }
}

impl<T: Eq + Hash + ?Sized> Pool<T> {
    fn intern(&mut self, value: &mut Arc<T>) {
        if let Some(shared) = self.values.get(&**value) {
            *value = Arc::clone(shared);
            return;
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.sweep_at = MIN_SWEEP_SIZE.max(self.values.len() * 2);
        }
        self.values.insert(Arc::clone(value));
    }
}

impl Interner {
    /// Replaces a string with its interned copy.
    pub(crate) fn intern(&mut self, text: &mut Arc<str>) {
        self.strings.intern(text);
    }

    /// Interns the workload fields that are likely to be shared. Skips the UID and name, and the identity, which the
    /// interner's owner deduplicates itself.
    pub(crate) fn intern_workload(&mut self, workload: &mut Workload) {
        let Workload {
            uid: _,
            pod_uid: _,
            name: _,
            namespace,
            addresses,
            hostname,
            network,
            protocol: _,
            identity: _,
            waypoint,
            network_gateway,
            node,
            canonical_name,
            canonical_revision,
            workload_type: _,
            workload_name,
            native_tunnel: _,
            application_tunnel: _,
            services,
            authorization_policies,
            status: _,
            cluster_id,
            locality,
            network_mode: _,
            capacity: _,
        } = workload;
        for text in [
            namespace,
            hostname,
            network,
            node,
            canonical_name,
            canonical_revision,
            workload_name,
            cluster_id,
        ] {
            self.intern(text);
        }
        for gateway in [waypoint, network_gateway].into_iter().flatten() {
            self.gateways.intern(gateway);
        }
        self.intern_services(services);
        self.localities.intern(locality);
        for policy in &mut *authorization_policies {
            self.intern(policy);
        }
        addresses.shrink_to_fit();
        authorization_policies.shrink_to_fit();
    }

    fn intern_services(&mut self, services: &mut Arc<[Membership]>) {
        if !self.services.values.contains(&**services) {
            // Different lists can still share strings.
            let mut memberships = services.to_vec();
            for membership in &mut memberships {
                self.intern(&mut membership.service.namespace);
                self.intern(&mut membership.service.hostname);
            }
            *services = memberships.into();
        }
        self.services.intern(services);
    }
}

/// Interns the workloads of one update, so that a large update uses little memory.
#[derive(Debug, Default)]
pub(crate) struct BatchInterner {
    interner: Interner,
    identities: HashSet<SpiffeId>,
}

impl BatchInterner {
    /// Interns a workload's fields, including its identity.
    pub(crate) fn intern(&mut self, workload: &mut Workload) {
        self.interner.intern_workload(workload);
        match self.identities.get(&workload.identity) {
            Some(shared) => workload.identity = shared.clone(),
            None => _ = self.identities.insert(workload.identity.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::{NamespacedHostname, Ports};

    #[test]
    fn equal_strings_share_one_allocation() {
        let mut interner = Interner::default();
        let (mut first, mut second): (Arc<str>, Arc<str>) = ("shop".into(), "shop".into());
        interner.intern(&mut first);
        interner.intern(&mut second);
        assert!(Arc::ptr_eq(&first, &second));
    }

    #[test]
    fn unreferenced_strings_are_swept() {
        let mut interner = Interner::default();
        for i in 0..100_000 {
            interner.intern(&mut format!("pod-{i}").into());
        }
        assert!(interner.strings.values.len() <= MIN_SWEEP_SIZE);
    }

    #[test]
    fn replicas_share_their_common_fields() {
        let replica = |uid: &str| {
            let identity = "spiffe://td/ns/shop/sa/cart".parse().unwrap();
            let mut workload = Workload::new(uid, "shop", identity);
            workload.services = [Membership {
                service: NamespacedHostname::new("shop", "cart.shop"),
                ports: Ports::from_iter([(80, 8080)]),
            }]
            .into();
            workload.locality = Arc::new(Locality {
                region: "r".into(),
                ..Locality::default()
            });
            workload
        };
        let (mut first, mut second) = (replica("a"), replica("b"));
        let before = (first.clone(), second.clone());
        let mut interner = BatchInterner::default();
        interner.intern(&mut first);
        interner.intern(&mut second);
        assert!(Arc::ptr_eq(&first.namespace, &second.namespace));
        assert!(Arc::ptr_eq(&first.services, &second.services));
        assert!(Arc::ptr_eq(&first.locality, &second.locality));
        assert!(Arc::ptr_eq(
            &first.namespace,
            &first.services[0].service.namespace
        ));
        assert!(std::ptr::eq(
            first.identity.as_str(),
            second.identity.as_str()
        ));
        assert_eq!((first, second), before);
    }
}
