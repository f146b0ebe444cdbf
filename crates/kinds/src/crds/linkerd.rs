// SPDX-License-Identifier: Apache-2.0
//! Generates minimal CRDs of Linkerd's kinds for tests against an API server. Users keep Linkerd's own.

use serde_json::{Value, json};

use crate::object::Kind;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/linkerd-crds.yaml");
const HEADER: &str = "\
# SPDX-License-Identifier: Apache-2.0
# CRDs of Linkerd's kinds, for tests only: they validate no spec. `BLESS=1 cargo test -p kinds definitions` writes this file.
";

/// The schema of the kind's status. It refuses the same writes of a controller as Linkerd's CRD.
fn status(kind: Kind) -> Option<Value> {
    let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let fields = ["type", "status", "reason", "message", "lastTransitionTime"];
    let fields: serde_json::Map<_, _> = fields
        .map(|name| (name.to_owned(), json!({"type": "string"})))
        .into_iter()
        .collect();
    let conditions = json!({"type": "array", "items": {"type": "object", "properties": fields}});
    Some(match kind {
        Kind::ExternalWorkload => any,
        Kind::LinkerdHTTPRoute => json!({
            "type": "object", "required": ["parents"], "properties": {"parents": {"type": "array", "items": any}},
        }),
        Kind::EgressNetwork => json!({"type": "object", "properties": {"conditions": conditions}}),
        Kind::HTTPLocalRateLimitPolicy => json!({
            "type": "object", "required": ["targetRef"], "properties": {"conditions": conditions, "targetRef": any},
        }),
        _ => return None,
    })
}

fn crd(kind: Kind) -> Value {
    let mut schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    }});
    let mut subresources = json!({});
    if let Some(status) = status(kind) {
        schema["properties"]["status"] = status;
        subresources["status"] = json!({});
    }
    let version = |(position, name): (usize, &&str)| {
        let schema = if position == 0 {
            json!({"openAPIV3Schema": schema})
        } else {
            json!("schema")
        };
        json!({"name": name, "served": true, "storage": position == 0, "subresources": subresources, "schema": schema})
    };
    let versions: Vec<Value> = kind.versions().iter().enumerate().map(version).collect();
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{}.{}", kind.plural(), kind.group())},
        "spec": {
            "group": kind.group(), "scope": "Namespaced", "versions": versions,
            "names": {"kind": kind.name(), "plural": kind.plural()},
        },
    })
}

#[test]
fn custom_resource_definitions_for_tests_match_the_kinds() {
    let crds = super::manifest(Kind::LINKERD.iter().copied().map(crd));
    super::assert_up_to_date(FILE, &format!("{HEADER}{crds}"));
}
