// SPDX-License-Identifier: Apache-2.0
//! Finds the readable fields of an object that cannot be decoded. They may give its scope and its fail strategy.

use std::borrow::Cow;

use crate::defect::{Defect, Loss};
use crate::object::Kind;
use crate::restriction::resembles;
use crate::tree::{Node, Value, decode};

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
            .any(|(key, child)| key.eq_ignore_ascii_case(wanted) || has_key(child, wanted)),
        Value::Sequence(items) => items.iter().any(|item| has_key(item, wanted)),
        _ => false,
    }
}

/// Whether the object is a route that mentions a Server of Linkerd, or that has neither readable parents nor an action.
pub(super) fn is_server_route(object: &Node<'_>, kind: Kind) -> bool {
    fn mentions_server(node: &Node<'_>) -> bool {
        match &node.value {
            Value::Mapping(entries) => entries.iter().any(|(key, child)| {
                *key == "kind" && child.text().is_some_and(|kind| resembles(kind, "Server"))
                    || mentions_server(child)
            }),
            Value::Sequence(items) => items.iter().any(mentions_server),
            _ => false,
        }
    }

    let has_lost_parents = || {
        let parents = object
            .field("spec")
            .and_then(|spec| spec.field("parentRefs"));
        let is_lost = parents.is_some_and(|parents| match &parents.value {
            Value::Sequence(items) => items
                .iter()
                .any(|item| !matches!(item.value, Value::Mapping(_))),
            Value::Mapping(_) => false,
            _ => true,
        });
        is_lost
            && !["backendRefs", "filters", "timeouts"]
                .iter()
                .any(|key| has_key(object, key))
    };

    matches!(
        kind,
        Kind::HTTPRoute | Kind::GRPCRoute | Kind::LinkerdHTTPRoute
    ) && (mentions_server(object) || has_lost_parents())
}

/// A copy of an object whose name is invalid, under a name that is derived from it.
pub(super) fn with_valid_name<'i>(object: &Node<'i>) -> Option<Node<'i>> {
    let mut object = object.clone();
    let Value::Mapping(sections) = &mut object.value else {
        return None;
    };
    let (_, metadata) = sections.iter_mut().find(|(key, _)| *key == "metadata")?;

    let written = metadata
        .field("name")
        .and_then(Node::text)
        .unwrap_or_default();
    let letters = String::from_iter(
        written
            .chars()
            .filter(char::is_ascii_alphanumeric)
            .take(200),
    );
    let name = format!("invalid-{}-name", letters.to_ascii_lowercase());
    let Value::Mapping(fields) = &mut metadata.value else {
        return None;
    };
    fields.retain(|(key, _)| *key != "name");
    fields.push((
        "name".into(),
        Node {
            line: 0,
            value: Value::Text(name.into()),
        },
    ));
    Some(object)
}

fn spec_fields<'n, 'i>(object: &'n mut Node<'i>) -> Option<&'n mut Vec<(Cow<'i, str>, Node<'i>)>> {
    let Value::Mapping(sections) = &mut object.value else {
        return None;
    };
    let (_, spec) = sections.iter_mut().find(|(key, _)| *key == "spec")?;
    match &mut spec.value {
        Value::Mapping(fields) => Some(fields),
        _ => None,
    }
}

/// Moves the servers or listeners into a defect. None is served then, but their hosts can still be found.
pub(super) fn take_listeners(object: &mut Node<'_>) -> Option<Defect> {
    let fields = spec_fields(object)?;
    let position = fields
        .iter()
        .position(|(key, _)| *key == "servers" || *key == "listeners")?;
    let (key, node) = fields.remove(position);
    Some(Defect {
        field: format!("spec.{key}"),
        reason: "are not served".to_owned(),
        loss: Loss::Field {
            key: key.into_owned(),
            value: decode(&node).ok()?,
        },
    })
}

/// Keeps what an object may be meant for: the targets of a policy, or the parents, hostnames and paths of an HTTPRoute.
pub(super) fn keep_scope(object: &mut Node<'_>) {
    for (key, node) in spec_fields(object).into_iter().flatten() {
        let mut items = match &node.value {
            Value::Sequence(items) => items.clone(),
            Value::Null => continue,
            _ => vec![node.clone()],
        };
        match key.as_ref() {
            "hostnames" => {}
            "parentRefs" | "targetRefs" => items.iter_mut().for_each(keep_parent),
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
