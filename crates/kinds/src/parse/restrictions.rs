// SPDX-License-Identifier: Apache-2.0
//! Keeps the [restrictions](crate::restriction) that decoding would drop: those whose value is null or no string, and
//! those in the wrong place of the metadata. Each gets an invalid value, so that its reader fails closed.

use crate::kubernetes::ObjectMeta;
use crate::restriction::{UNREADABLE, is_restriction};
use crate::tree::{Node, Value};

/// Adds the restrictions of the object's text that its decoded metadata lacks.
pub(super) fn restore(metadata: &mut ObjectMeta, object: &Node<'_>) {
    let Some(Value::Mapping(entries)) = object.field("metadata").map(|node| &node.value) else {
        return;
    };

    let mut annotations = Vec::new();
    let mut labels = Vec::new();
    for (section, node) in entries {
        let keys = if section == "labels" {
            &mut labels
        } else {
            &mut annotations
        };
        match (section.as_ref(), &node.value) {
            ("managedFields" | "ownerReferences", _) => {}
            ("annotations" | "labels", Value::Mapping(entries)) => {
                for (key, node) in entries.iter().filter(|(_, node)| node.text().is_none()) {
                    keys.push(key.as_ref());
                    add_keys(node, keys);
                }
            }
            (
                "name" | "generateName" | "namespace" | "uid" | "resourceVersion" | "generation"
                | "creationTimestamp",
                _,
            ) => add_keys(node, keys),
            _ => {
                keys.push(section.as_ref());
                add_keys(node, keys);
            }
        }
    }

    // A section that is not indented.
    for (section, keys) in [("annotations", &mut annotations), ("labels", &mut labels)] {
        if let Some(node) = object.field(section) {
            add_keys(node, keys);
        }
    }

    for (decoded, keys) in [
        (&mut metadata.annotations, annotations),
        (&mut metadata.labels, labels),
    ] {
        for key in keys.into_iter().filter(|key| is_restriction(key)) {
            let entry = decoded.get_or_insert_default().entry(key.to_owned());
            entry.or_insert_with(|| UNREADABLE.to_owned());
        }
    }
}

/// Adds the keys of all mappings in a value.
fn add_keys<'n>(node: &'n Node<'_>, keys: &mut Vec<&'n str>) {
    match &node.value {
        Value::Mapping(entries) => {
            for (key, node) in entries {
                keys.push(key);
                add_keys(node, keys);
            }
        }
        Value::Sequence(items) => items.iter().for_each(|item| add_keys(item, keys)),
        // `key=value`, or `key:value` without the space.
        _ => keys.extend(
            node.text()
                .and_then(|text| Some(text.split_once([':', '='])?.0)),
        ),
    }
}
