// SPDX-License-Identifier: Apache-2.0
//! The parts of a route that can be refused while the rest of it applies.

use std::fmt;
use std::sync::Arc;

/// What a route takes from other objects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Part {
    pub(crate) kind: PartKind,
    /// The namespaces of these objects, apart from the route's own. Sorted.
    pub(crate) namespaces: Vec<Arc<str>>,
}

/// In the order of admission. The size of each depends on whether those before it are admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum PartKind {
    /// The rules of delegates.
    DelegatedRules,
    /// The traffic policies of backends, with their CA certificates and the members of their subsets.
    Backends,
    /// The authorization policies and JWT rules of backends that another waypoint serves.
    BackendPolicies,
    /// The copies of all rules for the client namespaces that only delegates name.
    ClientTables,
}

impl Part {
    pub(crate) fn new<'a>(
        kind: PartKind,
        route_namespace: &str,
        namespaces: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let others = namespaces
            .into_iter()
            .filter(|name| *name != route_namespace);
        let mut namespaces: Vec<Arc<str>> = others.map(Arc::from).collect();
        namespaces.sort_unstable();
        namespaces.dedup();
        Self { kind, namespaces }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            PartKind::DelegatedRules | PartKind::ClientTables => "its delegates",
            PartKind::Backends => "its backends with traffic policies",
            PartKind::BackendPolicies => "its backends behind other waypoints",
        })?;
        if self.namespaces.is_empty() {
            return Ok(());
        }
        write!(f, " from namespace {}", self.namespaces.join(" and "))
    }
}
