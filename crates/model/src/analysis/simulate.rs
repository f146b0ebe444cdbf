// SPDX-License-Identifier: Apache-2.0
//! Simulates applying manifests to a cluster: defaults the namespace, expands pod templates into pods, and deploys
//! waypoints.

use kinds::{Document, Kind, Scope};
use serde_json::{Value, json};

use crate::wellknown;

/// An object as the cluster would store it.
pub(super) struct SimulatedObject<'d> {
    pub(super) object: Document,
    /// The source manifest.
    pub(super) origin: &'d Document,
    /// The prefix of the object's field paths in that manifest, such as `spec.template.`. `None` for a generated
    /// object.
    pub(super) prefix: Option<&'static str>,
}

/// Sets the namespace of objects that have none, as `kubectl apply -n` does.
pub fn set_default_namespace(manifests: &mut [Document], namespace: &str) {
    for manifest in manifests {
        let kind = Kind::find(manifest.group(), manifest.kind());
        if kind.is_none_or(|kind| kind.scope() == Scope::Namespace)
            && manifest.value["metadata"]
                .get("namespace")
                .is_none_or(|current| current.is_null() || current == "")
        {
            set(
                &mut manifest.value,
                &["metadata", "namespace"],
                namespace.into(),
            );
        }
    }
}

/// Returns the manifest's object and, for a workload or waypoint, one of its pods.
pub(super) fn deploy(manifest: &Document) -> Vec<SimulatedObject<'_>> {
    let deployed = |value: Value, prefix| SimulatedObject {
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

/// Sets a field, unless its path crosses a value that is not a map. The parser reports that case.
fn set(object: &mut Value, path: &[&str], value: Value) {
    match path {
        [] => *object = value,
        [key, rest @ ..] if object.is_object() || object.is_null() => {
            set(&mut object[key], rest, value)
        }
        _ => {}
    }
}
