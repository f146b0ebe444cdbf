// SPDX-License-Identifier: Apache-2.0
//! HTTP route table: finds the matching rule among the HTTPRoutes and GRPCRoutes for one group of clients.
//!
//! Matches follow Gateway API precedence: path, method, headers, query parameters, then the older route, the route name
//! and the rule order. As in Istio, both route kinds share one order: a gRPC method is an exact path, and a gRPC
//! service is a path prefix. Ordered rules, such as those of VirtualServices, are evaluated in sequence instead.

use proto::waypoint::path_match::Kind;
use proto::waypoint::{Dialect, GrpcMethodMatch, HttpMatch, HttpRoute, PathMatch};

use super::RuleName;
use super::conditions::Conditions;
use super::paths::{self, NameMatcher, PathIndex, PathMatcher, PathPattern};
use super::rule::{self, Rule};
use super::{LocalAction, RouteAction, RouteError, RouteRequest};
use crate::gateway_policy::{GatewayPolicy, Policies};
use crate::pattern;
use crate::pattern::Pattern;
use crate::route::session::UnixTime;

/// A compiled set of HTTP routes.
#[derive(Debug)]
pub struct HttpTable {
    matches: Matches,
    rules: Vec<Rule>,
}

#[derive(Debug)]
enum Matches {
    ByPrecedence(PathIndex<Match>),
    InOrder(Vec<(PathMatcher, Match)>),
}

/// One match of a rule.
#[derive(Debug)]
pub(super) struct Match {
    pub(super) conditions: Conditions,
    /// Index into the table's rules, which are sorted oldest route first.
    pub(super) rule: usize,
    /// In Istio's dialect: how many bytes of the path a prefix change replaces.
    replace_len: Option<usize>,
}

/// How a request differs from one match of a rule. The closest sort first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Comparison {
    pub unmet_path: Option<String>,
    pub unmet_condition: Option<String>,
    pub rule: String,
}

/// The rule that matched a request.
#[derive(Debug, Clone, Copy)]
pub struct RouteMatch<'t> {
    pub rule: &'t Rule,
    /// Length of the matched path prefix, in bytes; 0 for "/".
    pub(crate) prefix: usize,
}

impl HttpTable {
    /// Compiles routes that are matched by Gateway API precedence.
    pub(crate) fn compile(routes: &[HttpRoute]) -> Self {
        let mut ordered: Vec<_> = routes.iter().collect();
        ordered.sort_by_cached_key(|route| {
            (route.created, format!("{}/{}", route.namespace, route.name))
        });
        Self::build(ordered, Matches::ByPrecedence(PathIndex::default()))
    }

    /// Compiles routes that are matched in the given order.
    pub(super) fn in_order(routes: &[HttpRoute]) -> Self {
        Self::build(routes.iter().collect(), Matches::InOrder(Vec::new()))
    }

    /// For each match of each rule, the first condition that the request does not meet.
    pub fn compare(&self, request: &RouteRequest<'_>) -> Vec<Comparison> {
        let compare = |path: &PathMatcher, entry: &Match| Comparison {
            unmet_path: path.unmet(request.path),
            unmet_condition: entry.conditions.unmet(request),
            rule: self.rules[entry.rule].name.to_string(),
        };
        let compare_all = || match &self.matches {
            Matches::ByPrecedence(index) => index
                .entries()
                .iter()
                .map(|(path, entry)| compare(path, entry))
                .collect(),
            Matches::InOrder(list) => list
                .iter()
                .map(|(path, entry)| compare(path, entry))
                .collect(),
        };
        pattern::limit_searches(compare_all).unwrap_or_default()
    }

    fn build(ordered: Vec<&HttpRoute>, matches: Matches) -> Self {
        let mut table = Self {
            matches,
            rules: Vec::with_capacity(ordered.iter().map(|route| route.rules.len()).sum()),
        };
        for route in ordered {
            pattern::charge_to(&route.namespace, || table.add_route(route));
        }
        if let Matches::ByPrecedence(matches) = &mut table.matches {
            matches.sort(|entry| (entry.conditions.specificity(), entry.rule));
        }
        if let Matches::InOrder(matches) = &mut table.matches {
            matches.shrink_to_fit();
        }
        table
    }

    /// The matches of a table that was compiled [`Self::in_order`].
    pub(super) fn ordered_matches(&self) -> &[(PathMatcher, Match)] {
        match &self.matches {
            Matches::InOrder(matches) => matches,
            Matches::ByPrecedence(_) => &[],
        }
    }

    /// The rule of one of this table's matches, which matched `prefix` bytes of the path.
    pub(super) fn matched(&self, found: &Match, prefix: usize) -> RouteMatch<'_> {
        RouteMatch {
            rule: &self.rules[found.rule],
            prefix: found.replace_len.unwrap_or(prefix),
        }
    }

    fn add_route(&mut self, route: &HttpRoute) {
        let limit = RuleName::rate_limit(route);
        let all_policies = GatewayPolicy::compile_all(&route.policies);
        for (index, wire) in route.rules.iter().enumerate() {
            let mut problems: Vec<_> = limit.as_ref().err().cloned().into_iter().collect();
            if wire.matches.is_empty() {
                self.add_match(&HttpMatch::default(), wire.dialect(), &mut problems);
            }
            for entry in &wire.matches {
                self.add_match(entry, wire.dialect(), &mut problems);
            }
            let name = RuleName::new(route, index, wire);
            let limit = limit.as_ref().ok().cloned().flatten();
            let policies = Policies::select(&all_policies, &wire.policies);
            problems.extend(policies.as_ref().err().cloned());

            let mut rule = rule::compile(name, wire, limit, problems);
            rule.policies = policies.unwrap_or_default();
            self.rules.push(rule);
        }
    }

    /// Adds a match for the rule that will be pushed next.
    fn add_match(&mut self, wire: &HttpMatch, dialect: Dialect, problems: &mut Vec<String>) {
        let matcher = path_matcher(wire, problems);
        if let Some(conditions) = Conditions::compile(wire, dialect, problems) {
            let rule = self.rules.len();
            let replace_len = (dialect == Dialect::Istio).then(|| matched_length(wire));
            let entry = Match {
                conditions,
                rule,
                replace_len,
            };
            match &mut self.matches {
                Matches::ByPrecedence(matches) => matches.insert(matcher, entry),
                Matches::InOrder(matches) => matches.push((matcher, entry)),
            }
        }
    }

    /// Finds the rule that matches a request.
    pub fn find(&self, request: &RouteRequest<'_>) -> Option<RouteMatch<'_>> {
        let accepts = |entry: &Match| entry.conditions.matches(request);
        let (found, prefix) = match &self.matches {
            Matches::ByPrecedence(matches) => matches.find(request.path, accepts)?,
            Matches::InOrder(matches) => matches.iter().find_map(|(matcher, entry)| {
                let prefix = matcher.match_len(request.path)?;
                accepts(entry).then_some((entry, prefix))
            })?,
        };
        Some(self.matched(found, prefix))
    }

    /// Routes a request: [`Self::find`], then [`RouteMatch::decide`]. Rejects it if no rule matches.
    pub fn route(
        &self,
        request: &RouteRequest<'_>,
        now: UnixTime,
        rng: &mut impl rand::Rng,
    ) -> RouteAction<'_> {
        let reason = match pattern::limit_searches(|| self.find(request)) {
            Ok(Some(matched)) => return matched.decide(request, now, rng),
            Ok(None) => RouteError::NoRoute,
            Err(_) => RouteError::SearchLimit,
        };
        RouteAction::Local(LocalAction::Reject { rule: None, reason })
    }

    /// The rules, older routes first.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter()
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = (&RuleName, &str)> {
        self.rules().flat_map(Rule::problems)
    }
}

/// The length of a literal prefix. A match without a path is the prefix "/"; any other covers the whole path.
fn matched_length(wire: &HttpMatch) -> usize {
    match wire.path.as_ref().and_then(|path| path.kind.as_ref()) {
        None => 1,
        Some(Kind::Start(start)) => start.len(),
        Some(_) if wire.prefix_length > 0 => wire.prefix_length as usize,
        Some(_) => usize::MAX,
    }
}

pub(super) fn path_matcher(wire: &HttpMatch, problems: &mut Vec<String>) -> PathMatcher {
    match (&wire.grpc, &wire.path) {
        (Some(grpc), _) => grpc_matcher(grpc, problems),
        (None, Some(path)) => http_matcher(path, problems),
        (None, None) => PathMatcher::Any,
    }
}

fn http_matcher(path: &PathMatch, problems: &mut Vec<String>) -> PathMatcher {
    match &path.kind {
        Some(Kind::Exact(path)) => PathMatcher::Exact(path.as_str().into()),
        Some(Kind::Prefix(prefix)) => {
            if !prefix.starts_with('/') {
                problems.push(format!(
                    "path prefix {prefix:?} does not begin with a slash"
                ));
            }
            match prefix.trim_end_matches('/') {
                "" => PathMatcher::Any,
                prefix => PathMatcher::Prefix(prefix.into()),
            }
        }
        Some(Kind::Start(start)) => {
            PathMatcher::Pattern(PathPattern::Start(start.as_str().into(), (start.len(), 0)))
        }
        // As in Istio, this is a catch-all, which does not hide the other VirtualServices of its host.
        Some(Kind::Regex(expression)) if expression == ".*" => {
            PathMatcher::Pattern(PathPattern::Start("".into(), (expression.len(), 0)))
        }
        Some(Kind::Regex(expression)) => {
            let rank = (expression.len(), 0);
            PathMatcher::Pattern(match Pattern::new(expression) {
                Ok(pattern) => PathPattern::Regex(pattern, rank),
                Err(error) => {
                    problems.push(format!("path expression {expression:?}: {error}"));
                    PathPattern::Start(paths::literal_prefix(expression).into(), rank)
                }
            })
        }
        None => {
            problems.push("unsupported path match type".into());
            PathMatcher::Any
        }
    }
}

fn grpc_matcher(grpc: &GrpcMethodMatch, problems: &mut Vec<String>) -> PathMatcher {
    let (service, method) = (grpc.service.as_str(), grpc.method.as_str());
    match (service, method) {
        ("", "") => PathMatcher::Any,
        (service, "") if !grpc.regex => PathMatcher::Prefix(format!("/{service}").into()),
        (service, method) if !grpc.regex && !service.is_empty() => {
            PathMatcher::Exact(format!("/{service}/{method}").into())
        }
        _ => {
            let mut part = |field: &str, text: &str| match (text, grpc.regex) {
                ("", _) => NameMatcher::Any,
                (text, false) => NameMatcher::Exact(text.into()),
                (text, true) => match Pattern::new(text) {
                    Ok(pattern) => NameMatcher::Pattern(pattern),
                    Err(error) => {
                        problems.push(format!("{field} expression {text:?}: {error}"));
                        NameMatcher::Any
                    }
                },
            };
            PathMatcher::Pattern(PathPattern::Grpc {
                service: part("service", service),
                method: part("method", method),
                rank: (service.len(), method.len()),
            })
        }
    }
}
