// SPDX-License-Identifier: Apache-2.0
//! Compares the rules of policies with a call, field by field.

use std::net::IpAddr;

use spiffe::SpiffeId;

use super::condition::{Attribute, Condition, HttpAttribute};
use super::{
    AccessContext, Action, Policy, RequestAttrs, Rule, RuleRef, ServerName, Verdict, verdict,
};
use crate::authz::jwt;

const NO_CLAIM: &str = "a missing claim";

/// Why the deciding rule matches, and why those that would reverse the verdict do not.
pub fn explain<'p>(
    policies: impl Iterator<Item = &'p Policy> + Clone,
    access: &AccessContext<'_>,
) -> Vec<String> {
    let verdict = verdict(policies.clone().filter(|policy| !policy.dry_run), access);
    let mut lines = Vec::new();
    for (policy, rule, name) in rules(policies) {
        let action = policy.action;
        let would_reverse = match verdict {
            Verdict::Allowed(_) => matches!(action, Action::Deny | Action::Custom),
            Verdict::Denied(rule) => action == Action::Allow && rule.is_none(),
        };
        let result = match (rule.matches(action, access), would_reverse) {
            (true, _) if verdict.rule() == Some(name) => {
                format!("matches: {}", why_matched(rule, access))
            }
            (true, true) if policy.dry_run => {
                "matches, but has the annotation istio.io/dry-run".to_owned()
            }
            (true, false) if verdict.is_denied() && action == Action::Allow => {
                "matches, but a DENY rule comes first".to_owned()
            }
            (true, false) if action == Action::Audit => {
                "matches, but AUDIT only logs, and denies nothing".to_owned()
            }
            (false, true) => format!("does not match: {}", why_not_matched(rule, access)),
            _ => continue,
        };
        lines.push(format!("{action} {name} {result}"));
    }
    lines
}

/// A rule whose result could be another if the client's address were not `assumed`.
pub fn rule_on_address<'p>(
    policies: impl Iterator<Item = &'p Policy>,
    access: &AccessContext<'_>,
    assumed: IpAddr,
) -> Option<RuleRef<'p>> {
    let is_assumed = |condition: &Condition| match condition.attribute {
        Attribute::SourceIp(_) => access.source_ip == assumed,
        Attribute::RemoteIp(..) => access.remote_ip == Some(assumed),
        _ => false,
    };
    let may_match = |conditions: &[Condition]| {
        conditions
            .iter()
            .all(|condition| is_assumed(condition) || condition.matches(access, None))
    };

    let enforced = policies.filter(|policy| !policy.dry_run && policy.action != Action::Audit);
    let (_, _, name) = rules(enforced).find(|(_, rule, _)| {
        rule.clauses.iter().flatten().flatten().any(is_assumed)
            && rule
                .clauses
                .iter()
                .all(|clause| clause.iter().any(|conditions| may_match(conditions)))
    })?;
    Some(name)
}

fn rules<'p>(
    policies: impl Iterator<Item = &'p Policy>,
) -> impl Iterator<Item = (&'p Policy, &'p Rule, RuleRef<'p>)> {
    policies.flat_map(|policy| {
        policy.rules.iter().map(move |rule| {
            (
                policy,
                rule,
                RuleRef {
                    policy: &policy.name,
                    rule: rule.index,
                },
            )
        })
    })
}

fn all_match(conditions: &[Condition], access: &AccessContext<'_>) -> bool {
    conditions
        .iter()
        .all(|condition| condition.matches(access, None))
}

fn why_matched(rule: &Rule, access: &AccessContext<'_>) -> String {
    let met = rule.clauses.iter().filter_map(|clause| {
        clause
            .iter()
            .find(|conditions| all_match(conditions, access))
    });
    describe_all(met.flatten(), access).unwrap_or_else(|| "it has no condition".to_owned())
}

fn why_not_matched(rule: &Rule, access: &AccessContext<'_>) -> String {
    let failed = rule.clauses.iter().filter(|clause| {
        !clause
            .iter()
            .any(|conditions| all_match(conditions, access))
    });
    let unmet = failed
        .flatten()
        .flatten()
        .filter(|condition| !condition.matches(access, None));
    describe_all(unmet, access).unwrap_or_else(|| {
        "it has a condition on HTTP or TLS, and this port is proxied as TCP".to_owned()
    })
}

fn describe_all<'c>(
    conditions: impl Iterator<Item = &'c Condition>,
    access: &AccessContext<'_>,
) -> Option<String> {
    let mut parts = Vec::from_iter(conditions.map(|condition| describe(condition, access)));
    parts.dedup();
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn describe(condition: &Condition, access: &AccessContext<'_>) -> String {
    let Some((field, value)) = field_and_value(&condition.attribute, access) else {
        return "its HTTP conditions count as met, because this port is proxied as TCP".to_owned();
    };
    let field = match (condition.negated, field.contains('.')) {
        (false, false) => field,
        (true, false) => format!("not{}{}", field[..1].to_uppercase(), &field[1..]),
        (false, true) => format!("the values of {field}"),
        (true, true) => format!("the notValues of {field}"),
    };
    let verb = if condition.matches(access, None) == condition.negated {
        "is not in"
    } else {
        "is in"
    };

    let has_forwarded_for = access
        .request
        .is_some_and(|request| request.headers.contains_key("x-forwarded-for"));
    let remark = match &condition.attribute {
        Attribute::SourceIp(_) if has_forwarded_for => {
            " (only remoteIpBlocks reads X-Forwarded-For)"
        }
        Attribute::RemoteIp(..)
            if has_forwarded_for && access.remote_ip == Some(access.source_ip) =>
        {
            " (X-Forwarded-For counts only with numTrustedProxies)"
        }
        Attribute::Http(HttpAttribute::Host(..)) if value.contains(':') => {
            " (the port is part of the host)"
        }
        Attribute::Http(HttpAttribute::Path(..)) if has_other_spelling(condition, access) => {
            " (case, doubled or trailing slashes and parameters count; see pathNormalization)"
        }
        Attribute::Http(HttpAttribute::Claim(keys, _))
            if value == NO_CLAIM && keys[0].contains('.') =>
        {
            " (a nested claim is written [a][b])"
        }
        Attribute::Http(HttpAttribute::Claim(..))
            if value.starts_with('"') && value.contains([' ', ',']) =>
        {
            " (it is one string, not a list)"
        }
        _ => "",
    };
    format!("{value} {verb} {field}{remark}")
}

/// Whether the result would be another for a path that many servers take for the same.
fn has_other_spelling(condition: &Condition, access: &AccessContext<'_>) -> bool {
    access.request.is_some_and(|request| {
        let plain = request
            .path
            .split(';')
            .next()
            .unwrap_or_default()
            .to_lowercase()
            .replace("%2f", "/")
            .replace("//", "/");
        [&plain, plain.trim_end_matches('/'), &format!("{plain}/")]
            .into_iter()
            .any(|path| {
                let other = AccessContext {
                    request: Some(RequestAttrs { path, ..request }),
                    ..*access
                };
                condition.matches(&other, None) != condition.matches(access, None)
            })
    })
}

/// The attribute's name in an AuthorizationPolicy, and the call's value. `None` for an HTTP attribute of a connection.
fn field_and_value(attribute: &Attribute, access: &AccessContext<'_>) -> Option<(String, String)> {
    let identity = |part: fn(&SpiffeId) -> String| {
        access
            .identity
            .map_or("a client without an identity".to_owned(), part)
    };
    let (field, value) = match attribute {
        Attribute::Principal(_) => ("principals", identity(|id| id.principal().to_owned())),
        Attribute::Namespace(_) => ("namespaces", identity(|id| id.namespace().to_owned())),
        Attribute::ServiceAccount(_) => (
            "serviceAccounts",
            identity(|id| format!("{}/{}", id.namespace(), id.service_account())),
        ),
        Attribute::TrustDomain(_) => ("trustDomains", identity(|id| id.trust_domain().to_owned())),
        Attribute::SourceIp(_) => (
            "ipBlocks",
            format!("the peer's address {}", access.source_ip),
        ),
        Attribute::RemoteIp(..) => (
            "remoteIpBlocks",
            access
                .remote_ip
                .map_or("an unknown address".to_owned(), |ip| ip.to_string()),
        ),
        Attribute::DestinationIp(_) => ("destination.ip", format!("{:?}", access.destination_ips)),
        Attribute::DestinationPort(_) => ("ports", access.destination_port.to_string()),
        Attribute::ServerName(_) => match access.server_name {
            ServerName::Named(name) => ("connection.sni", name.to_owned()),
            _ => ("connection.sni", "a missing server name".to_owned()),
        },
        Attribute::Http(attribute) => return Some(of_request(attribute, access.request.as_ref()?)),
    };
    Some((field.to_owned(), value))
}

/// The value of a header is left out, because a route may have set it to a credential.
fn of_request(attribute: &HttpAttribute, request: &RequestAttrs<'_>) -> (String, String) {
    let no_token = "a request without a verified token".to_owned();
    match attribute {
        HttpAttribute::Host(..) => ("hosts".into(), request.authority.into()),
        HttpAttribute::Method(_) => ("methods".into(), request.method.into()),
        HttpAttribute::Path(..) => ("paths".into(), request.path.into()),
        HttpAttribute::Target(..) => (
            "request.headers[:path]".into(),
            "the path with its query".into(),
        ),
        HttpAttribute::Header(name, ..) => {
            let value = if request
                .headers
                .keys()
                .any(|key| crate::validate::is_same_name(key, name))
            {
                "the header's value"
            } else {
                "a missing header"
            };
            (format!("request.headers[{name}]"), value.into())
        }
        HttpAttribute::Principal(_) => {
            let principal = request.jwt.map(|claims| {
                ["iss", "sub"]
                    .map(|key| {
                        claims
                            .get(key)
                            .and_then(|value| value.as_str())
                            .unwrap_or_default()
                    })
                    .join("/")
            });
            ("requestPrincipals".into(), principal.unwrap_or(no_token))
        }
        HttpAttribute::Claim(keys, _) => {
            let value = request.jwt.map(|claims| {
                jwt::claim(claims, keys).map_or(NO_CLAIM.to_owned(), ToString::to_string)
            });
            (
                format!("request.auth.claims[{}]", keys.join("][")),
                value.unwrap_or(no_token),
            )
        }
    }
}
