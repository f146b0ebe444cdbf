// SPDX-License-Identifier: Apache-2.0
//! Containers as processes: maps images to binaries, and starts a process with its capabilities and log file.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use cluster::k8s_openapi::api::core::v1::Container;
use tokio::process::{Child, Command};

use crate::isolation::launch::{CapabilityGrant, Isolation, Launch};
use crate::lab::variables::Variables;

/// The locations of the binaries that the lab runs.
#[derive(Debug, Clone)]
pub(crate) struct BinaryPaths {
    /// The `e2e` binary: the test servers in pods, and the launcher of all other processes.
    pub executable: PathBuf,
    /// The directory with the mesh binaries.
    pub bin_dir: PathBuf,
    /// See [`super::LabOptions::runtime`].
    pub runtime: Option<PathBuf>,
}

impl BinaryPaths {
    /// The CNI plugin that is chained after the primary one.
    pub(crate) fn chained_plugin(&self) -> Result<PathBuf> {
        match &self.runtime {
            Some(runtime) => Ok(runtime.join("cni")),
            None => self.mesh_binary("redirect-cni"),
        }
    }

    /// The binary and leading arguments for an image `culvert/…`, with any registry and tag.
    pub(crate) fn for_image(
        &self,
        image: &str,
    ) -> Result<Option<(PathBuf, &'static [&'static str])>> {
        let arguments: &[&str] = match own_image(image) {
            Some("app") => &["serve"],
            Some("load") => &["traffic", "load", "--forever"],
            Some("client") => &["traffic"],
            Some("native") => &["native", "serve"],
            Some(name @ ("ztunnel" | "waypoint" | "redirect" | "ipam")) => {
                return Ok(Some((self.mesh_binary(name)?, &[])));
            }
            _ => return Ok(None),
        };
        Ok(Some((self.executable.clone(), arguments)))
    }

    /// The path of a mesh binary, which must exist.
    pub(crate) fn mesh_binary(&self, name: &str) -> Result<PathBuf> {
        let path = self.bin_dir.join(name);
        if !path.is_file() {
            bail!(
                "binary {} not found; install all binaries into one directory, or build them with `cargo build --bins`",
                path.display()
            );
        }
        Ok(path)
    }
}

/// Everything needed to start the process of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProcessSpec {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub grant: CapabilityGrant,
    /// The resolv.conf to use instead of the node's.
    pub resolv_conf: Option<PathBuf>,
    /// The pod's cgroup, if the lab has cgroups.
    pub cgroup: Option<PathBuf>,
    /// The file of the [`crate::isolation::container_view::ContainerView`] that it runs in.
    pub view: Option<PathBuf>,
}

impl ProcessSpec {
    /// A process with an empty environment and no resolv.conf, cgroup or view of its own.
    pub(crate) fn new(program: PathBuf, arguments: Vec<String>, grant: CapabilityGrant) -> Self {
        Self {
            program,
            arguments,
            environment: BTreeMap::new(),
            grant,
            resolv_conf: None,
            cgroup: None,
            view: None,
        }
    }

    /// A container that the executable `container` in the directory `runtime` sets up from the pod's manifest.
    pub(crate) fn for_runtime(
        runtime: &Path,
        manifest: &Path,
        container: &Container,
        variables: &Variables,
    ) -> Self {
        let arguments = vec![manifest.display().to_string(), container.name.clone()];
        Self {
            environment: variables.clone(),
            ..Self::new(
                runtime.join("container"),
                arguments,
                CapabilityGrant::Inherit,
            )
        }
    }

    /// Starts the process in a network namespace, with its output appended to `log`.
    pub(crate) fn start(&self, binaries: &BinaryPaths, netns: &Path, log: &Path) -> Result<Child> {
        let out = File::options()
            .append(true)
            .create(true)
            .open(log)
            .with_context(|| format!("cannot open {}", log.display()))?;
        let err = out.try_clone().context("cannot share a log file")?;
        let mut command = Command::from(Launch::command(
            &binaries.executable,
            Isolation {
                netns: Some(netns),
                resolv_conf: self.resolv_conf.as_deref(),
                cgroup: self.cgroup.as_deref(),
                view: self.view.as_deref(),
            },
            &self.grant,
            &self.program,
        ));
        command
            .args(&self.arguments)
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/bin:/bin")
            .envs(&self.environment);
        if self.view.is_some() {
            // A separate process group, so that its children can be killed with it.
            command.current_dir("/").process_group(0);
        }
        command
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .kill_on_drop(true);
        command
            .spawn()
            .with_context(|| format!("cannot start {}", self.program.display()))
    }
}

/// The short name of one of Culvert's images.
fn own_image(image: &str) -> Option<&str> {
    let mut segments = image.rsplit('/');
    let name = segments.next()?.split([':', '@']).next()?;
    (segments.next()? == "culvert").then_some(name)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::lab::mirror;
    use crate::manifests;
    use crate::manifests::deploy;
    use crate::topology::Cluster;

    /// The capabilities of each container that runs `image`.
    fn grants(objects: &[Value], image: &str) -> Vec<CapabilityGrant> {
        let to_pod = |object: &Value| match object["kind"].as_str() {
            Some("Pod") => Some(object.clone()),
            _ => deploy::template_pod(object),
        };
        let containers = objects.iter().filter_map(to_pod).flat_map(|pod| {
            let containers = pod["spec"]["containers"].as_array().cloned();
            containers.unwrap_or_default()
        });
        let has_image = |container: &Value| {
            let name = container["image"].as_str().unwrap_or_default();
            own_image(name) == own_image(image)
        };
        let strings = |value: &Value| -> Vec<String> {
            serde_json::from_value(value.clone()).unwrap_or_default()
        };
        containers
            .filter(has_image)
            .map(|container| {
                let capabilities = &container["securityContext"]["capabilities"];
                CapabilityGrant::from_security_context(
                    &strings(&capabilities["add"]),
                    &strings(&capabilities["drop"]),
                )
                .unwrap()
            })
            .collect()
    }

    #[test]
    fn daemons_have_the_capabilities_that_a_cluster_grants_them() {
        let lab = manifests::BUILT_IN.into_iter();
        let lab: Vec<Value> = lab
            .flat_map(|(_, text)| manifests::documents(text).unwrap())
            .collect();
        let cluster = deploy::objects().unwrap();
        for image in ["culvert/ztunnel", "culvert/redirect"] {
            let granted = grants(&cluster, image);
            assert_eq!(granted.len(), 1, "{image}");
            let in_lab = grants(&lab, image);
            assert!(in_lab.len() >= 2, "{image} runs on every node");
            for grant in in_lab {
                assert_eq!(grant, granted[0], "{image}");
            }
        }
        let control_plane = grants(&cluster, "culvert/istiod-lite");
        assert_eq!(control_plane, [super::super::control_plane::GRANT]);
    }

    #[test]
    fn daemons_have_the_labels_and_annotations_that_a_cluster_gives_them() {
        let built_in = manifests::BUILT_IN.into_iter();
        let mut lab: Vec<Value> = built_in
            .flat_map(|(_, text)| manifests::documents(text).unwrap())
            .collect();
        lab.push(mirror::pod(
            Cluster::First,
            mirror::Readiness::Ready,
            &[].into(),
        ));
        let container = |pod: &Value| pod["spec"]["containers"][0]["name"].clone();

        let objects = deploy::objects().unwrap();
        for template in objects.iter().filter_map(deploy::template_pod) {
            let name = container(&template);
            let pods: Vec<&Value> = lab.iter().filter(|pod| container(pod) == name).collect();
            assert!(!pods.is_empty(), "the lab has no container {name}");
            for pod in pods {
                for field in ["labels", "annotations"] {
                    assert_eq!(
                        pod["metadata"][field], template["metadata"][field],
                        "{name}"
                    );
                }
            }
        }
    }
}
