// SPDX-License-Identifier: Apache-2.0
//! Finds what decoding loses without an error: unknown keys, and empty values that would read as absent.

use super::null_fields::{self, SCOPE_KEYS};
use super::readable;
use crate::defect::{Defect, Loss};
use crate::istio::{AuthorizationPolicy, RuleFrom, RuleTo};
use crate::object::Kind;
use crate::tree::{IgnoredField, Node, Step, Value, field_path};

/// The ignored keys that are configuration errors: those at the top level, in the metadata, and in the spec of Istio's,
/// Linkerd's, Cilium's and Culvert's kinds, in routes, NetworkPolicies and ReferenceGrants, and in a Gateway's listeners and TLS settings.
/// The other specs have valid fields that are not read.
pub(super) fn unknown_keys(kind: Kind, ignored: Vec<IgnoredField>) -> impl Iterator<Item = Defect> {
    ignored
        .into_iter()
        .filter_map(move |IgnoredField { path, value }| {
            let (Step::Field(section), Step::Field(key)) = (path.first()?, path.last()?) else {
                return None;
            };
            let is_error = match section.as_str() {
                "apiVersion" | "kind" | "status" => false,
                "spec" if kind.is_istio() => !kind.is_advisory(),
                "spec" if matches!(kind, Kind::Gateway | Kind::ListenerSet) => {
                    path.len() == 2 || matches!(&path[1], Step::Field(part) if ["listeners", "tls", "allowedListeners"].contains(&part.as_str()))
                }
                "spec" if kind.is_route() && !kind.is_linkerd() => {
                    key != "useDefaultGateways"
                }
                "spec" if matches!(kind, Kind::GatewayPolicy | Kind::NetworkPolicy | Kind::ReferenceGrant) => true,
                "spec" => kind.is_linkerd() || Kind::CILIUM.contains(&kind),
                "metadata" => path.len() == 2,
                _ => path.len() == 1,
            };
            is_error.then(|| Defect {
                field: field_path(&path),
                reason: "is not known".to_owned(),
                loss: Loss::Field {
                    key: key.clone(),
                    value,
                },
            })
        })
}

/// The [`null_fields`] that have no value.
pub(super) fn empty_values(kind: Kind, object: &Node<'_>) -> Vec<Defect> {
    let mut defects = Vec::new();
    let Some(spec) = object.field("spec") else {
        return defects;
    };

    // A template may leave one way to give the scope empty, and use another.
    let has_scope = || {
        let mut values = SCOPE_KEYS.iter().filter_map(|key| spec.field(key));
        values.any(|value| !value.is_null())
    };
    for path in null_fields::paths(kind) {
        if !(SCOPE_KEYS.contains(&&path[1..]) && has_scope()) {
            add_empty_values(spec, "spec", path, &mut defects);
        }
    }
    for path in null_fields::paths_in_files(kind) {
        add_empty_values(spec, "spec", path, &mut defects);
    }

    // Such a route would match every request, and admit its clients there.
    if readable::is_server_route(object, kind) {
        for path in null_fields::SERVER_ROUTE {
            add_empty_values(spec, "spec", path, &mut defects);
        }
    }

    // A policy without rules often has no selector, and one with `policyTypes` has said what it isolates.
    if kind == Kind::NetworkPolicy {
        let has = |key| spec.field(key).is_some_and(|value| !value.is_null());
        let has_rules = ["ingress", "egress"].into_iter().any(|key| {
            spec.field(key).is_some_and(
                |rules| matches!(&rules.value, Value::Sequence(rules) if !rules.is_empty()),
            )
        });
        if has_rules {
            add_empty_values(spec, "spec", ".podSelector", &mut defects);
            add_empty_values(spec, "spec", ".podSelector.*", &mut defects);
        }
        if !has("policyTypes") {
            add_empty_values(spec, "spec", ".egress", &mut defects);
        }
    }

    // Decoding skips a misspelt key without a value, and an empty rule matches everything.
    if kind == Kind::AuthorizationPolicy {
        let mut keys = Vec::new();
        add_empty_values(spec, "spec", ".rules[].*", &mut keys);
        keys.retain(|defect| {
            ![".from", ".to", ".when"]
                .iter()
                .any(|known| defect.field.ends_with(known))
        });
        defects.extend(keys);
    }
    defects
}

/// Adds the empty values at `path` below `node`, which is at `field`.
fn add_empty_values(node: &Node<'_>, field: &str, path: &str, defects: &mut Vec<Defect>) {
    let Some((step, rest)) = null_fields::first_step(path) else {
        return;
    };
    match &node.value {
        Value::Sequence(items) if step == "[]" => {
            for (index, item) in items.iter().enumerate() {
                add_empty_values(item, &format!("{field}[{index}]"), rest, defects);
            }
        }
        Value::Mapping(entries) => {
            for (key, child) in entries {
                let field = match step {
                    "{}" if key.parse::<u16>().is_ok() => format!("{field}[{key}]"),
                    "{}" => format!("{field}[{key:?}]"),
                    _ if step == ".*" || step[1..] == **key => format!("{field}.{key}"),
                    _ => continue,
                };
                if rest.is_empty() && is_empty(step, child) {
                    defects.push(no_value(field, key));
                } else {
                    add_empty_values(child, &field, rest, defects);
                }
            }
        }
        _ => {}
    }
}

/// An empty text, map or list is a value, except in the fields where Istio refuses it.
fn is_empty(step: &str, node: &Node<'_>) -> bool {
    match &node.value {
        Value::Text(text) => {
            text.is_empty() && matches!(step, ".action" | ".mode" | ".issuer" | ".hostname")
        }
        Value::Mapping(entries) => entries.is_empty() && step == ".portLevelMtls",
        _ => node.is_null(),
    }
}

fn no_value(field: String, key: &str) -> Defect {
    Defect {
        field,
        reason: "has no value".to_owned(),
        loss: Loss::Field {
            key: key.to_owned(),
            value: serde_json::Value::Null,
        },
    }
}

/// Adds one empty entry to each `from` or `to` that is present but empty. An absent list matches every client, whereas
/// an empty entry is invalid.
pub(super) fn mark_empty_clauses(policy: &mut AuthorizationPolicy, object: &Node<'_>) {
    let rules = object.field("spec").and_then(|spec| spec.field("rules"));
    let Some(Value::Sequence(raw)) = rules.map(|node| &node.value) else {
        return;
    };
    for (rule, raw) in policy.spec.rules.iter_mut().zip(raw) {
        if rule.from.is_empty() && raw.field("from").is_some() {
            rule.from.push(RuleFrom::default());
        }
        if rule.to.is_empty() && raw.field("to").is_some() {
            rule.to.push(RuleTo::default());
        }
    }
}
