// SPDX-License-Identifier: Apache-2.0
//! Upper bounds for the size of an effective policy, which are known before it is built.

use std::collections::BTreeSet;

use crate::inbound::{Authentication, IdentityMatch, Network, Rules};
use crate::resource::Resource;

/// What an authorization or a rule takes besides the resources that it is made of.
const OVERHEAD_BYTES: usize = 128;

/// What the effective policy of a Server or default policy expands to.
#[derive(Debug, Default)]
pub struct PolicySize<'p> {
    pub bytes: usize,
    /// How many lists of authorizations it has. Each may repeat the ports.
    pub lists: usize,
    /// The namespaces of the authentications in it.
    pub namespaces: BTreeSet<&'p str>,
}

/// What one copy of a resource takes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    pub bytes: usize,
    /// Its identities or networks need at most this many clauses in a proxy's policy.
    clauses: usize,
}

impl Size {
    /// That of all clients, or of a single service account.
    pub(crate) const MINIMAL: Self = Self {
        bytes: OVERHEAD_BYTES,
        clauses: 1,
    };

    pub(crate) fn of(resource: &Resource) -> Self {
        let identities = |list: &[IdentityMatch]| {
            1 + list
                .iter()
                .filter(|one| matches!(one, IdentityMatch::Suffix(_)))
                .count()
        };
        let networks =
            |list: &[Network]| 1 + list.iter().filter(|one| !one.except.is_empty()).count();
        let clauses = match resource {
            Resource::MeshTls(list) => identities(list),
            Resource::Networks(list) => networks(list),
            Resource::ServerAuthorization(own) => match &own.authentication {
                Authentication::Identities(list) => identities(list).max(networks(&own.networks)),
                Authentication::Tls | Authentication::Unauthenticated => networks(&own.networks),
            },
            _ => 1,
        };
        Self {
            // The debug text has every field, including future ones, and is longer than its encoding.
            bytes: format!("{resource:?}").len(),
            clauses,
        }
    }

    /// The bytes of an authorization that pairs each clause of these identities with each of these networks.
    pub(crate) fn paired_with(self, networks: Self) -> usize {
        let identities = self.bytes.saturating_mul(networks.clauses);
        identities.saturating_add(networks.bytes.saturating_mul(self.clauses))
    }
}

impl PolicySize<'_> {
    /// Adds lists of authorizations that have this many bytes each.
    pub(crate) fn add_lists(&mut self, lists: usize, bytes: usize) {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES).saturating_mul(lists);
        self.bytes = self.bytes.saturating_add(bytes);
        self.lists += lists;
    }
}

pub(crate) fn count_rules(rules: &Rules) -> usize {
    match rules {
        Rules::Http(rules) => rules.len(),
        Rules::Grpc(rules) => rules.len(),
    }
}
