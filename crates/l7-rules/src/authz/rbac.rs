// SPDX-License-Identifier: Apache-2.0
//! RBAC engine for AuthorizationPolicy. Compiles the policies of a waypoint and its services once, then evaluates them
//! for each request and each opaque TCP connection. No I/O.
//!
//! A [`Policy`] is matched against an [`AccessContext`]. The resulting [`Decision`] names the rule that decided.
//!
//! ```text
//! CUSTOM ─ one matches ─► ext_authz check ─ denies ─► denied
//! DENY ─── one matches ─► denied
//! ALLOW ── there is none, or one matches ─► allowed
//!          else ─► denied
//! ```
//!
//! Dry-run policies are not enforced; their result is reported beside the decision. The authorizer of a dry-run CUSTOM
//! policy is still called. On a TCP connection, an ALLOW rule with an HTTP condition never matches, and other rules are
//! evaluated without their HTTP conditions. SNI conditions are treated the same way if the ClientHello was not
//! inspected.

mod condition;
mod decide;
mod explain;
mod forwarded_for;
mod pattern;
mod template;
mod unread;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderMap;
use proto::waypoint as wire;
use serde_json::{Map, Value};
use spiffe::SpiffeId;

use self::condition::Condition;
pub use self::decide::{
    CustomMatch, Decision, RuleRef, Verdict, allows_by_source, custom_matches, decide, verdict,
};
pub use self::explain::{explain, rule_on_address};
pub use self::forwarded_for::remote_ip;
pub(crate) use self::pattern::{Case, Cidr, Pattern};
pub use self::template::Template;
pub use self::unread::verdict_unread;

/// All attributes of a request or connection that rules can match on.
#[derive(Debug, Clone, Copy)]
pub struct AccessContext<'r> {
    /// The client's mTLS identity. Without one, no condition on the identity matches.
    pub identity: Option<&'r SpiffeId>,
    /// For a client without an identity: that of the workload which has its address. It counts only against the client.
    pub address_owner: Option<&'r SpiffeId>,
    /// The source address of the client's tunnel.
    pub source_ip: IpAddr,
    /// The client address from `X-Forwarded-For` if proxies are trusted; otherwise `source_ip`. `None` if a trusted proxy
    /// wrote something else than an address.
    pub remote_ip: Option<IpAddr>,
    /// The destination IP, or all VIPs of a service that was requested by hostname.
    pub destination_ips: &'r [IpAddr],
    /// The service port, or the pod's port if the client addressed a pod.
    pub destination_port: u16,
    /// The mesh's trust domain and its aliases.
    pub trust_domains: &'r [Box<str>],
    pub server_name: ServerName<'r>,
    /// `None` for an opaque TCP connection.
    pub request: Option<RequestAttrs<'r>>,
}

/// The SNI of a TLS connection that the waypoint passes through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerName<'r> {
    /// The ClientHello was not inspected.
    NotInspected,
    /// The client sent no SNI, or does not use TLS.
    Absent,
    Named(&'r str),
}

/// The HTTP attributes that rules can match on.
#[derive(Debug, Clone, Copy)]
pub struct RequestAttrs<'r> {
    pub method: &'r str,
    /// Includes the port, if present.
    pub authority: &'r str,
    /// Normalized, without the query.
    pub path: &'r str,
    /// Without the `?`.
    pub query: Option<&'r str>,
    pub headers: &'r HeaderMap,
    /// The claims of the request's verified JWT.
    pub jwt: Option<&'r Map<String, Value>>,
    /// Set if the headers and JWT are no longer available, as when replaying recorded requests.
    pub assumption: Option<Assumption>,
}

/// How to evaluate a condition on unavailable attributes: in favor of allowing the request, or of denying it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Assumption {
    Permissive,
    Restrictive,
}

/// An AuthorizationPolicy.
#[derive(Debug)]
pub struct Policy {
    name: Arc<str>,
    action: Action,
    /// Evaluated and reported, but not enforced.
    dry_run: bool,
    rules: Box<[Rule]>,
    authorizer: Arc<str>,
}

/// The effect of a matching rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Allow,
    Deny,
    Audit,
    Custom,
}

/// A rule matches if all of its clauses do.
#[derive(Debug)]
struct Rule {
    /// Its index in the original policy.
    index: u32,
    clauses: Box<[Clause]>,
    /// Whether it has a condition on HTTP attributes.
    uses_http: bool,
    /// Whether it has a condition on the SNI.
    uses_sni: bool,
    /// Whether it lists the identities, addresses or tokens that it matches.
    names_source: bool,
    reads_headers: bool,
}

/// A list of alternatives (OR), each a list of conditions (AND).
type Clause = Box<[Box<[Condition]>]>;

/// Why a policy is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("a policy has no name")]
    Unnamed,
    #[error("policy {policy} has an unsupported action: {action}")]
    Action { policy: Arc<str>, action: i32 },
    #[error("policy {policy}, rule {rule}: {reason}")]
    Condition {
        policy: Arc<str>,
        rule: u32,
        reason: String,
    },
}

impl Policy {
    /// Decodes and compiles a policy. `None` if it is malformed.
    pub fn from_encoded(encoded: &[u8]) -> Option<Self> {
        Self::compile(&prost::Message::decode(encoded).ok()?).ok()
    }

    /// Compiles a policy.
    ///
    /// # Errors
    /// If any part is invalid or unsupported. The whole policy is then rejected.
    pub fn compile(policy: &wire::Policy) -> Result<Self, PolicyError> {
        if policy.name.is_empty() || policy.namespace.is_empty() {
            return Err(PolicyError::Unnamed);
        }
        let name: Arc<str> = format!("{}/{}", policy.namespace, policy.name).into();
        let action = match wire::PolicyAction::try_from(policy.action) {
            Ok(wire::PolicyAction::Allow) => Action::Allow,
            Ok(wire::PolicyAction::Deny) => Action::Deny,
            Ok(wire::PolicyAction::Audit) => Action::Audit,
            Ok(wire::PolicyAction::Custom) => Action::Custom,
            Err(_) => {
                return Err(PolicyError::Action {
                    policy: name,
                    action: policy.action,
                });
            }
        };
        let rules = policy.rules.iter().map(|rule| {
            Rule::compile(rule, action).map_err(|reason| PolicyError::Condition {
                policy: Arc::clone(&name),
                rule: rule.index,
                reason,
            })
        });
        Ok(Self {
            rules: rules.collect::<Result<_, _>>()?,
            action,
            dry_run: policy.dry_run,
            authorizer: policy.authorizer.as_str().into(),
            name,
        })
    }

    /// "namespace/name".
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn action(&self) -> Action {
        self.action
    }

    pub fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Whether any rule matches on a header other than `Host`.
    pub fn reads_headers(&self) -> bool {
        self.rules.iter().any(|rule| rule.reads_headers)
    }

    /// Whether any rule matches on the SNI.
    pub fn uses_sni(&self) -> bool {
        self.rules.iter().any(|rule| rule.uses_sni)
    }

    /// Whether a condition would have another result if the client had sent `host` as its server name.
    pub fn distinguishes(&self, server_name: Option<&str>, host: &str) -> bool {
        let rules = self.rules.iter().filter(|rule| rule.uses_sni);
        let mut conditions = rules.flat_map(|rule| rule.clauses.iter().flatten().flatten());
        conditions.any(|condition| {
            condition.lists_server_name(host)
                != server_name.is_some_and(|name| condition.lists_server_name(name))
        })
    }

    fn matching_rule(&self, access: &AccessContext<'_>) -> Option<RuleRef<'_>> {
        let mut rules = self.rules.iter();
        let rule = rules.find(|rule| rule.matches(self.action, access))?;
        Some(RuleRef {
            policy: &self.name,
            rule: rule.index,
        })
    }
}

impl Rule {
    /// Whether it matches by its conditions on the connection alone.
    fn matches_without_http(&self, access: &AccessContext<'_>) -> bool {
        let matches =
            |condition: &Condition| !condition.uses_http() && condition.matches(access, None);
        let mut clauses = self.clauses.iter();
        clauses.all(|clause| {
            clause
                .iter()
                .any(|conditions| conditions.iter().all(matches))
        })
    }

    fn compile(rule: &wire::PolicyRule, action: Action) -> Result<Self, String> {
        let matching = |matching: &wire::PolicyMatch| {
            let conditions = matching.conditions.iter();
            let conditions = conditions.map(|condition| Condition::compile(condition, action));
            conditions.collect::<Result<Box<[Condition]>, String>>()
        };
        let clause = |clause: &wire::PolicyClause| clause.matches.iter().map(matching).collect();
        let clauses = rule.clauses.iter().map(clause);
        let clauses = clauses.collect::<Result<Box<[Clause]>, String>>()?;
        let conditions = || clauses.iter().flatten().flatten();
        Ok(Self {
            index: rule.index,
            uses_http: conditions().any(Condition::uses_http),
            uses_sni: conditions().any(Condition::uses_sni),
            names_source: conditions().any(Condition::names_source),
            reads_headers: conditions().any(Condition::reads_header),
            clauses,
        })
    }

    fn matches(&self, action: Action, access: &AccessContext<'_>) -> bool {
        let unavailable = self.uses_http && access.request.is_none()
            || self.uses_sni && access.server_name == ServerName::NotInspected;
        if unavailable && action == Action::Allow {
            return false;
        }
        // Permissive: unknown conditions match in ALLOW rules and fail in all others. Restrictive: the reverse.
        let assumption = access.request.and_then(|request| request.assumption);
        let assumed = assumption
            .map(|assumption| (assumption == Assumption::Permissive) == (action == Action::Allow));
        let all_match = |conditions: &[Condition]| {
            let mut conditions = conditions.iter();
            conditions.all(|condition| condition.matches(access, assumed))
        };
        let mut clauses = self.clauses.iter();
        clauses.all(|clause| clause.iter().any(|conditions| all_match(conditions)))
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Allow => "ALLOW",
            Self::Deny => "DENY",
            Self::Audit => "AUDIT",
            Self::Custom => "CUSTOM",
        })
    }
}

#[cfg(test)]
mod tests;
