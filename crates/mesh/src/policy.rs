// SPDX-License-Identifier: Apache-2.0
//! The L4 authorization policy model.
//!
//! ```text
//! policy = any rule;  rule = all clauses;  clause = any match;  match = all fields;  field = any value
//! ```
//!
//! An unparsable value (corrupt, or from a newer control plane) is kept and marked, because dropping it would widen an
//! ALLOW or narrow a DENY. See [`crate::authorize`] for how it is evaluated.

mod guard;
mod waypoint_rules;

use std::fmt;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use spiffe::SpiffeId;

pub use self::guard::Guard;
pub use self::waypoint_rules::{RequestRules, RulesDigest, WaypointRules};

/// An authorization policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub name: Arc<str>,
    pub namespace: Arc<str>,
    pub scope: PolicyScope,
    /// The action on a match.
    pub action: Action,
    /// The policy matches if any rule does. Without rules it never matches.
    pub rules: Vec<Rule>,
    pub enforcement: Enforcement,
    /// Which identities its source conditions are matched against.
    pub sources: Sources,
    /// What a waypoint enforces before it sends traffic to a workload with this policy.
    pub at_waypoints: Option<Arc<WaypointRules>>,
    /// Set if some of its rules have conditions that only a waypoint can evaluate.
    pub request_rules: Option<Arc<RequestRules>>,
    /// Set if it stands for the policies that guard some ports. It then has no rules.
    pub guard: Option<Arc<Guard>>,
    /// Set if it only carries a policy that guards name.
    pub whole: Option<Arc<WaypointRules>>,
}

impl Policy {
    /// The `namespace/name` key by which workloads reference it.
    pub fn key(&self) -> Arc<str> {
        format!("{}/{}", self.namespace, self.name).into()
    }

    /// Whether any rule matches on the caller behind a waypoint.
    pub(crate) fn has_caller_conditions(&self) -> bool {
        let has_any = |m: &Match| m.has_identity_conditions() || m.has_source_ips();
        self.sources == Sources::PeerAndCaller && self.matches().any(has_any)
    }

    /// What it needs to know of the caller behind `waypoint`. Most policies that name only that waypoint, or accept any
    /// identity, need nothing.
    pub(crate) fn caller_need(&self, waypoint: &SpiffeId) -> CallerNeed {
        let is_waypoint = |value: &ServiceAccountMatch| value.matches(waypoint);
        let is_independent = |value: &StringMatch| {
            *value == StringMatch::Presence || value.is_exactly(waypoint.principal())
        };
        let tells_callers_apart = |m: &Match| {
            let texts = [
                &m.namespaces,
                &m.not_namespaces,
                &m.principals,
                &m.not_principals,
            ];
            let accounts = [&m.service_accounts, &m.not_service_accounts];
            !(texts
                .iter()
                .flat_map(|list| &list.parsed)
                .all(is_independent)
                && accounts
                    .iter()
                    .flat_map(|list| &list.parsed)
                    .all(is_waypoint))
        };

        if self.matches().any(Match::has_source_ips) {
            CallerNeed::Address
        } else if self.matches().any(tells_callers_apart) {
            CallerNeed::Identity
        } else {
            CallerNeed::Nothing
        }
    }

    fn matches(&self) -> impl Iterator<Item = &Match> {
        let clauses = self.rules.iter().flat_map(|rule| &rule.clauses);
        clauses.flat_map(|clause| &clause.matches)
    }
}

/// What a waypoint must report of its caller. Clients that differ in it share no connection to the endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallerNeed {
    Nothing,
    Identity,
    /// And the identity.
    Address,
}

/// Which workloads a policy applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum PolicyScope {
    /// All workloads in the mesh.
    Global,
    /// The workloads in the policy's namespace.
    Namespace,
    /// The workloads that reference the policy.
    WorkloadSelector,
}

/// The action on a match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum Action {
    Allow,
    Deny,
}

/// Which identities source conditions are matched against on a connection from the destination's waypoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Sources {
    /// That of the client that the waypoint reports, and the waypoint's own where it [counts](crate::Caller).
    #[default]
    PeerAndCaller,
    /// Only the waypoint's, as in Istio's ztunnel.
    Peer,
}

/// Whether a policy is enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Enforcement {
    Enforced,
    /// It is evaluated and logged only.
    DryRun,
}

/// Matches if all of its clauses match, or if it has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Rule {
    pub clauses: Vec<Clause>,
}

impl Rule {
    /// Whether any value in the rule is unparsable.
    pub fn has_unparsable(&self) -> bool {
        self.clauses
            .iter()
            .flat_map(|clause| &clause.matches)
            .any(Match::has_unparsable)
    }
}

/// Matches if any of its matches does, or if it has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Clause {
    pub matches: Vec<Match>,
}

/// Matches if every non-empty field passes; a `not_` field passes if none of its values matches. With no values at all
/// it never matches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Match {
    /// The client's namespace.
    pub namespaces: Values<StringMatch>,
    pub not_namespaces: Values<StringMatch>,
    /// The client's identity without its scheme.
    pub principals: Values<StringMatch>,
    pub not_principals: Values<StringMatch>,
    /// The client's service account.
    pub service_accounts: Values<ServiceAccountMatch>,
    pub not_service_accounts: Values<ServiceAccountMatch>,
    /// The client's address.
    pub source_ips: Values<IpNet>,
    pub not_source_ips: Values<IpNet>,
    pub destination_ips: Values<IpNet>,
    pub not_destination_ips: Values<IpNet>,
    pub destination_ports: Values<u16>,
    pub not_destination_ports: Values<u16>,
    /// Conditions of a type that this version does not support.
    pub unknown: Vec<Unparsable>,
}

impl Match {
    /// Whether there is no value at all.
    pub fn is_empty(&self) -> bool {
        !self.has_identity_conditions()
            && self.source_ips.is_empty()
            && self.not_source_ips.is_empty()
            && self.destination_ips.is_empty()
            && self.not_destination_ips.is_empty()
            && self.destination_ports.is_empty()
            && self.not_destination_ports.is_empty()
            && self.unknown.is_empty()
    }

    fn has_source_ips(&self) -> bool {
        !(self.source_ips.is_empty() && self.not_source_ips.is_empty())
    }

    fn has_identity_conditions(&self) -> bool {
        !(self.namespaces.is_empty()
            && self.not_namespaces.is_empty()
            && self.principals.is_empty()
            && self.not_principals.is_empty()
            && self.service_accounts.is_empty()
            && self.not_service_accounts.is_empty())
    }

    pub fn has_unparsable(&self) -> bool {
        self.namespaces.has_unparsable()
            || self.not_namespaces.has_unparsable()
            || self.principals.has_unparsable()
            || self.not_principals.has_unparsable()
            || self.service_accounts.has_unparsable()
            || self.not_service_accounts.has_unparsable()
            || self.source_ips.has_unparsable()
            || self.not_source_ips.has_unparsable()
            || self.destination_ips.has_unparsable()
            || self.not_destination_ips.has_unparsable()
            || self.destination_ports.has_unparsable()
            || self.not_destination_ports.has_unparsable()
            || !self.unknown.is_empty()
    }
}

/// The values of one field of a match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Values<T> {
    pub parsed: Vec<T>,
    pub unparsable: Vec<Unparsable>,
}

impl<T> Values<T> {
    /// Whether the field has no values, and so restricts nothing.
    pub fn is_empty(&self) -> bool {
        self.parsed.is_empty() && self.unparsable.is_empty()
    }

    pub fn has_unparsable(&self) -> bool {
        !self.unparsable.is_empty()
    }
}

impl<T> Default for Values<T> {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl<T> FromIterator<Result<T, Unparsable>> for Values<T> {
    fn from_iter<I: IntoIterator<Item = Result<T, Unparsable>>>(values: I) -> Self {
        let mut all = Self::default();
        for value in values {
            match value {
                Ok(value) => all.parsed.push(value),
                Err(unparsable) => all.unparsable.push(unparsable),
            }
        }
        all
    }
}

impl<T> From<Vec<T>> for Values<T> {
    fn from(parsed: Vec<T>) -> Self {
        Self {
            parsed,
            unparsable: Vec::new(),
        }
    }
}

/// Describes a value that could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unparsable(pub Arc<str>);

impl fmt::Display for Unparsable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A string matcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StringMatch {
    Exact(Arc<str>),
    Prefix(Arc<str>),
    Suffix(Arc<str>),
    /// Not empty.
    Presence,
}

impl StringMatch {
    pub(crate) fn is_exactly(&self, text: &str) -> bool {
        matches!(self, Self::Exact(value) if **value == *text)
    }

    pub fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(value) => **value == *text,
            Self::Prefix(value) => text.starts_with(&**value),
            Self::Suffix(value) => text.ends_with(&**value),
            Self::Presence => !text.is_empty(),
        }
    }
}

/// Matches a service account in any trust domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ServiceAccountMatch {
    pub namespace: Arc<str>,
    pub service_account: Arc<str>,
}

impl ServiceAccountMatch {
    pub(crate) fn matches(&self, identity: &SpiffeId) -> bool {
        *self.namespace == *identity.namespace()
            && *self.service_account == *identity.service_account()
    }
}
