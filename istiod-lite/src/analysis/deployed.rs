// SPDX-License-Identifier: Apache-2.0
//! What a cluster makes of manifests: objects get a namespace, pod templates become pods, and waypoints run.

use cluster::{Document, Kind, object::Scope};
use serde_json::{Value, json};

use crate::wellknown;

/// An object as a cluster would hold it.
pub(super) struct Deployed<'d> {
    pub(super) object: Document,
    /// The manifest that it comes from.
    pub(super) origin: &'d Document,
    /// What precedes the object's field names in that manifest, as in `spec.template.`. None if the manifest does not
    /// spell the object out.
    pub(super) prefix: Option<&'static str>,
}

/// Puts the objects that name no namespace into this one, as `kubectl apply -n` does.
pub fn set_default_namespace(manifests: &mut [Document], namespace: &str) {
    for manifest in manifests {
        let kind = Kind::find(manifest.group(), manifest.kind());
        if kind.is_none_or(|kind| kind.scope() == Scope::Namespace)
            && manifest.value["metadata"]
                .get("namespace")
                .is_none_or(|own| own.is_null() || own == "")
        {
            set(
                &mut manifest.value,
                &["metadata", "namespace"],
                namespace.into(),
            );
        }
    }
}

/// The manifest's object, and the pod that runs for it.
pub(super) fn deploy(manifest: &Document) -> Vec<Deployed<'_>> {
    let deployed = |value: Value, prefix| Deployed {
        object: value.into(),
        origin: manifest,
        prefix,
    };
    let mut object = manifest.value.clone();
    let template = |pointer, prefix| {
        Some(deployed(
            pod(manifest, manifest.value.pointer(pointer)?.clone()),
            Some(prefix),
        ))
    };
    let pod = match (manifest.group(), manifest.kind()) {
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
        | ("batch", "Job")
        | ("", "ReplicationController") => template("/spec/template", "spec.template."),
        ("batch", "CronJob") => template(
            "/spec/jobTemplate/spec/template",
            "spec.jobTemplate.spec.template.",
        ),
        ("gateway.networking.k8s.io", "Gateway")
            if manifest.text("/spec/gatewayClassName") == wellknown::WAYPOINT_CLASS =>
        {
            let host = format!(
                "{}.{}.svc.cluster.local",
                manifest.name(),
                manifest.namespace()
            );
            object["status"] = json!({"addresses": [{"type": "Hostname", "value": host}]});
            let template = json!({
                "metadata": {"labels": {wellknown::GATEWAY_NAME: manifest.name()}},
                "spec": {"serviceAccountName": manifest.name()},
            });
            Some(deployed(pod(manifest, template), None))
        }
        _ => None,
    };
    std::iter::once(deployed(object, Some("")))
        .chain(pod)
        .collect()
}

fn pod(owner: &Document, mut pod: Value) -> Value {
    let (kind, name) = (owner.kind(), owner.name());
    let owners = json!([{"apiVersion": owner.text("/apiVersion"), "kind": kind, "name": name, "uid": "", "controller": true}]);
    set(&mut pod, &["apiVersion"], "v1".into());
    set(&mut pod, &["kind"], "Pod".into());
    set(
        &mut pod,
        &["metadata", "name"],
        format!("{name}.{}", kind.to_lowercase()).into(),
    );
    set(&mut pod, &["metadata", "generateName"], name.into());
    set(
        &mut pod,
        &["metadata", "namespace"],
        owner.namespace().into(),
    );
    set(&mut pod, &["metadata", "ownerReferences"], owners);
    pod
}

/// Sets a field, unless something on its path is not a mapping: the reader reports that.
fn set(object: &mut Value, path: &[&str], value: Value) {
    match path {
        [] => *object = value,
        [key, rest @ ..] if object.is_object() || object.is_null() => {
            set(&mut object[key], rest, value)
        }
        _ => {}
    }
}
