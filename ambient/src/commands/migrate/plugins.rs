// SPDX-License-Identifier: Apache-2.0
//! Finds the Wasm plugins that Istio loads, and for which Culvert needs the operator's permission.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster::Document;
use serde::Deserialize;

use super::findings::{Effect, Finding};
use crate::json::parse_leniently;
use crate::kubernetes::Object;

const PLAIN_REGISTRY: &str = "if this registry has no TLS, Istio falls back to HTTP; Culvert does so only for those in WASM_INSECURE_REGISTRIES";
const SHARED_WAYPOINT: &str = "at a waypoint of another namespace, the plugin may call only its own namespace, \
    and has limits on memory and CPU time (docs/guides/wasm-plugins.md)";

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    url: String,
    vm_config: VmConfig,
    target_refs: Vec<Target>,
    target_ref: Option<Target>,
    /// A TrafficExtension has the module's fields here.
    wasm: Option<Box<Self>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct VmConfig {
    env: Vec<Variable>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Variable {
    name: String,
    value_from: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Target {
    kind: String,
    name: String,
}

pub(super) fn differences(objects: &[Document], system_namespace: &str) -> Vec<Finding> {
    let guests: BTreeSet<_> = objects.iter().filter_map(with_foreign_waypoint).collect();
    let mut findings = Vec::new();
    for plugin in objects
        .iter()
        .filter(|object| object.group() == "extensions.istio.io")
    {
        let spec = parse_leniently::<Object<Spec>>(&plugin.value).spec;
        let (path, module) = spec
            .wasm
            .as_deref()
            .map_or(("spec", &spec), |wasm| ("spec.wasm", wasm));

        for (index, Variable { name, value_from }) in module.vm_config.env.iter().enumerate() {
            if value_from == "HOST" && attributes::node_metadata_key(name).is_none() {
                let message = format!(
                    "the plugin does not load until its proxies list {name:?} in WASM_ALLOWED_HOST_ENV"
                );
                findings.push(Finding::new(
                    Effect::StopsWorking,
                    plugin,
                    &format!("{path}.vmConfig.env[{index}]"),
                    &message,
                ));
            }
        }
        if may_lack_tls(&module.url) {
            findings.push(Finding::new(
                Effect::DecidesDifferently,
                plugin,
                &format!("{path}.url"),
                PLAIN_REGISTRY,
            ));
        }

        let namespace = plugin.namespace();
        let is_guest = |target: &Target| {
            target.kind.starts_with("Service")
                && ["", &target.name]
                    .iter()
                    .any(|name| guests.contains(&(namespace, name)))
        };
        if namespace != system_namespace
            && spec
                .target_refs
                .iter()
                .chain(&spec.target_ref)
                .any(is_guest)
        {
            findings.push(Finding::new(
                Effect::DecidesDifferently,
                plugin,
                "spec.targetRefs",
                SHARED_WAYPOINT,
            ));
        }
    }
    findings
}

/// The namespace and name of a service that uses another namespace's waypoint. The name is empty for a whole namespace.
fn with_foreign_waypoint(document: &Document) -> Option<(&str, &str)> {
    let (namespace, name) = match document.kind() {
        "Namespace" => (document.name(), ""),
        "Service" | "ServiceEntry" => (document.namespace(), document.name()),
        _ => return None,
    };
    let object: Object = parse_leniently(&document.value);
    (object.metadata.label("istio.io/use-waypoint-namespace")? != namespace)
        .then_some((namespace, name))
}

/// Whether the URL names an image in a registry with an internal name, an address or an unusual port.
fn may_lack_tls(url: &str) -> bool {
    let ("oci", image) = url.split_once("://").unwrap_or(("oci", url)) else {
        return false;
    };
    let registry = image.split_once('/').map_or("", |(registry, _)| registry);
    match registry.rsplit_once(':') {
        Some((_, port)) => port != "443",
        None => {
            registry.parse::<IpAddr>().is_ok()
                || matches!(
                    registry.rsplit('.').next(),
                    Some("localhost" | "local" | "svc" | "internal" | "lan")
                )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_internal_registries_may_lack_tls() {
        for url in [
            "oci://registry.tools:5000/a",
            "10.0.0.1/a:v1",
            "oci://registry.tools.svc/a",
        ] {
            assert!(may_lack_tls(url), "{url}");
        }
        for url in [
            "oci://registry.example/a:v1",
            "a:v1",
            "oci://registry.local:443/a",
            "http://10.0.0.1/a.wasm",
        ] {
            assert!(!may_lack_tls(url), "{url}");
        }
    }
}
