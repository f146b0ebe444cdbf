// SPDX-License-Identifier: Apache-2.0
//! L4 authorization (RBAC): evaluates policies against a connection and reports the deciding rule.
//!
//! DENY policies are evaluated before ALLOW policies. If no ALLOW policy applies, everything not denied is allowed.
//! Evaluation fails closed:
//!
//! - an ALLOW rule with an unparsable value matches nothing;
//! - in a DENY rule, an unparsable value counts as matching;
//! - a workload that references an unknown policy denies all connections. The policy usually arrives soon, so the
//!   caller may wait for it before acting on the decision: see [`PolicySet::missing`].

mod cause;
mod explain;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use admin_api::cause::Cause;
use spiffe::SpiffeId;

pub use self::cause::{network_policy_cause, network_policy_object, policy_object, rule_object};
pub use self::explain::explain;
use crate::policy::{
    Action, Clause, Enforcement, Match, Policy, RequestRules, Rule, RulesDigest,
    ServiceAccountMatch, Sources, StringMatch, Values,
};

/// The policies that apply to one workload.
#[derive(Debug, Clone, Default)]
pub struct PolicySet {
    deny: Vec<Arc<Policy>>,
    allow: Vec<Arc<Policy>>,
    dry_run: Vec<Arc<Policy>>,
    /// Keys of policies that the workload references but that have not been received.
    pub missing: Vec<Arc<str>>,
    /// Whether the [`RequestRules`] are skipped.
    skips_request_rules: bool,
}

impl PolicySet {
    /// Adds a policy unless it is already in the set.
    pub fn add(&mut self, policy: &Arc<Policy>) {
        if policy.guard.is_some() {
            return;
        }
        let list = match (policy.enforcement, policy.action) {
            (Enforcement::DryRun, _) => &mut self.dry_run,
            (Enforcement::Enforced, Action::Deny) => &mut self.deny,
            (Enforcement::Enforced, Action::Allow) => &mut self.allow,
        };
        if !list.iter().any(|existing| Arc::ptr_eq(existing, policy)) {
            list.push(policy.clone());
        }
    }

    /// Returns a copy of the set in which `policy` is enforced, replacing any policy with the same name.
    #[must_use]
    pub fn with_enforced(&self, policy: &Policy) -> Self {
        let mut set = self.clone();
        let is_other = |existing: &Arc<Policy>| {
            (&existing.namespace, &existing.name) != (&policy.namespace, &policy.name)
        };
        for list in [&mut set.deny, &mut set.allow, &mut set.dry_run] {
            list.retain(is_other);
        }
        set.add(&Arc::new(Policy {
            enforcement: Enforcement::Enforced,
            ..policy.clone()
        }));
        set
    }

    /// The enforced DENY policies.
    pub fn denials(&self) -> impl Iterator<Item = &Policy> {
        self.deny.iter().map(|policy| &**policy)
    }

    /// Removes the DENY policies that `is_delegated` selects.
    pub fn remove_denials(&mut self, is_delegated: impl Fn(&Policy) -> bool) {
        self.deny.retain(|policy| !is_delegated(policy));
    }

    /// The rules that a waypoint enforces for each request, with their policies.
    pub fn request_rules(&self) -> impl Iterator<Item = (&Policy, &RequestRules)> {
        let policies = self.deny.iter().chain(&self.allow);
        policies.filter_map(|policy| Some((&**policy, policy.request_rules.as_deref()?)))
    }

    /// `None` if there are no [`Self::request_rules`].
    pub fn request_rules_digest(&self) -> Option<RulesDigest> {
        let digests = self.request_rules().map(|(_, rules)| rules.digest.0);
        digests.reduce(u64::wrapping_add).map(RulesDigest)
    }

    /// The set for a connection whose requests a waypoint has checked against [`Self::request_rules`].
    #[must_use]
    pub fn without_request_rules(self) -> Self {
        Self {
            skips_request_rules: true,
            ..self
        }
    }

    /// Why the ALLOW policies do not allow a connection, apart from their request rules. `None` if they do, or if there are none.
    pub fn not_allowed(&self, connection: &Connection<'_>) -> Option<DenyReason> {
        match allow_decision(self, &canonicalize(connection)) {
            Decision::Allow { .. } => None,
            Decision::Deny { reason } => Some(reason),
        }
    }

    /// The first of the [`Self::request_rules`] that denies a connection without requests.
    pub fn request_rule_for(&self, connection: &Connection<'_>) -> Option<RuleName> {
        let connection = &canonicalize(connection);
        self.request_rules().find_map(|(policy, _)| {
            let is_considered = |index| is_request_rule(policy, index);
            Some(first_matching_of(policy, connection, is_considered)?.1)
        })
    }

    /// The policies that are evaluated and logged but not enforced.
    pub fn dry_run_policies(&self) -> &[Arc<Policy>] {
        &self.dry_run
    }

    /// The names of all policies in the set: DENY, ALLOW, then dry run.
    pub fn names(&self) -> impl Iterator<Item = PolicyName> + '_ {
        let all = self.deny.iter().chain(&self.allow).chain(&self.dry_run);
        all.map(|policy| PolicyName::from_policy(policy))
    }

    /// The names of its enforced ALLOW policies.
    pub fn allow_names(&self) -> impl Iterator<Item = PolicyName> + '_ {
        self.allow.iter().map(|it| PolicyName::from_policy(it))
    }

    /// Whether there is nothing to enforce or log.
    pub fn is_empty(&self) -> bool {
        self.deny.is_empty()
            && self.allow.is_empty()
            && self.dry_run.is_empty()
            && self.missing.is_empty()
    }
}

/// The connection attributes that policies match on.
#[derive(Debug, Clone, Copy)]
pub struct Connection<'a> {
    pub source_ip: IpAddr,
    /// The authenticated peer identity; `None` on a plaintext connection.
    pub identity: Option<&'a SpiffeId>,
    /// Set if more is known of the client than the peer shows.
    pub caller: Option<Caller<'a>>,
    /// The destination IP and application port.
    pub destination: SocketAddr,
}

/// The client behind the destination's own waypoint, or that of a plaintext connection.
///
/// Source conditions match it, and not the waypoint. The waypoint counts only in a condition that names its identity exactly,
/// and in favour of a client that one of its ALLOW rules has admitted by source.
#[derive(Debug, Clone, Copy, Default)]
pub struct Caller<'a> {
    /// `None` if it has connected in plaintext.
    pub identity: Option<&'a SpiffeId>,
    /// For a plaintext client: the identity of the workload that has its address. That proves nothing, so it counts only
    /// against the client.
    pub address_owner: Option<&'a SpiffeId>,
    /// `None` for the peer's address.
    pub ip: Option<IpAddr>,
    /// Whether an ALLOW rule of the waypoint names its source.
    pub is_allowed_by_source: bool,
}

/// The authorization decision for a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Allow {
        /// The ALLOW rule that matched; `None` if no ALLOW policy applies.
        rule: Option<RuleName>,
    },
    Deny {
        reason: DenyReason,
    },
}

impl Decision {
    pub fn is_allowed(&self) -> bool {
        matches!(self, Self::Allow { .. })
    }
}

/// Why a connection is denied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DenyReason {
    /// A DENY rule matched.
    Rule(RuleName),
    /// A DENY rule with an unparsable value might match.
    UnparsableRule(RuleName),
    /// There are ALLOW policies and none matched.
    NotAllowed {
        /// The first ALLOW policy.
        policy: PolicyName,
        /// The number of other ALLOW policies.
        others: usize,
    },
    /// The workload references a policy that has not been received.
    Missing {
        /// The policy's key.
        policy: Arc<str>,
    },
    /// A guard of the port denies it, or needs a waypoint that cannot check it.
    Guard { text: Arc<str>, cause: Box<Cause> },
}

impl DenyReason {
    /// Formats the reason, adding a hint if the client has no identity and so can never match a principal or namespace.
    pub fn for_client(&self, identity: Option<&SpiffeId>) -> String {
        match (self, identity) {
            (Self::Missing { .. } | Self::Guard { .. }, _) | (_, Some(_)) => self.to_string(),
            (_, None) => format!("{self}; the client connected in plaintext and has no identity"),
        }
    }
}

impl fmt::Display for DenyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule(rule) => write!(f, "denied by policy {rule}"),
            Self::UnparsableRule(rule) => write!(
                f,
                "denied by policy {rule}, which has an unparsable value that might match"
            ),
            Self::NotAllowed { policy, others: 0 } => {
                write!(f, "not matched by the ALLOW policy {policy}")
            }
            Self::NotAllowed { policy, others } => {
                write!(
                    f,
                    "not matched by the ALLOW policy {policy} nor {others} others"
                )
            }
            Self::Guard { text, .. } => f.write_str(text),
            Self::Missing { policy } => write!(
                f,
                "policy {policy} selects the destination but has not arrived from the control plane"
            ),
        }
    }
}

/// A policy's namespace and name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PolicyName {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl PolicyName {
    fn from_policy(policy: &Policy) -> Self {
        Self {
            namespace: policy.namespace.clone(),
            name: policy.name.clone(),
        }
    }
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// One rule of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RuleName {
    pub policy: PolicyName,
    /// The rule's zero-based index in the policy.
    pub rule: usize,
}

impl fmt::Display for RuleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rule[{}]", self.policy, self.rule)
    }
}

/// Authorizes a connection. Dry-run policies are ignored; see [`PolicySet::dry_run`].
pub fn authorize(policies: &PolicySet, connection: &Connection<'_>) -> Decision {
    let connection = &canonicalize(connection);
    for policy in &policies.deny {
        let is_considered =
            |index| !(policies.skips_request_rules && is_request_rule(policy, index));
        if let Some((rule, name)) = first_matching_of(policy, connection, is_considered) {
            let reason = if rule.has_unparsable() {
                DenyReason::UnparsableRule(name)
            } else {
                DenyReason::Rule(name)
            };
            return Decision::Deny { reason };
        }
    }
    if let Some(policy) = policies.missing.first() {
        let policy = policy.clone();
        let reason = DenyReason::Missing { policy };
        return Decision::Deny { reason };
    }
    let decision = allow_decision(policies, connection);
    let is_delegated = |policy: &Arc<Policy>| policy.request_rules.is_some();
    if policies.skips_request_rules
        && !decision.is_allowed()
        && policies.allow.iter().any(is_delegated)
    {
        return Decision::Allow { rule: None };
    }
    decision
}

fn allow_decision(policies: &PolicySet, connection: &Connection<'_>) -> Decision {
    let Some(first) = policies.allow.first() else {
        return Decision::Allow { rule: None };
    };
    let allowed = policies
        .allow
        .iter()
        .find_map(|policy| first_matching_rule(policy, connection));
    match allowed {
        Some((_, name)) => Decision::Allow { rule: Some(name) },
        None => Decision::Deny {
            reason: DenyReason::NotAllowed {
                policy: PolicyName::from_policy(first),
                others: policies.allow.len() - 1,
            },
        },
    }
}

/// What a dry-run policy would have done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DryRun {
    /// This DENY rule would have denied the connection.
    WouldDeny(RuleName),
    /// This ALLOW rule would have allowed the connection.
    WouldAllow(RuleName),
    /// All applicable ALLOW policies are dry-run policies, and none matched.
    WouldNotAllow,
}

impl fmt::Display for DryRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WouldDeny(rule) => write!(f, "dry run: policy {rule} would deny it"),
            Self::WouldAllow(rule) => write!(f, "dry run: policy {rule} would allow it"),
            Self::WouldNotAllow => write!(f, "dry run: no ALLOW policy would match it"),
        }
    }
}

impl PolicySet {
    /// Evaluates the dry-run policies, for logging.
    pub fn dry_run(&self, connection: &Connection<'_>) -> Vec<DryRun> {
        let connection = &canonicalize(connection);
        let mut results = Vec::new();
        let (mut allow_policies, mut allowed) = (0, false);
        for policy in &self.dry_run {
            allow_policies += usize::from(policy.action == Action::Allow);
            match (policy.action, first_matching_rule(policy, connection)) {
                (Action::Deny, Some((_, name))) => results.push(DryRun::WouldDeny(name)),
                (Action::Allow, Some((_, name))) => {
                    allowed = true;
                    results.push(DryRun::WouldAllow(name));
                }
                (_, None) => {}
            }
        }
        if allow_policies > 0 && self.allow.is_empty() && !allowed {
            results.push(DryRun::WouldNotAllow);
        }
        results
    }
}

/// Converts IPv4-mapped IPv6 addresses to IPv4, so that they match IPv4 CIDRs.
fn canonicalize<'a>(connection: &Connection<'a>) -> Connection<'a> {
    Connection {
        source_ip: connection.source_ip.to_canonical(),
        caller: connection.caller.map(|caller| Caller {
            ip: caller.ip.map(|ip| ip.to_canonical()),
            ..caller
        }),
        destination: SocketAddr::new(
            connection.destination.ip().to_canonical(),
            connection.destination.port(),
        ),
        ..*connection
    }
}

fn is_request_rule(policy: &Policy, index: usize) -> bool {
    let mut indexes = policy.request_rules.iter().flat_map(|rules| &rules.indexes);
    indexes.any(|other| *other as usize == index)
}

/// Returns the first rule that matches or, in a DENY policy, might match.
fn first_matching_rule<'p>(
    policy: &'p Policy,
    connection: &Connection<'_>,
) -> Option<(&'p Rule, RuleName)> {
    first_matching_of(policy, connection, |_| true)
}

fn first_matching_of<'p>(
    policy: &'p Policy,
    connection: &Connection<'_>,
    is_considered: impl Fn(usize) -> bool,
) -> Option<(&'p Rule, RuleName)> {
    let connection = &as_seen_by(policy, connection);
    let matches = |rule: &Rule| match policy.action {
        Action::Allow if rule.has_unparsable() => false,
        Action::Allow | Action::Deny => rule_matches(rule, policy.action, connection),
    };
    let mut rules = policy.rules.iter().enumerate();
    let (index, rule) = rules.find(|(index, rule)| matches(rule) && is_considered(*index))?;
    let name = RuleName {
        policy: PolicyName::from_policy(policy),
        rule: index,
    };
    Some((rule, name))
}

/// Hides the client behind a waypoint from a policy that matches only peers.
fn as_seen_by<'c>(policy: &Policy, connection: &Connection<'c>) -> Connection<'c> {
    let is_seen = policy.sources == Sources::PeerAndCaller || connection.identity.is_none();
    Connection {
        caller: connection.caller.filter(|_| is_seen),
        ..*connection
    }
}

fn rule_matches(rule: &Rule, action: Action, connection: &Connection<'_>) -> bool {
    let mut clauses = rule.clauses.iter();
    clauses.all(|clause| clause_matches(clause, action, connection))
}

fn clause_matches(clause: &Clause, action: Action, connection: &Connection<'_>) -> bool {
    let mut matches = clause.matches.iter();
    clause.matches.is_empty() || matches.any(|m| match_matches(m, action, connection))
}

/// Unparsable values count as matching here. ALLOW rules that have one were already skipped.
fn match_matches(m: &Match, action: Action, connection: &Connection<'_>) -> bool {
    if m.is_empty() {
        return false;
    }
    let (destination, port) = (connection.destination.ip(), connection.destination.port());
    source_matches(m, action, connection)
        && passes_positive(&m.destination_ips, |range| range.contains(&destination))
        && passes_negative(&m.not_destination_ips, |range| range.contains(&destination))
        && passes_positive(&m.destination_ports, |value| *value == port)
        && passes_negative(&m.not_destination_ports, |value| *value == port)
}

fn source_matches(m: &Match, action: Action, connection: &Connection<'_>) -> bool {
    let peer = Source {
        identity: connection.identity,
        is_authenticated: true,
        ip: connection.source_ip,
    };
    let Some(caller) = connection.caller else {
        return peer.is_included(m) && !peer.is_excluded(m);
    };
    let client = Source {
        identity: caller.identity,
        is_authenticated: true,
        ip: caller.ip.unwrap_or(peer.ip),
    };
    let owner = caller.address_owner.map(|owner| Source {
        identity: Some(owner),
        is_authenticated: false,
        ip: client.ip,
    });
    let waypoint = caller.is_allowed_by_source.then_some(peer);

    // To be included admits in an ALLOW rule, and to be excluded admits in a DENY rule.
    let (also_included, also_excluded) = match action {
        Action::Allow => (waypoint, owner),
        Action::Deny => (owner, waypoint),
    };
    let is_included = client.is_included(m)
        || also_included.is_some_and(|other| other.is_included(m))
        || peer.is_named(&m.principals, &m.service_accounts) && peer.is_included(m);
    let is_excluded = client.is_excluded(m)
        || also_excluded.is_some_and(|other| other.is_excluded(m))
        || peer.is_named(&m.not_principals, &m.not_service_accounts);
    is_included && !is_excluded
}

/// A party that source conditions are compared with.
#[derive(Debug, Clone, Copy)]
struct Source<'a> {
    identity: Option<&'a SpiffeId>,
    /// `*` stands for any authenticated identity.
    is_authenticated: bool,
    ip: IpAddr,
}

impl Source<'_> {
    fn is_included(self, m: &Match) -> bool {
        passes_positive(&m.namespaces, |value| self.is_namespace(value))
            && passes_positive(&m.principals, |value| self.is_principal(value))
            && passes_positive(&m.service_accounts, |value| self.is_account(value))
            && passes_positive(&m.source_ips, |range| range.contains(&self.ip))
    }

    fn is_excluded(self, m: &Match) -> bool {
        !(passes_negative(&m.not_namespaces, |value| self.is_namespace(value))
            && passes_negative(&m.not_principals, |value| self.is_principal(value))
            && passes_negative(&m.not_service_accounts, |value| self.is_account(value))
            && passes_negative(&m.not_source_ips, |range| range.contains(&self.ip)))
    }

    /// Whether one of the values is exactly its identity.
    fn is_named(
        self,
        principals: &Values<StringMatch>,
        accounts: &Values<ServiceAccountMatch>,
    ) -> bool {
        self.identity.is_some_and(|id| {
            let mut principals = principals.parsed.iter();
            principals.any(|value| value.is_exactly(id.principal()))
                || accounts.parsed.iter().any(|value| value.matches(id))
        })
    }

    fn is_namespace(self, value: &StringMatch) -> bool {
        self.has(value, SpiffeId::namespace)
    }

    fn is_principal(self, value: &StringMatch) -> bool {
        self.has(value, SpiffeId::principal)
    }

    fn has(self, value: &StringMatch, part: fn(&SpiffeId) -> &str) -> bool {
        (self.is_authenticated || *value != StringMatch::Presence)
            && self.identity.is_some_and(|id| value.matches(part(id)))
    }

    fn is_account(self, account: &ServiceAccountMatch) -> bool {
        self.identity.is_some_and(|id| account.matches(id))
    }
}

/// Whether a positive field such as `principals` passes: it is empty, or a value matches or is unparsable.
fn passes_positive<T>(values: &Values<T>, is_match: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.has_unparsable() || values.parsed.iter().any(is_match)
}

/// Whether a negative field such as `not_principals` passes: no parsed value matches.
fn passes_negative<T>(values: &Values<T>, is_match: impl Fn(&T) -> bool) -> bool {
    !values.parsed.iter().any(is_match)
}

#[cfg(test)]
mod tests;
