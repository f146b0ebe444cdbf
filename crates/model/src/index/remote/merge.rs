// SPDX-License-Identifier: Apache-2.0
//! Decides which clusters contribute to each shared service, and stores the generated Services.
//!
//! As in Istio, a cluster contributes to a global service only if the Service is global both there and here, and the
//! local Service defines it. Without a local Service, the first cluster by name does.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use kinds::Kind;

use super::allocate;
use super::exports::Sharing;
use crate::index::kubernetes::service::mark_slices;
use crate::index::links::{link, unlink};
use crate::index::store::replace;
use crate::index::{DirtyKey, Index};
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::service::{Service, ServiceWaypoint};
use crate::input::waypoint::WaypointChoice;
use crate::object::{Labels, NamespacedName};

const FEDERATED_SUFFIX: &str = "federated";

/// The members of a shared service.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Merged {
    pub(super) form: Form,
    /// The name that the members have in their clusters.
    pub(super) member: NamespacedName,
    /// Whether this cluster has a member.
    pub(super) is_local: bool,
    /// The remote clusters that have one.
    pub(super) clusters: Vec<Arc<str>>,
}

/// How the name of a shared service follows from that of its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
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
pub(super) fn shared_names(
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

pub(super) fn is_dns_label(name: &str) -> bool {
    name.len() <= 63 && !name.contains('.') && kinds::check_subdomain(name).is_ok()
}

impl Index {
    /// Updates the members of the shared services that may have changed, and marks what depends on them.
    pub(in crate::index) fn merge_services(&mut self) {
        if !self.multi.enabled {
            return;
        }
        if self.multi.network != self.network() {
            self.multi.network = self.network().to_owned();
            for id in self.multi.clusters.keys().cloned().collect::<Vec<_>>() {
                self.update_claims(&id);
            }
            let clusters = self.multi.clusters.values();
            let networks = clusters.map(|cluster| cluster.topology.network.as_str().into());
            self.dirty.extend(networks.map(DirtyKey::Network));
        }
        let mut names = self.take_stale_names();
        let mut must_allocate = false;
        for name in &names {
            let after = self.find_members(name);
            let is_generated = after.as_ref().is_some_and(Merged::is_generated);
            must_allocate |= is_generated != self.multi.offsets.contains_key(name);
            self.set_merged(name, after);
        }
        if must_allocate {
            let merged = self.multi.merged.iter();
            let generated = merged.filter(|(_, merged)| merged.is_generated());
            let after = allocate::offsets(generated.map(|(name, _)| name));
            let before = mem::replace(&mut self.multi.offsets, after);
            let after = self.multi.offsets.iter();
            let moved = after.filter(|(name, offset)| before.get(name) != Some(offset));
            names.extend(moved.map(|(name, _)| name.clone()));
        }
        for name in &names {
            if !self.multi.labels.contains_key(name) {
                self.set_service(name, self.generate(name));
            }
        }
    }

    /// The names whose members or definition may have changed.
    fn take_stale_names(&mut self) -> BTreeSet<NamespacedName> {
        let mut changed = mem::take(&mut self.multi.stale);
        changed.extend(self.dirty.iter().filter_map(|key| match key {
            DirtyKey::Service(name) => Some(name.clone()),
            _ => None,
        }));
        let hosts = self.dirty_hosts.iter();
        changed.extend(hosts.filter_map(|host| self.parse_service_host(host)));
        if mem::take(&mut self.multi.all_stale) {
            let clusters = self.multi.clusters.values();
            let remote = clusters.flat_map(|cluster| cluster.services.keys());
            changed.extend(remote.chain(self.multi.labels.keys()).cloned());
        }
        let mut names = BTreeSet::new();
        for name in changed {
            let before = self.multi.published_as.get(&name);
            names.extend(before.into_iter().flatten().cloned());
            for (cluster, sharing) in self.sharings(&name) {
                names.extend(shared_names(&name, cluster, sharing).map(|(_, name)| name));
            }
            names.insert(name);
        }
        names
    }

    /// How this cluster and each remote one share their Service of this name.
    pub(super) fn sharings(&self, name: &NamespacedName) -> impl Iterator<Item = (&str, Sharing)> {
        let clusters = self.multi.clusters.iter();
        let remote =
            clusters.filter_map(|(id, cluster)| Some((&**id, cluster.services.get(name)?.sharing)));
        std::iter::once((self.mesh.cluster_id.as_str(), self.local_sharing(name))).chain(remote)
    }

    pub(super) fn local_sharing(&self, name: &NamespacedName) -> Sharing {
        let labels = self.multi.labels.get(name);
        // An ExternalName Service has labels only.
        let labels = labels.filter(|_| self.service(name).is_some());
        labels.map_or_else(Sharing::default, |labels| {
            let namespace = self.namespace_labels(&name.namespace);
            Sharing::new(self.service_scope(), &namespace, labels)
        })
    }

    /// The local object that has this name already.
    pub(super) fn owner_of(&self, name: &NamespacedName) -> Option<(Kind, NamespacedName)> {
        if self.multi.labels.contains_key(name) {
            return Some((Kind::Service, name.clone()));
        }
        let host = self.mesh.hostname(&name.namespace, &name.name);
        let entry = self.oldest_claimant(&host, &name.namespace)?;
        Some((Kind::ServiceEntry, entry))
    }

    fn find_members(&self, name: &NamespacedName) -> Option<Merged> {
        let members = |form: Form, member: NamespacedName| {
            let mut merged = Merged {
                form,
                member: member.clone(),
                is_local: false,
                clusters: Vec::new(),
            };
            for (cluster, sharing) in self.sharings(&member) {
                let mut names = shared_names(&member, cluster, sharing);
                if !names.any(|(other, shared)| other == form && shared == *name) {
                    continue;
                }
                match self.multi.clusters.get_key_value(cluster) {
                    Some((id, _)) => merged.clusters.push(id.clone()),
                    None => merged.is_local = true,
                }
            }
            (merged.is_local || !merged.clusters.is_empty()).then_some(merged)
        };
        let global = members(Form::Global, name.clone());
        if self.owner_of(name).is_some() {
            return global.filter(|merged| merged.is_local);
        }
        if !self.discovers(&name.namespace) || !is_dns_label(&name.name) {
            return None;
        }
        global.or_else(|| {
            let mut splits = name.name.rmatch_indices('-');
            splits.find_map(|(at, _)| {
                let member = NamespacedName::new(name.namespace.clone(), &name.name[..at]);
                members(Form::Federated, member.clone()).or_else(|| members(Form::Mirror, member))
            })
        })
    }

    fn set_merged(&mut self, name: &NamespacedName, after: Option<Merged>) {
        let before = replace(&mut self.multi.merged, name, after.clone());
        if before.is_none() && after.is_none() {
            return;
        }
        self.dirty.insert(DirtyKey::Service(name.clone()));
        let host = self.mesh.hostname(&name.namespace, &name.name);
        if self.has_subsets(&host) {
            self.mark_routes_matching(&host);
        }
        if before == after {
            return;
        }
        if let Some(before) = &before {
            unlink(&mut self.multi.published_as, &before.member, name);
        }
        if let Some(after) = &after {
            link(&mut self.multi.published_as, &after.member, name);
        }
        for merged in before.iter().chain(&after) {
            let ids = merged.clusters.iter();
            for cluster in ids.filter_map(|id| self.multi.clusters.get(id)) {
                let objects = cluster.endpoints_by_service.get(&merged.member);
                let objects = objects.into_iter().flatten().cloned();
                self.dirty.extend(objects.map(DirtyKey::Remote));
            }
            if let Some(ns) = self.store.objects_in(&name.namespace) {
                mark_slices(&merged.member, ns, &mut self.dirty);
            }
        }
    }

    /// The Service for a shared name that no local Service has. With a local member it selects the same workloads and
    /// has the same waypoint; otherwise it has its namespace's waypoint.
    fn generate(&self, name: &NamespacedName) -> Option<Service> {
        let merged = self.multi.merged.get(name)?;
        let model = if merged.is_local {
            self.service(&merged.member)?.clone()
        } else {
            let cluster = self.multi.clusters.get(merged.clusters.first()?)?;
            let remote = &cluster.services.get(&merged.member)?.model;
            Service {
                selector: Labels::new(),
                waypoint: match remote.waypoint {
                    ServiceWaypoint::Never => ServiceWaypoint::Never,
                    ServiceWaypoint::Labels { .. } => ServiceWaypoint::Labels {
                        choice: WaypointChoice::Unset,
                        canary: None,
                    },
                },
                ingress: None,
                bypass: None,
                ..remote.clone()
            }
        };
        Some(Service {
            vips: allocate::addresses(*self.multi.offsets.get(name)?, model.ip_families),
            ..model
        })
    }

    /// Marks the shared services whose local member is dirty, or whose remote VIP has gained or lost a claimant.
    pub(in crate::index) fn mark_published(&mut self) {
        if self.multi.published_as.is_empty() {
            return;
        }
        let members = self.dirty.iter().filter_map(|key| match key {
            DirtyKey::Service(name) => Some(name),
            DirtyKey::Remote(object) if object.kind == Kind::Service => Some(&object.name),
            _ => None,
        });
        let names = members.filter_map(|member| self.multi.published_as.get(member));
        let keys: Vec<_> = names.flatten().cloned().map(DirtyKey::Service).collect();
        self.dirty.extend(keys);
    }

    /// Whether no Service object of this cluster defines the service.
    pub(in crate::index) fn is_generated(&self, name: &NamespacedName) -> bool {
        self.multi.offsets.contains_key(name)
    }

    /// Whether another cluster has a member of the service.
    pub(in crate::index) fn has_remote_members(&self, name: &NamespacedName) -> bool {
        let merged = self.multi.merged.get(name);
        merged.is_some_and(|merged| !merged.clusters.is_empty())
    }

    /// The local Service that a generated one is another name for. Its policies apply under both names.
    pub(in crate::index) fn member_target(&self, target: &TargetKey) -> Option<TargetKey> {
        let TargetKey::Service(name) = target else {
            return None;
        };
        let merged = self.multi.merged.get(name)?;
        (merged.is_local && merged.form != Form::Global)
            .then(|| TargetKey::Service(merged.member.clone()))
    }

    /// The local Service that `name` mirrors.
    pub(in crate::index) fn mirrored(&self, name: &NamespacedName) -> Option<&NamespacedName> {
        let merged = self.multi.merged.get(name)?;
        (merged.is_local && merged.form == Form::Mirror).then_some(&merged.member)
    }
}
