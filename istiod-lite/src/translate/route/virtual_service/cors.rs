// SPDX-License-Identifier: Apache-2.0
//! The `corsPolicy` of a VirtualService rule.

use cluster::kinds::virtual_service as vs;
use proto::waypoint::{self as wire, http_filter::Kind, value_match::Value};

use super::super::filters::{DEFAULT_MAX_AGE, is_origin};
use super::super::{Faults, Filter, values};
use super::conditions;

/// Entries of each list.
const MAX_ENTRIES: usize = 256;

pub(super) fn read(given: Option<&vs::CorsPolicy>, at: &str, own: &mut Faults) -> Option<Filter> {
    let given = given?;
    let at = format!("{at}.corsPolicy");
    own.unknown(&at, &given.unknown_fields);
    let max_age = match given.max_age.as_deref().map(values::fraction) {
        None => DEFAULT_MAX_AGE,
        Some(Ok(age)) => u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
        Some(Err(words)) => {
            own.add(format!("{at}.maxAge"), words);
            0
        }
    };
    if let Some(vs::UnmatchedPreflights::Unknown(other)) = &given.unmatched_preflights {
        own.add(
            format!("{at}.unmatchedPreflights"),
            format!("{other:?} is not known"),
        );
    }
    let (allow_origins, origin_patterns) = origins(given, &at, own);
    Some(Filter::ready(Kind::Cors(wire::Cors {
        allow_origins,
        origin_patterns,
        allow_credentials: given.allow_credentials == Some(true),
        allow_methods: tokens(&given.allow_methods, &format!("{at}.allowMethods"), own),
        allow_headers: tokens(&given.allow_headers, &format!("{at}.allowHeaders"), own),
        expose_headers: tokens(&given.expose_headers, &format!("{at}.exposeHeaders"), own),
        max_age,
        forward_preflights: given.unmatched_preflights != Some(vs::UnmatchedPreflights::Ignore),
    })))
}

/// The allowed origins, and the expressions for further ones. Only `*` by itself is a wildcard.
fn origins(given: &vs::CorsPolicy, at: &str, own: &mut Faults) -> (Vec<String>, Vec<String>) {
    let (field, matches): (_, Vec<_>) = if given.allow_origins.is_empty() {
        let exact = given.allow_origin.iter().map(|origin| vs::StringMatch {
            exact: Some(origin.clone()),
            ..vs::StringMatch::default()
        });
        ("allowOrigin", exact.collect())
    } else {
        ("allowOrigins", given.allow_origins.clone())
    };
    own.at_most(MAX_ENTRIES, matches.len(), &format!("{at}.{field}"));
    let (mut origins, mut patterns) = (Vec::new(), Vec::new());
    for (position, one) in matches.iter().take(MAX_ENTRIES).enumerate() {
        if [&one.exact, &one.prefix]
            .iter()
            .any(|text| text.as_deref() == Some("*"))
        {
            return (vec!["*".to_owned()], Vec::new());
        }
        match conditions::text(one).and_then(conditions::value) {
            Ok(Value::Exact(origin)) if is_origin(&origin) && !origin.contains('*') => {
                origins.push(origin)
            }
            // Such as `null`, or `capacitor://localhost`.
            Ok(Value::Exact(origin)) => patterns.push(regex::escape(&origin)),
            Ok(Value::Regex(pattern)) => patterns.push(pattern),
            Err(words) => own.add(format!("{at}.{field}[{position}]"), words),
        }
    }
    (origins, patterns)
}

/// Istio joins the entries with commas, so one entry may hold several names.
fn tokens(given: &[String], at: &str, own: &mut Faults) -> Vec<String> {
    let names = given
        .iter()
        .flat_map(|entry| entry.split(','))
        .map(str::trim);
    let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    own.at_most(MAX_ENTRIES, names.len(), at);
    if names.contains(&"*") {
        return vec!["*".to_owned()];
    }
    if let Some(name) = names.iter().find(|name| !values::is_token(name)) {
        own.add(
            at,
            format!("{name:?} is not the name of a method or header"),
        );
    }
    names.into_iter().map(str::to_owned).collect()
}
