// SPDX-License-Identifier: Apache-2.0
//! The L4 authorization policy model.
//!
//! ```text
//! policy = any rule;  rule = all clauses;  clause = any match;  match = all fields;  field = any value
//! ```
//!
//! An unparsable value (corrupt, or from a newer control plane) is kept and marked, because dropping it would widen an
//! ALLOW or narrow a DENY. See [`crate::authorize`] for how it is evaluated.

mod waypoint_rules;

use std::fmt;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use spiffe::SpiffeId;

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
    /// Set if some of its DENY rules have conditions that only a waypoint can evaluate.
    pub request_rules: Option<Arc<RequestRules>>,
}

impl Policy {
    /// The `namespace/name` key by which workloads reference it.
    pub fn key(&self) -> Arc<str> {
        format!("{}/{}", self.namespace, self.name).into()
    }

    /// Whether any rule matches on the source identity.
    pub(crate) fn has_identity_conditions(&self) -> bool {
        self.matches().any(Match::has_identity_conditions)
    }

    /// Whether any source identity value does not match `peer`. If all of them match `peer`, the original client behind
    /// it cannot affect the decision.
    pub(crate) fn references_other_identity(&self, peer: &SpiffeId) -> bool {
        let is_account = |value: &ServiceAccountMatch| {
            *value.namespace == *peer.namespace()
                && *value.service_account == *peer.service_account()
        };
        let all_match = |values: &Values<StringMatch>, text: &str| {
            values.parsed.iter().all(|value| value.matches(text))
        };
        self.matches().any(|m| {
            !(all_match(&m.namespaces, peer.namespace())
                && all_match(&m.not_namespaces, peer.namespace())
                && all_match(&m.principals, peer.principal())
                && all_match(&m.not_principals, peer.principal())
                && m.service_accounts.parsed.iter().all(is_account)
                && m.not_service_accounts.parsed.iter().all(is_account))
        })
    }

    fn matches(&self) -> impl Iterator<Item = &Match> {
        let clauses = self.rules.iter().flat_map(|rule| &rule.clauses);
        clauses.flat_map(|clause| &clause.matches)
    }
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
    /// The waypoint's, and that of the client that it reports.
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
