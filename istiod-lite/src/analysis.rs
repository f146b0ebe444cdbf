// SPDX-License-Identifier: Apache-2.0
//! What the control plane would report of a set of manifests, found without running it.

use std::collections::BTreeMap;

use cluster::{Document, Event, ObjectKey, Problem, Severity};
use spiffe::TrustDomain;

use crate::{
    index::Index,
    status::{Condition, Verdict},
    translate::{Mesh, Ranges},
};

/// The index of some manifests, with the default mesh settings.
#[derive(Debug)]
pub struct Analysis<'d> {
    index: Index,
    documents: BTreeMap<ObjectKey, &'d Document>,
    unreadable: Vec<Problem>,
}

impl<'d> Analysis<'d> {
    /// Of two definitions of an object the later one counts, as with `kubectl apply`.
    pub fn new(manifests: &'d [Document], root_namespace: &str) -> Self {
        let mut index = Index::new(Mesh {
            cluster_id: "Kubernetes".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            trust_domain: TrustDomain::default(),
            root_namespace: root_namespace.to_owned(),
            auto_allocate: Some(Ranges::default()),
            dry_run_at_ztunnels: false,
        });
        let (mut documents, mut unreadable) = (BTreeMap::new(), Vec::new());
        index.apply(manifests.iter().filter_map(|document| {
            let (object, mut problems) = document.object();
            // Unknown fields of an object that an API server has stored are fields of a later version.
            let least = match document.text("/metadata/resourceVersion") {
                "" => Severity::Warning,
                _ => Severity::Error,
            };
            problems.retain(|problem| problem.severity >= least);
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
