// SPDX-License-Identifier: Apache-2.0
//! What a policy decides for a proxy as its client, and whether that depends on the node's ztunnel behind a waypoint.
//!
//! Istio's ztunnel sees only the waypoint as the source. Culvert's sees the caller that the waypoint reports, and the waypoint
//! only where a condition names it exactly.

use proto::security::string_match::MatchType;
use proto::security::{Authorization, Match, ServiceAccountMatch, StringMatch};
use spiffe::SpiffeId;

/// Whether the caller's identity can change if the policy matches a connection from this waypoint.
pub(crate) fn depends_on_caller(policy: &Authorization, waypoint: &SpiffeId) -> bool {
    let mut clauses = policy.rules.iter().flat_map(|rule| &rule.clauses);
    clauses.any(|clause| {
        let effects: Vec<_> = clause
            .matches
            .iter()
            .map(|matcher| effect(matcher, waypoint))
            .collect();
        effects.contains(&Effect::ByCaller) && !effects.contains(&Effect::Always)
    })
}

/// When a match holds for a connection from the waypoint.
#[derive(Debug, PartialEq)]
enum Effect {
    Always,
    ByCaller,
    /// Never, or by the destination's address or port.
    Otherwise,
}

fn effect(matcher: &Match, waypoint: &SpiffeId) -> Effect {
    let [included, excluded] = listed(matcher, waypoint);
    let is_named = |principals: &[StringMatch], in_accounts: Option<bool>| {
        let exact = Some(MatchType::Exact(waypoint.principal().to_owned()));
        in_accounts == Some(true) || principals.iter().any(|it| it.match_type == exact)
    };
    let is_included =
        is_named(&matcher.principals, included[2]) && !included.contains(&Some(false));
    let has_addresses = !matcher.source_ips.is_empty() || !matcher.not_source_ips.is_empty();
    let addresses = [&matcher.destination_ips, &matcher.not_destination_ips];
    let ports = [&matcher.destination_ports, &matcher.not_destination_ports];
    if is_named(&matcher.not_principals, excluded[2]) {
        Effect::Otherwise
    } else if has_addresses || excluded != [None; 3] || !is_included && included != [None; 3] {
        Effect::ByCaller
    } else if is_included
        && addresses.iter().all(|list| list.is_empty())
        && ports.iter().all(|list| list.is_empty())
    {
        Effect::Always
    } else {
        Effect::Otherwise
    }
}

/// For each field that includes sources, and each that excludes some: whether it lists the identity, or `None` if it is not set.
fn listed(matcher: &Match, identity: &SpiffeId) -> [[Option<bool>; 3]; 2] {
    let listed = |namespaces: &[StringMatch],
                  principals: &[StringMatch],
                  accounts: &[ServiceAccountMatch]| {
        let texts = |values: &[StringMatch], text| {
            (!values.is_empty()).then(|| values.iter().any(|value| matches(value, text)))
        };
        let is_account = |value: &ServiceAccountMatch| {
            value.namespace == identity.namespace()
                && value.service_account == identity.service_account()
        };
        [
            texts(namespaces, identity.namespace()),
            texts(principals, identity.principal()),
            (!accounts.is_empty()).then(|| accounts.iter().any(is_account)),
        ]
    };
    let included = listed(
        &matcher.namespaces,
        &matcher.principals,
        &matcher.service_accounts,
    );
    let excluded = listed(
        &matcher.not_namespaces,
        &matcher.not_principals,
        &matcher.not_service_accounts,
    );
    [included, excluded]
}

/// A client of which only the identity and the port that it calls are known.
#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub identity: &'a SpiffeId,
    pub port: u16,
}

/// Whether a policy matches such a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Certainty {
    Never,
    ByAddress,
    Always,
}

pub(crate) fn certainty(policy: &Authorization, client: Client<'_>) -> Certainty {
    let port = u32::from(client.port);
    let of_match = |matcher: &Match| {
        let [included, excluded] = listed(matcher, client.identity);
        let has_port = (matcher.destination_ports.is_empty()
            || matcher.destination_ports.contains(&port))
            && !matcher.not_destination_ports.contains(&port);
        let addresses = [
            &matcher.source_ips,
            &matcher.not_source_ips,
            &matcher.destination_ips,
            &matcher.not_destination_ips,
        ];
        // As in Istio, an empty entry matches nothing.
        if included.contains(&Some(false))
            || excluded.contains(&Some(true))
            || !has_port
            || *matcher == Match::default()
        {
            Certainty::Never
        } else if addresses.iter().all(|list| list.is_empty()) {
            Certainty::Always
        } else {
            Certainty::ByAddress
        }
    };

    let rules = policy.rules.iter().map(|rule| {
        let clauses = rule
            .clauses
            .iter()
            .filter_map(|clause| clause.matches.iter().map(of_match).max());
        clauses.min().unwrap_or(Certainty::Always)
    });
    rules.max().unwrap_or(Certainty::Never)
}

fn matches(value: &StringMatch, text: &str) -> bool {
    match &value.match_type {
        Some(MatchType::Exact(exact)) => text == exact,
        Some(MatchType::Prefix(prefix)) => text.starts_with(prefix),
        Some(MatchType::Suffix(suffix)) => text.ends_with(suffix),
        Some(MatchType::Presence(())) => true,
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use kinds::{Kind, Object};
    use serde_json::json;

    use super::*;
    use crate::input::istio::authorization_policy;

    #[test]
    fn a_policy_depends_on_the_caller_unless_the_waypoints_identity_settles_it() {
        let waypoint = "spiffe://cluster.local/ns/shop/sa/wp".parse().unwrap();
        let (wp, client) = (
            "cluster.local/ns/shop/sa/wp",
            "cluster.local/ns/shop/sa/client",
        );
        for (sources, expected) in [
            (json!([{"principals": [client]}]), true),
            (json!([{"namespaces": ["front"]}]), true),
            (json!([{"serviceAccounts": ["shop/client"]}]), true),
            (json!([{"notPrincipals": [client]}]), true),
            (
                json!([{"namespaces": ["shop"], "notPrincipals": [client]}]),
                true,
            ),
            (
                json!([{"principals": [client]}, {"principals": [wp], "ipBlocks": ["10.0.0.0/8"]}]),
                true,
            ),
            (json!([{"principals": [wp, client]}]), false),
            (
                json!([{"principals": [client]}, {"principals": [wp]}]),
                false,
            ),
            (json!([{"principals": ["*"]}]), true),
            (json!([{"namespaces": ["sh*"]}]), true),
            (json!([{"notPrincipals": [wp]}]), false),
            (json!([{"ipBlocks": ["10.0.0.0/8"]}]), true),
        ] {
            let from = sources.as_array().unwrap().iter();
            let from: Vec<_> = from.map(|source| json!({"source": source})).collect();
            let object = json!({
                "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
                "metadata": {"name": "p", "namespace": "shop"}, "spec": {"rules": [{"from": from}]},
            });
            let parsed = kinds::read_object(Kind::AuthorizationPolicy, &object.to_string());
            let Ok(Object::AuthorizationPolicy(object)) = parsed else {
                panic!("{object} is not a policy");
            };
            let sent = authorization_policy::translate(&object, "istio-system")
                .value
                .authorization;
            assert_eq!(
                depends_on_caller(&sent.unwrap(), &waypoint),
                expected,
                "{sources}"
            );
        }
    }
}
