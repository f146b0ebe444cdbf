// SPDX-License-Identifier: Apache-2.0
//! Linkerd's inbound policy.
//!
//! A pod or an ExternalWorkload references one policy for each Server or default policy that covers some of its ports. Replicas share them: a
//! policy exists while a pod references it, and is derived in the same batch. A change of authorizations updates the
//! policies and no pod.

pub(crate) mod access;
mod blocked_paths;
pub(crate) mod report;
pub(crate) mod sidecars;
mod waypoints;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinds::linkerd::{PortSet, ServerSpec};
use kinds::{Kind, ObjectKey};
use linkerd_policy::{
    Authentication, Authorization, DefaultPolicy, Defaults, IdentityMatch, NamespacePolicies,
    Network, Policies, Reference, Source, Workload, WorkloadKind,
};

use self::waypoints::{WaypointPorts, entry_waypoint_ports, waypoint_ports};
use super::workload::is_enrolled;
use crate::index::budget::{Charges, Item};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Table, Tracker, Work};
use crate::index::findings::Findings;
use crate::index::intern::Pool;
use crate::index::state::{Change, Component, State};
use crate::input::istio::workload_entry::WorkloadEntry;
use crate::input::kubernetes::pod::{Pod, PodNetwork, Tunnel};
use crate::input::linkerd::external_workload;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::linkerd_policy::{PortPolicy, Translator, count_ports, port_bytes};
use crate::wellknown;

/// Up to this size a policy is not charged. The pods that reference it pay for its name.
const FREE_BYTES: usize = 1024;

/// What one identity of a waypoint adds to a policy.
const IDENTITY_BYTES: usize = 128;

const DENY: Source = Source::Default(DefaultPolicy::Deny);

/// Linkerd's policy resources, and the policies that are derived from them.
#[derive(Debug, Default)]
pub(crate) struct InboundPolicies {
    /// Read only through [`policy_resources`] and [`server_resources`], which record the read in `tracker`.
    resources: Policies,
    tracker: Tracker,
    /// The AuthorizationPolicies that require an authentication of each namespace.
    by_authentication: Links<String, NamespacedName>,
    /// The Servers as written, for findings.
    servers: BTreeMap<NamespacedName, ServerSpec>,
    pods: Table<NamespacedName, Workload>,
    external_workloads: Table<NamespacedName, Workload>,
    namespaces: Table<Arc<str>, Defaults>,
    label_sets: Pool<Labels>,
    /// The referenced policies, by resource name.
    shared: Table<NamespacedName, PortPolicy>,
    /// The pods that reference each of them.
    references: Links<NamespacedName, NamespacedName>,
    /// Those of these pods that are captured.
    captured: Links<NamespacedName, NamespacedName>,
    /// The referenced policies of each Server.
    by_server: Links<NamespacedName, NamespacedName>,
}

/// The parts of the policy resources that a derivation can depend on.
#[derive(Hash)]
enum Part<'a> {
    /// The resources of a namespace, and the authentications that they require.
    Namespace(&'a str),
    /// The Servers of a namespace and their routes.
    Servers(&'a str),
}

/// The policies that a pod references.
#[derive(Debug, Default)]
pub(crate) struct PodPolicies {
    policies: Vec<PortPolicy>,
    is_captured: bool,
}

impl PodPolicies {
    /// Their resource names.
    pub(crate) fn names(&self, namespace: &str) -> impl Iterator<Item = String> {
        self.policies
            .iter()
            .map(move |policy| format!("{namespace}/{}", policy.name()))
    }
}

impl InboundPolicies {
    fn defaults(&self, namespace: &str) -> &Defaults {
        static NONE: Defaults = Defaults::NONE;
        self.namespaces.get(namespace).unwrap_or(&NONE)
    }

    /// Replaces the policies that a pod references, and drops those that it was the last to reference.
    pub(crate) fn set_pod_policies(
        &mut self,
        pod: &NamespacedName,
        after: PodPolicies,
        work: &mut Work,
    ) {
        let before = self.references.keys_of(pod).to_vec();

        let mut names = Vec::with_capacity(after.policies.len());
        for policy in after.policies {
            // Replicas share one copy of the name.
            let name = NamespacedName::new(pod.namespace.clone(), policy.name());
            let name = self
                .shared
                .get_key_value(&name)
                .map_or(name, |(shared, _)| shared.clone());
            if let Source::Server(server) = &policy.source {
                let server = NamespacedName::new(pod.namespace.clone(), server.as_str());
                self.by_server.set(&name, [server], work);
            }
            self.shared.set(&name, Some(policy), work);
            work.ensure(SharedPolicy(name.clone()));
            names.push(name);
        }

        self.captured.set(
            pod,
            if after.is_captured {
                names.clone()
            } else {
                Vec::new()
            },
            work,
        );
        self.references.set(pod, names, work);

        for name in before
            .iter()
            .filter(|name| !self.references.contains_key(*name))
        {
            self.by_server.set(name, [], work);
            self.shared.set(name, None, work);
        }
    }

    fn apply_resource(&mut self, change: &mut Change<'_>) -> Vec<Problem> {
        let Change { kind, name, .. } = *change;
        if let Some(server) = change.object::<kinds::linkerd::LinkerdServer>() {
            self.servers.insert(name.clone(), server.spec.clone());
        } else if kind == Kind::LinkerdServer {
            self.servers.remove(name);
        }

        let object = change.object.zip(change.settings.linkerd());
        let (after, problems) = object
            .map(|(object, settings)| linkerd_policy::Resource::parse(object, settings))
            .unwrap_or_default();
        if self
            .resources
            .set(&name.namespace, kind, &name.name, after.clone())
            == after
        {
            return problems;
        }

        self.tracker
            .write(Part::Namespace(&name.namespace), change.work);
        match kind {
            Kind::MeshTLSAuthentication | Kind::NetworkAuthentication => {
                for policy in self.by_authentication.get(&*name.namespace) {
                    self.tracker
                        .write(Part::Namespace(&policy.namespace), change.work);
                }
            }
            Kind::LinkerdAuthorizationPolicy => {
                let namespaces = after
                    .iter()
                    .flat_map(|policy| policy.authentication_namespaces());
                self.by_authentication
                    .set(name, namespaces.map(str::to_owned), change.work);
            }
            Kind::LinkerdServer | Kind::HTTPRoute | Kind::LinkerdHTTPRoute | Kind::GRPCRoute => {
                self.tracker
                    .write(Part::Servers(&name.namespace), change.work)
            }
            _ => {}
        }
        problems
    }
}

impl Component for InboundPolicies {
    const KINDS: &[Kind] = &[
        Kind::Namespace,
        Kind::Pod,
        Kind::ExternalWorkload,
        Kind::LinkerdServer,
        Kind::HTTPRoute,
        Kind::LinkerdHTTPRoute,
        Kind::GRPCRoute,
        Kind::LinkerdAuthorizationPolicy,
        Kind::ServerAuthorization,
        Kind::MeshTLSAuthentication,
        Kind::NetworkAuthentication,
        Kind::HTTPLocalRateLimitPolicy,
    ];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let mut found = Vec::new();
        match change.kind {
            Kind::Namespace => {
                let after = change
                    .object
                    .map(|object| Defaults::parse(object.metadata(), &mut found));
                self.namespaces.set(&name.name, after, change.work);
            }
            Kind::Pod => {
                let after = change.object::<kinds::Pod>().map(|pod| {
                    let mut workload = Workload::from_pod(pod, &mut found);
                    workload.labels = self.label_sets.intern(workload.labels);
                    workload
                });

                self.pods.set(name, after, change.work);
            }
            Kind::ExternalWorkload => {
                let object = change.object::<kinds::linkerd::ExternalWorkload>();
                let after = object.map(|object| Workload::from_external(object, &mut found));
                self.external_workloads.set(name, after, change.work);
            }
            _ => found = self.apply_resource(change),
        }

        change.problems.append(&mut found);
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        report::check_linkerd_policies(state, findings);
        blocked_paths::check(state, findings);
    }
}

/// The policy resources of a namespace. `None` if Linkerd support is off.
pub(crate) fn policy_resources<'s>(
    state: &'s State,
    namespace: &'s str,
) -> Option<NamespacePolicies<'s>> {
    let settings = state.linkerd()?;
    let store = &state.linkerd.policies;
    store.tracker.read(Part::Namespace(namespace));
    Some(store.resources.namespace(namespace, settings))
}

/// As [`policy_resources`], for a caller that reads only Servers and their routes.
fn server_resources<'s>(state: &'s State, namespace: &'s str) -> Option<NamespacePolicies<'s>> {
    let settings = state.linkerd()?;
    let store = &state.linkerd.policies;
    store.tracker.read(Part::Servers(namespace));
    Some(store.resources.namespace(namespace, settings))
}

/// The policies of a pod. They do not depend on whether it is captured, so they are in place when it is.
pub(crate) fn pod_policies(state: &State, name: &NamespacedName, pod: &Pod) -> PodPolicies {
    let store = &state.linkerd.policies;
    let Some(workload) = state.linkerd().and_then(|_| store.pods.get(name)) else {
        return PodPolicies::default();
    };

    let is_proxy = pod.labels.contains_key(wellknown::GATEWAY_NAME)
        && match pod.tunnel {
            Tunnel::Native => true,
            Tunnel::Captured => false,
            Tunnel::None => {
                !is_enrolled(state, state.workloads.namespaces.get(&name.namespace), pod)
            }
        };
    if workload.kind == WorkloadKind::Pod
        && (is_proxy || pod.runs_gateway || pod.network == PodNetwork::Host)
    {
        return PodPolicies::default();
    }

    PodPolicies {
        policies: port_policies(state, name, workload, || waypoint_ports(state, name, pod)),
        is_captured: pod.tunnel == Tunnel::Captured,
    }
}

/// The policies of an entry that stands for an ExternalWorkload. Its own proxy admits its waypoints, which check the callers.
pub(crate) fn entry_policies(
    state: &State,
    name: &NamespacedName,
    entry: &WorkloadEntry,
) -> PodPolicies {
    let policies = external_workload_of(state, name).map(|workload| {
        port_policies(state, name, workload, || {
            entry_waypoint_ports(state, name, entry)
        })
    });
    PodPolicies {
        policies: policies.unwrap_or_default(),
        is_captured: false,
    }
}

fn external_workload_of<'s>(state: &'s State, entry: &NamespacedName) -> Option<&'s Workload> {
    let (Kind::ExternalWorkload, name) = external_workload::origin(&entry.name) else {
        return None;
    };
    let name = NamespacedName::new(entry.namespace.clone(), name);
    state.linkerd.policies.external_workloads.get(&name)
}

fn port_policies(
    state: &State,
    name: &NamespacedName,
    workload: &Workload,
    waypoints: impl FnOnce() -> WaypointPorts,
) -> Vec<PortPolicy> {
    let Some(resources) = server_resources(state, &name.namespace) else {
        return Vec::new();
    };
    let mut sources = resources.sources(workload, state.linkerd.policies.defaults(&name.namespace));
    sources.retain(|(source, _)| *source != Source::Default(DefaultPolicy::AllUnauthenticated));
    if sources.is_empty() {
        return Vec::new();
    }

    let waypoints = waypoints();
    let policy = |(source, ports): (Source, PortSet)| {
        let serving = waypoints
            .iter()
            .filter(|(_, port)| port.is_none_or(|port| ports.contains(port)));
        let serving: BTreeSet<_> = serving.map(|(waypoint, _)| waypoint.clone()).collect();
        PortPolicy {
            has_routes: matches!(&source, Source::Server(server) if resources.has_route_rules(server)),
            waypoints: serving.into_iter().collect(),
            source,
            ports,
        }
    };
    sources.into_iter().map(policy).collect()
}

/// An upper bound for the number of [`pod_policies`] or [`entry_policies`].
pub(crate) fn count_pod_policies(state: &State, name: &NamespacedName) -> usize {
    let store = &state.linkerd.policies;
    let sources = server_resources(state, &name.namespace).and_then(|resources| {
        let workload = external_workload_of(state, name).or_else(|| store.pods.get(name))?;
        Some(resources.sources(workload, store.defaults(&name.namespace)))
    });
    sources.map_or(0, |sources| sources.len())
}

/// The opaque ports of the Linkerd proxy of a Pod or ExternalWorkload: those that its Servers leave or make opaque.
pub(crate) fn proxy_opaque_ports(
    state: &State,
    kind: Kind,
    name: &NamespacedName,
) -> Option<PortSet> {
    let store = &state.linkerd.policies;
    let workloads = if kind == Kind::Pod {
        &store.pods
    } else {
        &store.external_workloads
    };
    let resources = server_resources(state, &name.namespace)?;
    Some(resources.opaque_ports(workloads.get(name)?, store.defaults(&name.namespace)))
}

/// A policy for ztunnels and waypoints. It exists while a pod references it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SharedPolicy(NamespacedName);

impl Derivation for SharedPolicy {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let name = &self.0;
        let policy = state.linkerd.policies.shared.get(name)?;
        let resources = policy_resources(state, &name.namespace)?;
        let translator = Translator {
            mesh: state.mesh(),
            settings: state.linkerd()?,
        };

        let mut derived = Derived::default();
        let message = if admit_policy(state, name, policy, resources, &mut derived.charges) {
            let waypoints = policy.waypoints.iter();
            let waypoints = Vec::from_iter(waypoints.filter_map(|one| admit_waypoint(state, one)));
            translator.authorization(
                name,
                &policy.ports,
                &resources.policy(&policy.source),
                &waypoints,
            )
        } else {
            // A long list of ports may be what does not fit.
            let all = PortSet::from(1..=u16::MAX);
            let is_short = port_bytes(&policy.ports, 2) <= FREE_BYTES;
            let ports = if is_short { &policy.ports } else { &all };
            translator.authorization(name, ports, &resources.policy(&DENY), &[])
        };
        derived
            .resources
            .push(Resource::authorization(name, &message));
        Some(derived)
    }
}

/// Charges a shared policy to its Server, or a default policy to the first pod that references it.
fn admit_policy(
    state: &State,
    name: &NamespacedName,
    policy: &PortPolicy,
    resources: NamespacePolicies<'_>,
    charges: &mut Charges,
) -> bool {
    let store = &state.linkerd.policies;
    let size = resources.size(&policy.source);
    let mut bytes = size
        .bytes
        .saturating_add(port_bytes(&policy.ports, size.lists));
    if let Source::Server(_) = policy.source {
        // Waypoints get the ports of routes and rate limits in full.
        bytes = bytes.saturating_add(count_ports(&policy.ports) * size_of::<u32>());
    }
    for waypoint in &policy.waypoints {
        let accounts = BTreeSet::from_iter(state.workloads.pods.gateway_accounts(waypoint));
        bytes = bytes.saturating_add(accounts.len() * IDENTITY_BYTES);
    }
    if bytes <= FREE_BYTES {
        return true;
    }

    let (object, created) = match &policy.source {
        Source::Server(server) => (
            ObjectKey::namespaced(Kind::LinkerdServer, &*name.namespace, server),
            resources.created(server),
        ),
        Source::Default(_) => match store.references.get(name).next() {
            Some(user) => match external_workload::origin(&user.name) {
                (kind @ Kind::ExternalWorkload, own) => {
                    (ObjectKey::namespaced(kind, &*user.namespace, own), None)
                }
                _ => (user.key(Kind::Pod), None),
            },
            None => return false,
        },
    };

    // The policy exists only while one of its pods is admitted, so it comes after them.
    let place = format!("as policy {}, which denies all connections", name.name);
    let item = Item::new(object, created.unwrap_or_default(), place).after_parents();
    let waypoints = policy.waypoints.iter().map(|waypoint| &*waypoint.namespace);
    let item = waypoints.chain(size.namespaces).fold(item, Item::used_by);
    charges.admit(state, item, bytes)
}

/// The authorization of a waypoint's identities. `None` if it has no pod.
fn admit_waypoint(state: &State, waypoint: &NamespacedName) -> Option<Authorization> {
    let settings = state.linkerd()?;
    let accounts: BTreeSet<_> = state
        .workloads
        .pods
        .gateway_accounts(waypoint)
        .into_iter()
        .collect();
    let identities = accounts
        .iter()
        .map(|(namespace, account)| IdentityMatch::Exact(settings.identity(namespace, account)));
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
