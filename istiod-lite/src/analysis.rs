// SPDX-License-Identifier: Apache-2.0
//! What the control plane would report of a set of manifests, found without running it.

mod deployed;

use std::collections::BTreeMap;

use cluster::{Document, Event, Kind, Object, ObjectKey, Problem, Severity};

pub use self::deployed::set_default_namespace;
use crate::{
    facts::mesh_config::{self, MeshConfig},
    index::{Index, Startup},
    installation::Installation,
    status::{Condition, Verdict},
    translate::{Mesh, Ranges},
};

/// The index of some manifests, as a control plane that starts over them has it.
#[derive(Debug)]
pub struct Analysis<'d> {
    index: Index,
    documents: BTreeMap<ObjectKey, &'d Document>,
    unreadable: Vec<Problem>,
}

/// A misconfiguration, and the manifest that holds it.
#[derive(Debug)]
pub struct Located<'d> {
    pub manifest: &'d Document,
    /// Empty for the whole object.
    pub field: String,
    pub reason: String,
}

/// What `/debug/problems` would list once the manifests are applied to an empty cluster and their workloads run.
pub fn findings(manifests: &[Document], installation: Installation) -> Vec<Located<'_>> {
    let mut found = Vec::new();
    let (mut objects, mut origins) = (Vec::new(), BTreeMap::new());
    for one in manifests.iter().flat_map(deployed::deploy) {
        let (object, problems) = read(&one.object);
        if let Some(prefix) = one.prefix {
            found.extend(problems.into_iter().map(|problem| {
                Located {
                    manifest: one.origin,
                    field: problem
                        .field
                        .map(|field| format!("{prefix}{field}"))
                        .unwrap_or_default(),
                    reason: problem.reason,
                }
            }));
            origins.extend(
                object
                    .as_ref()
                    .map(|object| (object.key(), (one.origin, prefix))),
            );
        }
        objects.extend(object);
    }
    let mut index = empty_index(manifests, installation);
    index.apply(objects.into_iter().map(Event::Applied));
    for (object, problems) in index.findings() {
        if let Some((manifest, prefix)) = origins.get(&object) {
            found.extend(problems.into_iter().map(|problem| Located {
                manifest,
                field: format!("{prefix}{}", problem.field),
                reason: problem.reason,
            }));
        }
    }
    found
}

/// A manifest's object, and the mistakes that reading it shows.
fn read(document: &Document) -> (Option<Object>, Vec<Problem>) {
    let (object, mut problems) = document.object();
    let mut kinds = Kind::ALL.iter().filter(|kind| kind.is_istio());
    let group = document.group();
    let is_mesh_group = group == Kind::Gateway.group() || kinds.any(|kind| kind.group() == group);
    let least = match document.text("/metadata/resourceVersion") {
        // An unknown kind in one of the mesh's groups is misspelt.
        "" if is_mesh_group => Severity::Info,
        "" => Severity::Warning,
        // Unknown fields of an object that an API server has stored are fields of a later version.
        _ => Severity::Error,
    };
    problems.retain(|problem| problem.severity >= least);
    (object, problems)
}

/// The installation's mesh configuration among the manifests, if there is a valid one.
fn mesh_config(manifests: &[Document], installation: &Installation) -> Option<MeshConfig> {
    installation.mesh_config_maps().iter().find_map(|name| {
        let is_named =
            |one: &&Document| one.name() == name && one.namespace() == installation.namespace;
        let mut named = manifests.iter().rev().filter(is_named);
        named.find_map(|document| match document.object().0? {
            Object::ConfigMap(config) => mesh_config::read(&config).ok(),
            _ => None,
        })
    })
}

/// An index with the settings of a control plane that starts over the manifests.
fn empty_index(manifests: &[Document], installation: Installation) -> Index {
    let config = mesh_config(manifests, &installation).unwrap_or_default();
    let index = Index::new(Mesh {
        cluster_id: "Kubernetes".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        trust_domain: config.settings.trust_domain.clone().unwrap_or_default(),
        root_namespace: installation.namespace.clone(),
        auto_allocate: Some(Ranges::default()),
        dry_run_at_ztunnels: false,
    });
    index.started_with(Startup {
        installation,
        config,
        multi_root: false,
    })
}

impl<'d> Analysis<'d> {
    /// Of two definitions of an object the later one counts, as with `kubectl apply`.
    pub fn new(manifests: &'d [Document], installation: Installation) -> Self {
        let mut index = empty_index(manifests, installation);
        let (mut documents, mut unreadable) = (BTreeMap::new(), Vec::new());
        index.apply(manifests.iter().filter_map(|document| {
            let (object, mut problems) = read(document);
            unreadable.append(&mut problems);
            documents.insert(object.as_ref()?.key(), document);
            object.map(Event::Applied)
        }));
        Self {
            index,
            documents,
            unreadable,
        }
    }

    /// The fields that are invalid or not supported.
    pub fn problems(&self) -> Vec<Problem> {
        let of_fields = self.index.problems();
        let of_fields = of_fields.map(|(object, one)| self.locate(object, &one.field, &one.reason));
        let mut problems: Vec<_> = of_fields.chain(self.unreadable.iter().cloned()).collect();
        for object in self.documents.keys() {
            let conditions = self.index.parents(object).iter();
            let conditions = conditions.flat_map(|parent| &parent.conditions);
            let refusals = conditions.filter(|condition| is_unsupported(condition));
            problems.extend(refusals.map(|condition| self.locate(object, "", &condition.message)));
        }
        problems
    }

    /// The L4 policies that decide differently under Istio's ztunnel, because their pods are behind a waypoint.
    pub fn caller_dependent_policies(&self) -> Vec<Problem> {
        let policies = self.index.caller_dependent_policies().into_iter();
        let located = policies.map(|(name, reason)| {
            let policy =
                ObjectKey::namespaced(Kind::AuthorizationPolicy, &*name.namespace, &*name.name);
            self.locate(&policy, "spec.rules", &reason)
        });
        located.collect()
    }

    fn locate(&self, object: &ObjectKey, field: &str, reason: &str) -> Problem {
        let document = self.documents.get(object);
        Problem {
            severity: Severity::Warning,
            file: document.map(|one| one.file.clone()).unwrap_or_default(),
            line: document.and_then(|one| one.line(field)),
            object: Some(object.clone()),
            field: (!field.is_empty()).then(|| field.to_owned()),
            reason: reason.to_owned(),
        }
    }
}

fn is_unsupported(condition: &Condition) -> bool {
    condition.verdict == Verdict::False
        && matches!(
            condition.reason,
            "UnsupportedValue" | "IncompatibleFilters" | "InvalidKind"
        )
}
