// SPDX-License-Identifier: Apache-2.0
//! Translates a GRPCRoute. Its rules have no timeouts and no retries.

use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

use super::filters::{FilterContext, PrefixMatch};
use super::http::{RuleDraft, backends, check_limits};
use super::{filters, matching, policy};
use crate::input::route::{HttpRule, Route, RouteErrors, Rules, reference};
use crate::object::{created, namespace_of};

/// Parses a GRPCRoute. Unlike an HTTPRoute, one without rules matches nothing.
pub(crate) fn parse(route: &kinds::GRPCRoute) -> Route {
    let namespace: Arc<str> = namespace_of(&route.metadata).into();
    let rules = &route.spec.rules;
    let mut errors = RouteErrors::default();
    let matches = rules.iter().map(|rule| rule.matches.len()).sum();
    let rules = if check_limits(rules.len(), matches, &mut errors) {
        let indexed = rules.iter().enumerate();
        indexed
            .map(|(position, rule)| parse_rule(rule, position, &namespace, &mut errors))
            .collect()
    } else {
        vec![HttpRule::reject_all(&errors.0)]
    };
    Route {
        rate_limit: None,
        created: created(&route.metadata).unwrap_or_default(),
        parents: reference::parents(&route.spec.parent_refs, &namespace),
        hosts: Vec::new(),
        rules: Rules::Http(rules),
        errors: errors.0,
    }
}

fn parse_rule(
    spec: &kinds::GRPCRouteRule,
    position: usize,
    namespace: &Arc<str>,
    errors: &mut RouteErrors,
) -> HttpRule {
    let at = format!("spec.rules[{position}]");
    let mut rule_errors = RouteErrors::default();
    rule_errors.add_unknown(&at, &spec.unknown_fields);
    let context = FilterContext {
        namespace,
        kind: Kind::GRPCRoute,
        prefix: PrefixMatch::None,
    };
    let message = wire::HttpRule {
        name: spec.name.clone().unwrap_or_default(),
        matches: matching::grpc(&spec.matches, &at, &mut rule_errors),
        session_persistence: policy::session(
            spec.session_persistence.as_ref(),
            &at,
            &mut rule_errors,
        ),
        ..wire::HttpRule::default()
    };
    let draft = RuleDraft {
        message,
        match_count: spec.matches.len(),
        filters: filters::parse(&spec.filters, &at, context, &mut rule_errors),
        backends: backends(&spec.backend_refs, &at, context, &mut rule_errors),
    };
    draft.finish(rule_errors, errors)
}
