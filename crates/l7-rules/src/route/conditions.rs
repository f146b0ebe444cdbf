// SPDX-License-Identifier: Apache-2.0
//! The non-path conditions of a route match: method, headers and query parameters.
//!
//! Repeated header lines are joined with commas (RFC 9110 §5.2). For a repeated query parameter the first value is
//! used. Parameter names and values are compared decoded for an HTTPRoute, and as sent for a VirtualService. A header
//! condition can also refer to a JWT claim: a string, or a list in which any string may match.

use std::cmp::Reverse;

use http::Method;
use http::header::{self, HeaderName, HeaderValue};
use proto::waypoint::Dialect;
use proto::waypoint::value_match::Value as Wire;

use super::expression::Expression;
use super::{PseudoHeader, RouteRequest};
use crate::authz::jwt;
use crate::pattern::Pattern;
use crate::validate::path;

/// The prefix that makes a header condition refer to a JWT claim.
const CLAIMS_PREFIX: &str = "@request.auth.claims";

/// The conditions of one match, all of which must be met.
#[derive(Debug, Clone, Default)]
pub(super) struct Conditions {
    method: Option<Method>,
    headers: Box<[(HeaderKey, ValueMatcher)]>,
    /// Inverted header conditions, none of which may match.
    without: Box<[(HeaderKey, ValueMatcher)]>,
    /// The headers that an inverted condition would match if they were missing.
    required: Box<[HeaderName]>,
    query: Box<[(Box<str>, ValueMatcher)]>,
    expression: Option<Box<Expression>>,
    dialect: Dialect,
}

/// Sort key that puts more specific conditions first.
pub(super) type Specificity = Reverse<(bool, usize, usize)>;

/// What a header condition refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum HeaderKey {
    Header(HeaderName),
    Pseudo(PseudoHeader),
    /// The keys of a nested claim, outermost first.
    Claim(Box<[Box<str>]>),
}

#[derive(Debug, Clone)]
enum ValueMatcher {
    Exact(Box<str>),
    Pattern(Pattern),
    /// Matches any value. Replaces a condition that could not be compiled.
    Any,
}

impl Conditions {
    /// Whether every request matches.
    pub(super) fn is_empty(&self) -> bool {
        self.method.is_none()
            && self.headers.is_empty()
            && self.without.is_empty()
            && self.query.is_empty()
            && self.expression.is_none()
    }

    /// Returns `None` if no request can ever match. If the match is invalid, it adds to `problems`: the conditions may
    /// then be broader than configured, and the rule returns an error for the requests that they match.
    pub(super) fn compile(
        wire: &proto::waypoint::HttpMatch,
        dialect: Dialect,
        problems: &mut Vec<String>,
    ) -> Option<Self> {
        let mut possible = true;
        let method = Method::from_bytes(wire.method.as_bytes()).ok();
        if method.is_none() && !wire.method.is_empty() {
            possible = false;
            problems.push(format!("{:?} is not a method", wire.method));
        }
        let mut headers: Vec<(HeaderKey, ValueMatcher)> = Vec::with_capacity(wire.headers.len());
        let mut without: Vec<(HeaderKey, ValueMatcher)> = Vec::new();
        let mut required = Vec::new();
        for condition in &wire.headers {
            let Some(name) = HeaderKey::parse(&condition.name) else {
                possible = false;
                problems.push(format!("{:?} is not a valid header name", condition.name));
                continue;
            };
            if condition.inverted {
                let context = format!("absent header {}", condition.name);
                let before = problems.len();
                let value = ValueMatcher::compile(condition, &context, problems);
                // Inverting an invalid condition would exclude too much, so drop it. The rule returns an error anyway.
                if problems.len() == before {
                    if let HeaderKey::Header(header) = &name
                        && condition.missing_as_empty
                        && header != header::HOST
                        && value.matches(b"")
                    {
                        required.push(header.clone());
                    }
                    without.push((name, value));
                }
                continue;
            }
            // If a header has two conditions, the first wins.
            if !headers.iter().any(|(earlier, _)| *earlier == name) {
                let context = format!("header {}", condition.name);
                let value = ValueMatcher::compile(condition, &context, problems);
                headers.push((name, value));
            }
        }
        let mut query: Vec<(Box<str>, ValueMatcher)> = Vec::with_capacity(wire.query.len());
        for condition in &wire.query {
            let name = condition.name.as_str();
            if !query.iter().any(|(earlier, _)| **earlier == *name) {
                let context = format!("query parameter {name:?}");
                let value = ValueMatcher::compile(condition, &context, problems);
                query.push((name.into(), value));
            }
        }
        let expression = wire.condition.as_ref().map(Expression::compile).transpose();
        let expression = expression.unwrap_or_else(|problem| {
            possible = false;
            problems.push(problem);
            None
        });
        possible.then(|| Self {
            expression: expression.map(Box::new),
            method,
            headers: headers.into(),
            without: without.into(),
            required: required.into(),
            query: query.into(),
            dialect,
        })
    }

    /// Orders by presence of a method, then number of headers, then number of query parameters.
    pub(super) fn specificity(&self) -> Specificity {
        Reverse((self.method.is_some(), self.headers.len(), self.query.len()))
    }

    pub(super) fn matches(&self, request: &RouteRequest<'_>) -> bool {
        let header = |(name, value): &(HeaderKey, ValueMatcher)| value.matches_key(name, request);
        let method = self.method.as_ref();
        let mut query = self.query.iter();
        method.is_none_or(|method| method == request.method)
            && self.headers.iter().all(header)
            && !self.without.iter().any(header)
            && self
                .required
                .iter()
                .all(|name| request.headers.contains_key(name))
            && query.all(|(name, value)| value.matches_query(name, request.query, self.dialect))
            && (self.expression.as_ref()).is_none_or(|expression| expression.matches(request))
    }

    /// Names the first condition that a request does not meet.
    pub(super) fn unmet(&self, request: &RouteRequest<'_>) -> Option<String> {
        if let Some(method) = self
            .method
            .as_ref()
            .filter(|method| *method != request.method)
        {
            return Some(format!("the method is not {method}"));
        }
        if let Some((key, value)) = self
            .headers
            .iter()
            .find(|(key, value)| !value.matches_key(key, request))
        {
            return Some(match key {
                HeaderKey::Header(name)
                    if name != header::HOST && !request.headers.contains_key(name) =>
                {
                    format!("the header {name} is missing")
                }
                HeaderKey::Header(name) => format!("the header {name} {}", value.difference()),
                HeaderKey::Pseudo(pseudo) => {
                    format!("{} {}", pseudo.value(request), value.difference())
                }
                HeaderKey::Claim(keys) => format!(
                    "the verified token's claim {} is missing, or {}",
                    keys.join("."),
                    value.difference()
                ),
            });
        }
        if let Some((name, value)) = self
            .query
            .iter()
            .find(|(name, value)| !value.matches_query(name, request.query, self.dialect))
        {
            return Some(format!(
                "the query parameter {name} is missing, or {}",
                value.difference()
            ));
        }
        (!self.matches(request))
            .then(|| "withoutHeaders or another condition excludes the request".to_owned())
    }

    /// As Linkerd matches a Server's route: any one value of a repeated header or parameter is enough. Otherwise a
    /// caller could avoid a restricted route by adding a second value.
    pub(super) fn matches_any_value(&self, request: &RouteRequest<'_>) -> bool {
        let header = |(key, value): &(HeaderKey, ValueMatcher)| match key {
            HeaderKey::Header(name) if name != header::HOST => request
                .headers
                .get_all(name)
                .iter()
                .any(|line| value.matches(line.as_bytes())),
            _ => value.matches_key(key, request),
        };
        let parameter = |(name, value): &(Box<str>, ValueMatcher)| {
            let mut parameters = request.query.unwrap_or_default().split('&');
            parameters.any(|parameter| value.matches_query(name, Some(parameter), self.dialect))
        };

        self.method
            .as_ref()
            .is_none_or(|method| method == request.method)
            && self.headers.iter().all(header)
            && self.query.iter().all(parameter)
    }
}

impl HeaderKey {
    /// Parses a header name, or `@request.auth.claims` followed by keys in brackets or separated by dots.
    fn parse(text: &str) -> Option<Self> {
        if let Some(pseudo) = PseudoHeader::parse(text) {
            return Some(Self::Pseudo(pseudo));
        }
        let Some(path) = text.strip_prefix(CLAIMS_PREFIX) else {
            return HeaderName::from_bytes(text.as_bytes())
                .ok()
                .map(Self::Header);
        };
        let keys: Vec<&str> = match path.strip_prefix('.') {
            Some(path) => path.split('.').collect(),
            None => {
                let inner = path.strip_prefix('[')?.strip_suffix(']')?;
                inner.split("][").collect()
            }
        };
        let is_key = |key: &&str| !key.is_empty() && !key.contains(['[', ']']);
        let valid = keys.iter().all(is_key);
        valid.then(|| Self::Claim(keys.into_iter().map(Into::into).collect()))
    }
}

impl ValueMatcher {
    fn compile(
        condition: &proto::waypoint::ValueMatch,
        context: &str,
        problems: &mut Vec<String>,
    ) -> Self {
        match &condition.value {
            Some(Wire::Exact(value)) => Self::Exact(value.as_str().into()),
            Some(Wire::Regex(expression)) => match Pattern::new(expression) {
                Ok(pattern) => Self::Pattern(pattern),
                Err(error) => {
                    problems.push(format!("{context}: expression {expression:?}: {error}"));
                    Self::Any
                }
            },
            None => {
                problems.push(format!("{context}: unsupported match type"));
                Self::Any
            }
        }
    }

    fn difference(&self) -> &'static str {
        match self {
            Self::Pattern(_) => "does not match the regular expression as a whole",
            Self::Exact(_) | Self::Any => "is not the exact, case-sensitive value",
        }
    }

    fn matches_key(&self, name: &HeaderKey, request: &RouteRequest<'_>) -> bool {
        match name {
            HeaderKey::Header(name) => self.matches_header(name, request),
            HeaderKey::Pseudo(pseudo) => self.matches(pseudo.value(request).as_bytes()),
            HeaderKey::Claim(path) => {
                let claim = request.claims.and_then(|claims| jwt::claim(claims, path));
                jwt::any_string(claim, |text| self.matches(text.as_bytes()))
            }
        }
    }

    fn matches_header(&self, name: &HeaderName, request: &RouteRequest<'_>) -> bool {
        if *name == header::HOST {
            return self.matches(request.authority.as_bytes());
        }
        let mut values = request.headers.get_all(name).iter();
        let Some(first) = values.next() else {
            return false;
        };
        match values.next() {
            None => self.matches(first.as_bytes()),
            Some(second) => {
                let values = [first, second].into_iter().chain(values);
                let values: Vec<_> = values.map(HeaderValue::as_bytes).collect();
                self.matches(&values.join(&b','))
            }
        }
    }

    fn matches_query(&self, name: &str, query: Option<&str>, dialect: Dialect) -> bool {
        let parameters = query.unwrap_or_default().split('&');
        let mut values = parameters.filter_map(|parameter| {
            let (given, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let name_matches = match dialect {
                Dialect::GatewayApi => form_decode(given).eq(name.bytes()),
                Dialect::Istio => given == name,
            };
            name_matches.then_some(value)
        });
        let Some(value) = values.next() else {
            return false;
        };
        match self {
            _ if dialect == Dialect::Istio => self.matches(value.as_bytes()),
            Self::Exact(expected) => form_decode(value).eq(expected.bytes()),
            Self::Pattern(_) if value.contains(['%', '+']) => {
                self.matches(&form_decode(value).collect::<Vec<_>>())
            }
            _ => self.matches(value.as_bytes()),
        }
    }

    fn matches(&self, value: &[u8]) -> bool {
        match self {
            Self::Exact(expected) => expected.as_bytes() == value,
            Self::Pattern(pattern) => pattern.matches(value),
            Self::Any => true,
        }
    }
}

/// Form-decodes a query parameter's name or value: `%20` and `+` are a space.
fn form_decode(text: &str) -> impl Iterator<Item = u8> {
    let mut rest = text.as_bytes();
    std::iter::from_fn(move || {
        let (byte, length) = match (*rest.first()?, path::escape(rest)) {
            (_, Some(byte)) => (byte, 3),
            (b'+', None) => (b' ', 1),
            (byte, None) => (byte, 1),
        };
        rest = &rest[length..];
        Some(byte)
    })
}

#[cfg(test)]
mod tests {
    use proto::waypoint::{HttpMatch, ValueMatch};
    use serde_json::{Value as Json, json};

    use super::super::tests::TestRequest;
    use super::*;

    fn evaluate(name: &str, value: Wire, inverted: bool, claims: Option<&Json>) -> Option<bool> {
        let wire = HttpMatch {
            headers: vec![ValueMatch {
                name: name.into(),
                value: Some(value),
                inverted,
                missing_as_empty: false,
            }],
            ..HttpMatch::default()
        };
        let mut request = TestRequest::new("");
        request.claims = claims.and_then(|claims| claims.as_object().cloned());
        let mut problems = Vec::new();
        let compiled = Conditions::compile(&wire, Dialect::Istio, &mut problems);
        assert_eq!(compiled.is_none(), !problems.is_empty(), "{name}");
        compiled.map(|conditions| conditions.matches(&request.request()))
    }

    #[test]
    fn claims_are_matched_by_their_path() {
        let claims = json!({
            "role": "admin", "groups": ["a", "b"], "n": 1, "realm": {"x.y": "deep", "k": {"l": "deeper"}},
        });
        let exact = |text: &str| Wire::Exact(text.into());
        for (name, value, expected) in [
            ("@request.auth.claims.role", exact("admin"), true),
            ("@request.auth.claims[role]", exact("admin"), true),
            ("@request.auth.claims[role]", exact("adm"), false),
            (
                "@request.auth.claims[role]",
                Wire::Regex("adm.*".into()),
                true,
            ),
            ("@request.auth.claims.groups", exact("b"), true),
            ("@request.auth.claims.groups", exact("a,b"), false),
            ("@request.auth.claims[realm][x.y]", exact("deep"), true),
            ("@request.auth.claims.realm.k.l", exact("deeper"), true),
            ("@request.auth.claims[realm]", exact("deep"), false),
            ("@request.auth.claims.n", exact("1"), false),
            ("@request.auth.claims.gone", exact("x"), false),
        ] {
            assert_eq!(
                evaluate(name, value.clone(), false, Some(&claims)),
                Some(expected),
                "{name}"
            );
            assert_eq!(
                evaluate(name, value.clone(), true, Some(&claims)),
                Some(!expected),
                "{name}"
            );
            // Without a JWT there are no claims.
            assert_eq!(
                evaluate(name, value.clone(), false, None),
                Some(false),
                "{name}"
            );
            assert_eq!(evaluate(name, value, true, None), Some(true), "{name}");
        }
        for name in [
            "@request.auth.claims",
            "@request.auth.claims.",
            "@request.auth.claims[]",
            "@request.auth.claims[a]b",
            "@request.auth.claimsx",
            "@request.auth",
        ] {
            assert_eq!(
                evaluate(name, exact("x"), false, Some(&claims)),
                None,
                "{name}"
            );
        }
    }
}
