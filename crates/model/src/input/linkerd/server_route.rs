// SPDX-License-Identifier: Apache-2.0
//! The rules and filters of a Server's routes.

use linkerd_policy::Rules;
use proto::waypoint as wire;
use proto::waypoint::http_filter;

use crate::input::gateway_api::routes::{grpc, http};
use crate::input::route::{self, Filter, HttpRule, Reachability};

fn parse(rules: &Rules) -> route::Route {
    match rules {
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
    }
}

fn has_invalid_match(rules: &Rules) -> bool {
    parse(rules)
        .errors
        .iter()
        .any(|error| error.field.contains(".matches["))
}

/// The routes that a sidecar gets. One with an invalid match replaces all, or its requests would take a more open one.
pub fn sidecar_routes(routes: &[linkerd_policy::Route]) -> &[linkerd_policy::Route] {
    let invalid = routes
        .iter()
        .find(|route| !route.reference.is_default() && has_invalid_match(&route.rules));
    invalid.map_or(routes, std::slice::from_ref)
}

/// Validates the rules of a Server's route like those of any other route. They need no backends.
pub fn inbound_rules(rules: &Rules) -> Vec<wire::HttpRule> {
    if matches!(rules, Rules::Http(rules) if rules.is_empty()) {
        return Vec::new();
    }
    let parsed = parse(rules);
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
