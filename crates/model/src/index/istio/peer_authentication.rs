// SPDX-License-Identifier: Apache-2.0
//! PeerAuthentications in the index: the mTLS mode that a workload inherits, and the policies that enforce it.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::index::derive::authorization_resource;
use crate::index::kubernetes::pod::mark_workloads;
use crate::index::store::{NamespaceObjects, replace};
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::peer_authentication::mtls::{
    InheritedMode, MtlsRequirement, STATIC_STRICT, peer_accepted,
};
use crate::input::istio::peer_authentication::{PeerAuthentication, mtls};
use crate::input::istio::selector::WorkloadScope;
use crate::object::NamespacedName;

impl Index {
    pub(in crate::index) fn set_peer_authentication(
        &mut self,
        name: &NamespacedName,
        after: Option<PeerAuthentication>,
    ) {
        let ns = self.store.objects_mut(&name.namespace);
        let before = ns.peer_auths.get(&name.name).cloned();
        if before != after {
            if let Some(WorkloadScope::Selected(labels)) = before.as_ref().map(|peer| &peer.scope) {
                ns.peer_auths_by_selector.remove(&name.name, labels);
            }
            if let Some(WorkloadScope::Selected(labels)) = after.as_ref().map(|peer| &peer.scope) {
                ns.peer_auths_by_selector.insert(&name.name, labels);
            }
            let scopes: Vec<WorkloadScope> = before
                .iter()
                .chain(&after)
                .map(|p| p.scope.clone())
                .collect();
            let exists = after.is_some();
            replace(&mut ns.peer_auths, &name.name, after);
            let count = &mut self.store.peer_authentications;
            *count = *count + usize::from(exists) - usize::from(before.is_some());
            self.dirty.insert(DirtyKey::StaticStrict);
            self.dirty
                .insert(DirtyKey::PeerAuthentication(name.clone()));
            for scope in &scopes {
                self.mark_peer_scope(&name.namespace, scope);
            }
        }
        self.prune_namespace(&name.namespace);
    }

    fn mark_peer_scope(&mut self, namespace: &Arc<str>, scope: &WorkloadScope) {
        let is_root = **namespace == *self.mesh.root_namespace;
        match scope {
            // In the root namespace, a policy with a selector is ignored.
            WorkloadScope::Selected(_) if is_root => {}
            WorkloadScope::Selected(_) => self.mark_scope(namespace, scope),
            WorkloadScope::All => {
                let mut dirty = BTreeSet::new();
                let namespaces = self
                    .store
                    .namespaces
                    .iter()
                    .filter(|(name, _)| is_root || *name == namespace);
                for (name, ns) in namespaces {
                    mark_workloads(name, ns, &mut dirty);
                    let peers = ns.peer_auths.keys();
                    dirty.extend(peers.map(|peer| {
                        DirtyKey::PeerAuthentication(NamespacedName::new(
                            name.clone(),
                            peer.clone(),
                        ))
                    }));
                }
                self.dirty.extend(dirty);
            }
        }
    }

    pub(in crate::index) fn derive_peer_authentication(
        &self,
        name: &NamespacedName,
    ) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let peer = ns.peer_auths.get(&name.name)?;
        let key = mtls::derived_name(name);
        let parent = self.inherited_mtls(&name.namespace, ns);
        let authorization = match mtls::requirement(Some(peer), parent) {
            _ if peer.overrides => {
                let root = &self.mesh.root_namespace;
                Some(mtls::strict_everywhere(&key, root))
            }
            MtlsRequirement::ByPort(rules) if peer.scope != WorkloadScope::All => {
                Some(mtls::authorization(&key, rules))
            }
            _ => None,
        };
        let resource = authorization.map(|policy| authorization_resource(&key, &policy));
        Some(Derived {
            resources: resource.into_iter().collect(),
            conditions: peer_accepted(peer).into_iter().collect(),
            ..Derived::default()
        })
    }

    pub(in crate::index) fn derive_static_strict(&self) -> Derived {
        if self.store.peer_authentications == 0 {
            return Derived::default();
        }
        let key = NamespacedName::new(self.mesh.root_namespace.as_str(), STATIC_STRICT);
        let rules = mtls::static_strict();
        let authorization = mtls::authorization(&key, rules);
        Derived {
            resources: vec![authorization_resource(&key, &authorization)],
            ..Derived::default()
        }
    }

    pub(in crate::index) fn inherited_mtls(
        &self,
        namespace: &str,
        ns: &NamespaceObjects,
    ) -> InheritedMode {
        let root = &*self.mesh.root_namespace;
        let mesh = self
            .store
            .objects_in(root)
            .and_then(NamespaceObjects::namespace_peer_auth);
        let own = if namespace == root {
            None
        } else {
            ns.namespace_peer_auth()
        };
        mtls::inherited_mode(mesh, own)
    }
}
