// SPDX-License-Identifier: Apache-2.0
//! Accessors of a pod or pod template.

use std::collections::BTreeSet;

use serde_json::Value;

/// What injection adds to a pod's spec: the list, and the entry's name.
pub const INJECTED: [(&str, &str); 9] = [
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

/// The pod without what injection has added.
pub(crate) fn without_sidecar(pod: &Value) -> Value {
    let mut bare = pod.clone();
    if !containers(pod).any(|container| container["name"] == kinds::linkerd::PROXY_NAME) {
        return bare;
    }

    for (list, name) in INJECTED {
        if let Some(Value::Array(entries)) = bare["spec"].get_mut(list) {
            entries.retain(|entry| entry["name"] != name);
        }
    }
    if let Some(Value::Object(annotations)) = bare.pointer_mut("/metadata/annotations") {
        for name in ["created-by", "proxy-version", "trust-root-sha256"] {
            annotations.remove(&format!("linkerd.io/{name}"));
        }
    }
    bare
}

/// The JSON pointer of an object's pod template, which is empty for a Pod. `None` for other kinds.
pub fn template_pointer(object: &Value) -> Option<&'static str> {
    let group = text(&object["apiVersion"]).rsplit_once('/');
    match (group.unwrap_or_default().0, text(&object["kind"])) {
        ("", "Pod") => Some(""),
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
        | ("batch", "Job")
        | ("", "ReplicationController") => Some("/spec/template"),
        ("batch", "CronJob") => Some("/spec/jobTemplate/spec/template"),
        _ => None,
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(crate) fn annotation<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][name].as_str()
}

/// The init containers, then the others.
pub(crate) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"]).chain(items(&pod["spec"]["containers"]))
}

pub(crate) fn container_ports(pod: &Value) -> impl Iterator<Item = &Value> {
    containers(pod).flat_map(|container| items(&container["ports"]))
}

/// The declared ports and those of HTTP probes. The proxy fetches their policies before it becomes ready.
pub(crate) fn inbound_ports(pod: &Value) -> String {
    let probes = containers(pod).flat_map(|container| {
        ["readinessProbe", "livenessProbe"].map(|probe| &container[probe]["httpGet"]["port"])
    });
    let declared = container_ports(pod).map(|port| &port["containerPort"]);
    let ports = declared.chain(probes).filter_map(Value::as_u64);
    let ports: BTreeSet<String> = ports.map(|port| port.to_string()).collect();
    Vec::from_iter(ports).join(",")
}

/// The first container's mount of the service account's token, which the added containers share.
pub(crate) fn token_mount(pod: &Value) -> Option<Value> {
    let mut mounts = items(&pod["spec"]["containers"][0]["volumeMounts"]);
    let path = "/var/run/secrets/kubernetes.io/serviceaccount";
    mounts.find(|mount| mount["mountPath"] == path).cloned()
}

/// The first container's capabilities. The added containers copy them, to pass the same admission policies.
pub(crate) fn capabilities(pod: &Value) -> &Value {
    &pod["spec"]["containers"][0]["securityContext"]["capabilities"]
}

/// The kind and name of the workload that controls a pod or another workload. A Deployment is recognized by its ReplicaSet's name.
pub fn owner(pod: &Value) -> Option<(&str, &str)> {
    let owner = items(&pod["metadata"]["ownerReferences"]).next()?;
    let (kind, name) = (text(&owner["kind"]), text(&owner["name"]));
    let hash = pod["metadata"]["labels"]["pod-template-hash"].as_str();
    let deployment = hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-'));
    match (kind, deployment) {
        ("ReplicaSet", Some(name)) => Some(("Deployment", name)),
        (
            "ReplicaSet"
            | "ReplicationController"
            | "Job"
            | "CronJob"
            | "DaemonSet"
            | "StatefulSet"
            | "Deployment",
            _,
        ) => Some((kind, name)),
        _ => None,
    }
}

/// Checks the types of the metadata that injection writes to.
pub(crate) fn check_metadata(object: &Value) -> Result<(), String> {
    for field in ["", "/metadata", "/metadata/labels", "/metadata/annotations"] {
        if object
            .pointer(field)
            .is_some_and(|map| !map.is_object() && !map.is_null())
        {
            let field = field.strip_prefix('/').unwrap_or("the object");
            return Err(format!("{} is not a map", field.replace('/', ".")));
        }
    }
    let mut annotations = object["metadata"]["annotations"]
        .as_object()
        .into_iter()
        .flatten();
    match annotations.find(|(name, value)| name.contains("linkerd.io/") && !value.is_string()) {
        Some((name, _)) => Err(format!("annotation {name}: the value is not a string")),
        None => Ok(()),
    }
}

/// Checks the types of the lists that injection writes to.
pub(crate) fn check_spec(pod: &Value) -> Result<(), String> {
    if !pod["spec"]["containers"].is_array() {
        return Err("spec.containers is not a list".to_owned());
    }
    for field in ["initContainers", "volumes"] {
        if !pod["spec"][field].is_array() && !pod["spec"][field].is_null() {
            return Err(format!("spec.{field} is not a list"));
        }
    }
    Ok(())
}
