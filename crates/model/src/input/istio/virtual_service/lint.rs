// SPDX-License-Identifier: Apache-2.0
//! Finds the matches of a VirtualService that an earlier one covers. They are compared as JSON, so that a new condition needs no code.

use kinds::virtual_service::VirtualServiceSpec;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::finding::{Code, Finding};

/// Each match is compared with all earlier ones, so later ones are not checked.
const MAX_MATCHES: usize = 256;

/// The conditions of one match that are set.
type Conditions = Map<String, Value>;

pub(crate) fn unreachable_rules(spec: &VirtualServiceSpec) -> Vec<Finding> {
    let mut findings = Vec::new();
    for all in [
        matches("http", &spec.http),
        matches("tls", &spec.tls),
        matches("tcp", &spec.tcp),
    ] {
        for (position, (field, conditions)) in all.iter().enumerate() {
            if let Some((earlier, _)) = all[..position]
                .iter()
                .find(|(_, earlier)| covers(earlier, conditions))
            {
                findings.push(
                    Code::UnreachableRule
                        .at(field, format!("is never reached: {earlier} matches first")),
                );
            }
        }
    }
    findings
}

/// The first match on a token's claims.
pub(crate) fn claim_match(spec: &VirtualServiceSpec) -> Option<String> {
    let has_claims = |conditions: &Conditions| {
        let headers = ["headers", "withoutHeaders"]
            .into_iter()
            .filter_map(|key| conditions.get(key)?.as_object());
        headers
            .flat_map(Map::keys)
            .any(|name| name.starts_with("@request.auth.claims"))
    };
    matches("http", &spec.http)
        .into_iter()
        .find_map(|(field, conditions)| has_claims(&conditions).then_some(field))
}

/// Each with its field. A rule without matches has one without conditions.
fn matches(list: &str, rules: &[impl Serialize]) -> Vec<(String, Conditions)> {
    let mut all = Vec::new();
    for (position, rule) in rules.iter().enumerate().take(MAX_MATCHES) {
        let rule = serde_json::to_value(rule).unwrap_or_default();
        // A delegate takes only what its own rules match.
        if is_set(&rule["delegate"]) {
            continue;
        }

        let entries = rule["match"].as_array().map_or(&[][..], Vec::as_slice);
        if entries.is_empty() {
            all.push((format!("spec.{list}[{position}]"), Conditions::new()));
        }
        for (index, entry) in entries.iter().enumerate() {
            let mut conditions = entry.as_object().cloned().unwrap_or_default();
            conditions.retain(|key, value| key != "name" && key != "statPrefix" && is_set(value));
            all.push((
                format!("spec.{list}[{position}].match[{index}]"),
                conditions,
            ));
        }
    }
    all.truncate(MAX_MATCHES);
    all
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(_) => *value != 0,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Whether all traffic that meets `later` also meets `earlier`.
fn covers(earlier: &Conditions, later: &Conditions) -> bool {
    let ignores_case = |conditions: &Conditions| conditions.contains_key("ignoreUriCase");
    earlier.iter().all(|(key, condition)| {
        let other = later.get(key).unwrap_or(&Value::Null);
        match key.as_str() {
            "ignoreUriCase" => true,
            "uri" if ignores_case(later) && !ignores_case(earlier) => false,
            "uri" => {
                let path = other["prefix"].as_str().or(other["exact"].as_str());
                condition == other
                    || path
                        .zip(condition["prefix"].as_str())
                        .is_some_and(|(path, prefix)| path.starts_with(prefix))
            }
            "headers" | "queryParams" => condition
                .as_object()
                .into_iter()
                .flatten()
                .all(|(name, value)| other.get(name) == Some(value)),
            _ => condition == other,
        }
    })
}
