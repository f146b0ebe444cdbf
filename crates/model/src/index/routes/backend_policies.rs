// SPDX-License-Identifier: Apache-2.0
//! The policies of the backends of cross-namespace routes, which the waypoint of the route's parent enforces.
//!
//! A cross-namespace route is one in another namespace than its parent service or that service's waypoint. A waypoint
//! denies its requests to a backend whose policies it does not have, so leaving them out closes access.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::waypoint as wire;

use super::admission::{Admission, Bytes, RouteGroup};
use super::backends::find_backend;
use super::waypoint::WaypointService;
use crate::index::budget::{Charges, Part, PartKind};
use crate::index::plugins::chain::plugins_at_waypoint;
use crate::index::policy::request_policies::RequestPolicies;
use crate::index::state::State;
use crate::index::workloads::binding::parent_service;
use crate::index::workloads::hosts::service_of_host;
use crate::input::istio::target_refs::TargetKey;
use crate::input::route::status::ParentService;
use crate::input::route::tables::{AttachedRoute, Resolver as _};
use crate::input::route::{ParentKey, Reference, ResolveError, Route, RouteId, TrafficKind};
use crate::object::NamespacedName;

/// The namespace and the host of a backend.
pub(super) type BackendName = (String, String);

/// A backend as the routes of one namespace, or their delegates in another, refer to it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct BackendUse {
    route_namespace: Arc<str>,
    delegate: Option<String>,
    backend: BackendName,
}

/// The backends whose policies are admitted to the resources of one service.
pub(super) struct BackendPolicies<'a> {
    state: &'a State,
    service: &'a WaypointService<'a>,
    /// A resource lists a backend once, however many routes use it. So only the first ones pay, until all hosts have it.
    charged_hosts: BTreeMap<BackendUse, usize>,
    refused: BTreeSet<BackendUse>,
    /// The backends of one waypoint share its policies.
    target_bytes: BTreeMap<TargetKey, usize>,
}

impl<'a> BackendPolicies<'a> {
    pub(super) fn new(state: &'a State, service: &'a WaypointService<'a>) -> Self {
        Self {
            state,
            service,
            charged_hosts: BTreeMap::new(),
            refused: BTreeSet::new(),
            target_bytes: BTreeMap::new(),
        }
    }

    /// Charges the backends of routes that apply to this many hosts. Groups must come in the order of their items.
    pub(super) fn admit(
        &mut self,
        group: &RouteGroup<'_>,
        hosts: usize,
        admission: &mut Admission<'_>,
        charges: &mut Charges,
    ) {
        let mut used = BTreeSet::new();
        for copies in &group.routes {
            let targets = copies.route.delegated_targets();
            used.extend(targets.filter_map(|(delegate, _, target)| {
                self.cross_namespace_use(copies.id, delegate, &target.reference)
            }));
        }

        let mut parts = BTreeMap::<_, (Bytes, Vec<_>)>::new();
        for one in used {
            let charged = self.charged_hosts.entry(one.clone()).or_default();
            let hosts = hosts.min(self.service.hosts.len() - *charged);
            *charged += hosts;
            if hosts > 0
                && let Some(source) = PolicySource::find(self.state, &one.backend)
            {
                let namespaces = [&*one.backend.0, &source.waypoint().namespace];
                let namespaces = namespaces.into_iter().chain(one.delegate.as_deref());
                let part = Part::new(PartKind::BackendPolicies, &one.route_namespace, namespaces);
                let callers = self.service.binding.gateways();
                let copies = hosts * callers.filter(|one| source.is_needed_by(one)).count();

                let (bytes, uses) = parts.entry(part).or_default();
                if copies > 0 {
                    bytes.add(self.measure(&one.backend, source), copies);
                    uses.push(one);
                }
            }
        }

        for (part, (bytes, uses)) in parts {
            let item = group.item.clone().for_part(part);
            if !uses.is_empty() && !admission.charge(item, bytes, charges) {
                self.refused.extend(uses);
            }
        }
    }

    /// The backends and mirrors of admitted routes that a resource lists.
    pub(super) fn listed<'r>(
        &self,
        routes: impl Iterator<Item = &'r AttachedRoute<'r>>,
    ) -> BTreeSet<BackendName> {
        let mut backends = BTreeSet::new();
        for AttachedRoute { id, route, .. } in routes {
            for (delegate, traffic, target) in route.delegated_targets() {
                let reference = &target.reference;
                if let Some(used) = self.cross_namespace_use(id, delegate, reference)
                    && !self.refused.contains(&used)
                    && !backends.contains(&used.backend)
                    && self.state.resolve(id, reference, (None, traffic)).is_ok()
                {
                    backends.insert(used.backend);
                }
            }
        }
        backends
    }

    /// `None` if the route acts with the waypoint's authority, or the reference leads to no service.
    fn cross_namespace_use(
        &self,
        id: &RouteId,
        delegate: Option<&str>,
        reference: &Reference,
    ) -> Option<BackendUse> {
        let route_namespace = &id.name.namespace;
        let is_producer = *route_namespace == self.service.parent.name().namespace;
        if is_producer && *route_namespace == self.service.binding.gateways().next()?.namespace {
            return None;
        }

        let backend = find_backend(self.state, id, reference, route_namespace)?.ok()?;
        (!is_producer || **route_namespace != *backend.namespace).then(|| BackendUse {
            route_namespace: route_namespace.clone(),
            delegate: delegate.map(str::to_owned),
            backend: (backend.namespace.to_owned(), backend.host),
        })
    }

    fn measure(&mut self, (namespace, host): &BackendName, source: PolicySource) -> usize {
        let mut bytes = namespace.len() + host.len();
        for target in source.targets {
            let known = self.target_bytes.entry(target);
            bytes += *known.or_insert_with_key(|target| policy_bytes(self.state, target));
        }
        bytes
    }
}

/// The size of the authorization policies and JWT rules of a target.
pub(super) fn policy_bytes(state: &State, target: &TargetKey) -> usize {
    RequestPolicies::of_targets(state, std::slice::from_ref(target)).bytes(state)
}

/// The other ServiceEntries that list a host of an entry. They lose the host, but their policies still guard it.
pub(super) fn newer_claimants(state: &State, owner: &ParentKey, host: &str) -> Vec<TargetKey> {
    let ParentKey::ServiceEntry(owner) = owner else {
        return Vec::new();
    };
    let claimants = state.workloads.entries.claimants_in(host, &owner.namespace);
    claimants
        .filter(|(name, _)| *name != owner)
        .map(|(name, _)| ParentKey::ServiceEntry(name.clone()).target())
        .collect()
}

/// The policies for calls to a backend, if a waypoint other than `caller` serves it.
pub(super) fn backend_policies(
    state: &State,
    backend: &BackendName,
    caller: &NamespacedName,
) -> Option<wire::Service> {
    let source = PolicySource::find(state, backend).filter(|source| source.is_needed_by(caller))?;
    let policies = RequestPolicies::of_targets(state, &source.targets);
    let (namespace, hostname) = backend.clone();
    Some(wire::Service {
        namespace,
        hostname,
        policies: policies.copy_authorization(),
        token_rules: policies.jwt.to_proto(state),
        ..wire::Service::default()
    })
}

/// The waypoints of a backend, and the targets whose policies apply to it there.
struct PolicySource {
    /// At least one.
    waypoints: Vec<NamespacedName>,
    targets: [TargetKey; 3],
}

impl PolicySource {
    /// `None` if the backend has no waypoint, or no other waypoint can stand in for it.
    fn find(state: &State, (namespace, host): &BackendName) -> Option<Self> {
        let backend = unique_owner(state, namespace, host)?;
        let (_, binding) = parent_service(state, &backend)?;
        let waypoint = binding.gateways().next()?;

        // The caller does not run the plugins of another waypoint.
        let plugins = plugins_at_waypoint(state, Some(&backend.target()), waypoint);
        if plugins.fails_closed() {
            return None;
        }
        Some(Self {
            waypoints: binding.gateways().cloned().collect(),
            targets: [
                TargetKey::Gateway(waypoint.clone()),
                TargetKey::GatewayClass(state.workloads.gateways.get(waypoint)?.class.clone()),
                backend.target(),
            ],
        })
    }

    fn waypoint(&self) -> &NamespacedName {
        &self.waypoints[0]
    }

    fn is_needed_by(&self, caller: &NamespacedName) -> bool {
        !self.waypoints.contains(caller)
    }
}

/// The Service with this host, or else the ServiceEntry of this namespace, unless there are several.
fn unique_owner(state: &State, namespace: &str, host: &str) -> Option<ParentKey> {
    if let Some(service) = service_of_host(state, host)
        && *service.namespace == *namespace
    {
        return Some(ParentKey::Service(service));
    }

    let mut entries = state.workloads.entries.claimants_in(host, namespace);
    let (name, _) = entries.next()?;
    entries
        .next()
        .is_none()
        .then(|| ParentKey::ServiceEntry(name.clone()))
}

/// The field and the error of each backend of a cross-namespace TCP or TLS route that is an HTTP port behind a waypoint.
/// The waypoint refuses those connections, because they would skip the checks of requests.
pub(super) fn backends_that_need_http(
    state: &State,
    id: &RouteId,
    route: &Route,
    parent: &ParentService<'_>,
) -> Vec<(String, ResolveError)> {
    let Some(waypoint) = parent.binding.gateways().next() else {
        return Vec::new();
    };
    let is_other = |namespace: &str| *namespace != *id.name.namespace;

    let opaque = route
        .targets()
        .filter(|(traffic, _)| matches!(traffic, TrafficKind::Tcp));
    let refused = opaque.filter_map(|(traffic, target)| {
        let to = state.resolve(id, &target.reference, (None, traffic)).ok()?;
        let is_cross_namespace = is_other(parent.namespace) || (is_other(&waypoint.namespace) && is_other(&to.namespace));
        if !is_cross_namespace || matches!(to.protocol(), wire::Protocol::Tcp | wire::Protocol::Tls | wire::Protocol::Detect) {
            return None;
        }

        let message = format!(
            "port {} of {} is an HTTP port behind a waypoint, so a route from another namespace must be an HTTP route",
            to.port, to.hostname
        );
        PolicySource::find(state, &(to.namespace, to.hostname))?;
        Some((target.field.clone(), ResolveError::new(ResolveError::PROTOCOL, message)))
    });
    refused.collect()
}
