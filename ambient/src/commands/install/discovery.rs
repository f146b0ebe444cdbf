// SPDX-License-Identifier: Apache-2.0
//! Finds the namespaces in use that new discovery selectors would hide from the control plane.
//!
//! A namespace outside the mesh is in use too if it has routes or policies, or their backends.

use std::collections::BTreeMap;

use chart::{NAMESPACE, Values};
use kinds::Kind;
use serde_json::Value;

use super::users;
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::client::{concurrently, objects};
use crate::json::parse_leniently;
use crate::kubernetes::Object;
use crate::mesh_config::{self, discovers};

/// One line for each such namespace.
pub(super) fn hidden_namespaces(
    cluster: &Cluster,
    old: &Values,
    new: &Values,
) -> Result<Vec<String>, Error> {
    let [before, after] =
        [old, new].map(|values| mesh_config::of_values(values).unwrap_or_default());
    if before.discovery_selectors == after.discovery_selectors {
        return Ok(Vec::new());
    }

    let mut hidden = Vec::new();
    for Object { metadata, .. } in cluster.items::<Object>(NAMESPACES)? {
        let name = metadata.name;
        let labels = parse_leniently(&metadata.labels.into());
        let is_always_read =
            name == NAMESPACE || after.settings.root_namespace.as_ref() == Some(&name);
        if !is_always_read
            && metadata.deletion_timestamp.is_none()
            && discovers(&before, &labels)
            && !discovers(&after, &labels)
        {
            hidden.push(name);
        }
    }
    if hidden.is_empty() {
        return Ok(Vec::new());
    }

    let uses = uses(cluster, new)?;
    let describe = |name: &String| {
        Some(format!(
            "meshConfig.discoverySelectors exclude the namespace {name}, {}",
            uses.get(name)?
        ))
    };
    Ok(hidden.iter().filter_map(describe).collect())
}

/// One use of each namespace. A later, more direct use replaces an earlier one.
fn uses(cluster: &Cluster, values: &Values) -> Result<BTreeMap<String, String>, Error> {
    let mut uses = BTreeMap::new();
    for namespace in values
        .get("/meshConfig")
        .into_iter()
        .flat_map(referenced_namespaces)
    {
        uses.insert(
            namespace.to_owned(),
            "to which meshConfig refers".to_owned(),
        );
    }

    let kinds = Vec::from_iter(Kind::listed().filter(|kind| configures_traffic(*kind)));
    for list in concurrently(&kinds, |kind| objects::of_kind(cluster, *kind, None)) {
        for object in list? {
            let title = format!("{} {}/{}", object.kind(), object.namespace(), object.name());
            for namespace in referenced_namespaces(&object.value["spec"]) {
                uses.entry(namespace.to_owned())
                    .or_insert_with(|| format!("to which the {title} refers"));
            }
            uses.insert(
                object.namespace().to_owned(),
                format!("which has the {title}"),
            );
        }
    }

    for pod in users::pods(cluster)? {
        if users::is_captured(&pod) || users::is_gateway(&pod) {
            uses.insert(pod.metadata.namespace, "whose pods use the mesh".to_owned());
        }
    }
    Ok(uses)
}

fn configures_traffic(kind: Kind) -> bool {
    let group = kind.group();
    kind.name() == "Ingress"
        || group.starts_with("gateway.")
        || ["istio.io", "linkerd.io", "culvert.io"]
            .iter()
            .any(|suffix| group.ends_with(suffix))
}

/// The values of all fields named `namespace`, and the namespaces of host names such as `web.shop.svc.cluster.local`.
fn referenced_namespaces(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => Vec::from_iter(
            text.split_once(".svc")
                .and_then(|(name, _)| name.rsplit('.').next()),
        ),
        Value::Array(items) => items.iter().flat_map(referenced_namespaces).collect(),
        Value::Object(fields) => fields
            .values()
            .flat_map(referenced_namespaces)
            .chain(value["namespace"].as_str())
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn references_and_service_hosts_name_namespaces() {
        let spec = json!([
            {"backendRefs": [{"name": "web", "namespace": "a"}, {"name": "local"}]},
            {"destination": {"host": "web.b.svc.cluster.local"}},
            {"hosts": ["shop.example.com"]},
        ]);
        assert_eq!(referenced_namespaces(&spec), ["a", "b"]);
    }
}
