// SPDX-License-Identifier: Apache-2.0
//! A Linkerd inbound policy, which a waypoint enforces for an endpoint on the original caller.
//!
//! Routes have Linkerd's precedence, which differs from the Gateway API's: host, length of the matched path, number of
//! headers, number of query parameters, and method.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, StatusCode};
use mesh::{Connection, Decision, DryRun, PolicyName, PolicySet};
use prost::Message as _;
use proto::waypoint::{Dialect, HttpMatch};
use proto::{inbound as wire, security};

use super::RouteRequest;
use super::conditions::Conditions;
use super::filters::Filters;
use super::http_table::path_matcher;
use super::paths::PathMatcher;
use crate::pattern::{Lease, limit_searches};
use crate::rate_limit::PortLimits;
use crate::validate::path::{Normalization, decode, is_unreserved, normalize};
use crate::validate::split_host;

/// A compiled policy.
#[derive(Debug)]
pub struct InboundPolicy {
    callers: PolicySet,
    ports: Box<[u32]>,
    routes: Box<[Route]>,
    rate_limits: PortLimits,
    /// Why the routes are unusable, if they are.
    invalid: Option<String>,
    _expressions: Lease,
}

#[derive(Debug)]
struct Route {
    hostnames: Box<[String]>,
    matches: Box<[Match]>,
    callers: PolicySet,
    /// The error is why they cannot be applied.
    filters: Option<Result<Filters, String>>,
}

#[derive(Debug)]
struct Match {
    path: PathMatcher,
    /// The lengths of the gRPC service and method.
    grpc: Option<(usize, usize)>,
    conditions: Conditions,
    /// The numbers of headers and query parameters, and whether there is a method.
    specificity: (usize, usize, bool),
}

/// What the filters of a route do with an authorized request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filtered {
    /// It is forwarded with these headers.
    Headers(HeaderMap),
    Redirect {
        status: StatusCode,
        location: HeaderValue,
    },
    Refused(String),
}

/// The decision for a request or connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InboundVerdict {
    Allowed,
    /// It is allowed only because this policy is in audit mode.
    Audited(PolicyName),
    Denied(String),
    NoRoute,
}

impl InboundPolicy {
    /// Decodes and compiles a policy of `namespace`.
    ///
    /// # Errors
    /// If the message is malformed.
    pub fn compile(namespace: &str, encoded: &[u8]) -> Result<Self, String> {
        let message = wire::InboundPolicy::decode(encoded).map_err(|error| error.to_string())?;
        let mut problems =
            Vec::from_iter(Some(message.invalid).filter(|reason| !reason.is_empty()));
        let mut routes = Ok(Box::default());
        let compile = || {
            let compiled = message
                .routes
                .into_iter()
                .map(|route| Route::compile(route, &mut problems));
            routes = compiled.collect();
        };
        let expressions = Lease::new(namespace, compile);
        Ok(Self {
            callers: policy_set(message.callers)?,
            ports: message.ports.into(),
            routes: routes?,
            rate_limits: PortLimits::compile(&message.rate_limits)?,
            invalid: problems.into_iter().next(),
            _expressions: expressions,
        })
    }

    /// The limits on the requests to a port of the endpoint.
    pub fn rate_limits(&self, port: u16) -> Option<&PortLimits> {
        self.ports
            .contains(&port.into())
            .then_some(&self.rate_limits)
    }

    /// Authorizes the original caller's request, or its opaque connection if there is none.
    pub fn decide(
        &self,
        caller: &Connection<'_>,
        request: Option<&RouteRequest<'_>>,
    ) -> InboundVerdict {
        let Some(request) = request.filter(|_| self.has_routes(caller.destination.port())) else {
            return authorize(&self.callers, caller);
        };
        if let Some(reason) = &self.invalid {
            return InboundVerdict::Denied(format!("a route of the Server is invalid: {reason}"));
        }
        match limit_searches(|| self.best_match(request)) {
            Ok(Some((route, _))) => authorize(&route.callers, caller),
            Ok(None) => InboundVerdict::NoRoute,
            Err(limit) => InboundVerdict::Denied(limit.to_string()),
        }
    }

    /// Applies the filters of the request's route, if it has any.
    pub fn filter(&self, request: &RouteRequest<'_>) -> Option<Filtered> {
        if !self.has_routes(request.port) || self.routes.iter().all(|route| route.filters.is_none())
        {
            return None;
        }
        let (route, matched) = match limit_searches(|| self.best_match(request)) {
            Ok(found) => found?,
            Err(limit) => return Some(Filtered::Refused(limit.to_string())),
        };
        let refused = |reason: &str| {
            Filtered::Refused(format!(
                "the filters of the Server's route cannot be applied: {reason}"
            ))
        };
        let filters = match route.filters.as_ref()? {
            Ok(filters) => filters,
            Err(reason) => return Some(refused(reason)),
        };

        if let Some(redirect) = &filters.redirect {
            // The client knows the port in its `Host`, and not the endpoint's.
            let port = split_host(request.authority)
                .and_then(|(_, port)| port)
                .unwrap_or(80);
            let prefix = matched.path.match_len(request.path)?;
            return Some(
                match redirect.location(&RouteRequest { port, ..*request }, prefix) {
                    Ok(location) => Filtered::Redirect {
                        status: redirect.status,
                        location,
                    },
                    Err(error) => refused(&error.to_string()),
                },
            );
        }

        let mut headers = request.headers.clone();
        filters.bind(request).edit_request(&mut headers);
        Some(Filtered::Headers(headers))
    }

    fn has_routes(&self, port: u16) -> bool {
        !self.routes.is_empty() && self.ports.contains(&port.into())
    }

    fn best_match(&self, request: &RouteRequest<'_>) -> Option<(&Route, &Match)> {
        let host = split_host(request.authority).map_or(request.authority, |(host, _)| host);
        let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();

        // Reversed, so that the first of equal routes wins.
        let ranked = self.routes.iter().rev().filter_map(|route| {
            let host = route.host_rank(&host)?;
            let matches = route
                .matches
                .iter()
                .filter_map(|entry| Some((entry.rank(request)?, entry)));
            let (rank, entry) = matches.max_by_key(|(rank, _)| *rank)?;
            Some(((host, rank), (route, entry)))
        });
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, found)| found)
    }
}

impl Route {
    fn compile(route: wire::InboundRoute, problems: &mut Vec<String>) -> Result<Self, String> {
        let matches = route
            .matches
            .iter()
            .flat_map(|entry| [Some(entry.clone()), with_normalized_path(entry)])
            .filter_map(|entry| Match::compile(&entry?, problems));
        Ok(Self {
            matches: matches.collect(),
            hostnames: route
                .hostnames
                .iter()
                .map(|host| host.to_ascii_lowercase())
                .collect(),
            callers: policy_set(route.callers)?,
            filters: route.has_filters.then(|| match route.filters.as_slice() {
                [] => Err("only request header modifiers and redirects are supported".to_owned()),
                filters => Filters::compile(filters, Dialect::GatewayApi)
                    .map_err(|error| error.to_string()),
            }),
        })
    }

    /// Whether the best hostname is exact, and its length. `None` if the host does not match.
    fn host_rank(&self, host: &str) -> Option<(bool, usize)> {
        let ranks = self
            .hostnames
            .iter()
            .filter_map(|own| match own.strip_prefix('*') {
                Some(suffix) => host.ends_with(suffix).then_some((false, suffix.len())),
                None => (own == host).then_some((true, own.len())),
            });
        ranks
            .max()
            .or(self.hostnames.is_empty().then_some((false, 0)))
    }
}

impl Match {
    fn compile(wire: &HttpMatch, problems: &mut Vec<String>) -> Option<Self> {
        Some(Self {
            path: path_matcher(wire, problems),
            grpc: wire
                .grpc
                .as_ref()
                .map(|grpc| (grpc.service.len(), grpc.method.len())),
            conditions: Conditions::compile(wire, Dialect::GatewayApi, problems)?,
            specificity: (
                wire.headers.len(),
                wire.query.len(),
                !wire.method.is_empty(),
            ),
        })
    }

    /// The precedence of the match, greatest first. `None` if the request does not match.
    fn rank(&self, request: &RouteRequest<'_>) -> Option<impl Ord + Copy + use<>> {
        let matched = self.path.match_len(request.path)?;
        let path = self.grpc.unwrap_or(match self.path {
            PathMatcher::Pattern(_) => (request.path.len(), 0),
            _ => (matched.max("/".len()), 0),
        });
        self.conditions
            .matches_any_value(request)
            .then_some((path, self.specificity))
    }
}

/// The match for a path such as `/%7Eroot` after the waypoint has normalized the request. `None` if that changes nothing.
fn with_normalized_path(written: &HttpMatch) -> Option<HttpMatch> {
    use proto::waypoint::path_match::Kind;

    let mut entry = written.clone();
    match entry.path.as_mut()?.kind.as_mut()? {
        Kind::Exact(text) | Kind::Prefix(text) | Kind::Start(text) => {
            *text = normalize(text, Normalization::Base).ok()?.into_owned()
        }
        // A decoded dot would match any character.
        Kind::Regex(text) => *text = decode(text, |byte| byte != b'.' && is_unreserved(byte)),
    }
    (entry != *written).then_some(entry)
}

fn policy_set(message: Option<security::Authorization>) -> Result<PolicySet, String> {
    let policy = mesh::Policy::try_from(message.ok_or("callers is not set")?);
    let mut set = PolicySet::default();
    set.add(&Arc::new(policy.map_err(|error| error.to_string())?));
    Ok(set)
}

fn authorize(callers: &PolicySet, caller: &Connection<'_>) -> InboundVerdict {
    if let Decision::Deny { reason } = mesh::authorize(callers, caller) {
        return InboundVerdict::Denied(reason.to_string());
    }
    match callers.dry_run(caller).pop() {
        Some(DryRun::WouldDeny(rule)) => InboundVerdict::Audited(rule.policy),
        _ => InboundVerdict::Allowed,
    }
}
