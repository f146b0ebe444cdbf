// SPDX-License-Identifier: Apache-2.0
//! Finds the privileges that a Gateway's author asks for with patches. No I/O.
//!
//! The control plane creates the objects with its own rights, so a patch must not give its author the node, another
//! service account or another object's traffic. The patched object is checked, because many patches have the same
//! result. What the operator's class defaults set is allowed.

use std::collections::BTreeMap;

use kinds::Kind;
use serde_json::Value;

use crate::wellknown;

const POD_PATH: &str = "spec.template.spec";
const POD_POINTER: &str = "/spec/template/spec";
const CONTAINER_LISTS: [&str; 3] = ["containers", "initContainers", "ephemeralContainers"];
const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The keys of a volume that the Pod Security Standard "restricted" allows.
const VOLUME_KEYS: [&str; 10] = [
    "name",
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// The fields of a pod that do not change what it runs.
const SCHEDULING_FIELDS: [&str; 6] = [
    "affinity",
    "nodeSelector",
    "priorityClassName",
    "terminationGracePeriodSeconds",
    "tolerations",
    "topologySpreadConstraints",
];

/// The values of some fields, by path.
type Fields = BTreeMap<String, Value>;

/// One object of a Gateway before and after each set of patches.
pub(super) struct PatchStages<'a> {
    pub(super) kind: Kind,
    pub(super) unpatched: &'a Value,
    /// With the operator's class defaults.
    pub(super) defaults: &'a Value,
    /// With the Gateway's own patch too.
    pub(super) patched: &'a Value,
}

/// What a Gateway's author gets from one object, beyond what the operator has given.
#[derive(Debug, Default)]
pub(super) struct Privileges {
    /// The paths of the fields that need the operator's consent.
    pub(super) fields: Vec<String>,
    /// A changed field that may make the pod run other code.
    pub(super) changed_code: Option<String>,
    /// A privilege that the class defaults give to the pod, and so to any code in it.
    pub(super) granted: Option<String>,
}

impl PatchStages<'_> {
    pub(super) fn privileges(&self) -> Privileges {
        // The Gateway's annotations are copied to the unpatched object, so what that has is not the operator's.
        let mut granted = self.privileged_fields(self.defaults);
        let copied = self.privileged_fields(self.unpatched);
        granted.retain(|field, value| copied.get(field) != Some(value));

        let mut requested = self.privileged_fields(self.patched);
        requested.retain(|field, value| granted.get(field) != Some(value));

        let unrestricted = missing_restrictions(self.defaults);
        let mut removed = missing_restrictions(self.patched);
        removed.retain(|field| !unrestricted.contains(field) && !requested.contains_key(field));

        Privileges {
            fields: requested.into_keys().chain(removed).collect(),
            changed_code: changed_code(pod(self.defaults), pod(self.patched)),
            granted: granted.into_keys().next(),
        }
    }

    fn privileged_fields(&self, object: &Value) -> Fields {
        let mut fields = Fields::new();
        for path in identity_paths(self.kind) {
            let at = |object: &Value| path.iter().fold(object, |value, key| &value[key]).clone();
            if at(object) != at(self.unpatched) {
                fields.insert(path.join("."), at(object));
            }
        }

        match self.kind {
            Kind::Deployment => add_pod(&mut fields, &object["spec"]["template"]),
            Kind::Service => add_set(
                &mut fields,
                "spec",
                &object["spec"],
                &["externalIPs", "externalName"],
            ),
            _ => {}
        }
        fields
    }
}

/// The fields that tie an object to the Gateway's own pods and service account.
fn identity_paths(kind: Kind) -> &'static [&'static [&'static str]] {
    const LABEL: &str = wellknown::GATEWAY_NAME;
    match kind {
        Kind::Deployment => &[
            &["spec", "selector", "matchLabels", LABEL],
            &["spec", "template", "metadata", "labels", LABEL],
            &["spec", "template", "spec", "serviceAccountName"],
            &["spec", "template", "spec", "serviceAccount"],
        ],
        Kind::Service => &[&["spec", "selector", LABEL]],
        Kind::HorizontalPodAutoscaler => &[&["spec", "scaleTargetRef"]],
        Kind::PodDisruptionBudget => &[&["spec", "selector", "matchLabels", LABEL]],
        _ => &[],
    }
}

fn pod(object: &Value) -> &Value {
    object.pointer(POD_POINTER).unwrap_or(&Value::Null)
}

/// The items of a list in a pod, each with a path that has its name.
fn named_items<'p>(pod: &'p Value, list: &'p str) -> impl Iterator<Item = (String, &'p Value)> {
    pod[list].as_array().into_iter().flatten().map(move |item| {
        let name = item["name"].as_str().unwrap_or_default();
        (format!("{POD_PATH}.{list}[{name}]"), item)
    })
}

fn containers(pod: &Value) -> impl Iterator<Item = (String, &Value)> {
    CONTAINER_LISTS
        .into_iter()
        .flat_map(|list| named_items(pod, list))
}

fn add_pod(fields: &mut Fields, template: &Value) {
    let pod = &template["spec"];
    add_set(
        fields,
        POD_PATH,
        pod,
        &["hostNetwork", "hostPID", "hostIPC"],
    );
    add_security_context(fields, POD_PATH, pod);

    for (path, container) in containers(pod) {
        add_security_context(fields, &path, container);
        let ports = container["ports"].as_array().into_iter().flatten();
        for (index, port) in ports.enumerate() {
            let path = format!("{path}.ports[{index}]");
            add_set(fields, &path, port, &["hostPort"]);
        }

        // The kubelet sends these requests from the node's network.
        for handler in [
            "livenessProbe",
            "readinessProbe",
            "startupProbe",
            "lifecycle.postStart",
            "lifecycle.preStop",
        ] {
            let hosts = ["httpGet", "tcpSocket"].map(|action| format!("{handler}.{action}.host"));
            add_set(fields, &path, container, &[&hosts[0], &hosts[1]]);
        }
    }

    for (path, volume) in named_items(pod, "volumes") {
        for (key, source) in volume.as_object().into_iter().flatten() {
            if !VOLUME_KEYS.contains(&key.as_str()) && !source.is_null() {
                fields.insert(format!("{path}.{key}"), source.clone());
            }
        }
    }

    let annotations = template["metadata"]["annotations"].as_object();
    for (key, profile) in annotations.into_iter().flatten() {
        if key.starts_with(APP_ARMOR_PREFIX) && profile == "unconfined" {
            let path = format!("spec.template.metadata.annotations[{key}]");
            fields.insert(path, profile.clone());
        }
    }
}

/// Adds the privileges in the security context of a pod or a container.
fn add_security_context(fields: &mut Fields, path: &str, owner: &Value) {
    let path = format!("{path}.securityContext");
    let context = &owner["securityContext"];
    let privileges = [
        "privileged",
        "allowPrivilegeEscalation",
        "capabilities.add",
        "seLinuxOptions.user",
        "seLinuxOptions.role",
        "seLinuxOptions.type",
        "windowsOptions.hostProcess",
    ];
    add_set(fields, &path, context, &privileges);

    for (key, unconfined) in [
        ("seccompProfile.type", "Unconfined"),
        ("appArmorProfile.type", "Unconfined"),
        ("procMount", "Unmasked"),
    ] {
        if value_at(context, key) == unconfined {
            fields.insert(format!("{path}.{key}"), unconfined.into());
        }
    }
}

/// Adds those of the dotted `keys` whose value is not the zero value of its type.
fn add_set(fields: &mut Fields, path: &str, parent: &Value, keys: &[&str]) {
    for key in keys {
        let value = value_at(parent, key);
        let is_set = match value {
            Value::Null => false,
            Value::Bool(value) => *value,
            Value::Number(_) => value != 0,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(_) => true,
        };
        if is_set {
            fields.insert(format!("{path}.{key}"), value.clone());
        }
    }
}

fn value_at<'v>(parent: &'v Value, dotted: &str) -> &'v Value {
    dotted.split('.').fold(parent, |value, key| &value[key])
}

/// The fields whose absence is a privilege: by default a container may escalate, has capabilities such as `NET_RAW`,
/// and has no seccomp profile.
fn missing_restrictions(object: &Value) -> Vec<String> {
    let pod = pod(object);
    let has_profile = |owner| !value_at(owner, "securityContext.seccompProfile.type").is_null();

    let mut missing = Vec::new();
    for (path, container) in containers(pod) {
        let context = &container["securityContext"];
        if context["allowPrivilegeEscalation"] != false {
            missing.push(format!("{path}.securityContext.allowPrivilegeEscalation"));
        }
        let dropped = context["capabilities"]["drop"].as_array();
        if !dropped.is_some_and(|names| names.iter().any(|name| name == "ALL")) {
            missing.push(format!("{path}.securityContext.capabilities.drop"));
        }
        if !has_profile(pod) && !has_profile(container) {
            missing.push(format!("{path}.securityContext.seccompProfile"));
        }
    }
    missing
}

/// The first field in which two pods differ, apart from scheduling and resources.
fn changed_code(before: &Value, after: &Value) -> Option<String> {
    let [before, after] = [before, after].map(|pod| {
        let mut fields = pod.as_object().cloned().unwrap_or_default();
        fields.retain(|key, _| !SCHEDULING_FIELDS.contains(&key.as_str()));
        for list in CONTAINER_LISTS {
            let containers = fields.get_mut(list).and_then(Value::as_array_mut);
            let containers = containers.into_iter().flatten();
            for container in containers.filter_map(Value::as_object_mut) {
                container.remove("resources");
            }
        }
        fields
    });

    let mut keys = after.keys().chain(before.keys());
    let changed = keys.find(|key| before.get(*key) != after.get(*key))?;
    Some(format!("{POD_PATH}.{changed}"))
}
