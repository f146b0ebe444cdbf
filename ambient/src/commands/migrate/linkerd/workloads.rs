// SPDX-License-Identifier: Apache-2.0
//! Finds the workloads that Linkerd meshes, and the change that moves each to ambient mode.

use std::collections::BTreeMap;

use cluster::Document;
use kinds::linkerd::annotations::{INJECT, requests_mesh};
use linkerd_inject::{INJECTED, InjectedLabel, PodLabels};
use linkerd_policy::Settings;
use serde_json::{Value, json};

use super::callers::Caller;
use crate::json::parse_leniently;
use crate::kubernetes::{Metadata, Pod, Reference};

const MODE_LABEL: &str = "istio.io/dataplane-mode";
const ROOT_PARENT_LABEL: &str = "linkerd.io/proxy-root-parent";

const SIDECAR_CALLS: [&str; 4] = [
    "linkerd-await",
    ":4191/ready",
    ":4191/live",
    ":4191/shutdown",
];

/// The metadata of the Namespace objects, by name.
pub(super) type Namespaces<'d> = BTreeMap<&'d str, Metadata>;

/// A Pod, or an object with a pod template, that Linkerd meshes or that has moved.
pub(super) struct Workload<'d> {
    pub(super) document: &'d Document,
    /// The JSON pointer of `template` in the document.
    pub(super) pointer: &'static str,
    pub(super) template: &'d Value,
    pub(super) pod: Pod,
    namespace: Metadata,
}

impl<'d> Workload<'d> {
    pub(super) fn of(document: &'d Document, namespaces: &Namespaces<'d>) -> Option<Self> {
        let pointer = linkerd_inject::template_pointer(&document.value)?;
        let template = document.value.pointer(pointer)?;
        let namespace = namespaces.get(document.namespace()).cloned();
        let workload = Self {
            document,
            pointer,
            template,
            pod: parse_leniently(template),
            namespace: namespace.unwrap_or_default(),
        };
        let [own, inherited] = workload.inject_annotations();
        let is_meshed = requests_mesh(own, inherited) && !workload.pod.spec.host_network;
        (is_meshed || workload.has_sidecar()).then_some(workload)
    }

    fn inject_annotations(&self) -> [Option<&str>; 2] {
        [&self.pod.metadata, &self.namespace].map(|metadata| metadata.annotation(INJECT))
    }

    pub(super) fn is_ingress(&self) -> bool {
        let [own, inherited] = self.inject_annotations();
        own.or(inherited) == Some("ingress")
    }

    /// The entries of [`INJECTED`] that the pod has.
    fn injected(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let has = |(list, name): &(&str, &str)| {
            let spec = &self.pod.spec;
            match *list {
                "initContainers" => spec.init_containers.iter().any(|entry| entry.name == *name),
                "containers" => spec.containers.iter().any(|entry| entry.name == *name),
                _ => spec.volumes.iter().any(|entry| entry.name == *name),
            }
        };
        INJECTED.into_iter().filter(has)
    }

    pub(super) fn has_sidecar(&self) -> bool {
        self.injected().any(|(_, name)| name == "linkerd-proxy")
    }

    /// The fields of the containers that wait for their sidecar, or stop it.
    pub(super) fn awaiting_containers(&self) -> Vec<String> {
        let mut fields = Vec::new();
        let spec = &self.pod.spec;
        for (list, containers) in [
            ("initContainers", &spec.init_containers),
            ("containers", &spec.containers),
        ] {
            for (index, container) in containers.iter().enumerate() {
                let words = [("command", &container.command), ("args", &container.args)];
                let key = words.into_iter().find_map(|(key, words)| {
                    words
                        .iter()
                        .any(|word| SIDECAR_CALLS.iter().any(|call| word.contains(call)))
                        .then_some(key)
                });
                fields.extend(key.map(|key| self.field(&format!("spec.{list}[{index}].{key}"))));
            }
        }
        fields
    }

    /// Whether the steps leave it as it is.
    pub(super) fn keeps_sidecar(&self) -> bool {
        self.is_ingress() || !self.awaiting_containers().is_empty()
    }

    pub(super) fn caller(&self, settings: &Settings) -> Caller {
        let account = self
            .template
            .pointer("/spec/serviceAccountName")
            .and_then(Value::as_str);
        let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
        Caller::account(self.document.namespace(), account, settings)
    }

    pub(super) fn uses_waypoint(&self) -> bool {
        let [own, inherited] = [&self.pod.metadata, &self.namespace]
            .map(|metadata| metadata.label("istio.io/use-waypoint"));
        own.or(inherited).is_some_and(|waypoint| waypoint != "none")
    }

    pub(super) fn has_moved(&self) -> bool {
        let [own, inherited] = [&self.pod.metadata, &self.namespace]
            .map(|metadata| metadata.label(MODE_LABEL).unwrap_or_default());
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
        let labels = json!({MODE_LABEL: "ambient"});
        let patch = if self.has_sidecar() {
            let mut deletions = BTreeMap::<&str, Vec<Value>>::new();
            for (list, name) in self.injected() {
                deletions
                    .entry(list)
                    .or_default()
                    .push(json!({"name": name, "$patch": "delete"}));
            }
            json!({"metadata": {"labels": labels, "annotations": {INJECT: "enabled"}}, "spec": deletions})
        } else {
            json!({"metadata": {"labels": labels}})
        };

        let parents = self.pointer.rsplit('/').filter(|key| !key.is_empty());
        parents.fold(patch, |patch, key| json!({key: patch}))
    }

    /// The document after [`Self::patch`], with the labels that the webhook gives its pods.
    pub(super) fn moved(&self, linkerd_namespace: &str) -> Document {
        let mut labels = self.injected_labels(linkerd_namespace);
        labels.retain(|key, _| InjectedLabel::of(key) == Some(InjectedLabel::Kept));

        let mut document = self.with_labels(&labels);
        merge(&mut document.value, &self.patch());
        document
    }

    /// The document with the labels that Linkerd's injector gives its pods.
    pub(super) fn with_sidecar(&self, linkerd_namespace: &str) -> Document {
        self.with_labels(&self.injected_labels(linkerd_namespace))
    }

    fn injected_labels(&self, linkerd_namespace: &str) -> BTreeMap<String, String> {
        let owner = match self.document.kind() {
            "Pod" => linkerd_inject::owner(self.template),
            kind => Some((kind, self.document.name())),
        };
        let namespace = self.document.namespace();
        let mut labels = PodLabels {
            linkerd_namespace,
            namespace,
            owner,
        }
        .to_map();
        labels.extend(owner.map(|(_, name)| (ROOT_PARENT_LABEL.to_owned(), name.to_owned())));
        labels
    }

    fn with_labels(&self, labels: &BTreeMap<String, String>) -> Document {
        let mut document = self.document.clone();
        if let Some(template) = document.value.pointer_mut(self.pointer) {
            merge(template, &json!({"metadata": {"labels": labels}}));
        }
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
            let name = |entry: &Value| parse_leniently::<Reference>(entry).name;
            let deleted: Vec<String> = deletions.iter().map(name).collect();
            target.retain(|entry| !deleted.contains(&name(entry)));
        }
        (target @ Value::Null, _) | (target, Value::String(_)) => *target = patch.clone(),
        _ => {}
    }
}
