// SPDX-License-Identifier: Apache-2.0
//! Lookups for a policy dry run: the pods and services that the policy would apply to.

use super::Index;
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::TargetKey;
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
        match target {
            TargetKey::Gateway(_) | TargetKey::GatewayClass(_) | TargetKey::Namespace(_) => {
                Vec::new()
            }
            TargetKey::Service(name) => {
                let host = self.mesh.hostname(&name.namespace, &name.name);
                vec![format!("{}/{host}", name.namespace)]
            }
            TargetKey::ServiceEntry(name) => {
                let ns = self.store.objects_in(&name.namespace);
                let entry = ns.and_then(|ns| ns.entries.get(&name.name));
                let hosts = entry.into_iter().flat_map(|entry| &entry.hosts);
                hosts
                    .map(|host| format!("{}/{host}", name.namespace))
                    .collect()
            }
        }
    }
}
