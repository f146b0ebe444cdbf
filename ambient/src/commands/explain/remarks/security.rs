// SPDX-License-Identifier: Apache-2.0
//! Remarks on AuthorizationPolicies and RequestAuthentications.

use std::collections::BTreeMap;

use admin_api::cause::Code;
use kinds::Document;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Call;
use crate::commands::explain::Verdict;
use crate::kubernetes::Reference;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Authorization {
    action: String,
    selector: Selector,
    target_ref: Option<Reference>,
    target_refs: Vec<Reference>,
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    from: Vec<IgnoredAny>,
    to: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Authentication {
    jwt_rules: Vec<JwtRule>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct JwtRule {
    from_headers: Vec<TokenHeader>,
    from_params: Vec<IgnoredAny>,
    from_cookies: Vec<IgnoredAny>,
    audiences: Vec<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct TokenHeader {
    name: String,
    prefix: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

/// Only a policy that has decided, or that never could, has remarks.
pub(super) fn on_authorization(
    call: &Call<'_>,
    object: &Document,
    spec: &Authorization,
) -> Vec<String> {
    let mut remarks = Vec::new();
    if spec.rules.is_empty() {
        let effect = if spec.action == "DENY" {
            "denies"
        } else {
            "allows"
        };
        remarks.push(format!(
            "without rules it {effect} nothing; `rules: [{{}}]` matches all"
        ));
    }
    let step = call.path.deciding_step();
    let cause = &step.decision.cause;
    if !cause
        .objects
        .iter()
        .any(|deciding| super::refers_to(deciding, object))
    {
        return remarks;
    }

    if spec.action.is_empty() {
        remarks.push(
            "it has no action, so it is an ALLOW policy: it denies all that no ALLOW rule matches"
                .to_owned(),
        );
    }
    let target = spec
        .target_refs
        .iter()
        .chain(&spec.target_ref)
        .min_by_key(|target| !target.kind.starts_with("Gateway"));
    let scope = match target.map(|target| &*target.kind) {
        Some("Gateway") => Some(
            "it targets a Gateway, so it applies to every service and host of that proxy; for one Service, target the Service",
        ),
        Some("GatewayClass") => {
            Some("it targets a GatewayClass, so it applies at every waypoint of the mesh")
        }
        // No other policy applies to a pod of another namespace.
        None if step.place().split('/').next() != Some(object.namespace()) => {
            Some("it is in the root namespace, so it applies to pods in every namespace")
        }
        None if spec.selector.match_labels.is_empty() => {
            Some("it has no selector or targetRefs, so it applies to every pod of its namespace")
        }
        Some(_) | None => None,
    };
    remarks.extend(scope.map(str::to_owned));

    let has_matched = cause.code != Code::NoAllowRule;
    if has_matched
        && spec
            .rules
            .iter()
            .any(|rule| rule.from.len() > 1 || rule.to.len() > 1)
    {
        remarks.push("any one entry of `from`, or of `to`, is enough; fields that must all hold belong in one source or operation".to_owned());
    }
    if step.verdict() == Verdict::Allowed
        && (spec.rules.len() > 1 || step.decision.policies.len() > 1)
    {
        remarks.push(
            "one matching ALLOW rule is enough, whatever other ALLOW rules or policies require"
                .to_owned(),
        );
    }
    remarks
}

pub(super) fn on_authentication(call: &Call<'_>, spec: &Authentication) -> Vec<String> {
    let mut remarks = Vec::new();
    let tokens = call
        .payload
        .headers
        .iter()
        .filter_map(|(name, value)| Some((name, &value[..value.find("eyJ")?])));
    for (name, prefix) in tokens {
        let expected = |rule: &'_ JwtRule| {
            let has_default = rule.from_headers.is_empty()
                && rule.from_params.is_empty()
                && rule.from_cookies.is_empty();
            let listed = rule
                .from_headers
                .iter()
                .find(|header| header.name.eq_ignore_ascii_case(name));
            listed
                .map(|header| header.prefix.clone())
                .or_else(|| (has_default && name == "authorization").then(|| "Bearer ".to_owned()))
        };
        let prefixes = Vec::from_iter(spec.jwt_rules.iter().filter_map(expected));
        match prefixes.first() {
            None if name == "cookie" && spec.jwt_rules.iter().any(|rule| !rule.from_cookies.is_empty()) => {}
            None => remarks.push(format!("it reads no token from the header {name}: add that to fromHeaders, or the cookie to fromCookies")),
            Some(first) if prefixes.iter().all(|expected| expected != prefix) => {
                remarks.push(format!("the token in {name} follows {prefix:?}, but the prefix in fromHeaders, or by default, is {first:?}"));
            }
            Some(_) => {}
        }
    }

    let is_accepted =
        call.path.verdict() == Verdict::Allowed && call.header("authorization").is_some();
    if is_accepted && spec.jwt_rules.iter().any(|rule| rule.audiences.is_empty()) {
        remarks.push(
            "a rule without audiences accepts its issuer's tokens for any audience".to_owned(),
        );
    }
    remarks
}
