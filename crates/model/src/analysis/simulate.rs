// SPDX-License-Identifier: Apache-2.0
//! Simulates applying manifests to a cluster: defaults the namespace, expands pod templates into pods, and deploys
//! waypoints and ingress gateways.

use kinds::{Document, Kind, Scope};
use serde_json::{Value, json};

use crate::input::gateway_api::names;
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

/// Returns the manifest's object and, for a workload or Gateway, one of its pods.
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
                "metadata": {"labels": {
                    wellknown::GATEWAY_NAME: manifest.name(),
                    wellknown::GATEWAY_MANAGED: wellknown::WAYPOINT_MANAGED,
                }},
                "spec": {"serviceAccountName": manifest.name()},
            });
            Some(deployed(pod(manifest, template), None))
        }
        ("gateway.networking.k8s.io", "Gateway")
            if manifest.text("/spec/gatewayClassName") == wellknown::GATEWAY_CLASS =>
        {
            if object.pointer("/status/addresses/0").is_none() {
                let host = format!(
                    "{}-istio.{}.svc.cluster.local",
                    manifest.name(),
                    manifest.namespace()
                );
                object["status"] = json!({"addresses": [{"type": "Hostname", "value": host}]});
            }
            ingress_template(manifest).map(|template| deployed(pod(manifest, template), None))
        }
        _ => None,
    };
    std::iter::once(deployed(object, Some("")))
        .chain(pod)
        .collect()
}

/// A pod that runs once a workload or a Gateway is applied.
pub fn pod_of(manifest: &Document) -> Option<Document> {
    deploy(manifest).into_iter().nth(1).map(|pod| pod.object)
}

/// The parts of an ingress gateway's pod that policies and Istio's Gateways refer to.
fn ingress_template(manifest: &Document) -> Option<Value> {
    let gateway: kinds::Gateway = serde_json::from_value(manifest.value.clone()).ok()?;
    let infrastructure = gateway.spec.infrastructure.as_ref();
    let infrastructure =
        infrastructure.filter(|own| !(own.labels.is_empty() && own.annotations.is_empty()));
    let mut labels = match infrastructure {
        Some(own) => own.labels.clone(),
        None => gateway.metadata.labels.clone().unwrap_or_default(),
    };
    labels.insert(
        wellknown::GATEWAY_NAME.to_owned(),
        names::label_value(manifest.name()),
    );
    labels.insert(wellknown::DATAPLANE_MODE.to_owned(), "none".to_owned());
    Some(json!({
        "metadata": {"labels": labels},
        "spec": {
            "serviceAccountName": names::service_account(&gateway),
            "containers": [{"name": "istio-proxy", "env": [{"name": "PROXY_MODE", "value": "gateway"}]}],
        },
    }))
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
