// SPDX-License-Identifier: Apache-2.0
//! Reads the manifests of `deploy/base` as plain YAML, in kustomization order.

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::manifests::documents;

#[cfg(test)]
const BASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/base");
/// The files are embedded, so that an installed `e2e` needs no checkout.
macro_rules! embedded {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../deploy/base/", $name)))),*]
    };
}
const FILES: &[(&str, &str)] = embedded![
    "admission.yaml",
    "crds-gateway.yaml",
    "crds-traffic.yaml",
    "crds.yaml",
    "istiod-lite.yaml",
    "kustomization.yaml",
    "namespace.yaml",
    "quota.yaml",
    "redirect.yaml",
    "ztunnel.yaml",
];
/// The file that lists the others.
pub(crate) const KUSTOMIZATION: &str = "kustomization.yaml";

/// The name and objects of each file that the kustomization lists.
///
/// # Errors
/// A listed file is missing or cannot be parsed.
pub fn files() -> Result<Vec<(String, Vec<Value>)>> {
    let kustomization = read(KUSTOMIZATION)?.pop().unwrap_or_default();
    let names = kustomization["resources"]
        .as_array()
        .context("the kustomization has no resources")?;
    let files = names.iter().map(|name| {
        let name = name.as_str().context("a resource is not a file name")?;
        Ok((name.to_owned(), read(name)?))
    });
    files.collect()
}

/// The objects of all files.
///
/// # Errors
/// See [`files`].
pub fn objects() -> Result<Vec<Value>> {
    Ok(files()?
        .into_iter()
        .flat_map(|(_, objects)| objects)
        .collect())
}

/// The accounts and roles that `deploy/multi-cluster` adds.
pub(crate) fn multi_cluster_rights() -> Result<Vec<Value>> {
    documents(include_str!("../../../deploy/multi-cluster/rbac.yaml"))
        .context("deploy/multi-cluster/rbac.yaml")
}

/// The objects that `deploy/linkerd` adds, and the Services of its `takeover.yaml`.
pub(crate) fn linkerd_objects() -> Result<Vec<Value>> {
    let added = documents(include_str!("../../../deploy/linkerd/resources.yaml"))?;
    let takeover = documents(include_str!("../../../deploy/linkerd/takeover.yaml"))?;
    Ok([added, takeover].concat())
}

/// The pod template of a Deployment or DaemonSet, as a Pod without a name.
pub fn template_pod(workload: &Value) -> Option<Value> {
    let mut pod = workload["spec"].get("template")?.clone();
    pod["apiVersion"] = "v1".into();
    pod["kind"] = "Pod".into();
    pod["metadata"]["namespace"] = workload["metadata"]["namespace"].clone();
    Some(pod)
}

fn read(name: &str) -> Result<Vec<Value>> {
    let file = FILES.iter().find(|(embedded, _)| *embedded == name);
    let (_, text) = file.with_context(|| format!("deploy/base/{name} is not embedded in e2e"))?;
    documents(text).with_context(|| format!("deploy/base/{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_listed() {
        let mut listed: Vec<String> = files()
            .unwrap()
            .into_iter()
            .map(|(name, objects)| {
                assert!(!objects.is_empty(), "{name} is empty");
                name
            })
            .collect();
        listed.push(KUSTOMIZATION.to_owned());
        let mut on_disk: Vec<String> = std::fs::read_dir(BASE)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        listed.sort_unstable();
        on_disk.sort_unstable();
        assert_eq!(on_disk, listed);
    }

    #[test]
    fn image_tags_match_the_package_version() {
        let mut images = Vec::new();
        for pod in objects().unwrap().iter().filter_map(template_pod) {
            for container in pod["spec"]["containers"].as_array().unwrap() {
                images.push(container["image"].as_str().unwrap().to_owned());
                // The image of the waypoints that the control plane deploys.
                let env = container["env"].as_array().into_iter().flatten();
                let waypoint_images = env.filter(|variable| variable["name"] == "WAYPOINT_IMAGE");
                images.extend(
                    waypoint_images.map(|variable| variable["value"].as_str().unwrap().to_owned()),
                );
            }
        }
        images.sort_unstable();
        let expected = ["istiod-lite", "redirect", "waypoint", "ztunnel"].map(|name| {
            format!(
                "registry.invalid/culvert/{name}:{}",
                env!("CARGO_PKG_VERSION")
            )
        });
        assert_eq!(images, expected);
    }

    #[test]
    fn every_watched_istio_kind_has_a_crd_with_all_its_versions() {
        let objects = objects().unwrap();
        let is_istio = |kind: &&cluster::Kind| kind.group().ends_with(".istio.io");
        for kind in cluster::Kind::ALL.iter().filter(is_istio) {
            let name = format!("{}.{}", kind.plural(), kind.group());
            let crd = objects.iter().find(|object| {
                object["kind"] == "CustomResourceDefinition" && object["metadata"]["name"] == name
            });
            let crd = crd.unwrap_or_else(|| panic!("{name} has no CRD"));
            assert_eq!(crd["spec"]["names"]["kind"], kind.name());
            let versions: Vec<&str> = crd["spec"]["versions"]
                .as_array()
                .unwrap()
                .iter()
                .map(|version| version["name"].as_str().unwrap())
                .collect();
            assert_eq!(versions, kind.versions(), "{name}");
        }
    }
}
