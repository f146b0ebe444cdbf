// SPDX-License-Identifier: Apache-2.0
//! Translates a RequestAuthentication into JWT validation rules for waypoints and gateways.
//!
//! ztunnel cannot see JWTs, so only gateways enforce a resource that selects workloads. If it requires a token, ztunnel
//! denies all connections to the other workloads. An unusable
//! rule rejects the tokens of its issuer. A misspelt or misplaced key or an invalid value denies every request to the
//! targets: otherwise the waypoint might miss a token that it should reject, or forward a forged claim header.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::HeaderName;
use kinds::JwtPresence;
use proto::waypoint as wire;

use crate::input::istio::defects::DefectReport;
use crate::input::istio::selector::{WorkloadScope, gateway_scope};
use crate::input::istio::target_refs::{
    Target, add_invalid_targets, parse_targets, target_warnings, targets_may_be_lost,
};
use crate::input::route::istio_duration;
use crate::object::{Parsed, Problem, namespace_of};

/// A RequestAuthentication, translated for waypoints.
#[derive(Debug, Clone, PartialEq)]
pub struct Authentication {
    /// The resources that it applies to.
    pub targets: Vec<Target>,
    /// The gateways that it selects as workloads.
    pub(crate) scope: Option<WorkloadScope>,
    /// Whether a rule has a `presence` other than `OPTIONAL`.
    pub(crate) requires_token: bool,
    /// The JWT rules.
    pub rules: Vec<JwtRule>,
    /// The problems to report in its status.
    pub problems: Vec<Problem>,
    /// Why it is not enforced as written.
    pub invalid: Option<String>,
    /// The deny-all policy that is enforced on its targets if it is invalid.
    pub(crate) deny_policy: Option<wire::Policy>,
}

/// One entry of `jwtRules`.
#[derive(Debug, Clone, PartialEq)]
pub struct JwtRule {
    /// The rule for waypoints, without the keys of a remote JWKS.
    pub message: wire::TokenRule,
    /// The source of the JWKS, if it is remote.
    pub(crate) jwks_source: Option<JwksSource>,
}

impl JwtRule {
    /// The namespace of its RequestAuthentication.
    pub(crate) fn namespace(&self) -> &str {
        self.message.of.split('/').next().unwrap_or_default()
    }
}

/// Where and how to fetch a remote JWKS.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JwksSource {
    pub location: JwksLocation,
    /// The fetch timeout.
    pub timeout: Duration,
}

/// The location of a remote JWKS.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JwksLocation {
    /// An explicit `jwksUri`.
    Uri(String),
    /// Found by OpenID Connect discovery at this issuer.
    Issuer(String),
}

/// The default and the maximum timeout of a JWKS fetch.
const DEFAULT_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of keys that waypoints use from one JWKS.
const MAX_JWKS_KEYS: usize = 64;

/// The number of keys in a JWKS; None if it cannot be parsed.
fn count_keys(jwks: &str) -> Option<usize> {
    let jwks: serde_json::Value = serde_json::from_str(jwks).ok()?;
    jwks.get("keys")?.as_array().map(Vec::len)
}

impl JwksSource {
    /// A JWKS at an explicit URI.
    pub fn uri(uri: impl Into<String>, timeout: Duration) -> Self {
        Self {
            location: JwksLocation::Uri(uri.into()),
            timeout,
        }
    }

    /// Identifies its keys. Each timeout has a fetch of its own, but they share the result.
    pub fn id(&self) -> String {
        self.to_string()
    }
}

impl JwksLocation {
    /// The field of a rule that it comes from.
    pub(crate) fn field(&self) -> &'static str {
        match self {
            Self::Uri(_) => "jwksUri",
            Self::Issuer(_) => "issuer",
        }
    }
}

/// The JWKS sources that each namespace uses.
pub type JwksSources = BTreeMap<Arc<str>, BTreeSet<JwksSource>>;

/// The keys of a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedJwks {
    /// The JWKS document.
    pub keys: String,
    /// When the issuer last returned it.
    pub read_at: SystemTime,
}

impl FetchedJwks {
    /// Keys that the issuer has just returned.
    pub fn new(keys: String) -> Self {
        let read_at = SystemTime::now();
        Self { keys, read_at }
    }
}

impl fmt::Display for JwksSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            JwksLocation::Uri(uri) => f.write_str(uri),
            JwksLocation::Issuer(issuer) => write!(f, "issuer {issuer}"),
        }
    }
}

/// Translates a RequestAuthentication.
pub fn translate(
    object: &kinds::RequestAuthentication,
    root_namespace: &str,
) -> Parsed<Authentication> {
    let spec = &object.spec;
    let meta = &object.metadata;
    let namespace = namespace_of(meta);
    let name = meta.name.as_deref().unwrap_or_default();
    let defects = find_defects(object);
    let mut problems = defects.harmless().to_vec();
    let references = (spec.target_ref.as_ref(), spec.target_refs.as_slice());
    problems.extend(target_warnings(references, namespace));
    let mut targets = parse_targets(references, namespace, root_namespace, &mut problems);
    if defects.is_serious() && targets_may_be_lost(&targets, spec.selector.as_ref(), &defects) {
        targets = vec![Target::namespace(namespace)];
    }
    let scope = gateway_scope(spec.selector.as_ref(), references);
    let requires_token = spec.jwt_rules.iter().any(is_required);
    if defects.is_serious() {
        let reported = problems.clone();
        let effect = "waypoints deny every request that it may apply to";
        let value = Authentication {
            targets,
            scope,
            requires_token,
            rules: Vec::new(),
            problems: reported,
            invalid: Some(defects.report(effect, &mut problems)),
            deny_policy: Some(wire::Policy {
                namespace: namespace.to_owned(),
                name: format!("invalid_request_authentication_{name}"),
                action: wire::PolicyAction::Deny.into(),
                rules: vec![wire::PolicyRule::default()],
                ..wire::Policy::default()
            }),
        };
        return Parsed { value, problems };
    }
    let resource = format!("{namespace}/{name}");
    let rules = spec.jwt_rules.iter().enumerate().map(|(index, spec)| {
        let path = format!("spec.jwtRules[{index}]");
        translate_rule(spec, &path, &resource, &mut problems)
    });
    let rules = rules.collect();
    let reported = problems.clone();
    Parsed {
        value: Authentication {
            targets,
            scope,
            requires_token,
            rules,
            problems: reported,
            invalid: None,
            deny_policy: None,
        },
        problems,
    }
}

fn is_required(rule: &kinds::JwtRule) -> bool {
    !matches!(rule.presence, None | Some(JwtPresence::Optional))
}

fn find_defects(object: &kinds::RequestAuthentication) -> DefectReport {
    let spec = &object.spec;
    let mut defects = DefectReport::new(&object.metadata, &object.defects);
    defects.add_unknown("spec", &spec.unknown_fields);
    defects.add_selector(spec.selector.as_ref());
    let namespace = namespace_of(&object.metadata);
    add_invalid_targets(
        (spec.target_ref.as_ref(), &spec.target_refs),
        namespace,
        &mut defects,
    );
    for (index, rule) in spec.jwt_rules.iter().enumerate() {
        let path = format!("spec.jwtRules[{index}]");
        defects.add_unknown(&path, &rule.unknown_fields);
        add_invalid_values(rule, &path, &mut defects);
    }
    defects
}

/// Adds the invalid values that make it unclear which tokens a rule accepts, or where it extracts them from.
fn add_invalid_values(rule: &kinds::JwtRule, path: &str, defects: &mut DefectReport) {
    match (&rule.jwks, rule.jwks_uri.as_deref()) {
        (Some(_), Some(_)) => defects.add_invalid(path, "has both jwks and jwksUri"),
        (_, Some("")) => defects.add_invalid(format!("{path}.jwksUri"), "is empty"),
        (_, None) if rule.issuer.is_empty() => {
            defects.add_invalid(path, "has neither issuer nor jwksUri")
        }
        _ => {}
    }
    if let Some(JwtPresence::Unknown(text)) = &rule.presence {
        defects.add_invalid(
            format!("{path}.presence"),
            format!("{text:?} is neither OPTIONAL nor REQUIRED"),
        );
    }
    let headers = rule.from_headers.iter().map(|header| &header.name);
    let claims = rule.output_claim_to_headers.iter();
    let lists: [(&str, Vec<&String>); 6] = [
        ("audiences", rule.audiences.iter().collect()),
        ("fromHeaders", headers.collect()),
        ("fromParams", rule.from_params.iter().collect()),
        ("fromCookies", rule.from_cookies.iter().collect()),
        (
            "spaceDelimitedClaims",
            rule.space_delimited_claims.iter().collect(),
        ),
        (
            "outputClaimToHeaders",
            claims
                .flat_map(|claim| [&claim.header, &claim.claim])
                .collect(),
        ),
    ];
    for (name, values) in lists {
        if values.iter().any(|value| value.is_empty()) {
            defects.add_invalid(format!("{path}.{name}"), "has an empty value");
        }
    }
}

fn translate_rule(
    spec: &kinds::JwtRule,
    path: &str,
    resource: &str,
    problems: &mut Vec<Problem>,
) -> JwtRule {
    let mut errors = Vec::new();
    let timeout = match spec.timeout.as_deref().map(istio_duration) {
        None => DEFAULT_FETCH_TIMEOUT,
        Some(Ok(timeout)) if !timeout.is_zero() && timeout <= MAX_FETCH_TIMEOUT => timeout,
        Some(parsed) => {
            let cause = parsed.map_or_else(
                |reason| reason,
                |_| format!("must be greater than 0 and at most {MAX_FETCH_TIMEOUT:?}"),
            );
            let reason = format!("{cause}; using {DEFAULT_FETCH_TIMEOUT:?}");
            problems.push(Problem::new(format!("{path}.timeout"), reason));
            DEFAULT_FETCH_TIMEOUT
        }
    };
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let (keys, location) = match (non_empty(&spec.jwks), non_empty(&spec.jwks_uri)) {
        (Some(keys), _) => (keys, None),
        (None, Some(uri)) => (String::new(), Some(("jwksUri", JwksLocation::Uri(uri)))),
        (None, None) => {
            let issuer = JwksLocation::Issuer(spec.issuer.clone());
            (String::new(), Some(("issuer", issuer)))
        }
    };
    if let Some(count) = count_keys(&keys).filter(|count| *count > MAX_JWKS_KEYS) {
        problems.push(Problem::new(
            format!("{path}.jwks"),
            format!("has {count} keys, of which the first {MAX_JWKS_KEYS} are used"),
        ));
    }
    if let Some((field, JwksLocation::Uri(uri) | JwksLocation::Issuer(uri))) = &location
        && !uri.starts_with("https://")
        && !uri.starts_with("http://")
    {
        let reason = format!("{uri:?} is not an http or https URL, and jwks is not set");
        errors.push(((*field).to_owned(), reason));
    }
    let mut is_header = |field: String, name: &str| {
        let is_valid = name.parse::<HeaderName>().is_ok();
        if !is_valid {
            errors.push((field, format!("{name:?} is not a valid header name")));
        }
        is_valid
    };
    let headers = spec
        .from_headers
        .iter()
        .enumerate()
        .filter_map(|(i, header)| {
            let is_valid = is_header(format!("fromHeaders[{i}].name"), &header.name);
            is_valid.then(|| wire::TokenHeader {
                name: header.name.clone(),
                prefix: header.prefix.clone().unwrap_or_default(),
            })
        });
    let headers = headers.collect();
    let payload = spec.output_payload_to_header.as_deref();
    let payload = payload.filter(|name| !name.is_empty());
    let payload = payload.filter(|name| is_header("outputPayloadToHeader".to_owned(), name));
    let claims = spec.output_claim_to_headers.iter().enumerate();
    let claims = claims.filter_map(|(i, claim)| {
        let is_valid = is_header(format!("outputClaimToHeaders[{i}].header"), &claim.header);
        is_valid.then(|| wire::ClaimHeader {
            header: claim.header.clone(),
            claim: claim.claim.clone(),
        })
    });
    let claim_headers = claims.collect();
    let no_keys = errors
        .first()
        .map(|(field, reason)| format!("{path}.{field}: {reason}"));
    problems.extend(errors.into_iter().map(|(field, reason)| {
        let reason = format!("{reason}; tokens of this issuer are rejected");
        Problem::new(format!("{path}.{field}"), reason)
    }));
    let jwks_source = location.filter(|_| no_keys.is_none());
    let jwks_source = jwks_source.map(|(_, location)| JwksSource { location, timeout });
    let message = wire::TokenRule {
        of: resource.to_owned(),
        issuer: spec.issuer.clone(),
        audiences: spec.audiences.clone(),
        inline_keys: !keys.is_empty(),
        keys,
        no_keys: no_keys.unwrap_or_default(),
        keys_source: jwks_source.as_ref().map(JwksSource::id).unwrap_or_default(),
        keys_read_at: 0,
        required: is_required(spec),
        headers,
        params: spec.from_params.clone(),
        cookies: spec.from_cookies.clone(),
        forward: spec.forward_original_token.unwrap_or_default(),
        payload_header: payload.unwrap_or_default().to_owned(),
        claim_headers,
        space_delimited: spec.space_delimited_claims.clone(),
    };
    JwtRule {
        message,
        jwks_source,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_beyond_the_jwks_limit_are_reported() {
        let problems = |count: usize| {
            let keys = json!({"keys": vec![json!({"kty": "EC"}); count]}).to_string();
            let object = serde_json::from_value(json!({
                "metadata": {"name": "jwt", "namespace": "shop"},
                "spec": {
                    "targetRefs": [{"kind": "Service", "group": "", "name": "app"}],
                    "jwtRules": [{"issuer": "https://a", "jwks": keys}],
                },
            }));
            translate(&object.expect("an object"), "istio-system").problems
        };
        assert_eq!(problems(64), []);
        let found = problems(65);
        let found: Vec<_> = found
            .iter()
            .map(|problem| (&*problem.field, &*problem.reason))
            .collect();
        assert_eq!(
            found,
            [(
                "spec.jwtRules[0].jwks",
                "has 65 keys, of which the first 64 are used"
            )]
        );
    }
}
