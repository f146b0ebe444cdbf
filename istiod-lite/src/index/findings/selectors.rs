// SPDX-License-Identifier: Apache-2.0
//! Selectors that match nothing: of policies, of services in the mesh, and of the subsets that routes use.

use std::sync::Arc;

use cluster::Kind;

use super::{Findings, Index, Inhabitants, add};
use crate::{
    facts::{Labels, NamespacedName, Problem, policy::Reach},
    translate::route::{Reference, RouteId, serving::Resolver as _},
    wellknown,
};

impl Index {
    pub(super) fn check_selectors(
        &self,
        namespace: &Arc<str>,
        here: &Inhabitants,
        findings: &mut Findings,
    ) {
        let named = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
        let mut report = |kind, name, field, labels: &Labels| {
            let pairs: Vec<_> = labels
                .iter()
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            let reason = format!("no pod has the labels {}", pairs.join(","));
            add(findings, kind, &named(name), Problem::new(field, reason));
        };
        let policies = here
            .policies
            .iter()
            .map(|(name, one)| (Kind::AuthorizationPolicy, name, &one.reach));
        let peers = here
            .peers
            .iter()
            .map(|(name, one)| (Kind::PeerAuthentication, name, &one.reach));
        for (kind, name, reach) in policies.chain(peers) {
            if let Reach::Selected(labels) = reach
                && !self.selects_any(namespace, labels)
            {
                report(kind, name, "spec.selector", labels);
            }
        }
        let is_empty = |labels: &Labels| !labels.is_empty() && !has_workload(here, labels);
        // Services outside the mesh are not its concern. A Gateway's own reports its state on the Gateway.
        let mode = here.namespace.labels.get(wellknown::DATAPLANE_MODE);
        if mode.is_some_and(|mode| mode == "ambient") {
            for (name, service) in &here.services {
                if !service.selector.contains_key(wellknown::GATEWAY_NAME)
                    && is_empty(&service.selector)
                {
                    report(Kind::Service, name, "spec.selector", &service.selector);
                }
            }
        }
        for (name, entry) in here
            .entries
            .iter()
            .filter(|(_, entry)| is_empty(&entry.selector))
        {
            report(
                Kind::ServiceEntry,
                name,
                "spec.workloadSelector",
                &entry.selector,
            );
        }
        for ((kind, name), route) in &here.routes {
            let id = RouteId {
                kind: *kind,
                name: named(name),
            };
            for (carried, target) in route.targets().filter(|_| !route.hosts.is_empty()) {
                if let Reference::Named {
                    host,
                    subset: Some(subset),
                    ..
                } = &target.reference
                    && let Ok(backend) = self.resolve(&id, &target.reference, (None, carried))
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
        let matches = |here: &Inhabitants| {
            has_workload(here, labels) || here.selected_entries(labels).next().is_some()
        };
        match namespace == self.mesh.root_namespace {
            true => self.world.namespaces.values().any(matches),
            false => self.world.inhabitants(namespace).is_some_and(matches),
        }
    }
}

fn has_workload(here: &Inhabitants, labels: &Labels) -> bool {
    here.selected_pods(labels).next().is_some()
        || here.selected_workload_entries(labels).next().is_some()
}
