// SPDX-License-Identifier: Apache-2.0
//! The `corsPolicy` of a VirtualService rule.

use kinds::virtual_service as vs;
use proto::waypoint as wire;
use proto::waypoint::http_filter::Kind;
use proto::waypoint::value_match::Value;

use super::matching;
use crate::input::gateway_api::routes::filters::{DEFAULT_MAX_AGE, is_origin};
use crate::input::route::{Filter, RouteErrors, values};

/// The maximum length of each list.
const MAX_ENTRIES: usize = 256;

pub(super) fn parse(
    spec: Option<&vs::CorsPolicy>,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<Filter> {
    let spec = spec?;
    let at = format!("{at}.corsPolicy");
    errors.add_unknown(&at, &spec.unknown_fields);
    let max_age = match spec.max_age.as_deref().map(values::istio_duration) {
        None => DEFAULT_MAX_AGE,
        Some(Ok(age)) => u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
        Some(Err(reason)) => {
            errors.add(format!("{at}.maxAge"), reason);
            0
        }
    };
    if let Some(vs::UnmatchedPreflights::Unknown(other)) = &spec.unmatched_preflights {
        errors.add(
            format!("{at}.unmatchedPreflights"),
            format!("{other:?} is not known"),
        );
    }
    let (allow_origins, origin_patterns) = origins(spec, &at, errors);
    Some(Filter::resolved(Kind::Cors(wire::Cors {
        allow_origins,
        origin_patterns,
        allow_credentials: spec.allow_credentials == Some(true),
        allow_methods: tokens(&spec.allow_methods, &format!("{at}.allowMethods"), errors),
        allow_headers: tokens(&spec.allow_headers, &format!("{at}.allowHeaders"), errors),
        expose_headers: tokens(&spec.expose_headers, &format!("{at}.exposeHeaders"), errors),
        max_age,
        forward_preflights: spec.unmatched_preflights != Some(vs::UnmatchedPreflights::Ignore),
    })))
}

/// The allowed origins, and the expressions for further ones. Only `*` by itself is a wildcard.
fn origins(
    spec: &vs::CorsPolicy,
    at: &str,
    errors: &mut RouteErrors,
) -> (Vec<String>, Vec<String>) {
    let (field, matches): (_, Vec<_>) = if spec.allow_origins.is_empty() {
        let exact = spec.allow_origin.iter().map(|origin| vs::StringMatch {
            exact: Some(origin.clone()),
            ..vs::StringMatch::default()
        });
        ("allowOrigin", exact.collect())
    } else {
        ("allowOrigins", spec.allow_origins.clone())
    };
    errors.check_len(MAX_ENTRIES, matches.len(), &format!("{at}.{field}"));
    let (mut origins, mut patterns) = (Vec::new(), Vec::new());
    for (position, matcher) in matches.iter().take(MAX_ENTRIES).enumerate() {
        if [&matcher.exact, &matcher.prefix]
            .iter()
            .any(|text| text.as_deref() == Some("*"))
        {
            return (vec!["*".to_owned()], Vec::new());
        }
        match matching::parse_matcher(matcher).and_then(matching::value_match) {
            Ok(Value::Exact(origin)) if is_origin(&origin) && !origin.contains('*') => {
                origins.push(origin)
            }
            // Such as `null`, or `capacitor://localhost`.
            Ok(Value::Exact(origin)) => patterns.push(regex::escape(&origin)),
            Ok(Value::Regex(pattern)) => patterns.push(pattern),
            Err(reason) => errors.add(format!("{at}.{field}[{position}]"), reason),
        }
    }
    (origins, patterns)
}

/// Istio joins the entries with commas, so one entry may hold several names.
fn tokens(entries: &[String], at: &str, errors: &mut RouteErrors) -> Vec<String> {
    let names = entries
        .iter()
        .flat_map(|entry| entry.split(','))
        .map(str::trim);
    let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    errors.check_len(MAX_ENTRIES, names.len(), at);
    if names.contains(&"*") {
        return vec!["*".to_owned()];
    }
    if let Some(name) = names.iter().find(|name| !values::is_token(name)) {
        errors.add(
            at,
            format!("{name:?} is not the name of a method or header"),
        );
    }
    names.into_iter().map(str::to_owned).collect()
}
