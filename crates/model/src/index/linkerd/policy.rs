// SPDX-License-Identifier: Apache-2.0
//! Linkerd's inbound policy in the index.
//!
//! A pod references one policy for each Server or default policy that covers some of its ports. Replicas share them: a
//! policy exists while a pod references it, and is derived in the same batch. A change of authorizations updates the
//! policies and no pod.

mod report;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kinds::linkerd::{PortSet, ServerSpec};
use kinds::{Kind, Object, ObjectKey};
use linkerd_policy::{
    Authentication, Authorization, DefaultPolicy, Defaults, IdentityMatch, Inbound,
    NamespacePolicies, Network, Policies, RateLimitOverride, Reference, Resource, Source, Workload,
    WorkloadKind,
};
use proto::{OUTDATED_WAYPOINT_POLICY, waypoint, workload};

use super::workload::wire_ports;
use crate::index::derive::authorization_resource;
use crate::index::store::NamespaceObjects;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::pod::{Pod, PodNetwork, Tunnel};
use crate::input::linkerd::external_workload;
use crate::input::route::RouteId;
use crate::input::waypoint::WaypointChoice;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::linkerd_policy::{PortPolicy, Translator};
use crate::output::xds::ports;
use crate::wellknown;

/// Stands for "no limit" in a rate limit override, in requests per second.
const UNLIMITED: u32 = 1_000_000;

/// Linkerd's policy resources, and the policies that are derived from them.
#[derive(Debug, Default)]
pub(in crate::index) struct PolicyStore {
    resources: Policies,
    /// The Servers as written, for findings.
    servers: HashMap<NamespacedName, ServerSpec>,
    pods: HashMap<NamespacedName, Workload>,
    external_workloads: HashMap<NamespacedName, Workload>,
    namespaces: HashMap<Arc<str>, Defaults>,
    /// The referenced policies, by resource name.
    shared: BTreeMap<NamespacedName, SharedPolicy>,
    /// The policies that each pod references, and whether it is captured.
    references: HashMap<NamespacedName, (Vec<NamespacedName>, bool)>,
}

#[derive(Debug)]
struct SharedPolicy {
    policy: PortPolicy,
    pods: usize,
    /// How many of the pods are captured.
    captured: usize,
}

impl PolicyStore {
    fn defaults(&self, namespace: &str) -> &Defaults {
        static NONE: Defaults = Defaults::NONE;
        self.namespaces.get(namespace).unwrap_or(&NONE)
    }

    fn shared_in<'s>(
        &'s self,
        namespace: &'s str,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s SharedPolicy)> {
        let from = self.shared.range(NamespacedName::new(namespace, "")..);
        from.take_while(move |(name, _)| *name.namespace == *namespace)
    }
}

impl Index {
    /// The effective policy of a port of a Pod or ExternalWorkload, for its Linkerd proxy. It admits the port's
    /// waypoints. `None` if the workload is unknown.
    pub fn linkerd_inbound(&self, key: &ObjectKey, port: u16) -> Option<Inbound> {
        let store = &self.store.linkerd_policies;
        let name = NamespacedName::new(key.namespace.as_deref()?, key.name.as_str());
        let (workload, references) = match key.kind {
            Kind::Pod => (store.pods.get(&name)?, store.references.get(&name)),
            Kind::ExternalWorkload => (store.external_workloads.get(&name)?, None),
            _ => return None,
        };
        let policies = self.linkerd_policies(&name.namespace)?;
        let mut inbound = policies.inbound(workload, store.defaults(&name.namespace), port);
        let names = references.into_iter().flat_map(|(names, _)| names);
        let shared = names.filter_map(|name| store.shared.get(name));
        let covering = shared.filter(|shared| shared.policy.ports.contains(port));
        let waypoints: Vec<_> = covering
            .flat_map(|shared| &shared.policy.waypoints)
            .collect();
        // A waypoint limits each of its clients, and carries the requests of all of them.
        if let Some(limit) = inbound
            .rate_limit
            .as_mut()
            .filter(|limit| limit.identity.is_some())
        {
            let accounts = waypoints
                .iter()
                .flat_map(|waypoint| self.accounts_of(waypoint));
            let accounts: BTreeSet<_> = accounts
                .map(|(namespace, name)| (namespace.to_owned(), name.to_owned()))
                .collect();
            limit
                .overrides
                .extend((!accounts.is_empty()).then(|| RateLimitOverride {
                    requests_per_second: limit.total.unwrap_or(UNLIMITED),
                    clients: accounts.into_iter().collect(),
                }));
        }
        // First, because a proxy reports the first authorization that matches, which might be `audit`.
        let admitted = waypoints
            .into_iter()
            .filter_map(|waypoint| self.admit_waypoint(waypoint));
        inbound.authorizations.splice(..0, admitted);
        Some(inbound)
    }

    pub(in crate::index) fn linkerd_policies<'s>(
        &'s self,
        namespace: &'s str,
    ) -> Option<NamespacePolicies<'s>> {
        let resources = &self.store.linkerd_policies.resources;
        Some(resources.namespace(namespace, self.linkerd()?))
    }

    /// Applies an object of any kind, or its deletion.
    pub(super) fn apply_linkerd_policy(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        object: Option<&Object>,
        problems: &mut Vec<Problem>,
    ) {
        let servers = &mut self.store.linkerd_policies.servers;
        if let Some(Object::LinkerdServer(server)) = object {
            servers.insert(name.clone(), server.spec.clone());
        } else if kind == Kind::LinkerdServer {
            servers.remove(name);
        }
        let mut found = Vec::new();
        match (kind, object) {
            (_, Some(Object::Pod(pod))) => {
                self.set_policy_pod(name, Some(Workload::from_pod(pod, &mut found)))
            }
            (Kind::Pod, _) => self.set_policy_pod(name, None),
            (_, Some(Object::ExternalWorkload(external))) => {
                let workload = Workload::from_external(external, &mut found);
                self.store
                    .linkerd_policies
                    .external_workloads
                    .insert(name.clone(), workload);
            }
            (Kind::ExternalWorkload, _) => {
                drop(self.store.linkerd_policies.external_workloads.remove(name))
            }
            // The Namespace has its Linkerd annotations too, so its pods are already marked.
            (_, Some(Object::Namespace(namespace))) => {
                let defaults = Defaults::parse(&namespace.metadata, &mut found);
                self.store
                    .linkerd_policies
                    .namespaces
                    .insert(name.name.clone(), defaults);
            }
            (Kind::Namespace, _) => drop(self.store.linkerd_policies.namespaces.remove(&name.name)),
            _ if Resource::KINDS.contains(&kind) => {
                let parsed = object.zip(self.linkerd());
                let parsed = parsed.map(|(object, settings)| Resource::parse(object, settings));
                let resource;
                (resource, found) = parsed.unwrap_or_default();
                self.set_policy_resource(kind, name, resource);
            }
            _ => {}
        }
        problems.extend(
            found
                .into_iter()
                .map(|problem| Problem::new(problem.field, problem.reason)),
        );
    }

    fn set_policy_pod(&mut self, name: &NamespacedName, mut after: Option<Workload>) {
        if let Some((after, pod)) = after.as_mut().zip(self.pod(&name.namespace, &name.name)) {
            // These are interned.
            after.labels = Arc::clone(&pod.labels);
        }
        if self.store.linkerd_policies.pods.get(name) == after.as_ref() {
            return;
        }
        self.dirty.insert(DirtyKey::Pod(name.clone()));
        let pods = &mut self.store.linkerd_policies.pods;
        match after {
            Some(after) => pods.insert(name.clone(), after),
            None => pods.remove(name),
        };
    }

    fn set_policy_resource(&mut self, kind: Kind, name: &NamespacedName, after: Option<Resource>) {
        let namespace = &name.namespace;
        let before =
            self.store
                .linkerd_policies
                .resources
                .set(namespace, kind, &name.name, after.clone());
        let Some(policies) = self.linkerd_policies(namespace).filter(|_| before != after) else {
            return;
        };
        let store = &self.store.linkerd_policies;
        let mut namespaces = vec![&**namespace];
        if matches!(
            kind,
            Kind::MeshTLSAuthentication | Kind::NetworkAuthentication
        ) {
            let refers = |other: &&str| {
                self.linkerd_policies(other)
                    .is_some_and(|other| other.refers_to(namespace))
            };
            namespaces.extend(store.resources.namespaces().filter(refers));
        }
        let shared = namespaces
            .into_iter()
            .flat_map(|namespace| store.shared_in(namespace));
        let mut dirty: Vec<_> = shared
            .map(|(name, _)| DirtyKey::LinkerdPolicy(name.clone()))
            .collect();
        let mut servers = Vec::new();
        for resource in before.iter().chain(&after) {
            match resource {
                Resource::Server(_) => servers.push(resource),
                Resource::Route(route) => {
                    let parents = route.parents.iter();
                    servers.extend(
                        parents
                            .filter_map(|parent| policies.get(Kind::LinkerdServer, &parent.name)),
                    );
                    dirty.push(DirtyKey::Route(RouteId {
                        kind,
                        name: name.clone(),
                    }));
                }
                _ => {}
            }
        }
        if !servers.is_empty() {
            dirty.extend(server_routes(namespace, policies));
        }
        if let Some(ns) = self.store.objects_in(namespace) {
            let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            for server in &servers {
                if let Resource::Server(server) = server {
                    let pods = ns
                        .pods
                        .iter()
                        .filter(|(_, pod)| server.selects_pod(&pod.labels));
                    dirty.extend(pods.map(|(pod, _)| DirtyKey::Pod(qualify(pod))));
                }
            }
            if kind == Kind::LinkerdServer {
                let external = store
                    .external_workloads
                    .keys()
                    .filter(|other| other.namespace == *namespace);
                dirty.extend(
                    external
                        .map(|name| DirtyKey::WorkloadEntry(external_workload::entry_name(name))),
                );
            }
        }
        self.dirty.extend(dirty);
    }

    /// The policies of a pod. They do not depend on whether it is captured, so they are in place when it is.
    pub(in crate::index) fn port_policies(
        &self,
        (name, pod): (&NamespacedName, &Pod),
        ns: &NamespaceObjects,
        gateways: &mut Vec<NamespacedName>,
    ) -> Vec<PortPolicy> {
        let store = &self.store.linkerd_policies;
        let Some((policies, workload)) = self
            .linkerd_policies(&name.namespace)
            .zip(store.pods.get(name))
        else {
            return Vec::new();
        };
        let is_proxy = pod.labels.contains_key(wellknown::GATEWAY_NAME)
            && match pod.tunnel {
                Tunnel::Native => true,
                Tunnel::Captured => false,
                Tunnel::None => !self.is_enrolled(&ns.namespace, pod),
            };
        if workload.kind == WorkloadKind::Pod
            && (is_proxy || pod.runs_gateway || pod.network == PodNetwork::Host)
        {
            return Vec::new();
        }
        let mut sources = policies.sources(workload, store.defaults(&name.namespace));
        sources.retain(|(source, _)| *source != Source::Default(DefaultPolicy::AllUnauthenticated));
        if sources.is_empty() {
            return Vec::new();
        }
        let waypoints = self.waypoint_ports((name, pod), ns, gateways);
        let policy = |(source, ports): (Source, PortSet)| {
            let serving = waypoints
                .iter()
                .filter(|(_, port)| port.is_none_or(|port| ports.contains(port)));
            let serving: BTreeSet<_> = serving.map(|(waypoint, _)| waypoint.clone()).collect();
            PortPolicy {
                has_routes: matches!(&source, Source::Server(server) if policies.has_route_rules(server)),
                waypoints: serving.into_iter().collect(),
                source,
                ports,
            }
        };
        sources.into_iter().map(policy).collect()
    }

    /// The waypoints that are bound to a pod or its services, each with a port that it sends to. `None` for any port.
    fn waypoint_ports(
        &self,
        (name, pod): (&NamespacedName, &Pod),
        ns: &NamespaceObjects,
        gateways: &mut Vec<NamespacedName>,
    ) -> Vec<(NamespacedName, Option<u16>)> {
        let own = self.bind_workload(&WaypointChoice::parse(&pod.labels), name, gateways);
        let mut found: Vec<_> = own
            .gateways()
            .map(|waypoint| (waypoint.clone(), None))
            .collect();
        let services = ns
            .services_of(&name.name, pod)
            .into_iter()
            .map(|(object, service)| {
                let ports = match service.selector.is_empty() {
                    false => ports::service_at_pod(service, pod),
                    true => {
                        let slices = ns
                            .slices_referencing(&name.name, pod)
                            .filter(|slice| slice.service == **object);
                        slices
                            .flat_map(|slice| ports::slice_of_service(service, slice))
                            .collect()
                    }
                };
                (object, &service.waypoint, Visibility::Public, ports)
            });
        let visibility = self.visibility(&name.namespace);
        let entries = ns.entries_selecting(&pod.labels);
        let entries = entries.map(|(object, entry)| {
            (
                object,
                &entry.waypoint,
                visibility,
                ports::entry_at_pod(entry, pod),
            )
        });
        for (object, config, visibility, ports) in services.chain(entries) {
            let object = NamespacedName::new(name.namespace.clone(), object.clone());
            for waypoint in self
                .bind_service(config, &object, visibility, gateways)
                .gateways()
            {
                let targets = ports
                    .iter()
                    .filter_map(|port| u16::try_from(port.target_port).ok());
                found.extend(targets.map(|port| (waypoint.clone(), Some(port))));
            }
        }
        found
    }

    /// Replaces the opaque ports of a Linkerd proxy by those that its Servers leave or make opaque.
    pub(in crate::index) fn set_opaque_ports(&self, kind: Kind, message: &mut workload::Workload) {
        let store = &self.store.linkerd_policies;
        let Some(field) = message.linkerd.as_mut().filter(|field| field.sidecar) else {
            return;
        };
        let workloads = if kind == Kind::Pod {
            &store.pods
        } else {
            &store.external_workloads
        };
        let name = NamespacedName::new(&*message.namespace, &*message.name);
        if let Some((policies, workload)) = self
            .linkerd_policies(&name.namespace)
            .zip(workloads.get(&name))
        {
            field.opaque_ports =
                wire_ports(&policies.opaque_ports(workload, store.defaults(&name.namespace)));
        }
    }

    /// Records the policies that a pod references, and marks what depends on whether any pod references one.
    pub(in crate::index) fn track_port_policies(
        &mut self,
        pod: &NamespacedName,
        after: Vec<PortPolicy>,
    ) {
        if after.is_empty() && !self.store.linkerd_policies.references.contains_key(pod) {
            return;
        }
        let model = self.pod(&pod.namespace, &pod.name);
        let is_captured = model.is_some_and(|model| model.tunnel == Tunnel::Captured);
        let store = &mut self.store.linkerd_policies;
        let (before, was_captured) = store.references.remove(pod).unwrap_or_default();
        let mut names = Vec::with_capacity(after.len());
        let mut changed = Vec::new();
        for policy in after {
            let name = NamespacedName::new(
                pod.namespace.clone(),
                self.interner.intern_str(&policy.name()),
            );
            let shared = store.shared.entry(name.clone());
            let shared = shared.or_insert(SharedPolicy {
                policy,
                pods: 0,
                captured: 0,
            });
            shared.pods += 1;
            shared.captured += usize::from(is_captured);
            if shared.pods == 1 || is_captured && shared.captured == 1 {
                changed.push((name.clone(), shared.policy.clone()));
            }
            names.push(name);
        }
        for name in before {
            let Some(shared) = store.shared.get_mut(&name) else {
                continue;
            };
            shared.pods -= 1;
            shared.captured -= usize::from(was_captured);
            if shared.pods == 0 || was_captured && shared.captured == 0 {
                changed.push((name.clone(), shared.policy.clone()));
            }
            if shared.pods == 0 {
                store.shared.remove(&name);
            }
        }
        if !names.is_empty() {
            store.references.insert(pod.clone(), (names, is_captured));
        }
        // All of these keys sort after those of pods, so each is derived once.
        for (name, policy) in changed {
            let policies = self
                .linkerd_policies(&pod.namespace)
                .filter(|_| policy.has_routes);
            let routes = policies
                .into_iter()
                .flat_map(|policies| server_routes(&pod.namespace, policies));
            let routes: Vec<_> = routes.collect();
            self.dirty.extend(routes);
            self.dirty
                .extend(policy.waypoints.into_iter().map(DirtyKey::Waypoint));
            self.dirty.insert(DirtyKey::LinkerdPolicy(name));
        }
    }

    pub(in crate::index) fn derive_linkerd_policy(&self, name: &NamespacedName) -> Option<Derived> {
        let policy = &self.store.linkerd_policies.shared.get(name)?.policy;
        let inbound = self
            .linkerd_policies(&name.namespace)?
            .policy(&policy.source);
        let waypoints = policy.waypoints.iter();
        let waypoints: Vec<_> = waypoints
            .filter_map(|waypoint| self.admit_waypoint(waypoint))
            .collect();
        let translator = Translator {
            mesh: &self.mesh,
            settings: self.linkerd()?,
        };
        let message = translator.authorization(name, &policy.ports, &inbound, &waypoints);
        Some(Derived {
            resources: vec![authorization_resource(name, &message)],
            gateways: policy.waypoints.clone(),
            ..Derived::default()
        })
    }

    /// The authorization of a waypoint's identities. `None` if it has no pod.
    fn admit_waypoint(&self, waypoint: &NamespacedName) -> Option<Authorization> {
        let settings = self.linkerd()?;
        let accounts: BTreeSet<_> = self.accounts_of(waypoint).into_iter().collect();
        let identities = accounts.iter().map(|(namespace, account)| {
            IdentityMatch::Exact(settings.identity(namespace, account))
        });
        (!accounts.is_empty()).then(|| Authorization {
            reference: Reference {
                group: Reference::GATEWAY_GROUP,
                kind: "Gateway",
                name: waypoint.name.to_string(),
            },
            networks: Network::all(),
            authentication: Authentication::Identities(identities.collect()),
        })
    }

    /// If pods admit a waypoint, the policy that stops its instances of a release that would not enforce their rules.
    pub(in crate::index) fn outdated_waypoint_policy(
        &self,
        waypoint: &NamespacedName,
    ) -> Option<waypoint::Policy> {
        let mut shared = self.store.linkerd_policies.shared.values();
        shared
            .any(|shared| shared.policy.waypoints.contains(waypoint))
            .then(|| waypoint::Policy {
                namespace: waypoint.namespace.to_string(),
                name: OUTDATED_WAYPOINT_POLICY.to_owned(),
                action: waypoint::PolicyAction::Deny.into(),
                rules: vec![waypoint::PolicyRule::default()],
                ..waypoint::Policy::default()
            })
    }
}

/// The keys of the routes that have a Server as a parent.
fn server_routes(
    namespace: &Arc<str>,
    policies: NamespacePolicies<'_>,
) -> impl Iterator<Item = DirtyKey> {
    policies.routes().map(|(kind, name, _)| {
        let name = NamespacedName::new(namespace.clone(), name);
        DirtyKey::Route(RouteId { kind, name })
    })
}
