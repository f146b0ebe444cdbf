// SPDX-License-Identifier: Apache-2.0
//! JWT authentication, as configured by RequestAuthentication. No I/O.
//!
//! Finds the JWTs in a request's headers and query and verifies them against each [`proto::waypoint::TokenRule`].
//! Returns the claims of a valid JWT, nothing if there is no JWT, or an error for a 401 with Envoy's message.
//!
//! ```text
//! each rule: its locations ─► JWTs ─► format, issuer, validity period, audience, key, signature ─► claims
//! all rules: one valid JWT passes ─ no JWT passes, without claims ─ else 401
//! with a required rule: each such rule has a valid JWT, and no JWT is invalid ─ else 401
//! ```
//!
//! The headers that rules write for the upstream are removed first, so that clients cannot spoof them.

mod locations;
mod signatures;
mod verify;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, request};
use identity::jwks::{Jwks, Origin};
use proto::waypoint as wire;
use serde_json::{Map, Value};

use self::locations::{ExtractedJwt, JwtLocations};
use self::signatures::KeySet;
use self::verify::Budget;
pub use self::verify::JwtError;
use crate::validate;

/// Claims that are always treated as space-delimited lists.
const SPACE_DELIMITED: [&str; 2] = ["scope", "permission"];

/// What a header with a claim takes of a request's budget at least, which limits their number.
const MIN_HEADER_COST: usize = 4096;

/// One JWT rule of a RequestAuthentication: an issuer, its JWKS, and where to find its tokens.
#[derive(Debug)]
pub struct JwtRule {
    /// The RequestAuthentication that it comes from, as "namespace/name".
    resource: Box<str>,
    issuer: Box<str>,
    /// The JWT must have one of these, without scheme and last slash; if empty, any audience is accepted.
    audiences: HashSet<Box<str>>,
    keys: Result<Arc<KeySet>, String>,
    /// Identifies the fetch that its keys come from; empty if they are not fetched.
    keys_source: Box<str>,
    /// When a control plane read the keys from that source. The epoch if it has not.
    keys_read_at: SystemTime,
    locations: JwtLocations,
    is_required: bool,
    /// Whether the JWT is forwarded upstream.
    forward: bool,
    payload_header: Option<HeaderName>,
    claim_headers: Box<[(HeaderName, Box<str>)]>,
    space_delimited: Box<[Box<str>]>,
}

/// A JWT rule contains an invalid header name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("JWT rule of {resource}: {field} {name:?} is not a valid header name")]
pub struct JwtRuleError {
    resource: String,
    field: &'static str,
    name: String,
}

/// The result of successful JWT authentication.
#[derive(Debug, Clone)]
pub struct VerifiedJwt {
    /// The claims, with space-delimited ones split into lists.
    pub claims: Map<String, Value>,
    /// The headers with valid JWTs that were removed from the request.
    pub consumed: HeaderMap,
}

impl JwtRule {
    /// Compiles a rule. An unusable JWKS is not an error here: JWTs of that issuer are rejected instead.
    ///
    /// # Errors
    /// If a header name is invalid.
    pub fn compile(rule: &wire::TokenRule) -> Result<Self, JwtRuleError> {
        let header = |field, name: &str| {
            name.parse::<HeaderName>().map_err(|_| JwtRuleError {
                resource: rule.of.clone(),
                field,
                name: name.to_owned(),
            })
        };
        let payload = Some(&rule.payload_header).filter(|name| !name.is_empty());
        let claims = rule.claim_headers.iter().map(|output| {
            let name = header("claim_headers", &output.header)?;
            Ok((name, output.claim.as_str().into()))
        });
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        Ok(Self {
            resource: rule.of.as_str().into(),
            issuer: rule.issuer.as_str().into(),
            audiences: rule
                .audiences
                .iter()
                .map(|audience| verify::bare_audience(audience).into())
                .collect(),
            keys: parse_keys(rule).map(KeySet::new).map(Arc::new),
            keys_source: rule.keys_source.as_str().into(),
            // A time in the future would keep these keys past their revocation.
            keys_read_at: UNIX_EPOCH + Duration::from_millis(rule.keys_read_at).min(now),
            locations: JwtLocations::compile(rule, |name| header("headers", name))?,
            is_required: rule.required,
            forward: rule.forward,
            payload_header: payload
                .map(|name| header("payload_header", name))
                .transpose()?,
            claim_headers: claims.collect::<Result<_, JwtRuleError>>()?,
            space_delimited: rule
                .space_delimited
                .iter()
                .map(|name| name.as_str().into())
                .collect(),
        })
    }

    /// The errors in its JWKS, each naming the object and issuer, for the log and the admin API.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let (resource, issuer) = (&self.resource, &self.issuer);
        let problems = match &self.keys {
            Ok(keys) => keys.jwks.skipped(),
            Err(problem) => std::slice::from_ref(problem),
        };
        problems.iter().map(move |cause| {
            format!("RequestAuthentication {resource}, issuer {issuer:?}, jwks: {cause}")
        })
    }

    /// The headers in which it passes a verified JWT's claims upstream.
    pub fn output_headers(&self) -> impl Iterator<Item = &HeaderName> {
        let claims = self.claim_headers.iter().map(|(name, _)| name);
        claims.chain(&self.payload_header)
    }

    /// The names of the headers, query parameters and cookies that it reads tokens from.
    pub fn token_names(&self) -> impl Iterator<Item = &str> {
        self.locations.names()
    }

    /// Whether each request must have one of its tokens.
    pub fn is_required(&self) -> bool {
        self.is_required
    }

    /// Whether it has no usable key, so that no JWT can be verified.
    pub fn is_keyless(&self) -> bool {
        self.keys.is_err()
    }
}

/// Gives each rule the keys that the `previous` rules had from its source, if those were read later. A control plane that
/// cannot reach the issuer has older keys or none, and must not undo a revocation.
pub fn keep_keys(rules: &mut [JwtRule], previous: &[JwtRule]) {
    let fetched = previous.iter().filter(|rule| !rule.keys_source.is_empty());
    let known: HashMap<_, _> = fetched.map(|rule| (&rule.keys_source, rule)).collect();

    for rule in rules {
        if let Some(previous) = known.get(&rule.keys_source)
            && previous.keys_read_at > rule.keys_read_at
        {
            rule.keys.clone_from(&previous.keys);
            rule.keys_read_at = previous.keys_read_at;
        }
    }
}

/// A rule that has not accepted the JWTs at its locations.
struct RuleFailure<'r> {
    rule: &'r JwtRule,
    tokens: Vec<ExtractedJwt>,
    error: JwtError,
}

/// Verifies the JWTs of a request and edits its headers as the rules specify. `now` is in seconds since the epoch. For a
/// rejected request, `on_outdated_keys` gets the source of each fetched JWKS that lacks the key of a JWT.
///
/// # Errors
/// If the request has JWTs but no rule accepts them, a required one is missing, or they are too many or too costly to verify.
pub fn authenticate<'r>(
    rules: impl Iterator<Item = &'r JwtRule> + Clone,
    head: &mut request::Parts,
    now: i64,
    mut on_outdated_keys: impl FnMut(&str),
) -> Result<Option<VerifiedJwt>, JwtError> {
    for name in rules.clone().flat_map(JwtRule::output_headers) {
        validate::remove_header(&mut head.headers, name);
    }
    if is_preflight(&head.method, &head.headers) {
        return Ok(None);
    }
    let mut verified = None;
    let mut failures = Vec::new();
    let mut valid = Vec::new();
    let mut budget = Budget::default();
    for rule in rules.clone() {
        budget.charge(
            rule.locations
                .searched_bytes(&head.headers, head.uri.query()),
        )?;
        let candidates = rule.locations.extract(&head.headers, head.uri.query());
        if candidates.len() > locations::MAX_TOKENS {
            return Err(JwtError::TooMany);
        }
        let result: Result<Vec<_>, JwtError> = candidates
            .iter()
            .map(|jwt| Ok((jwt, verify::verify(&jwt.token, rule, now, &mut budget)?)))
            .collect();
        let error = match result {
            Ok(tokens) if tokens.is_empty() && rule.is_required => JwtError::Missing,
            Ok(tokens) => {
                let edits = tokens
                    .into_iter()
                    .map(|(jwt, claims)| (rule, jwt.clone(), claims));
                valid.extend(edits);
                continue;
            }
            Err(JwtError::TooCostly) => return Err(JwtError::TooCostly),
            Err(error) => error,
        };
        failures.push(RuleFailure {
            rule,
            tokens: candidates,
            error,
        });
    }

    // Rules may share a location, so an optional rule does not fail a JWT that another has verified.
    let is_strict = rules.clone().any(JwtRule::is_required);
    let is_valid = |jwt: &ExtractedJwt| valid.iter().any(|(_, other, _)| other.token == jwt.token);
    failures.retain(|failure| {
        valid.is_empty()
            || failure.rule.is_required
            || is_strict && !failure.tokens.iter().all(is_valid)
    });
    for RuleFailure { rule, error, .. } in &failures {
        if matches!(error, JwtError::NoMatchingKey | JwtError::Signature)
            && !rule.keys_source.is_empty()
        {
            on_outdated_keys(&rule.keys_source);
        }
    }
    // Prefer a specific error to "issuer is not configured".
    let errors = failures.iter().map(|failure| failure.error);
    if let Some(error) = errors.min_by_key(|error| *error == JwtError::Issuer) {
        return Err(error);
    }

    let mut consumed = HeaderMap::new();
    for (rule, jwt, claims) in valid {
        if let Some(name) = jwt.header.as_ref().filter(|_| !rule.forward) {
            for value in head.headers.get_all(name) {
                consumed.append(name, value.clone());
            }
            head.headers.remove(name);
        }
        rule.write_output_headers(&jwt, &claims, &mut head.headers, &mut budget)?;
        verified.get_or_insert_with(|| rule.split_claims(claims));
    }
    Ok(verified.map(|claims| VerifiedJwt { claims, consumed }))
}

impl JwtRule {
    fn write_output_headers(
        &self,
        jwt: &ExtractedJwt,
        claims: &Map<String, Value>,
        headers: &mut HeaderMap,
        budget: &mut Budget,
    ) -> Result<(), JwtError> {
        if let Some(name) = &self.payload_header
            && let Some(payload) = jwt.token.split('.').nth(1)
            && let Ok(value) = HeaderValue::from_bytes(payload.as_bytes())
        {
            headers.insert(name, value);
        }
        for (name, claim) in &self.claim_headers {
            let mut keys = claim.split('.');
            let first = keys.next().and_then(|key| claims.get(key));
            let claim_value = keys.fold(first, |value, key| value?.get(key));
            let text = match claim_value {
                Some(Value::String(text)) => text.clone(),
                Some(value @ (Value::Number(_) | Value::Bool(_))) => value.to_string(),
                // Encoded as Envoy does.
                Some(value @ (Value::Array(_) | Value::Object(_))) => {
                    STANDARD.encode(value.to_string())
                }
                None | Some(Value::Null) => continue,
            };
            budget.charge(text.len().max(MIN_HEADER_COST))?;
            if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
                headers.insert(name, value);
            }
        }
        Ok(())
    }

    /// Splits space-delimited claims into lists.
    fn split_claims(&self, mut claims: Map<String, Value>) -> Map<String, Value> {
        let configured = self.space_delimited.iter().map(|name| &**name);
        for name in SPACE_DELIMITED.into_iter().chain(configured) {
            if let Some(claim) = claims.get_mut(name)
                && let Value::String(text) = claim
            {
                let items = text.split(' ').filter(|item| !item.is_empty());
                *claim = items.map(Value::from).collect();
            }
        }
        claims
    }
}

/// Looks up a nested claim by its keys, outermost first.
pub fn claim<'c, S: AsRef<str>>(claims: &'c Map<String, Value>, path: &[S]) -> Option<&'c Value> {
    let (first, rest) = path.split_first()?;
    let first = claims.get(first.as_ref())?;
    rest.iter()
        .try_fold(first, |value, key| value.get(key.as_ref()))
}

/// Whether a claim is a string that matches, or a list with such a string.
pub(crate) fn any_string(claim: Option<&Value>, matches: impl Fn(&str) -> bool) -> bool {
    match claim {
        Some(Value::String(text)) => matches(text),
        Some(Value::Array(list)) => list.iter().filter_map(Value::as_str).any(matches),
        _ => false,
    }
}

/// The JWKS of a rule, or why it has no usable key.
fn parse_keys(rule: &wire::TokenRule) -> Result<Jwks, String> {
    if !rule.no_keys.is_empty() {
        return Err(rule.no_keys.clone());
    }
    let origin = match rule.inline_keys {
        true => Origin::Inline,
        false => Origin::Remote,
    };
    Jwks::parse(&rule.keys, origin).map_err(|error| error.to_string())
}

/// Whether this is a CORS preflight, which browsers send without credentials.
fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    *method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

#[cfg(test)]
mod tests;
