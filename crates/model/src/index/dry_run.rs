// SPDX-License-Identifier: Apache-2.0
//! Lookups for a policy dry run: the pods and services that the policy would apply to.

use super::Index;
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::TargetKey;
use crate::input::route::{Host, ParentKey};
use crate::object::NamespacedName;
use crate::output::xds::workload;

impl Index {
    /// The namespace of mesh-wide policies.
    pub fn root_namespace(&self) -> &str {
        &self.mesh.root_namespace
    }

    /// The UIDs of the pods that a policy's selector matches. Empty if it has no selector.
    pub fn selected_pod_uids(&self, namespace: &str, scope: &WorkloadScope) -> Vec<String> {
        let WorkloadScope::Selected(labels) = scope else {
            return Vec::new();
        };
        let mesh_wide = namespace == self.mesh.root_namespace;
        let namespaces = self.store.namespaces.iter();
        let in_scope = namespaces.filter(|(name, _)| mesh_wide || ***name == *namespace);
        let selected = in_scope.flat_map(|(namespace, ns)| {
            let pods = ns.selected_pods(labels);
            pods.map(|pod| NamespacedName::new(namespace.clone(), pod.clone()))
        });
        selected
            .map(|name| workload::pod_uid(&self.mesh, &name))
            .collect()
    }

    /// The services of a Service or ServiceEntry target, as `namespace/hostname`. Empty for other targets.
    pub fn services_of(&self, target: &TargetKey) -> Vec<String> {
        let parent = match target {
            TargetKey::Service(name) => ParentKey::Service(name.clone()),
            TargetKey::ServiceEntry(name) => ParentKey::ServiceEntry(name.clone()),
            _ => return Vec::new(),
        };
        let key = |host: &Host| workload::host_key(&parent.name().namespace, host);
        self.hostnames_of(&parent).iter().map(key).collect()
    }
}
