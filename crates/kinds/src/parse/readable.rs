// SPDX-License-Identifier: Apache-2.0
//! Finds the readable fields of an object that cannot be decoded. They may give its scope and its fail strategy.

use crate::tree::{Node, Value};

/// Removes each field that `decodes` rejects on its own, and adds its path to `dropped`. The fields of `spec` and
/// `spec.wasm` are tried one by one.
pub(super) fn drop_unreadable<'i>(
    node: &mut Node<'i>,
    prefix: &str,
    decodes: &dyn Fn(Node<'i>) -> bool,
    dropped: &mut Vec<String>,
) {
    let Value::Mapping(entries) = &mut node.value else {
        return;
    };
    entries.retain_mut(|(key, child)| {
        let path = format!("{prefix}{key}");
        let decodes_child = |child: Node<'i>| {
            let value = Value::Mapping(vec![(key.clone(), child)]);
            decodes(Node { line: 0, value })
        };
        if path == "spec" || path == "spec.wasm" {
            drop_unreadable(child, &format!("{path}."), &decodes_child, dropped);
        }
        let is_readable = !path.starts_with("spec") || decodes_child(child.clone());
        if !is_readable && !dropped.contains(&path) {
            dropped.push(path);
        }
        is_readable
    });
}

/// Whether a mapping at any depth has this key.
pub(super) fn has_key(node: &Node<'_>, wanted: &str) -> bool {
    match &node.value {
        Value::Mapping(entries) => entries
            .iter()
            .any(|(key, child)| **key == *wanted || has_key(child, wanted)),
        Value::Sequence(items) => items.iter().any(|item| has_key(item, wanted)),
        _ => false,
    }
}

/// Reduces an HTTPRoute to the requests that it may be meant for: its parents, its hostnames and the paths in its rules.
pub(super) fn keep_route_scope(object: &mut Node<'_>) {
    let Value::Mapping(sections) = &mut object.value else {
        return;
    };
    let Some((
        _,
        Node {
            value: Value::Mapping(spec),
            ..
        },
    )) = sections.iter_mut().find(|(key, _)| *key == "spec")
    else {
        return;
    };

    for (key, node) in spec {
        let mut items = match &node.value {
            Value::Sequence(items) => items.clone(),
            Value::Null => continue,
            _ => vec![node.clone()],
        };
        match key.as_ref() {
            "hostnames" => {}
            "parentRefs" => items.iter_mut().for_each(keep_parent),
            "rules" => {
                let mut matches = Vec::new();
                add_path_matches(node, &mut matches);
                items = vec![mapping(
                    "matches",
                    Node {
                        line: 0,
                        value: Value::Sequence(matches),
                    },
                )];
            }
            _ => continue,
        }
        node.value = Value::Sequence(items);
    }
}

fn keep_parent(parent: &mut Node<'_>) {
    match &mut parent.value {
        Value::Mapping(fields) => fields.retain(|(key, field)| match key.as_ref() {
            "port" => matches!(
                field.value,
                Value::Integer(1..=65535) | Value::Unsigned(1..=65535)
            ),
            _ => field.text().is_some(),
        }),
        _ => *parent = mapping("name", parent.clone()),
    }
}

fn add_path_matches<'i>(node: &Node<'i>, matches: &mut Vec<Node<'i>>) {
    match &node.value {
        Value::Mapping(entries) => entries
            .iter()
            .for_each(|(_, child)| add_path_matches(child, matches)),
        Value::Sequence(items) => items
            .iter()
            .for_each(|item| add_path_matches(item, matches)),
        Value::Text(text) if text.contains('/') => {
            matches.push(mapping("path", mapping("value", node.clone())))
        }
        _ => {}
    }
}

fn mapping<'i>(key: &'static str, value: Node<'i>) -> Node<'i> {
    Node {
        line: 0,
        value: Value::Mapping(vec![(key.into(), value)]),
    }
}
