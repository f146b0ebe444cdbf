// SPDX-License-Identifier: Apache-2.0
//! Translates an HTTPRoute.

use std::sync::Arc;

use kinds::{Kind, PathMatchType};
use proto::waypoint as wire;

use super::filters::{FilterContext, PrefixMatch};
use super::guard::{self, is_guarded};
use super::{filters, matching, policy};
use crate::input::route::{
    Backend, BackendRef, ErrorReason, Filter, HttpRule, Reachability, Route, RouteErrors, Rules,
    reference, weighted,
};
use crate::object::{created, namespace_of};
use crate::status::summarize;

pub(crate) const MAX_RULES: usize = 16;
/// The maximum number of backends of a rule.
const MAX_BACKENDS: usize = 16;
const MAX_WEIGHT: u32 = 1_000_000;

/// Parses an HTTPRoute. Its hostnames are ignored, because clients address the parent service.
pub(crate) fn parse(route: &kinds::HTTPRoute) -> Route {
    let namespace: Arc<str> = namespace_of(&route.metadata).into();
    let spec = &route.spec;
    let catch_all = [kinds::HTTPRouteRule::default()];
    let rules = if spec.rules.is_empty() {
        &catch_all
    } else {
        spec.rules.as_slice()
    };
    let mut errors = RouteErrors::default();
    let matches = rules.iter().map(|rule| rule.matches.len()).sum();
    if let Some(defect) = guard::lost_field(route) {
        errors.add(
            &defect.field,
            "may belong to an ExternalAuth filter, so the route responds with 500",
        );
    }
    let rules = if check_limits(rules.len(), matches, &mut errors) && errors.0.is_empty() {
        let indexed = rules.iter().enumerate();
        indexed
            .map(|(position, rule)| parse_rule(rule, position, &namespace, &mut errors))
            .collect()
    } else {
        let mut rule = HttpRule::reject_all(&errors.0);
        if guard::has_guard(route) {
            rule.message.matches.push(matching::overriding(None));
            rule.message
                .matches
                .extend(matching::for_paths_in(&guard::written_matches(route)));
        }
        vec![rule]
    };
    Route {
        rate_limit: None,
        created: created(&route.metadata).unwrap_or_default(),
        parents: if guard::has_guard(route) {
            reference::parents(&guard::parents(route), &namespace)
        } else {
            reference::parents(&spec.parent_refs, &namespace)
        },
        hosts: Vec::new(),
        rules: Rules::Http(rules),
        errors: errors.0,
    }
}

/// Checks the number of rules and matches against the limits of a route.
pub(crate) fn check_limits(rules: usize, matches: usize, errors: &mut RouteErrors) -> bool {
    let rules = errors.check_len(MAX_RULES, rules, "spec.rules");
    let matches = errors.check_len(
        matching::MAX_ROUTE_MATCHES,
        matches,
        "spec.rules[*].matches",
    );
    rules && matches
}

fn parse_rule(
    spec: &kinds::HTTPRouteRule,
    position: usize,
    namespace: &Arc<str>,
    errors: &mut RouteErrors,
) -> HttpRule {
    let at = format!("spec.rules[{position}]");
    let mut rule_errors = RouteErrors::default();
    rule_errors.add_unknown(&at, &spec.unknown_fields);
    let mut matches = matching::http(&spec.matches, &at, &mut rule_errors);
    if is_guarded(spec) {
        matches.extend(matching::widened(&spec.matches));

        // An unknown key may be a misspelt `matches`.
        if spec.matches.is_empty() && !spec.unknown_fields.is_empty() {
            matches.push(matching::overriding(None));
        }
        matches.extend(
            spec.unknown_fields
                .values()
                .flat_map(matching::for_paths_in),
        );
    }
    let context = FilterContext {
        namespace,
        kind: Kind::HTTPRoute,
        prefix: prefix_match(&spec.matches),
    };
    let filters = filters::parse(&spec.filters, &at, context, &mut rule_errors);
    let redirects = filters.iter().any(Filter::redirects);
    if redirects && !spec.backend_refs.is_empty() {
        let reason = "a rule that redirects must not have backends";
        rule_errors.add_with_reason(
            ErrorReason::IncompatibleFilters,
            format!("{at}.filters"),
            reason,
        );
    }
    let message = wire::HttpRule {
        name: spec.name.clone().unwrap_or_default(),
        matches,
        timeouts: policy::timeouts(spec.timeouts.as_ref(), &at, &mut rule_errors),
        retry: policy::retry(spec.retry.as_ref(), &at, &mut rule_errors),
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
        filters,
        backends: backends(&spec.backend_refs, &at, context, &mut rule_errors),
    };
    draft.finish(rule_errors, errors)
}

/// A rule whose errors are not recorded yet.
pub(crate) struct RuleDraft {
    pub(crate) message: wire::HttpRule,
    /// The number of matches in the spec, including invalid ones.
    pub(crate) match_count: usize,
    pub(crate) filters: Vec<Filter>,
    pub(crate) backends: Vec<Backend>,
}

impl RuleDraft {
    /// Marks the rule invalid if it has errors, and adds them to the route's errors.
    pub(crate) fn finish(self, rule_errors: RouteErrors, errors: &mut RouteErrors) -> HttpRule {
        let Self {
            mut message,
            match_count,
            filters,
            backends,
        } = self;
        let invalid = !rule_errors.0.is_empty();
        if invalid {
            message.invalid = summarize(&rule_errors.0);
        } else if weighted(&backends).next().is_none()
            && message.direct_response.is_none()
            && !filters.iter().any(Filter::redirects)
        {
            // Not an error in the route, but requests have no destination.
            "has no backend with a non-zero weight".clone_into(&mut message.invalid);
        }
        errors.0.extend(rule_errors.0);
        HttpRule {
            // An empty list of matches would match everything.
            reachability: if message.matches.is_empty() && match_count > 0 {
                Reachability::Unreachable
            } else {
                Reachability::Reachable
            },
            message,
            filters,
            backends,
            invalid,
        }
    }
}

/// Parses the backends of the rule at `at`. For a backend with weight 0, only the reference is parsed, for
/// `ResolvedRefs`.
pub(crate) fn backends(
    references: &[kinds::RouteBackendReference],
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> Vec<Backend> {
    errors.check_len(MAX_BACKENDS, references.len(), &format!("{at}.backendRefs"));
    let mut backends = Vec::new();
    for (position, backend) in references.iter().take(MAX_BACKENDS).enumerate() {
        let field = format!("{at}.backendRefs[{position}]");
        let weight = backend.weight.unwrap_or(1);
        let Some(weight) = u32::try_from(weight).ok().filter(|w| *w <= MAX_WEIGHT) else {
            let reason = format!("{weight} is not a weight from 0 to {MAX_WEIGHT}");
            errors.add(format!("{field}.weight"), reason);
            continue;
        };
        let mut filters = Vec::new();
        if weight > 0 {
            errors.add_unknown(&field, &backend.unknown_fields);
            filters = filters::parse(&backend.filters, &field, context, errors);
        }
        backends.push(Backend {
            weight,
            target: BackendRef {
                reference: reference::parse(backend, context.namespace),
                field,
            },
            filters,
        });
    }
    backends
}

/// Whether the rule has a prefix to replace, which requires exactly one match, of type PathPrefix.
fn prefix_match(matches: &[kinds::HTTPRouteMatch]) -> PrefixMatch {
    match matches {
        [] => PrefixMatch::Single,
        [only] => match only.path.as_ref().map(|path| &path.match_type) {
            None | Some(None | Some(PathMatchType::PathPrefix)) => PrefixMatch::Single,
            Some(Some(_)) => PrefixMatch::None,
        },
        _ => PrefixMatch::None,
    }
}
