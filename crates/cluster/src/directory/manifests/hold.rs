// SPDX-License-Identifier: Apache-2.0
//! Postpones the routing changes that an unreadable document may have been written to protect.
//!
//! A new route with external authorization, a listener for client certificates or a rule for TLS origination cannot close
//! its hosts if it is not valid YAML: a guess could close those of another namespace. Instead, routing in its own namespace
//! stays as it was.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use kinds::ObjectKey;
use kinds::diagnostic::{Diagnostic, Severity};

use super::file::ManifestFile;

#[derive(Default)]
pub(super) struct Holds {
    /// Each with the file that causes the hold.
    namespaces: HashMap<String, Arc<Path>>,
    /// The files with such a document. All their objects belong together, whatever their namespaces.
    files: HashSet<Arc<Path>>,
}

impl Holds {
    pub(super) fn of(files: &BTreeMap<Arc<Path>, ManifestFile>) -> Self {
        let mut holds = Self::default();
        for (path, file) in files {
            for namespace in file.lost_guards.iter().flatten() {
                holds.namespaces.insert(namespace.clone(), Arc::clone(path));
            }
            if !file.lost_guards.is_empty() {
                holds.files.insert(Arc::clone(path));
            }
        }
        holds
    }

    /// Why a change to an object has to wait, if it has to. `source` is the file that defines the object.
    pub(super) fn problem(
        &self,
        key: &ObjectKey,
        source: Option<&Arc<Path>>,
    ) -> Option<Diagnostic> {
        let namespace = key
            .namespace
            .as_ref()
            .filter(|_| key.kind.directs_traffic())?;
        let cause = self
            .namespaces
            .get(namespace)
            .or_else(|| self.files.get(source?))?;
        let reason = "the change is not applied until this file is fixed or removed: \
                      its unreadable document may require TLS or authorization for that traffic";
        Some(Diagnostic {
            object: Some(key.clone()),
            ..Diagnostic::new(Severity::Warning, &**cause, reason.to_owned())
        })
    }
}
