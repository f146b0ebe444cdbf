// SPDX-License-Identifier: Apache-2.0
//! Containers as processes: the lab's own programs, and how a process is started with its capabilities and log.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use cluster::k8s_openapi::api::core::v1::Container;
use tokio::process::{Child, Command};

use crate::lab::variables::Variables;
use crate::launch::{Grant, Launch, Surroundings};

/// Where the programs lie.
#[derive(Debug, Clone)]
pub struct Programs {
    /// This program: servers in pods, and the launcher of all others.
    pub executable: PathBuf,
    /// The mesh's programs.
    pub bin_dir: PathBuf,
    /// See [`super::LabOptions::runtime`].
    pub runtime: Option<PathBuf>,
}

impl Programs {
    /// The CNI plugin that follows the primary one.
    pub fn chained_plugin(&self) -> Result<PathBuf> {
        match &self.runtime {
            Some(runtime) => Ok(runtime.join("cni")),
            None => self.of_mesh("redirect-cni"),
        }
    }

    /// The program and first arguments that an image `culvert/…` stands for, in any version.
    pub fn of_image(&self, image: &str) -> Result<Option<(PathBuf, &'static [&'static str])>> {
        let name = image.split_once(':').map_or(image, |(name, _version)| name);
        let arguments: &[&str] = match name.strip_prefix("culvert/") {
            Some("app") => &["serve"],
            Some("load") => &["traffic", "load", "--forever"],
            Some("client") => &["traffic"],
            Some("native") => &["native", "serve"],
            Some("gateway") => &["gateway"],
            Some(name @ ("ztunnel" | "waypoint" | "redirect")) => {
                return Ok(Some((self.of_mesh(name)?, &[])));
            }
            _ => return Ok(None),
        };
        Ok(Some((self.executable.clone(), arguments)))
    }

    /// A program of the mesh.
    pub fn of_mesh(&self, name: &str) -> Result<PathBuf> {
        let path = self.bin_dir.join(name);
        if !path.is_file() {
            bail!(
                "there is no program {}; install all programs into one directory, or build them with `cargo build --bins`",
                path.display()
            );
        }
        Ok(path)
    }
}

/// What a container becomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub grant: Grant,
    /// What it resolves names by, if not as its node does.
    pub resolv_conf: Option<PathBuf>,
    /// What tells whose process it is, where the lab can make one.
    pub cgroup: Option<PathBuf>,
    /// The file of the [`crate::view::View`] that it runs in.
    pub view: Option<PathBuf>,
}

impl Process {
    /// A program with an empty environment, in the lab's own surroundings.
    pub fn new(program: PathBuf, arguments: Vec<String>, grant: Grant) -> Self {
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

    /// A container that the program `container` in the folder `runtime` sets up from the pod's manifest.
    pub fn of_runtime(
        runtime: &Path,
        manifest: &Path,
        container: &Container,
        variables: &Variables,
    ) -> Self {
        let arguments = vec![manifest.display().to_string(), container.name.clone()];
        Self {
            environment: variables.clone(),
            ..Self::new(runtime.join("container"), arguments, Grant::Everything)
        }
    }

    /// Starts the process in a network namespace; what it prints goes to the log file.
    pub fn start(&self, programs: &Programs, netns: &Path, log: &Path) -> Result<Child> {
        let out = File::options()
            .append(true)
            .create(true)
            .open(log)
            .with_context(|| format!("cannot open {}", log.display()))?;
        let err = out.try_clone().context("cannot share a log file")?;
        let mut command = Command::from(Launch::command(
            &programs.executable,
            Surroundings {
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
            // A group of its own, by which its children are ended with it.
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

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::topology::Cluster;
    use crate::{deploy, manifests};

    /// What the containers of an image are granted, each time it runs.
    fn grants(objects: &[Value], image: &str) -> Vec<Grant> {
        let of_pod = |object: &Value| match object["kind"].as_str() {
            Some("Pod") => Some(object.clone()),
            _ => deploy::pod_of(object),
        };
        let containers = objects.iter().filter_map(of_pod).flat_map(|pod| {
            let containers = pod["spec"]["containers"].as_array().cloned();
            containers.unwrap_or_default()
        });
        let of_image = |container: &Value| {
            let name = container["image"].as_str().unwrap_or_default();
            name.split(':').next() == Some(image)
        };
        let words = |value: &Value| -> Vec<String> {
            serde_json::from_value(value.clone()).unwrap_or_default()
        };
        containers
            .filter(of_image)
            .map(|container| {
                let said = &container["securityContext"]["capabilities"];
                Grant::from_security_context(&words(&said["add"]), &words(&said["drop"])).unwrap()
            })
            .collect()
    }

    #[test]
    fn daemons_have_the_capabilities_that_a_cluster_grants_them() {
        let networks = [Cluster::First, Cluster::Second].map(manifests::of_network);
        let lab = manifests::BUILT_IN.into_iter().chain(networks);
        let lab: Vec<Value> = lab
            .flat_map(|(_, text)| manifests::documents(text).unwrap())
            .collect();
        let cluster = deploy::objects().unwrap();
        for image in ["culvert/ztunnel", "culvert/redirect"] {
            let granted = grants(&cluster, image);
            assert_eq!(granted.len(), 1, "{image}");
            let here = grants(&lab, image);
            assert!(here.len() >= 2, "{image} runs on every node");
            for grant in here {
                assert_eq!(grant, granted[0], "{image}");
            }
        }
        let control_plane = grants(&cluster, "culvert/istiod-lite");
        assert_eq!(control_plane, [super::super::control_plane::GRANT]);
    }
}
