// SPDX-License-Identifier: Apache-2.0
//! Generates the ValidatingAdmissionPolicies of `deploy/chart` from the CRD schemas and Istio's validation rules.
//!
//! The CRDs preserve unknown fields, because pruning one can turn a stored DENY into an ALLOW. These policies reject
//! unknown fields when a spec is written, and do not affect stored objects.

mod rules;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::object::Kind;
use crate::parse::null_fields;

pub(super) const HEADER: &str = "\
# Rejects Istio resources with unknown fields or invalid values. Stored objects are not changed, and their status,
# their metadata and their deletion are not checked.
";

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const TOP_LEVEL: &str = "['apiVersion', 'kind', 'metadata', 'status']";

/// The policy and its binding for a kind whose spec has this schema.
pub(super) fn objects(kind: Kind, spec: &Value) -> [Value; 2] {
    let unknown_keys = format!("dyn(object).filter(k, k != 'spec' && !(k in {TOP_LEVEL}))");
    let mut validations = vec![json!({
        "expression": format!("{unknown_keys}.size() == 0"),
        "messageExpression": format!("'unknown top-level field: ' + {unknown_keys}.join(' ')"),
    })];
    // These come early, because the server reports only the first failure, and later tests fail on a null.
    reject_nulls(kind, &mut validations);
    reject_unknown_fields(spec, "", &mut validations);
    for (path, test, message) in rules::for_kind(kind) {
        validations.push(json!({
            "expression": for_each_at(&path, &test, Fold::All),
            "message": format!("spec{path}: {message}"),
        }));
    }
    with_binding(
        kind,
        &format!("culvert-validate-{}", kind.plural()),
        &validations,
    )
}

/// The Gateway API's own CRDs validate everything but the nulls that `kubectl apply` removes.
pub(super) fn gateway_api_objects() -> impl Iterator<Item = Value> {
    [Kind::Gateway, Kind::ListenerSet, Kind::ReferenceGrant]
        .into_iter()
        .flat_map(|kind| {
            let name = format!("culvert-validate-gateway-api-{}", kind.plural());
            let mut validations = Vec::from_iter(reject_applied_nulls(kind));

            // Charts often leave these null, which is harmless without client certificates.
            if kind != Kind::ReferenceGrant {
                validations.extend(reject_applied(
                    ["hostname", "options", "tls"],
                    Some(r#"MUTUAL"|"frontend":[{]"#),
                ));
            }
            with_binding(kind, &name, &validations)
        })
}

fn with_binding(kind: Kind, name: &str, validations: &[Value]) -> [Value; 2] {
    let metadata = json!({"name": name, "labels": {"app": "istiod"}});
    let changes_content = format!(
        "oldObject == null || has(oldObject.spec) != has(object.spec) || dyn(object).exists(k, \
         !(k in {TOP_LEVEL}) && !(k in dyn(oldObject) && dyn(oldObject)[k] == dyn(object)[k]))"
    );
    let policy = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": metadata,
        "spec": {
            "failurePolicy": "Fail",
            "matchConstraints": {"resourceRules": [{
                "apiGroups": [kind.group()], "apiVersions": ["*"],
                "operations": ["CREATE", "UPDATE"], "resources": [kind.plural()],
            }]},
            "matchConditions": [{"name": "changes-content", "expression": changes_content}],
            "variables": [{"name": "spec", "expression": "has(object.spec) ? dyn(object.spec) : dyn({})"}],
            "validations": validations,
        },
    });
    let binding = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": metadata,
        "spec": {"policyName": name, "validationActions": ["Deny"]},
    });
    [policy, binding]
}

/// Adds the validations that reject a null where an absent field would allow more.
fn reject_nulls(kind: Kind, validations: &mut Vec<Value>) {
    for path in null_fields::paths(kind) {
        validations.push(json!({
            "expression": for_each_at(&path.replace(".*", "{}"), "self != null", Fold::All),
            "message": format!("spec{path}: has no value; set one or remove the key"),
        }));
    }
    validations.extend(reject_applied_nulls(kind));
}

/// `kubectl apply` removes nulls from the object, but not from the copy that it puts into an annotation.
fn reject_applied_nulls(kind: Kind) -> Option<Value> {
    // The keys, at any depth, that turn off TLS, client certificates or a restriction, and whose nulls no CRD keeps.
    let pruned: &[&str] = match kind {
        Kind::DestinationRule => &[
            "tls",
            "mode",
            "credentialName",
            "caCertificates",
            "subjectAltNames",
        ],
        Kind::IstioGateway => &[
            "selector",
            "selector{}",
            "subjectAltNames",
            "verifyCertificateHash",
            "verifyCertificateSpki",
        ],
        Kind::Gateway | Kind::ListenerSet => &[
            "frontend",
            "default",
            "perPort",
            "validation",
            "options{}",
            "matchLabels",
            "matchLabels{}",
            "matchExpressions",
        ],
        Kind::ReferenceGrant => &["name"],
        _ => &[],
    };
    let paths = super::nullable_paths(kind).chain(pruned.iter().copied());
    reject_applied(paths, None)
}

/// With `context`, only if this or the previous applied text matches that regular expression.
fn reject_applied<'a>(
    paths: impl IntoIterator<Item = &'a str>,
    context: Option<&str>,
) -> Option<Value> {
    let patterns: BTreeSet<String> = paths.into_iter().map(null_pattern).collect();
    if patterns.is_empty() {
        return None;
    }
    let pattern = format!(
        r#""spec":.*"({})":null"#,
        Vec::from_iter(patterns).join("|")
    );
    let applied =
        |object| format!("dyn({object}).metadata.?annotations[?'{LAST_APPLIED}'].orValue('')");
    let (new, old) = (applied("object"), applied("oldObject"));
    let mut expression =
        format!("!{new}.matches('{pattern}') || oldObject != null && {old} == {new}");
    if let Some(context) = context {
        expression += &format!(
            " || !{new}.matches('{context}') && (oldObject == null || !{old}.matches('{context}'))"
        );
    }
    Some(json!({
        "expression": expression,
        "messageExpression": format!(
            "'spec: a key has no value; set one or remove the key: ' + {new}.find('{pattern}').find('[^,{{]*$')"
        ),
    }))
}

/// A regular expression for the JSON text from the last key of a path to the quote that ends the key of a null.
fn null_pattern(path: &str) -> String {
    let parent = path.strip_suffix("{}").or(path.strip_suffix(".*"));
    let key = parent
        .unwrap_or(path)
        .rsplit('.')
        .next()
        .unwrap_or_default();
    match parent {
        Some(_) => format!(r#"{key}":[{{][^{{}}]*"#),
        None => key.to_owned(),
    }
}

/// Adds a validation for each object in the schema, which rejects keys that Istio does not define.
fn reject_unknown_fields(schema: &Value, path: &str, validations: &mut Vec<Value>) {
    if let Some(fields) = schema["properties"].as_object() {
        let names = fields.keys().map(String::as_str);
        let names: Vec<&str> = names.chain(rules::unsupported_fields(path)).collect();
        let known = format!("k in ['{}']", names.join("', '"));
        let unknown = format!("self.filter(k, !({known})).map(k, ' ' + k).join()");
        let unknown = for_each_at(path, &unknown, Fold::Join);
        validations.push(json!({
            "expression": for_each_at(path, &format!("self.all(k, {known})"), Fold::All),
            "messageExpression": format!("'spec{path}: unknown field:' + {unknown}"),
        }));
        for (name, field) in fields {
            reject_unknown_fields(field, &format!("{path}.{name}"), validations);
        }
    }
    for (key, step) in [("items", "[]"), ("additionalProperties", "{}")] {
        if let Some(inner) = schema.get(key) {
            reject_unknown_fields(inner, &format!("{path}{step}"), validations);
        }
    }
}

/// How the results for several values are combined.
#[derive(Clone, Copy)]
enum Fold {
    /// Each must be true.
    All,
    /// The strings are concatenated.
    Join,
}

/// A CEL expression that evaluates `inner` with `self` bound to each value at a path below the spec. In a path, `[]`
/// means each item of a list and `{}` each value of a map.
fn for_each_at(path: &str, inner: &str, fold: Fold) -> String {
    fn descend(value: &str, path: &str, inner: &str, fold: Fold) -> String {
        if let Some(rest) = path.strip_prefix('.') {
            let (name, rest) = rest.split_at(rest.find(['.', '[', '{']).unwrap_or(rest.len()));
            let then = descend(&format!("{value}.{name}"), rest, inner, fold);
            return match fold {
                Fold::All => format!("!has({value}.{name}) || {then}"),
                Fold::Join => format!("(has({value}.{name}) ? {then} : '')"),
            };
        }
        let Some((step, rest)) = path.split_at_checked(2) else {
            return format!("({})", inner.replace("self", value));
        };
        let each = format!("x{}", rest.matches(['[', '{']).count());
        let then = match step {
            "[]" => descend(&each, rest, inner, fold),
            _ => descend(&format!("{value}[{each}]"), rest, inner, fold),
        };
        match fold {
            // A separate rule rejects a nullable list that is null.
            Fold::All => format!("{value} == null || {value}.all({each}, {then})"),
            Fold::Join => format!("{value}.map({each}, {then}).join()"),
        }
    }
    descend("variables.spec", path, inner, fold)
}
