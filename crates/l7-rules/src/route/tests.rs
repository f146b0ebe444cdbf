// SPDX-License-Identifier: Apache-2.0
//! Test helpers: a compact text syntax for routes and requests, used by the submodules.
//!
//! ```text
//! rule     conditions [or conditions]... [-> backend[*weight]...] [! reason]
//! conditions   =/exact  /prefix  ~regex  METHOD  header:value  header~regex  ?parameter=value  ?parameter~regex  grpc:service/method
//! request  [METHOD] [@host] /path[?query] [header:value]...
//! ```

mod actions;
mod conformance;
mod edge_cases;
pub(crate) mod naive;
mod ordered;
mod redirects;
mod regex_budget;
mod rewrites;
mod services;

use http::{HeaderName, Uri};
use proto::waypoint::path_match::Kind as Path;
use proto::waypoint::value_match::Value;
use proto::waypoint::{
    GrpcMethodMatch, HttpBackend, HttpFilter, HttpMatch, HttpRoute, HttpRule, PathMatch,
    ValueMatch, http_backend, http_filter,
};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::route::session::UnixTime;

pub(crate) fn rng() -> StdRng {
    StdRng::seed_from_u64(7)
}

pub(crate) const NOW: UnixTime = UnixTime(1_000_000);

/// A destination in the namespace `shop`.
pub(crate) fn destination(name: &str, port: u32) -> proto::waypoint::Destination {
    proto::waypoint::Destination {
        namespace: "shop".into(),
        hostname: name.into(),
        port,
        protocol: proto::waypoint::Protocol::Http1.into(),
        traffic_policy: None,
    }
}

fn backend(text: &str) -> HttpBackend {
    let (name, weight) = text.split_once('*').unwrap_or((text, "1"));
    let target = match name.strip_prefix("invalid-") {
        Some(_) => http_backend::Target::Invalid(format!("{name} is not there")),
        None => http_backend::Target::Destination(destination(name, 8080)),
    };
    HttpBackend {
        weight: weight.parse().unwrap(),
        target: Some(target),
        filters: Vec::new(),
    }
}

fn path(kind: Path) -> Option<PathMatch> {
    Some(PathMatch { kind: Some(kind) })
}

fn conditions(text: &str) -> HttpMatch {
    let mut conditions = HttpMatch::default();
    let value = |text: &str, exact: char| {
        let at = text.find([exact, '~']).unwrap();
        let value = text[at + 1..].to_owned();
        ValueMatch {
            name: text[..at].into(),
            value: Some(match text[at..].starts_with('~') {
                true => Value::Regex(value),
                false => Value::Exact(value),
            }),
            inverted: false,
            missing_as_empty: false,
        }
    };
    for token in text.split_whitespace() {
        match (token.split_at(1), token.strip_prefix("grpc:")) {
            (_, Some(grpc)) => {
                let regex = grpc.starts_with('~');
                let (service, method) = grpc.trim_start_matches('~').split_once('/').unwrap();
                conditions.grpc = Some(GrpcMethodMatch {
                    service: service.into(),
                    method: method.into(),
                    regex,
                });
            }
            (("=", exact), _) => conditions.path = path(Path::Exact(exact.into())),
            (("~", regex), _) => conditions.path = path(Path::Regex(regex.into())),
            (("/", _), _) => conditions.path = path(Path::Prefix(token.into())),
            (("?", parameter), _) => conditions.query.push(value(parameter, '=')),
            _ if token.contains([':', '~']) => conditions.headers.push(value(token, ':')),
            _ => conditions.method = token.into(),
        }
    }
    conditions
}

/// Parses a rule.
pub(crate) fn rule(text: &str) -> HttpRule {
    let (text, invalid) = text.split_once(" ! ").unwrap_or((text, ""));
    let (matches, backends) = text.split_once("->").unwrap_or((text, ""));
    let matches = matches.split(" or ").filter(|text| !text.trim().is_empty());
    HttpRule {
        matches: matches.map(conditions).collect(),
        backends: backends.split_whitespace().map(backend).collect(),
        invalid: invalid.into(),
        ..HttpRule::default()
    }
}

/// Builds a route from rules.
pub(crate) fn route(name: &str, rules: impl IntoIterator<Item = HttpRule>) -> HttpRoute {
    HttpRoute {
        policies: Vec::new(),
        rate_limit: None,
        kind: "HTTPRoute".into(),
        namespace: "shop".into(),
        name: name.into(),
        created: 0,
        rules: rules.into_iter().collect(),
    }
}

/// Builds a table with one route that has these rules.
pub(crate) fn table(rules: &[&str]) -> HttpTable {
    HttpTable::compile(&[route("r", rules.iter().map(|text| rule(text)))])
}

/// Wraps a filter for use in a rule or a backend.
pub(crate) fn filter(kind: http_filter::Kind) -> HttpFilter {
    HttpFilter { kind: Some(kind) }
}

/// An owned version of [`RouteRequest`].
pub(crate) struct TestRequest {
    pub(crate) method: Method,
    pub(crate) scheme: &'static str,
    pub(crate) authority: String,
    pub(crate) port: u16,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) claims: Option<Map<String, serde_json::Value>>,
}

impl TestRequest {
    pub(crate) fn new(text: &str) -> Self {
        let mut input = Self {
            method: Method::GET,
            scheme: "http",
            authority: "echo.shop".into(),
            port: 80,
            uri: Uri::from_static("/"),
            headers: HeaderMap::new(),
            claims: None,
        };
        for token in text.split_whitespace() {
            if let Some(host) = token.strip_prefix('@') {
                input.authority = host.into();
            } else if token.starts_with('/') {
                input.uri = token.parse().unwrap();
            } else if let Some((name, value)) = token.split_once(':') {
                let name: HeaderName = name.parse().unwrap();
                input.headers.append(name, value.parse().unwrap());
            } else {
                input.method = token.parse().unwrap();
            }
        }
        input
    }

    pub(crate) fn request(&self) -> RouteRequest<'_> {
        RouteRequest {
            method: &self.method,
            scheme: self.scheme,
            authority: &self.authority,
            port: self.port,
            path: self.uri.path(),
            query: self.uri.query(),
            headers: &self.headers,
            claims: self.claims.as_ref(),
            downstream: None,
        }
    }
}

/// Routes a request and returns the backend's name or the response status.
pub(crate) fn outcome(table: &HttpTable, text: &str) -> String {
    let input = TestRequest::new(text);
    match table.route(&input.request(), NOW, &mut rng()) {
        RouteAction::Forward(forward) => forward.destination.hostname.to_string(),
        RouteAction::Local(LocalAction::Redirect { status, .. }) => status.as_str().to_owned(),
        RouteAction::Local(LocalAction::Preflight { status, .. }) => status.as_str().to_owned(),
        RouteAction::Local(LocalAction::Direct { response, .. }) => {
            response.status.as_str().to_owned()
        }
        RouteAction::Local(LocalAction::Reject { reason, .. }) => {
            reason.status().as_str().to_owned()
        }
    }
}
