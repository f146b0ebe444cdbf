// SPDX-License-Identifier: Apache-2.0
//! The rules and filters of a Server's routes.

use linkerd_policy::Rules;
use proto::waypoint as wire;
use proto::waypoint::http_filter;

use crate::input::gateway_api::routes::{grpc, http};
use crate::input::route::{self, Filter, HttpRule, Reachability};

/// Validates the rules of a Server's route like those of any other route. They need no backends.
pub fn inbound_rules(rules: &Rules) -> Vec<wire::HttpRule> {
    let parsed = match rules {
        Rules::Http(rules) if rules.is_empty() => return Vec::new(),
        Rules::Http(rules) => {
            let mut route = kinds::HTTPRoute::default();
            route.spec.rules.clone_from(rules);
            http::parse(&route)
        }
        Rules::Grpc(rules) => {
            let mut route = kinds::GRPCRoute::default();
            route.spec.rules.clone_from(rules);
            grpc::parse(&route)
        }
    };

    // Without its match, a restricted request would take a more open route. Sidecars rank this expression highest.
    if let Some(error) = parsed
        .errors
        .iter()
        .find(|error| error.field.contains(".matches["))
    {
        let path = wire::PathMatch {
            kind: Some(wire::path_match::Kind::Regex(".*".to_owned())),
        };
        let matches = match rules {
            Rules::Http(_) => vec![wire::HttpMatch {
                path: Some(path),
                ..wire::HttpMatch::default()
            }],
            Rules::Grpc(_) => Vec::new(),
        };
        return vec![wire::HttpRule {
            matches,
            invalid: format!("{}: {}", error.field, error.message),
            ..wire::HttpRule::default()
        }];
    }

    let route::Rules::Http(rules) = parsed.rules else {
        return Vec::new();
    };

    let filter = |filter| {
        let kind = match filter {
            Filter::Resolved(filter) => return Some(filter),
            Filter::RedirectToRequestPort(redirect) => http_filter::Kind::Redirect(redirect),
            Filter::Extension { name, .. } => http_filter::Kind::Unknown(name),
            Filter::Mirror { .. } | Filter::ExternalAuth { .. } => return None,
        };
        Some(wire::HttpFilter { kind: Some(kind) })
    };

    let rule = |mut rule: HttpRule| {
        if !rule.invalid {
            rule.message.invalid.clear();
        }
        rule.message.filters = rule.filters.into_iter().filter_map(filter).collect();
        rule.message
    };
    rules
        .into_iter()
        .filter(|rule| rule.reachability == Reachability::Reachable)
        .map(rule)
        .collect()
}

/// The filters of each rule, for a waypoint. `None` for a rule with one that is invalid or unsupported.
pub(crate) fn waypoint_filters(rules: &Rules) -> Vec<Option<Vec<wire::HttpFilter>>> {
    use http_filter::Kind::{Redirect, RequestHeaders, ResponseHeaders};

    let single: Vec<_> = match rules {
        Rules::Http(rules) => rules
            .iter()
            .map(|rule| (!rule.filters.is_empty()).then(|| Rules::Http(vec![rule.clone()])))
            .collect(),
        Rules::Grpc(rules) => rules
            .iter()
            .map(|rule| (!rule.filters.is_empty()).then(|| Rules::Grpc(vec![rule.clone()])))
            .collect(),
    };
    let filters = |rule: Rules| {
        let mut filters = inbound_rules(&rule)
            .pop()
            .filter(|rule| rule.invalid.is_empty())?
            .filters;

        // Linkerd ignores it on a Server's route.
        filters.retain(|filter| !matches!(filter.kind, Some(ResponseHeaders(_))));
        filters
            .iter()
            .all(|filter| matches!(filter.kind, Some(RequestHeaders(_) | Redirect(_))))
            .then_some(filters)
    };
    single
        .into_iter()
        .map(|rule| rule.map_or(Some(Vec::new()), filters))
        .collect()
}
