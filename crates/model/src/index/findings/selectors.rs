// SPDX-License-Identifier: Apache-2.0
//! Finds selectors that match nothing: in policies, in mesh services, and in the subsets that routes use.

use std::sync::Arc;

use kinds::Kind;

use super::{Findings, add};
use crate::index::Index;
use crate::index::store::NamespaceObjects;
use crate::input::istio::selector::WorkloadScope;
use crate::input::route::tables::Resolver as _;
use crate::input::route::{Reference, RouteId};
use crate::object::{Labels, NamespacedName, Problem};
use crate::wellknown;

impl Index {
    pub(super) fn check_selectors(
        &self,
        namespace: &Arc<str>,
        ns: &NamespaceObjects,
        findings: &mut Findings,
    ) {
        let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
        let mut report = |kind, name, field, labels: &Labels| {
            let pairs: Vec<_> = labels
                .iter()
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            let reason = format!("no pod has the labels {}", pairs.join(","));
            add(findings, kind, &qualify(name), Problem::new(field, reason));
        };
        let policies = ns
            .policies
            .iter()
            .map(|(name, policy)| (Kind::AuthorizationPolicy, name, &policy.scope));
        let peers = ns
            .peer_auths
            .iter()
            .map(|(name, policy)| (Kind::PeerAuthentication, name, &policy.scope));
        for (kind, name, scope) in policies.chain(peers) {
            if let WorkloadScope::Selected(labels) = scope
                && !self.selects_any(namespace, labels)
            {
                report(kind, name, "spec.selector", labels);
            }
        }
        let matches_nothing = |labels: &Labels| !labels.is_empty() && !has_workload(ns, labels);
        // Skip services outside the mesh, and a Gateway's service, whose state is reported on the Gateway.
        let mode = ns.namespace.labels.get(wellknown::DATAPLANE_MODE);
        if mode.is_some_and(|mode| mode == "ambient") {
            for (name, service) in &ns.services {
                if !service.selector.contains_key(wellknown::GATEWAY_NAME)
                    && matches_nothing(&service.selector)
                    && !self.is_generated(&qualify(name))
                    && !self.has_remote_members(&qualify(name))
                {
                    report(Kind::Service, name, "spec.selector", &service.selector);
                }
            }
        }
        for (name, entry) in ns
            .entries
            .iter()
            .filter(|(_, entry)| matches_nothing(&entry.selector))
        {
            report(
                Kind::ServiceEntry,
                name,
                "spec.workloadSelector",
                &entry.selector,
            );
        }
        for ((kind, name), route) in &ns.routes {
            let id = RouteId {
                kind: *kind,
                name: qualify(name),
            };
            for (traffic, target) in route.targets().filter(|_| !route.hosts.is_empty()) {
                if let Reference::Destination {
                    host,
                    subset: Some(subset),
                    ..
                } = &target.reference
                    && let Ok(backend) = self.resolve(&id, &target.reference, (None, traffic))
                    && let Some(members) = backend.traffic_policy.and_then(|policy| policy.members)
                    && members.workloads.is_empty()
                {
                    let reason = format!("no pod of {host} has the labels of subset {subset:?}");
                    add(
                        findings,
                        *kind,
                        &id.name,
                        Problem::new(&target.field, reason),
                    );
                }
            }
        }
    }

    /// Whether a policy's selector matches a workload: in its namespace, or in any if that is the root namespace.
    pub(super) fn selects_any(&self, namespace: &str, labels: &Labels) -> bool {
        let matches = |ns: &NamespaceObjects| {
            has_workload(ns, labels) || ns.selected_entries(labels).next().is_some()
        };
        match namespace == self.mesh.root_namespace {
            true => self.store.namespaces.values().any(matches),
            false => self.store.objects_in(namespace).is_some_and(matches),
        }
    }
}

fn has_workload(ns: &NamespaceObjects, labels: &Labels) -> bool {
    ns.selected_pods(labels).next().is_some()
        || ns.selected_workload_entries(labels).next().is_some()
}
