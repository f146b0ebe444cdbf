// SPDX-License-Identifier: Apache-2.0
//! Applies VirtualServices, DestinationRules and WasmPlugins (which are not run) to waypoint configuration, and derives
//! their status.

use std::collections::BTreeSet;
use std::sync::Arc;

use proto::waypoint as wire;

use super::{Derived, Index};
use crate::model::endpoint::is_server_name;
use crate::model::plugin::{FailMode, PluginLayer, Target};
use crate::model::service::Distribution;
use crate::model::service_entry::Resolution;
use crate::model::{Labels, NamespacedName, selects};
use crate::status::{self, Verdict};
use crate::translate::destination_rule::DestinationRule;
use crate::translate::route::tables::{AttachedRoute, TrafficBlock};
use crate::translate::route::{
    ParentKey, ResolveError, Route, RouteId, Rules, is_exported, matching_names,
};
use crate::translate::service;
use crate::translate::waypoint::Binding;
use crate::translate::workload::{self, EndpointSource};

const NO_EFFECT_MESSAGE: &str = "it names no hosts, or no gateway \"mesh\", and no other VirtualService delegates to it: it has no effect at waypoints";

impl Index {
    /// The VirtualServices for a host, from the service's namespace and its waypoints' namespaces.
    pub(super) fn virtual_services_for(
        &self,
        host: &str,
        namespace: &str,
        binding: &Binding,
    ) -> Vec<AttachedRoute<'_>> {
        let in_scope = |route_ns: &str| {
            route_ns == namespace
                || binding
                    .gateways()
                    .any(|gateway| *gateway.namespace == *route_ns)
        };
        let is_visible = |id: &RouteId, route: &Route| {
            let Rules::VirtualService(rules) = &route.rules else {
                return false;
            };
            let route_ns = &id.name.namespace;
            let mut gateways = binding.gateways();
            gateways.any(|gateway| is_exported(&rules.export_to, route_ns, &gateway.namespace))
        };
        let by_host = &self.store.virtual_services_by_host;
        // A VirtualService may match the host more than once.
        let ids: BTreeSet<&RouteId> = matching_names(host)
            .filter_map(|name| by_host.get(&*name))
            .flatten()
            .filter(|id| in_scope(&id.name.namespace))
            .collect();
        let attached = ids.into_iter().filter_map(|id| {
            let route = self.route(id).filter(|route| is_visible(id, route))?;
            Some(AttachedRoute {
                id,
                route,
                parents: Vec::new(),
            })
        });
        attached.collect()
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
    pub(super) fn traffic_policy_for(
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
    pub(super) fn subset_policy_for(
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
        let service = service.and_then(|service| ns.services.get(&service.name));
        let mut uids = Vec::new();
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

    /// The traffic that fail-closed plugins block at a waypoint: to the service `parent`, or to no service if it is
    /// `None`.
    pub(super) fn blocked_by_plugins(
        &self,
        parent: Option<&ParentKey>,
        waypoint: &NamespacedName,
    ) -> Vec<TrafficBlock> {
        let service = parent.map(|parent| match parent {
            ParentKey::Service(name) => Target::Service(name.clone()),
            ParentKey::ServiceEntry(name) => Target::Entry(name.clone()),
        });
        let found = self.store.gateway(waypoint);
        let class = found.map(|(found, _)| Target::Class(found.class.clone()));
        let gateway = Target::Gateway(waypoint.clone());
        let targets = service.iter().chain([&gateway]).chain(&class);
        let targets = targets.filter_map(|target| self.store.plugins_by_target.get(target));
        let blocked = targets.flatten().filter_map(|name| {
            let plugin = self.store.objects_in(&name.namespace)?.plugins.get(&name.name)?;
            (plugin.fail_mode == FailMode::Closed).then(|| TrafficBlock {
                kind: "WasmPlugin",
                name: name.clone(),
                reason: format!("WasmPlugin {name} is not run, and its failStrategy blocks all traffic without it"),
                ports: plugin.ports.clone(),
                requests_only: plugin.layer == PluginLayer::Http,
            })
        });
        blocked.collect()
    }

    pub(super) fn derive_destination_rule(&self, name: &NamespacedName) -> Option<Derived> {
        let rule = self.destination_rule(name)?;
        let condition = match (rule.block_reason.is_empty(), rule.problems.as_slice()) {
            (true, []) => status::waypoint_accepted(Verdict::True, "Accepted", String::new()),
            (true, notes) => {
                let message = crate::translate::route::summarize(notes);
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

    pub(super) fn derive_plugin(&self, name: &NamespacedName) -> Option<Derived> {
        let plugin = self
            .store
            .objects_in(&name.namespace)?
            .plugins
            .get(&name.name)?;
        let message = match (plugin.targets.is_empty(), plugin.fail_mode) {
            (true, _) => "it targets no waypoint or service (spec.targetRefs), and has no effect",
            (false, FailMode::Closed) => {
                "plugins are not run: requests that it covers get status 500, connections are reset (failStrategy FAIL_CLOSE)"
            }
            (false, FailMode::Open) => {
                "plugins are not run: traffic passes without it (failStrategy FAIL_OPEN)"
            }
        };
        let condition =
            status::waypoint_accepted(Verdict::False, "UnsupportedValue", message.to_owned());
        Some(Derived {
            conditions: vec![condition],
            ..Derived::default()
        })
    }

    /// The status condition of a VirtualService.
    pub(super) fn virtual_service_condition(
        &self,
        id: &RouteId,
        unresolved: &[(String, ResolveError)],
    ) -> Option<status::Condition> {
        let route = self.route(id)?;
        let (broken, total) = route.count_invalid_rules();
        let errors = route.errors.iter().map(ToString::to_string);
        let unresolved_refs = unresolved
            .iter()
            .map(|(field, error)| format!("{field}: {}", error.message));
        let messages: Vec<String> = errors.chain(unresolved_refs).collect();
        let message = crate::translate::route::summarize(&messages);
        let unused = route.hosts.is_empty() && !self.store.delegated_by.contains_key(&id.name);
        Some(if messages.is_empty() {
            let message = match unused {
                true => NO_EFFECT_MESSAGE.to_owned(),
                false => message,
            };
            status::waypoint_accepted(Verdict::True, "Accepted", message)
        } else if broken > 0 && broken == total {
            status::waypoint_accepted(Verdict::False, "UnsupportedValue", message)
        } else {
            status::waypoint_accepted(Verdict::True, "PartiallyInvalid", message)
        })
    }
}
