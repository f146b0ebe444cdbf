// SPDX-License-Identifier: Apache-2.0
//! `istio.security.Authorization` → [`Policy`].

use std::sync::Arc;

use ipnet::IpNet;
use proto::security as wire;

use super::{ConvertError, FieldError, parse_enum, parse_ip, required};
use crate::address::NamespacedHostname;
use crate::policy::{
    Action, Clause, Enforcement, Guard, Match, Policy, PolicyScope, RequestRules, Rule,
    ServiceAccountMatch, Sources, StringMatch, Unparsable, Values, WaypointRules,
};

/// Converts a policy. An invalid match value is kept as unparsable.
pub(crate) fn policy(wire: wire::Authorization) -> Result<Policy, ConvertError> {
    let object = format!("Authorization {}/{}", wire.namespace, wire.name);
    convert(wire).map_err(|error| error.for_object(object))
}

impl TryFrom<wire::Authorization> for Policy {
    type Error = ConvertError;

    fn try_from(wire: wire::Authorization) -> Result<Self, ConvertError> {
        policy(wire)
    }
}

fn convert(wire: wire::Authorization) -> Result<Policy, FieldError> {
    required("name", &wire.name)?;
    Ok(Policy {
        scope: match parse_enum("scope", wire.scope)? {
            wire::Scope::Global => PolicyScope::Global,
            wire::Scope::Namespace => PolicyScope::Namespace,
            wire::Scope::WorkloadSelector => PolicyScope::WorkloadSelector,
        },
        action: match parse_enum("action", wire.action)? {
            wire::Action::Allow => Action::Allow,
            wire::Action::Deny => Action::Deny,
        },
        rules: wire.rules.into_iter().map(rule).collect(),
        enforcement: if wire.dry_run {
            Enforcement::DryRun
        } else {
            Enforcement::Enforced
        },
        sources: if wire.peer_only {
            Sources::Peer
        } else {
            Sources::PeerAndCaller
        },
        at_waypoints: (!wire.at_waypoints.is_empty())
            .then(|| Arc::new(WaypointRules::new(wire.at_waypoints.into()))),
        request_rules: wire
            .request_rules
            .map(|rules| Arc::new(RequestRules::new(rules.rules.into(), rules.policy.into()))),
        guard: wire
            .guard
            .map(|wire_guard| Arc::new(guard(wire_guard, &wire.namespace))),
        whole: (!wire.whole_policy.is_empty())
            .then(|| Arc::new(WaypointRules::new(wire.whole_policy.into()))),
        name: wire.name.into(),
        namespace: wire.namespace.into(),
    })
}

fn guard(wire: wire::Guard, namespace: &str) -> Guard {
    Guard {
        service: (!wire.hostname.is_empty())
            .then(|| NamespacedHostname::new(namespace, wire.hostname)),
        has_own_policy: wire.has_own_policy,
        waypoint: wire.waypoint.into(),
        policies: wire.policies.into_iter().map(Arc::from).collect(),
        checks_all_ports: wire.checks_all_ports,
        checked_ports: wire.checked_ports.into(),
        digest: wire.digest.try_into().ok(),
        trust_domains: wire.trust_domains.into_iter().map(Box::from).collect(),
    }
}

fn rule(rule: wire::Rule) -> Rule {
    Rule {
        clauses: rule.clauses.into_iter().map(clause).collect(),
    }
}

fn clause(clause: wire::Clause) -> Clause {
    Clause {
        matches: clause.matches.into_iter().map(convert_match).collect(),
    }
}

fn convert_match(wire: wire::Match) -> Match {
    Match {
        namespaces: strings(wire.namespaces),
        not_namespaces: strings(wire.not_namespaces),
        principals: strings(wire.principals),
        not_principals: strings(wire.not_principals),
        service_accounts: service_accounts(wire.service_accounts),
        not_service_accounts: service_accounts(wire.not_service_accounts),
        source_ips: addresses(wire.source_ips),
        not_source_ips: addresses(wire.not_source_ips),
        destination_ips: addresses(wire.destination_ips),
        not_destination_ips: addresses(wire.not_destination_ips),
        destination_ports: ports(wire.destination_ports),
        not_destination_ports: ports(wire.not_destination_ports),
        // Extensions cannot be evaluated, so they are treated as unparsable conditions.
        unknown: wire
            .extensions
            .into_iter()
            .map(|extension| unparsable(format!("extension {:?}", extension.name)))
            .collect(),
    }
}

fn unparsable(description: impl Into<Arc<str>>) -> Unparsable {
    Unparsable(description.into())
}

fn strings(wire: Vec<wire::StringMatch>) -> Values<StringMatch> {
    wire.into_iter().map(string).collect()
}

/// Converts a string matcher. An empty string is unparsable, because it would match connections with no identity.
fn string(wire: wire::StringMatch) -> Result<StringMatch, Unparsable> {
    use wire::string_match::MatchType;

    let (kind, text): (fn(Arc<str>) -> StringMatch, String) = match wire.match_type {
        Some(MatchType::Exact(text)) => (StringMatch::Exact, text),
        Some(MatchType::Prefix(text)) => (StringMatch::Prefix, text),
        Some(MatchType::Suffix(text)) => (StringMatch::Suffix, text),
        Some(MatchType::Presence(())) => return Ok(StringMatch::Presence),
        None => return Err(unparsable("a string match of an unknown type")),
    };
    if text.is_empty() {
        return Err(unparsable("an empty string"));
    }
    Ok(kind(text.into()))
}

fn service_accounts(wire: Vec<wire::ServiceAccountMatch>) -> Values<ServiceAccountMatch> {
    wire.into_iter()
        .map(|account| {
            if account.namespace.is_empty() || account.service_account.is_empty() {
                return Err(unparsable(format!(
                    "service account {:?} of namespace {:?}",
                    account.service_account, account.namespace
                )));
            }
            Ok(ServiceAccountMatch {
                namespace: account.namespace.into(),
                service_account: account.service_account.into(),
            })
        })
        .collect()
}

fn addresses(wire: Vec<wire::Address>) -> Values<IpNet> {
    wire.into_iter()
        .map(|range| {
            let invalid = |problem: String| unparsable(format!("an address range that {problem}"));
            let address = parse_ip(&range.address).map_err(invalid)?;
            // The prefix length refers to the address as sent, before IPv4 unmapping.
            let is_mapped = range.address.len() == 16 && address.is_ipv4();
            let length = range.length.checked_sub(if is_mapped { 96 } else { 0 });
            length
                .and_then(|length| IpNet::new(address, u8::try_from(length).ok()?).ok())
                .ok_or_else(|| invalid(format!("has the length {}", range.length)))
        })
        .collect()
}

fn ports(wire: Vec<u32>) -> Values<u16> {
    wire.into_iter()
        .map(|port| u16::try_from(port).map_err(|_| unparsable(format!("port {port}"))))
        .collect()
}
