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

/// Makes a list of each of these fields of the spec that has a single value.
pub(super) fn wrap_in_lists(object: &mut Node<'_>, fields: &[&str]) {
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
        if fields.contains(&key.as_ref()) && !matches!(node.value, Value::Sequence(_) | Value::Null)
        {
            node.value = Value::Sequence(vec![node.clone()]);
        }
    }
}
