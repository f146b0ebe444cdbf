// SPDX-License-Identifier: Apache-2.0
//! The key of an object in a remote cluster.

use std::fmt;
use std::sync::Arc;

use kinds::Kind;

use crate::object::NamespacedName;

/// An object of a remote cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RemoteObject {
    pub(crate) cluster: Arc<str>,
    pub(crate) kind: Kind,
    pub(crate) name: NamespacedName,
}

impl RemoteObject {
    pub(super) fn new(cluster: &Arc<str>, kind: Kind, name: &NamespacedName) -> Self {
        Self {
            cluster: cluster.clone(),
            kind,
            name: name.clone(),
        }
    }

    pub(super) fn service(cluster: &Arc<str>, name: &NamespacedName) -> Self {
        Self::new(cluster, Kind::Service, name)
    }
}

impl fmt::Display for RemoteObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} of cluster {}", self.kind, self.name, self.cluster)
    }
}
