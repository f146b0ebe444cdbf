// SPDX-License-Identifier: Apache-2.0
//! Finds the workloads that Linkerd meshes, and the change that moves each to ambient mode.

use std::collections::BTreeMap;

use cluster::Document;
use kinds::linkerd::annotations::{INJECT, requests_mesh};
use serde_json::{Value, json};

use crate::commands::migrate::{items, text};

const MODE_LABEL: &str = "istio.io/dataplane-mode";

/// What injection adds to a pod's spec: the list, and the entry's name.
const INJECTED: [(&str, &str); 9] = [
    ("initContainers", "linkerd-init"),
    ("initContainers", "linkerd-network-validator"),
    ("initContainers", "linkerd-proxy"),
    ("containers", "linkerd-proxy"),
    ("containers", "linkerd-debug"),
    ("volumes", "linkerd-proxy-init-xtables-lock"),
    ("volumes", "linkerd-identity-end-entity"),
    ("volumes", "linkerd-identity-token"),
    ("volumes", "linkerd-podinfo"),
];

/// The Namespace objects, by name.
pub(super) type Namespaces<'d> = BTreeMap<&'d str, &'d Value>;

/// A Pod, or an object with a pod template, that Linkerd meshes or that has moved.
pub(super) struct Workload<'d> {
    pub(super) document: &'d Document,
    /// The JSON pointer of `pod` in the document.
    pub(super) pointer: &'static str,
    pub(super) pod: &'d Value,
    namespace: &'d Value,
}

impl<'d> Workload<'d> {
    pub(super) fn of(document: &'d Document, namespaces: &Namespaces<'d>) -> Option<Self> {
        let pointer = linkerd_inject::template_pointer(&document.value)?;
        let pod = document.value.pointer(pointer)?;
        let namespace = namespaces.get(document.namespace()).copied();
        let workload = Self {
            document,
            pointer,
            pod,
            namespace: namespace.unwrap_or(&Value::Null),
        };
        let [own, inherited] = workload.inject_annotations();
        let is_meshed = requests_mesh(own, inherited) && pod["spec"]["hostNetwork"] != true;
        (is_meshed || workload.has_sidecar()).then_some(workload)
    }

    fn inject_annotations(&self) -> [Option<&'d str>; 2] {
        [self.pod, self.namespace].map(|object| object["metadata"]["annotations"][INJECT].as_str())
    }

    pub(super) fn is_ingress(&self) -> bool {
        let [own, inherited] = self.inject_annotations();
        own.or(inherited) == Some("ingress")
    }

    /// The entries of [`INJECTED`] that the pod has.
    fn injected(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let has = |(list, name): &(&str, &str)| {
            items(&self.pod["spec"][list]).any(|entry| entry["name"] == *name)
        };
        INJECTED.into_iter().filter(has)
    }

    pub(super) fn has_sidecar(&self) -> bool {
        self.injected().any(|(_, name)| name == "linkerd-proxy")
    }

    /// The fields of the containers that run `linkerd-await`, which needs a sidecar.
    pub(super) fn awaiting_containers(&self) -> Vec<String> {
        let mut fields = Vec::new();
        for list in ["initContainers", "containers"] {
            for (index, container) in items(&self.pod["spec"][list]).enumerate() {
                let awaits = |key: &&str| {
                    items(&container[*key]).any(|word| text(word).contains("linkerd-await"))
                };
                let key = ["command", "args"].into_iter().find(awaits);
                fields.extend(key.map(|key| self.field(&format!("spec.{list}[{index}].{key}"))));
            }
        }
        fields
    }

    pub(super) fn has_moved(&self) -> bool {
        let [own, inherited] = [self.pod, self.namespace]
            .map(|object| text(&object["metadata"]["labels"][MODE_LABEL]));
        !self.has_sidecar() && (own == "ambient" || own != "none" && inherited == "ambient")
    }

    /// The path of a field of the pod, as findings name it.
    pub(super) fn field(&self, path: &str) -> String {
        let steps = self.pointer.split('/').skip(1).chain([path]);
        Vec::from_iter(steps).join(".")
    }

    /// The strategic merge patch that moves the workload. In place of a sidecar in the template, it sets the annotation,
    /// so that removing the label brings a sidecar back.
    pub(super) fn patch(&self) -> Value {
        let mut patch = json!({"metadata": {"labels": {MODE_LABEL: "ambient"}}});
        if self.has_sidecar() {
            patch["metadata"]["annotations"][INJECT] = "enabled".into();
            for list in ["initContainers", "containers", "volumes"] {
                let names = self.injected().filter(|entry| entry.0 == list);
                let deletions: Vec<_> = names
                    .map(|(_, name)| json!({"name": name, "$patch": "delete"}))
                    .collect();
                if !deletions.is_empty() {
                    patch["spec"][list] = deletions.into();
                }
            }
        }
        let parents = self.pointer.rsplit('/').filter(|key| !key.is_empty());
        parents.fold(patch, |patch, key| json!({key: patch}))
    }

    /// The document after [`Self::patch`].
    pub(super) fn moved(&self) -> Document {
        let mut document = self.document.clone();
        merge(&mut document.value, &self.patch());
        document
    }
}

/// Applies a strategic merge patch whose lists only delete by name. A field of the wrong type stays, for the parser to
/// report.
pub(super) fn merge(target: &mut Value, patch: &Value) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (key, value) in patch {
                merge(target.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Array(target), Value::Array(deletions)) => {
            target.retain(|entry| {
                deletions
                    .iter()
                    .all(|deletion| deletion["name"] != entry["name"])
            });
        }
        (target @ Value::Null, _) | (target, Value::String(_)) => *target = patch.clone(),
        _ => {}
    }
}
