// SPDX-License-Identifier: Apache-2.0
//! Decides which clusters contribute to each shared service, and stores the generated Services.
//!
//! As in Istio, a cluster contributes to a global service only if the Service is global both there and here, and the
//! local Service defines it. Without a local Service, the first cluster by name does.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::Kind;

use super::allocate;
use super::clusters::find_cluster;
use super::exports::Sharing;
use super::findings::check_shared_services;
use super::object::RemoteObject;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Priority, Table, Work};
use crate::index::findings::Findings;
use crate::index::mesh_config::discovers;
use crate::index::state::{Change, Component, State};
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::service::{Service, ServiceWaypoint};
use crate::input::waypoint::WaypointChoice;
use crate::object::{Labels, NamespacedName};

const FEDERATED_SUFFIX: &str = "federated";

/// The members of a shared service.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Merged {
    pub(crate) form: Form,
    /// The name that the members have in their clusters.
    pub(crate) member: NamespacedName,
    /// Whether this cluster has a member.
    pub(crate) is_local: bool,
    /// The remote clusters that have one.
    pub(crate) clusters: Vec<Arc<str>>,
}

/// How the name of a shared service follows from that of its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// It is the same.
    Global,
    /// `<service>-<cluster>`. The exporting cluster has it too, because clients name it to the east-west gateway.
    Mirror,
    /// `<service>-federated`.
    Federated,
}

impl Merged {
    fn is_generated(&self) -> bool {
        self.form != Form::Global || !self.is_local
    }
}

/// The names under which a Service of `cluster` is shared.
pub(crate) fn shared_names(
    name: &NamespacedName,
    cluster: &str,
    sharing: Sharing,
) -> impl Iterator<Item = (Form, NamespacedName)> + use<> {
    let with_suffix = |suffix: &str| {
        let full = format!("{}-{}", name.name, suffix.to_ascii_lowercase());
        NamespacedName::new(name.namespace.clone(), full)
    };
    [
        sharing.global.then(|| (Form::Global, name.clone())),
        sharing
            .exported
            .then(|| (Form::Mirror, with_suffix(cluster))),
        (sharing.federated).then(|| (Form::Federated, with_suffix(FEDERATED_SUFFIX))),
    ]
    .into_iter()
    .flatten()
}

pub(crate) fn is_dns_label(name: &str) -> bool {
    name.len() <= 63 && !name.contains('.') && kinds::check_subdomain(name).is_ok()
}

/// The Services that any cluster shares, under the names that clients use.
#[derive(Debug, Default)]
pub(crate) struct SharedServices {
    /// The labels of each Service of this cluster. Generated Services have no entry.
    labels: Table<NamespacedName, Labels>,
    /// The members of each shared service.
    merged: Table<NamespacedName, Merged>,
    /// The keys of `merged`, by the name of their members.
    published_as: Links<NamespacedName, NamespacedName>,
    /// The keys of `merged` that no local Service has, each with the creation time of its oldest member.
    generated: Table<NamespacedName, Option<i64>>,
    /// The endpoints of headless Services that need an address, each with the object that defines it.
    headless_members: Links<NamespacedName, Arc<RemoteObject>>,
    /// The position of each of both in the address ranges.
    offsets: Table<NamespacedName, u32>,
}

impl SharedServices {
    pub(crate) fn local_labels(&self) -> &Table<NamespacedName, Labels> {
        &self.labels
    }

    pub(crate) fn merged(&self) -> &Table<NamespacedName, Merged> {
        &self.merged
    }

    /// The shared services whose members have this name.
    pub(crate) fn published_as(
        &self,
        member: &NamespacedName,
    ) -> impl Iterator<Item = &NamespacedName> {
        self.published_as.get(member)
    }

    pub(super) fn offset(&self, name: &NamespacedName) -> Option<u32> {
        self.offsets.get(name).copied()
    }

    pub(super) fn set_headless_members(
        &mut self,
        object: &Arc<RemoteObject>,
        members: Vec<NamespacedName>,
        work: &mut Work,
    ) {
        if !members.is_empty() {
            work.ensure(GeneratedAddresses);
        }
        self.headless_members.set(object, members, work);
    }

    /// Whether no Service object of this cluster defines the service.
    pub(crate) fn is_generated(&self, name: &NamespacedName) -> bool {
        self.generated.contains_key(name)
    }

    /// Whether another cluster has a member of the service.
    pub(crate) fn has_remote_members(&self, name: &NamespacedName) -> bool {
        self.merged
            .get(name)
            .is_some_and(|merged| !merged.clusters.is_empty())
    }

    /// The local Service that a generated one is another name for. Its policies apply under both names.
    pub(crate) fn member_target(&self, target: &TargetKey) -> Option<TargetKey> {
        let TargetKey::Service(name) = target else {
            return None;
        };
        let merged = self.merged.get(name)?;
        (merged.is_local && merged.form != Form::Global)
            .then(|| TargetKey::Service(merged.member.clone()))
    }

    /// The local Service that `name` mirrors.
    pub(crate) fn mirrored(&self, name: &NamespacedName) -> Option<&NamespacedName> {
        let merged = self.merged.get(name)?;
        (merged.is_local && merged.form == Form::Mirror).then_some(&merged.member)
    }
}

impl Component for SharedServices {
    const KINDS: &[Kind] = &[Kind::Service];

    fn apply(&mut self, change: &mut Change<'_>) {
        self.labels.set(
            change.name,
            change.object.map(|object| object.labels().clone()),
            change.work,
        );
        change.work.ensure(SharedNames(change.name.clone()));
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        check_shared_services(state, findings);
    }
}

/// Starts a [`Merge`] for each name under which any cluster shares its Service of this name.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct SharedNames(pub(crate) NamespacedName);

impl Derivation for SharedNames {
    type Stored = Vec<NamespacedName>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let member = &self.0;
        let sharings = sharings(state, member);
        if sharings.is_empty() {
            return None;
        }

        let names = sharings
            .into_iter()
            .flat_map(|(cluster, sharing)| shared_names(member, cluster, sharing));
        Some(Derived::from_stored(names.map(|(_, name)| name).collect()))
    }

    fn store(&self, names: Self::Stored, _: &mut State, work: &mut Work) {
        for name in names {
            work.ensure(Merge(name));
        }
    }
}

/// The members of one shared name, and its generated Service.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Merge(NamespacedName);

#[derive(Debug, Default)]
struct SharedService {
    /// `None` if another object has the name, or if it cannot be used.
    merged: Option<Merged>,
    /// The creation time of its oldest member.
    created: Option<i64>,
    generated: Option<Service>,
}

impl Derivation for Merge {
    type Stored = SharedService;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<SharedService>> {
        let name = &self.0;
        let with_suffix = || {
            name.name.rmatch_indices('-').find_map(|(at, _)| {
                let member = NamespacedName::new(name.namespace.clone(), &name.name[..at]);
                [Form::Federated, Form::Mirror]
                    .into_iter()
                    .find_map(|form| find_members(state, name, form, &member))
            })
        };
        let merged = find_members(state, name, Form::Global, name).or_else(with_suffix)?;

        let is_available = match owner_of(state, name) {
            Some(_) => !merged.is_generated(),
            None => discovers(state, &name.namespace) && is_dns_label(&name.name),
        };
        if !is_available {
            return Some(Derived::default());
        }
        let generated = generate(state, name, &merged);
        Some(Derived::from_stored(SharedService {
            created: oldest_member(state, &merged),
            merged: Some(merged),
            generated,
        }))
    }

    fn store(&self, service: SharedService, state: &mut State, work: &mut Work) {
        let name = &self.0;
        let shared = &mut state.remote.shared;
        let is_generated = service.merged.as_ref().is_some_and(Merged::is_generated);
        shared
            .generated
            .set(name, is_generated.then_some(service.created), work);
        shared.published_as.set(
            name,
            service.merged.as_ref().map(|merged| merged.member.clone()),
            work,
        );
        shared.merged.set(name, service.merged, work);
        state
            .workloads
            .services
            .set_generated(name, service.generated, work);
        work.ensure(GeneratedAddresses);
    }
}

/// The offsets of all generated Services. Each may depend on the older ones.
#[derive(Debug, PartialEq, Eq, Hash)]
struct GeneratedAddresses;

impl Derivation for GeneratedAddresses {
    type Stored = BTreeMap<NamespacedName, u32>;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let generated = state.remote.shared.generated.iter();
        let names = generated.map(|(name, created)| (name, *created));

        // They come last, so that they move no Service.
        let members = state.remote.shared.headless_members.keys();
        let members = members.map(|name| (name, Some(i64::MAX)));
        Some(Derived::from_stored(allocate::offsets(
            names.chain(members),
        )))
    }

    fn store(&self, offsets: Self::Stored, state: &mut State, work: &mut Work) {
        state.remote.shared.offsets.set_all(offsets, work);
    }
}

/// How each cluster that has a Service of this name shares it. This cluster comes first.
pub(crate) fn sharings<'s>(state: &'s State, name: &NamespacedName) -> Vec<(&'s str, Sharing)> {
    let mut sharings = Vec::new();
    if state.remote.shared.labels.contains_key(name) {
        sharings.push((state.mesh().cluster_id.as_str(), local_sharing(state, name)));
    }

    let clusters = &state.remote.clusters;
    sharings.extend(
        clusters
            .ids()
            .filter_map(|id| Some((&**id, clusters.service(id, name)?.sharing))),
    );
    sharings
}

/// The clusters that share their Service `member` in this form as `name`. `None` if there are none.
fn find_members(
    state: &State,
    name: &NamespacedName,
    form: Form,
    member: &NamespacedName,
) -> Option<Merged> {
    let mut merged = Merged {
        form,
        member: member.clone(),
        is_local: false,
        clusters: Vec::new(),
    };

    for (cluster, sharing) in sharings(state, member) {
        if !shared_names(member, cluster, sharing)
            .any(|(other, shared)| other == form && shared == *name)
        {
            continue;
        }
        match find_cluster(state, cluster) {
            Some(cluster) => merged.clusters.push(cluster.id.clone()),
            None => merged.is_local = true,
        }
    }
    (merged.is_local || !merged.clusters.is_empty()).then_some(merged)
}

fn oldest_member(state: &State, merged: &Merged) -> Option<i64> {
    let local = state
        .workloads
        .services
        .get(&merged.member)
        .filter(|_| merged.is_local);
    let clusters = merged.clusters.iter();
    let remote = clusters.filter_map(|id| state.remote.clusters.service(id, &merged.member));
    let members = local
        .into_iter()
        .chain(remote.map(|service| &service.model));
    members.filter_map(|service| service.created).min()
}

pub(crate) fn local_sharing(state: &State, name: &NamespacedName) -> Sharing {
    let labels = state.remote.shared.labels.get(name);
    // An ExternalName Service has labels only.
    let labels = labels.filter(|_| state.workloads.services.get(name).is_some());
    labels.map_or_else(Sharing::default, |labels| {
        let namespace = state.workloads.namespaces.labels(&name.namespace);
        Sharing::new(&state.mesh_config().service_scope, &namespace, labels)
    })
}

/// The local object that has this name already.
pub(crate) fn owner_of(state: &State, name: &NamespacedName) -> Option<(Kind, NamespacedName)> {
    if state.remote.shared.labels.contains_key(name) {
        return Some((Kind::Service, name.clone()));
    }
    let host = state.mesh().hostname(&name.namespace, &name.name);
    let entry = state
        .workloads
        .entries
        .oldest_claimant(&host, &name.namespace)?;
    Some((Kind::ServiceEntry, entry.clone()))
}

/// The Service for a shared name that no local Service has. With a local member it selects the same workloads and
/// has the same waypoint; otherwise it has its namespace's waypoint, unless the members have their own.
fn generate(state: &State, name: &NamespacedName, merged: &Merged) -> Option<Service> {
    // A new name has no offset until `GeneratedAddresses` has run.
    let offset = state
        .remote
        .shared
        .offsets
        .get(name)
        .filter(|_| merged.is_generated())?;
    let model = if merged.is_local {
        state.workloads.services.get(&merged.member)?.clone()
    } else {
        let remote = &state
            .remote
            .clusters
            .service(merged.clusters.first()?, &merged.member)?
            .model;

        // The other clusters do not know this one's waypoint as that of the service, so a request would pass two.
        let has_waypoint = |id: &Arc<str>| {
            let member = state.remote.clusters.service(id, &merged.member);
            member.is_some_and(|member| !member.waypoints.is_empty())
        };
        let single = state.settings.startup.installation.single_waypoint;
        let choice = if single && merged.clusters.iter().all(has_waypoint) {
            WaypointChoice::None
        } else {
            WaypointChoice::Unset
        };
        Service {
            selector: Labels::new(),
            waypoint: match remote.waypoint {
                ServiceWaypoint::Never => ServiceWaypoint::Never,
                ServiceWaypoint::Labels { .. } => ServiceWaypoint::Labels {
                    choice,
                    canary: None,
                },
            },
            ingress: None,
            bypass: None,
            ..remote.clone()
        }
    };

    Some(Service {
        vips: allocate::addresses(*offset, model.ip_families),
        ..model
    })
}
