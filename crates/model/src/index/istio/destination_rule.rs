// SPDX-License-Identifier: Apache-2.0
//! DestinationRules in the index: what a change marks dirty, the traffic policy and subsets of a service port, and the
//! condition of a rule.

use std::sync::Arc;

use proto::waypoint as wire;

use crate::index::links::{link, unlink};
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::destination_rule::DestinationRule;
use crate::input::istio::endpoint::is_server_name;
use crate::input::istio::service_entry::Resolution;
use crate::input::kubernetes::service::Distribution;
use crate::input::route::{Host, ParentKey, ResolveError, is_exported, matching_names};
use crate::object::{Labels, NamespacedName, selects};
use crate::output::xds::workload::EndpointSource;
use crate::output::xds::{service, workload};
use crate::status;
use crate::status::{Verdict, summarize};

impl Index {
    pub(in crate::index) fn set_destination_rule(
        &mut self,
        name: &NamespacedName,
        after: Option<DestinationRule>,
    ) {
        let ns = self.store.objects_mut(&name.namespace);
        let before = ns.rules.remove(&name.name);
        if before != after {
            self.dirty.insert(DirtyKey::DestinationRule(name.clone()));
            let hosts = before
                .iter()
                .chain(&after)
                .filter_map(|rule| rule.host.clone());
            let hosts: Vec<Host> = hosts.collect();
            if let Some(host) = before.and_then(|rule| rule.host) {
                unlink(&mut self.store.rules_by_host, &host, name);
            }
            if let Some(host) = after.as_ref().and_then(|rule| rule.host.as_ref()) {
                link(&mut self.store.rules_by_host, host, name);
            }
            for host in hosts {
                self.mark_host(&host);
                self.mark_routes_matching(&host);
            }
        }
        if let Some(after) = after {
            let ns = self.store.objects_mut(&name.namespace);
            ns.rules.insert(name.name.clone(), after);
        }
        self.prune_namespace(&name.namespace);
    }

    /// Marks the conditions of the DestinationRules for exactly this host.
    pub(in crate::index) fn mark_rules_of(&mut self, host: &str) {
        let rules = self.store.rules_by_host.get(host).into_iter().flatten();
        self.dirty
            .extend(rules.cloned().map(DirtyKey::DestinationRule));
    }

    /// Marks the conditions of the VirtualServices and DestinationRules whose host may have gained or lost a waypoint.
    pub(in crate::index) fn mark_host_conditions(&mut self) {
        if self.store.rules_by_host.is_empty() && self.store.virtual_services_by_host.is_empty() {
            return;
        }
        let mut hosts = self.dirty_hosts.clone();
        for key in &self.dirty {
            let parent = match key {
                DirtyKey::Service(name) => ParentKey::Service(name.clone()),
                DirtyKey::Entry(name) => ParentKey::ServiceEntry(name.clone()),
                _ => continue,
            };
            hosts.extend(self.hostnames_of(&parent));
        }
        for host in &hosts {
            self.mark_rules_of(host);
            let routes = self
                .store
                .virtual_services_by_host
                .get(host)
                .into_iter()
                .flatten();
            self.dirty.extend(routes.cloned().map(DirtyKey::Route));
        }
    }

    /// Marks the routes whose subset membership may change because a workload has or had these labels.
    pub(in crate::index) fn mark_subsets_of(
        &mut self,
        namespace: &str,
        labels: &[Option<&Labels>],
    ) {
        if self.store.rules_by_host.is_empty() {
            return;
        }
        let Some(ns) = self.store.objects_in(namespace) else {
            return;
        };
        let mut hosts: Vec<Host> = Vec::new();
        for labels in labels.iter().copied().flatten() {
            let services = ns.services_selecting(labels);
            hosts.extend(services.map(|(name, _)| Host::from(self.mesh.hostname(namespace, name))));
            let entries = ns.entries_selecting(labels);
            hosts.extend(entries.flat_map(|(_, entry)| entry.hosts.iter().cloned()));
        }
        hosts.sort_unstable();
        hosts.dedup();
        hosts.retain(|host| self.has_subsets(host));
        for host in hosts {
            self.mark_routes_matching(&host);
        }
    }

    pub(in crate::index) fn has_subsets(&self, host: &str) -> bool {
        matching_names(host).any(|name| {
            let rules = self.store.rules_by_host.get(&*name).into_iter().flatten();
            let mut rules = rules.filter_map(|name| self.destination_rule(name));
            rules.any(DestinationRule::has_subsets)
        })
    }

    pub(in crate::index) fn destination_rule(
        &self,
        name: &NamespacedName,
    ) -> Option<&DestinationRule> {
        self.store
            .objects_in(&name.namespace)?
            .rules
            .get(&name.name)
    }

    /// The DestinationRule for a host. Searches `namespaces` in order, then the root namespace, for a rule that is
    /// exported to the first namespace. Within a namespace the most specific host wins, then the oldest rule.
    fn rule_for(&self, host: &str, namespaces: &[&str]) -> Option<&DestinationRule> {
        let by_host = &self.store.rules_by_host;
        if by_host.is_empty() {
            return None;
        }
        let client_ns = namespaces.first().copied().unwrap_or_default();
        let root = self.mesh.root_namespace.as_str();
        let mut namespaces = namespaces.iter().copied().chain([root]);
        namespaces.find_map(|namespace| {
            matching_names(host).find_map(|name| {
                let names = by_host.get(&*name)?.iter();
                let in_namespace = names.filter(|name| *name.namespace == *namespace);
                let rules = in_namespace
                    .filter_map(|name| Some((self.destination_rule(name)?, &name.name)));
                rules
                    .filter(|(rule, _)| is_exported(&rule.export_to, namespace, client_ns))
                    .min_by_key(|(rule, name)| (rule.created, *name))
                    .map(|(rule, _)| rule)
            })
        })
    }

    /// The traffic policy for a port of a host. The last of `namespaces` owns the host.
    ///
    /// # Errors
    /// If an invalid policy forbids sending traffic there.
    pub(in crate::index) fn traffic_policy_for(
        &self,
        host: &str,
        namespaces: &[&str],
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        let owner = namespaces.last().copied().unwrap_or_default();
        let tls = self.tls_for(host, owner, port)?;
        let Some(rule) = self.rule_for(host, namespaces) else {
            let tls_only = tls.map(|tls| wire::TrafficPolicy {
                tls: Some(tls),
                ..wire::TrafficPolicy::default()
            });
            return Ok(self.with_mesh_locality(tls_only, host, owner).map(Box::new));
        };
        if !rule.block_reason.is_empty() {
            let message = format!(
                "the DestinationRule of {host} cannot be applied: {}",
                rule.block_reason
            );
            return Err(ResolveError::new(ResolveError::PROTOCOL, message));
        }
        let mut policy = rule.policy(port);
        if let Some(tls) = tls {
            policy.get_or_insert_default().tls = Some(tls);
        }
        self.with_mesh_locality(policy, host, owner)
            .map(|policy| self.with_server_name(policy, host, owner))
            .transpose()
    }

    /// The traffic policy for a subset of a host.
    ///
    /// # Errors
    /// If the subset does not exist, or an invalid policy forbids sending traffic there.
    pub(in crate::index) fn subset_policy_for(
        &self,
        (host, namespace): (&str, &Arc<str>),
        subset: &str,
        namespaces: &[&str],
        port: u16,
    ) -> Result<Box<wire::TrafficPolicy>, ResolveError> {
        self.traffic_policy_for(host, namespaces, port)?;
        let rule = self.rule_for(host, namespaces);
        let Some((labels, policy)) = rule.and_then(|rule| rule.subset(subset, port)) else {
            let message = format!("no DestinationRule of {host} has a subset {subset:?}");
            return Err(ResolveError::new(ResolveError::SUBSET, message));
        };
        let policy = wire::TrafficPolicy {
            tls: self.tls_for(host, namespace, port)?.or(policy.tls),
            members: Some(wire::Members {
                name: subset.to_owned(),
                workloads: self.subset_members(host, namespace, labels),
            }),
            ..policy
        };
        let policy = self.with_mesh_locality(Some(policy), host, namespace);
        self.with_server_name(policy.unwrap_or_default(), host, namespace)
    }

    /// Adds the mesh's locality setting, unless the policy or the service's traffic distribution has its own.
    fn with_mesh_locality(
        &self,
        mut policy: Option<wire::TrafficPolicy>,
        host: &str,
        namespace: &str,
    ) -> Option<wire::TrafficPolicy> {
        if let Some(locality) = self.store.mesh_defaults.locality(policy.as_ref())
            && self.distribution(host, namespace) == Distribution::Any
        {
            let balancer = policy
                .get_or_insert_default()
                .load_balancer
                .get_or_insert_default();
            balancer.locality = Some(locality.clone());
        }
        policy
    }

    fn distribution(&self, host: &str, namespace: &str) -> Distribution {
        let Some(ns) = self.store.objects_in(namespace) else {
            return Distribution::Any;
        };
        let service = self
            .parse_service_host(host)
            .filter(|service| *service.namespace == *namespace);
        let service = service.and_then(|service| ns.services.get(&service.name));
        let configured =
            service.map(|service| (service.distribution, service.distribution_explicit));
        let configured = configured.or_else(|| {
            let entries = self
                .claimants(host)
                .filter(|(name, _)| *name.namespace == *namespace);
            let (_, entry) = entries.min_by_key(|(name, entry)| (entry.created, *name))?;
            Some((entry.distribution, entry.distribution_explicit))
        });
        configured.map_or(Distribution::Any, |(configured, explicit)| {
            service::effective_distribution(configured, explicit, &ns.namespace)
        })
    }

    /// Sets the default SNI if the policy has TLS without one: the host, or for a DYNAMIC_DNS wildcard the name that
    /// the client requests.
    fn with_server_name(
        &self,
        mut policy: wire::TrafficPolicy,
        host: &str,
        namespace: &str,
    ) -> Result<Box<wire::TrafficPolicy>, ResolveError> {
        if let Some(tls) = &mut policy.tls
            && tls.server_name.is_empty()
        {
            let mut entries = self
                .claimants(host)
                .filter(|(name, _)| *name.namespace == *namespace);
            let domain = host
                .strip_prefix("*.")
                .filter(|_| entries.any(|(_, entry)| entry.resolution == Resolution::DynamicDns));
            let name = domain.unwrap_or(host);
            if !is_server_name(name) {
                let message = format!(
                    "the DestinationRule of {host} must set tls.sni to a valid server name"
                );
                return Err(ResolveError::new(ResolveError::PROTOCOL, message));
            }
            name.clone_into(&mut tls.server_name);
            tls.server_name_from_request = domain.is_some();
        }
        Ok(Box::new(policy))
    }

    /// The UIDs of a host's workloads that have these labels.
    fn subset_members(&self, host: &str, namespace: &Arc<str>, labels: &Labels) -> Vec<String> {
        let Some(ns) = self.store.objects_in(namespace) else {
            return Vec::new();
        };
        let service = self.parse_service_host(host);
        let service = service.filter(|service| service.namespace == *namespace);
        let remote = service
            .iter()
            .flat_map(|name| self.remote_subset(name, labels));
        let mut uids: Vec<_> = remote.collect();
        let service = service.and_then(|service| ns.services.get(&service.name));
        let selector = match service {
            Some(service) => Some(&service.selector),
            None => {
                let claimants = self.claimants(host);
                let owner = claimants.filter(|(name, _)| name.namespace == *namespace);
                let owner = owner.min_by_key(|(name, entry)| (entry.created, *name));
                owner.map(|(name, entry)| {
                    // Inline endpoints match by their own labels.
                    let inline = entry.endpoints.iter();
                    let inline = inline.filter(|endpoint| selects(labels, &endpoint.labels));
                    uids.extend(inline.map(|endpoint| {
                        let source = EndpointSource::ServiceEntry(name);
                        workload::endpoint_uid(&self.mesh, source, &endpoint.address)
                    }));
                    &entry.selector
                })
            }
        };
        let Some(selector) = selector.filter(|selector| !selector.is_empty()) else {
            return uids;
        };
        let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
        let pods = ns.selected_pods(selector);
        let pods = pods.filter(|name| {
            ns.pods
                .get(*name)
                .is_some_and(|pod| selects(labels, &pod.labels))
        });
        uids.extend(pods.map(|name| workload::pod_uid(&self.mesh, &qualify(name))));
        for name in ns.selected_workload_entries(selector) {
            if let Some(entry) = ns.workload_entries.get(name)
                && selects(labels, &entry.endpoint.labels)
            {
                let entry_name = qualify(name);
                let source = EndpointSource::WorkloadEntry(&entry_name);
                uids.push(workload::endpoint_uid(
                    &self.mesh,
                    source,
                    &entry.endpoint.address,
                ));
            }
        }
        uids.sort_unstable();
        uids
    }

    pub(in crate::index) fn derive_destination_rule(
        &self,
        name: &NamespacedName,
    ) -> Option<Derived> {
        let rule = self.destination_rule(name)?;
        let condition = match (rule.block_reason.is_empty(), rule.problems.as_slice()) {
            (true, []) => status::waypoint_accepted(Verdict::True, "Accepted", String::new()),
            (true, notes) => {
                let message = summarize(notes);
                status::waypoint_accepted(Verdict::True, "PartiallyInvalid", message)
            }
            (false, _) => status::waypoint_accepted(
                Verdict::False,
                "UnsupportedValue",
                rule.block_reason.clone(),
            ),
        };
        Some(Derived {
            conditions: vec![self.with_unreached_host(rule.host.as_ref(), condition)],
            ..Derived::default()
        })
    }
}
