// SPDX-License-Identifier: Apache-2.0
//! Target ports and service accounts that no workload has.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use cluster::Kind;

use super::{Findings, Index, Inhabitants, add};
use crate::{
    facts::{
        NamespacedName, Problem,
        pod::Pod,
        service::{Service, TargetPort},
    },
    wellknown,
};

/// A pod need not declare the ports that it listens on, so a number is reported only if the pods declare some and the
/// Service targets none of them.
pub(super) fn check_target_ports(
    namespace: &Arc<str>,
    here: &Inhabitants,
    findings: &mut Findings,
) {
    let mode = here.namespace.labels.get(wellknown::DATAPLANE_MODE);
    if mode.is_none_or(|mode| mode != "ambient") {
        return;
    }
    for (name, service) in here
        .services
        .iter()
        .filter(|(_, one)| !one.selector.is_empty())
    {
        let pods = || {
            here.selected_pods(&service.selector)
                .filter_map(|pod| here.pods.get(pod))
        };
        let Some(example) = pods().next() else {
            continue;
        };
        let is_tcp = service.ports.iter().filter(|port| port.speaks.is_some());
        for port in is_tcp {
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
    /// A namespace without pods is not judged: its workloads may be in other manifests, or in another cluster.
    pub(super) fn check_service_accounts(&self, findings: &mut Findings) {
        let mut in_use: HashMap<&str, HashSet<&str>> = HashMap::new();
        for (namespace, here) in &self.world.namespaces {
            for (name, policy) in &here.policies {
                for account in &policy.accounts {
                    let domain = account.trust_domain.as_deref();
                    let is_local =
                        domain.is_none_or(|domain| domain == self.mesh.trust_domain.as_str());
                    let theirs = self.world.inhabitants(&account.namespace);
                    let Some(theirs) = theirs.filter(|theirs| is_local && !theirs.pods.is_empty())
                    else {
                        continue;
                    };
                    let used = in_use.entry(&account.namespace).or_insert_with(|| {
                        let of_pods = theirs.pods.values().map(|pod| &*pod.service_account);
                        let of_entries = theirs.workload_entries.values();
                        let of_entries = of_entries.map(|entry| &*entry.endpoint.service_account);
                        of_pods.chain(of_entries).collect()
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
