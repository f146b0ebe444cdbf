// SPDX-License-Identifier: Apache-2.0
//! Identifies the security resource in a YAML document with a syntax error, so that its scope can be closed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::known::{KindSupport, classify};
use super::names::key_of;
use super::{ListDefaults, SecurityImpact, type_of};
use crate::object::ObjectKey;
use crate::packed::PackedObject;
use crate::tree::{self, DecodeError, decode};

const HEADER_KEYS: [&str; 3] = ["apiVersion:", "kind:", "metadata:"];
const MAX_PORTS: usize = 16;

/// The placeholder of the security resource that the document's `apiVersion`, `kind` and `metadata` name, if these
/// can be read on their own.
pub fn placeholder_from_header(text: &str) -> Option<(ObjectKey, PackedObject)> {
    let header: String = sections(text, &HEADER_KEYS).collect();
    let documents = tree::from_yaml(&header, &mut 0).ok()?;
    let node = documents.nodes.first()?;
    let (api_version, name) = type_of(node, ListDefaults::default()).ok()?;
    let (KindSupport::Supported(kind) | KindSupport::UnknownVersion(kind)) =
        classify(api_version, name)
    else {
        return None;
    };

    // A policy closes its whole namespace. A route, a server or a TLS rule closes only the hosts and paths of its spec.
    let mut object: Map<_, _> = decode(node).ok()?;
    if !kind.restricts_access() {
        object.insert("spec".to_owned(), salvage_spec(text).into());
    }
    let json = Value::from(object).to_string();
    let node = &tree::from_json(&json).ok()?;

    let failure = DecodeError::at(node, &["spec"], "is in a document that cannot be read");
    match SecurityImpact::assess(node, kind, &failure) {
        SecurityImpact::Policy(placeholder) => Some((key_of(node, kind).ok()?, placeholder)),
        SecurityImpact::None | SecurityImpact::Unknown => None,
    }
}

/// The lines of these top-level keys.
fn sections<'t>(text: &'t str, keys: &[&str]) -> impl Iterator<Item = &'t str> {
    let mut is_wanted = false;
    text.split_inclusive('\n').filter(move |line| {
        if !line.starts_with([' ', '\t', '\r', '\n', '#']) {
            is_wanted = keys.iter().any(|key| line.starts_with(key));
        }
        is_wanted
    })
}

/// Reads each field of a spec in block style on its own. Of one with the error, only the words remain.
fn salvage_spec(text: &str) -> Map<String, Value> {
    let is_content = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let depth = |line: &str| line.len() - line.trim_start_matches(' ').len();
    let lines: Vec<_> = sections(text, &["spec:"])
        .skip(1)
        .filter(is_content)
        .collect();
    let continues =
        |line: &str| depth(line) != depth(lines[0]) || line.trim_start().starts_with('-');

    let mut fields = BTreeMap::<_, String>::new();
    for field in lines.chunk_by(|_, line| continues(line)) {
        let key = field[0].split(':').next().unwrap_or_default().trim();
        fields.entry(key).or_default().push_str(&field.concat());
    }

    let read = |key: &str, text: &str| {
        let documents = tree::from_yaml(text, &mut 0).ok()?;
        decode(documents.nodes.first()?.field(key)?).ok()
    };
    let values = fields.into_iter().map(|(key, text)| {
        (
            key.to_owned(),
            read(key, &text).unwrap_or_else(|| words_by_key(key, &text)),
        )
    });
    values.collect()
}

/// The words that follow each key, whatever its depth.
fn words_by_key(field: &str, text: &str) -> Value {
    let mut words = BTreeMap::<_, Vec<_>>::new();
    let mut key = field;
    let tokens = text.split(|c: char| c.is_whitespace() || "[]{},\"'".contains(c));
    for token in tokens.filter(|token| !["", "-"].contains(token)) {
        match token.strip_suffix(':') {
            // It is part of a server's `port`.
            Some("number") => key = "port",
            Some(next) => {
                key = next;
                words.entry(key).or_default();
            }
            None => words.entry(key).or_default().push(token),
        }
    }

    let own = words.remove(field).unwrap_or_default();
    match field {
        // A wildcard without quotes is a common error.
        "host" => json!(own.first()),
        "hostnames" => json!(own),
        // Each host may be meant for each port.
        "servers" | "listeners" => {
            let ports = words.remove("port").unwrap_or_else(|| vec![""]);
            let ports = BTreeSet::from_iter(ports).into_iter().take(MAX_PORTS);
            let at_port = |port| {
                words.insert("port", vec![port]);
                json!(words)
            };
            ports.map(at_port).collect()
        }
        _ => json!([words]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traffic_object_keeps_its_scope_only_if_it_has_security_settings() {
        let (istio, gateway) = ("networking.istio.io/v1", "gateway.networking.k8s.io/v1");
        for (version, kind, spec, scope) in [
            (
                istio,
                "DestinationRule",
                "host: *.test\n  trafficPolicy: {tls: {mode: SIMPLE}}",
                Some("*.test"),
            ),
            (istio, "DestinationRule", "host: *.test", None),
            (
                istio,
                "Gateway",
                "servers:\n  - {hosts: [a.test], tls: {mode: MUTUAL, mode: MUTUAL}}",
                Some("a.test"),
            ),
            (
                gateway,
                "HTTPRoute",
                "rules:\n  - matches: [{path: {value: /admin}\n    filters: [{externalAuth: {}}]",
                Some("/admin"),
            ),
        ] {
            let text = format!(
                "apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a}}\nspec:\n  {spec}\n"
            );
            let placeholder =
                placeholder_from_header(&text).map(|(_, packed)| format!("{:?}", packed.unpack()));
            assert_eq!(placeholder.is_some(), scope.is_some(), "{text}");
            assert!(
                placeholder
                    .unwrap_or_default()
                    .contains(scope.unwrap_or_default()),
                "{text}"
            );
        }
    }
}
