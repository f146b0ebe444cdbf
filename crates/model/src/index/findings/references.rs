// SPDX-License-Identifier: Apache-2.0
//! Finds references to target ports and service accounts that no workload has.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kinds::Kind;

use super::{Findings, add};
use crate::index::Index;
use crate::index::store::NamespaceObjects;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{Service, TargetPort};
use crate::object::{NamespacedName, Problem};
use crate::wellknown;

/// A pod need not declare the ports that it listens on, so a number is reported only if the pods declare some and the
/// Service targets none of them.
pub(super) fn check_target_ports(
    index: &Index,
    namespace: &Arc<str>,
    ns: &NamespaceObjects,
    findings: &mut Findings,
) {
    let mode = ns.namespace.labels.get(wellknown::DATAPLANE_MODE);
    if mode.is_none_or(|mode| mode != "ambient") {
        return;
    }
    for (name, service) in ns
        .services
        .iter()
        .filter(|(_, service)| !service.selector.is_empty())
        .filter(|(name, _)| {
            !index.is_generated(&NamespacedName::new(namespace.clone(), Arc::clone(name)))
        })
    {
        let pods = || {
            ns.selected_pods(&service.selector)
                .filter_map(|pod| ns.pods.get(pod))
        };
        let Some(example) = pods().next() else {
            continue;
        };
        let tcp_ports = service
            .ports
            .iter()
            .filter(|port| port.waypoint_protocol.is_some());
        for port in tcp_ports {
            let reason = match &port.target {
                TargetPort::Named(target) if pods().all(|pod| pod.port(target).is_none()) => {
                    format!("no selected pod has a port named {target:?}")
                }
                TargetPort::Number(target)
                    if pods().all(|pod| declares_only_others(pod, service)) =>
                {
                    let declared: Vec<_> = example
                        .ports
                        .iter()
                        .map(|(_, port)| port.to_string())
                        .collect();
                    format!(
                        "no selected pod declares port {target}, only {}",
                        declared.join(", ")
                    )
                }
                _ => continue,
            };
            let problem = Problem::new(
                "spec.ports",
                format!("targetPort of port {}: {reason}", port.port),
            );
            add(
                findings,
                Kind::Service,
                &NamespacedName::new(namespace.clone(), name.clone()),
                problem,
            );
        }
    }
}

fn declares_only_others(pod: &Pod, service: &Service) -> bool {
    let is_declared = |target: &TargetPort| match target {
        TargetPort::Number(target) => pod.ports.iter().any(|(_, port)| port == target),
        TargetPort::Named(name) => pod.port(name).is_some(),
    };
    !pod.ports.is_empty() && !service.ports.iter().any(|port| is_declared(&port.target))
}

impl Index {
    /// Skips namespaces without pods: their workloads may be in other manifests, or in another cluster.
    pub(super) fn check_service_accounts(&self, findings: &mut Findings) {
        let mut in_use: HashMap<&str, HashSet<&str>> = HashMap::new();
        for (namespace, ns) in &self.store.namespaces {
            for (name, policy) in &ns.policies {
                for account in &policy.accounts {
                    let domain = account.trust_domain.as_deref();
                    let is_local =
                        domain.is_none_or(|domain| domain == self.mesh.trust_domain.as_str());
                    let account_ns = self.store.objects_in(&account.namespace);
                    let Some(account_ns) =
                        account_ns.filter(|account_ns| is_local && !account_ns.pods.is_empty())
                    else {
                        continue;
                    };
                    let used = in_use.entry(&account.namespace).or_insert_with(|| {
                        let pod_accounts =
                            account_ns.pods.values().map(|pod| &*pod.service_account);
                        let entry_accounts = account_ns.workload_entries.values();
                        let entry_accounts =
                            entry_accounts.map(|entry| &*entry.endpoint.service_account);
                        pod_accounts.chain(entry_accounts).collect()
                    });
                    if !used.contains(account.name.as_str()) {
                        let reason = format!(
                            "no workload runs as the service account {}/{}",
                            account.namespace, account.name
                        );
                        let policy = NamespacedName::new(namespace.clone(), name.clone());
                        add(
                            findings,
                            Kind::AuthorizationPolicy,
                            &policy,
                            Problem::new(&account.field, reason),
                        );
                    }
                }
            }
        }
    }
}
