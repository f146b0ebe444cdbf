// SPDX-License-Identifier: Apache-2.0
//! Interning of values that many workloads share: templates, nodes, namespaces and service memberships.

use std::hash::Hash;
use std::sync::Arc;

use foldhash::HashSet;

use crate::address::GatewayAddress;
use crate::workload::{Locality, Membership, Workload, WorkloadTemplate};

/// Smaller pools are never swept: it would cost more than it frees.
const MIN_SWEEP_SIZE: usize = 1024;

/// One pool per interned type.
#[derive(Debug, Default)]
pub(crate) struct Interner {
    strings: Pool<str>,
    templates: Pool<WorkloadTemplate>,
    services: Pool<[Membership]>,
    localities: Pool<Locality>,
    gateways: Pool<GatewayAddress>,
    labels: Pool<network_policy::Labels>,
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

    /// Interns the workload fields that are likely to be shared.
    pub(crate) fn intern_workload(&mut self, workload: &mut Workload) {
        self.intern(&mut workload.node);
        self.localities.intern(&mut workload.locality);
        match self.templates.values.get(&*workload.template) {
            Some(shared) => workload.template = Arc::clone(shared),
            None => {
                self.intern_template_fields(workload);
                self.templates.intern(&mut workload.template);
            }
        }
    }

    fn intern_template_fields(&mut self, template: &mut WorkloadTemplate) {
        let WorkloadTemplate {
            namespace,
            hostname,
            network,
            identity: _,
            waypoint,
            network_gateway,
            canonical_name,
            canonical_revision,
            workload_type: _,
            workload_name,
            application_tunnel: _,
            services,
            authorization_policies,
            cluster_id,
            east_west_gateway: _,
            remote_ingresses: _,
            remote_name: _,
            member: _,
            linkerd: _,
            exclusions: _,
            service_ranges: _,
            egress: _,
            network_policy,
            peer_authentication: _,
            udp_tunnel: _,
            private_waypoint: _,
            draining: _,
            proxy_role: _,
            udp_services: _,
        } = template;
        if let Some(pod) = network_policy {
            self.labels.intern(&mut Arc::make_mut(pod).namespace_labels);
        }
        for text in [
            namespace,
            hostname,
            network,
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
        for policy in &mut *authorization_policies {
            self.intern(policy);
        }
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
        let mut interner = Interner::default();
        interner.intern_workload(&mut first);
        interner.intern_workload(&mut second);
        assert!(Arc::ptr_eq(&first.template, &second.template));
        assert!(Arc::ptr_eq(&first.node, &second.node));
        assert!(Arc::ptr_eq(&first.locality, &second.locality));
        assert!(Arc::ptr_eq(
            &first.namespace,
            &first.services[0].service.namespace
        ));
        assert_eq!((&first, &second), (&before.0, &before.1));

        second.network = "other".into();
        assert_eq!(first, before.0);
    }

    #[test]
    fn a_workload_and_its_reference_counts_fit_128_bytes() {
        assert!(size_of::<Workload>() <= 112);
    }
}
