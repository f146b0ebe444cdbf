// SPDX-License-Identifier: Apache-2.0
//! Decides what each container of a pod runs. It is the first of these that applies:
//!
//! 1. its `command`, if the host, its [`LocalImage`] or one of its volumes has that executable, or else the image's
//!    entrypoint, inside the container's [`ContainerView`];
//! 2. the lab's binary for an image `culvert/…`, which is given the real paths of its mounts;
//! 3. a stand-in HTTP server. An init container is skipped instead.
//!
//! The containers of a Linkerd sidecar are special: see [`linkerd`].

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use cluster::k8s_openapi::api::core::v1::{Container, PodSpec};
use kinds::Pod;

use super::container_state::{ContainerRole, ContainerState};
use super::image::{ENTRYPOINT, LocalImage};
use super::{KubeletState, linkerd, stand_in};
use crate::host::environment::{Environment, private_directory};
use crate::isolation::container_view::{ContainerView, HostFiles, Mount};
use crate::isolation::launch::CapabilityGrant;
use crate::lab::container::ProcessSpec;
use crate::lab::probe::ReadinessProbe;
use crate::lab::variables::{self, Variables, expand};
use crate::lab::volumes::{is_projected, safe_join};
use crate::state::write_json;
use crate::topology::{
    API_SERVER_PORT, API_SERVICE, CONTROL_PLANE_NAME, Node, PodName, SYSTEM_NAMESPACE,
};

/// The kernel's limit, as Kubernetes applies it.
const MAX_HOSTNAME: usize = 63;
/// Where the API server mounts a pod's token.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The inputs that the containers of one pod share.
pub(super) struct PodPlan<'a> {
    pub(super) shared: &'a KubeletState,
    pub(super) pod: &'a Pod,
    pub(super) spec: &'a PodSpec,
    pub(super) name: &'a PodName,
    pub(super) node: Node,
    /// The directory with the pod's volumes.
    pub(super) dir: PathBuf,
    pub(super) variables: Variables,
    pub(super) resolv_conf: Option<PathBuf>,
    pub(super) cgroup: Option<PathBuf>,
}

impl PodPlan<'_> {
    /// The containers in the order in which they start.
    pub(super) async fn containers(&self) -> Result<Vec<ContainerState>> {
        let init = self.spec.init_containers.iter().flatten();
        let init = init.map(|container| match container.restart_policy.as_deref() {
            Some("Always") => (container, ContainerRole::Sidecar),
            _ => (container, ContainerRole::Init),
        });
        let main = self
            .spec
            .containers
            .iter()
            .map(|container| (container, ContainerRole::Main));
        let mut containers = Vec::new();
        for (container, role) in init.chain(main) {
            let planned = self.container(container, role).await;
            containers.push(planned.with_context(|| format!("container {}", container.name))?);
        }
        Ok(containers)
    }

    async fn container(
        &self,
        container: &Container,
        role: ContainerRole,
    ) -> Result<ContainerState> {
        let (state, binaries) = (&self.shared.state, &self.shared.binaries);
        ensure!(!container.name.contains('/'), "its name contains a slash");
        let log = state.log(&match (role, self.spec.containers.len()) {
            (ContainerRole::Main, 1) => self.name.slug(),
            _ => format!("{}_{}", self.name.slug(), container.name),
        });
        let new_container = |process: ProcessSpec| -> Result<ContainerState> {
            let process = ProcessSpec {
                resolv_conf: self.resolv_conf.clone(),
                cgroup: self.cgroup.clone(),
                ..process
            };
            let mut running = ContainerState::new(container, role, process, log, state, self.name);
            running.check = ReadinessProbe::from_container(container)?;
            Ok(running)
        };
        if let Some(runtime) = &binaries.runtime
            && self.name.namespace == SYSTEM_NAMESPACE
        {
            let manifest = self.dir.join("pod.json");
            write_json(&manifest, self.pod)?;
            let process = ProcessSpec::for_runtime(runtime, &manifest, container, &self.variables);
            let mut running = new_container(process)?;
            running.finished = role == ContainerRole::Init;
            return Ok(running);
        }

        let objects = &self.shared.objects;
        let defaults = self.default_environment();
        let env = variables::container_env(self.pod, container, objects, &self.variables, defaults)
            .await?;
        let image = container.image.as_deref().unwrap_or_default();
        let local_image = LocalImage::find(&Environment::from_process(), image);
        let command = container
            .command
            .clone()
            .filter(|command| !command.is_empty());
        let command = command.or_else(|| local_image.as_ref().map(|_| vec![ENTRYPOINT.to_owned()]));
        let argv = command.iter().chain(&container.args).flatten();
        let argv: Vec<String> = argv
            .map(|arg| expand(arg, &[&env, &self.variables]))
            .collect();
        let mut view = self.view(container, &env)?;
        if let Some(image) = &local_image {
            image.add_to(&mut view)?;
        }
        if let Some(process) = linkerd::process(container, binaries, &mut view)? {
            write_json(&self.view_file(container), &view)?;
            let view = Some(self.view_file(container));
            let mut running = new_container(ProcessSpec { view, ..process })?;
            running.awaited = linkerd::is_awaited(container);
            return Ok(running);
        }
        let command = command.and(argv.first());
        let on_host = command.and_then(|_| self.host_process(container, &view, &argv).transpose());
        let built_in = binaries.for_image(image)?.filter(|_| on_host.is_none());
        if built_in.is_none() {
            view.mounts.insert(0, self.hosts_file()?);
        }
        // A command that `exec` runs beside one of the lab's programs can write the user's files, with or without the
        // token that an API server adds to every pod.
        if matches!(&view.mounts[..], [only] if only.target == Path::new(SERVICE_ACCOUNT_DIR)) {
            view.host_files = HostFiles::Writable;
        }
        let running = match (on_host, built_in, command) {
            (Some(process), ..) => {
                let mut running = new_container(process?)?;
                running.probe = self.exec_probe(container, &view, &running.process)?;
                running
            }
            (None, Some((program, leading)), _) => {
                // The clusters share one hosts file, in which each control plane has its own name.
                let control_plane = state.cluster().control_plane_name();
                let real = |text: String| {
                    real_path(&text, &view.mounts)
                        .unwrap_or_else(|| text.replace(CONTROL_PLANE_NAME, control_plane))
                };
                let mut environment =
                    Variables::from([("POD_NAME".into(), self.name.name.clone())]);
                environment.retain(|_, _| leading == ["serve"]);
                environment.extend(env.into_iter().map(|(name, value)| (name, real(value))));
                let leading = leading.iter().map(|arg| (*arg).to_owned());
                let arguments = leading.chain(argv.into_iter().map(real)).collect();
                let process = ProcessSpec::new(program, arguments, grant(container)?);
                new_container(ProcessSpec {
                    environment,
                    ..process
                })?
            }
            (None, None, command) => {
                let mut running = new_container(stand_in::process(binaries, self.name))?;
                running.use_stand_in(
                    binaries,
                    &match command {
                        Some(command) => format!("`{command}` was not found on the host"),
                        None => format!("the lab cannot run the image `{image}`"),
                    },
                );
                running
            }
        };
        write_json(&self.view_file(container), &view)?;
        running.log_unsupported_volumes(container, self.spec);
        Ok(running)
    }

    /// The variables that a kubelet gives every container.
    fn default_environment(&self) -> Variables {
        if !self.shared.objects.has_api_server() {
            return Variables::new();
        }
        variables::api_server_variables(match self.spec.host_network {
            // Cluster IPs do not work from the lab's nodes.
            Some(true) => {
                let server = self.shared.state.cluster().api_server();
                SocketAddr::new(server.v4.into(), API_SERVER_PORT)
            }
            _ => API_SERVICE,
        })
    }

    fn view_file(&self, container: &Container) -> PathBuf {
        ContainerView::file(&self.shared.state, self.node, self.name, &container.name)
    }

    fn hostname(&self) -> String {
        let name = match self.spec.host_network {
            Some(true) => self.node.name(),
            _ => self.spec.hostname.as_deref().unwrap_or(&self.name.name),
        };
        name.chars().take(MAX_HOSTNAME).collect()
    }

    /// The lab's `/etc/hosts`, with the pod's own name and its `hostAliases`.
    fn hosts_file(&self) -> Result<Mount> {
        let mut text = std::fs::read_to_string(self.shared.state.hosts())?;
        text += &format!("{} {}\n", self.variables["LAB_POD_IP"], self.hostname());
        for alias in self.spec.host_aliases.iter().flatten() {
            let names = alias.hostnames.clone().unwrap_or_default();
            text += &format!("{} {}\n", alias.ip, names.join(" "));
        }
        let source = self.dir.join(".hosts");
        std::fs::write(&source, text).context("cannot write the pod's hosts file")?;
        Ok(Mount {
            source,
            target: "/etc/hosts".into(),
            read_only: true,
        })
    }

    fn view(&self, container: &Container, env: &Variables) -> Result<ContainerView> {
        let mut mounts = Vec::new();
        for mount in container.volume_mounts.iter().flatten() {
            let mut volumes = self.spec.volumes.iter().flatten();
            let volume = volumes.find(|volume| volume.name == mount.name);
            let volume = volume
                .with_context(|| format!("volumeMounts: the pod has no volume `{}`", mount.name))?;
            let expanded = mount
                .sub_path_expr
                .as_ref()
                .map(|text| expand(text, &[env]));
            let mut source = self.dir.join(&volume.name);
            if let Some(part) = mount
                .sub_path
                .clone()
                .or(expanded)
                .filter(|part| !part.is_empty())
            {
                source = safe_join(&source, &part).context("volumeMounts: subPath")?;
            }
            if !source.exists() {
                private_directory(&source)?;
            }
            mounts.push(Mount {
                source,
                target: Path::new(&mount.mount_path).components().collect(),
                read_only: mount.read_only == Some(true) || is_projected(volume),
            });
        }
        let hostname = self.hostname();
        let mut environment = Variables::from([
            ("HOSTNAME".to_owned(), hostname.clone()),
            (
                "PATH".to_owned(),
                Environment::from_process().path().to_owned(),
            ),
        ]);
        environment.extend(env.clone());
        let directory = container
            .working_dir
            .as_ref()
            .filter(|path| !path.is_empty());
        Ok(ContainerView {
            hostname,
            environment,
            directory: directory.map(|path| Path::new("/").join(path)),
            root: self.dir.join(format!(".{}.root", container.name)),
            mounts,
            host_files: HostFiles::ReadOnly,
        })
    }

    /// The process for a command line, if its executable is visible in the container.
    fn host_process(
        &self,
        container: &Container,
        view: &ContainerView,
        argv: &[String],
    ) -> Result<Option<ProcessSpec>> {
        let Some((name, arguments)) = argv.split_first() else {
            return Ok(None);
        };
        let directory = view.directory.as_deref().unwrap_or(Path::new("/"));
        let candidates: Vec<PathBuf> = match name.as_str() {
            "e2e" => vec![self.shared.binaries.executable.clone()],
            name if name.contains('/') => vec![directory.join(name).components().collect()],
            name => std::env::split_paths(&view.environment["PATH"])
                .map(|dir| dir.join(name))
                .collect(),
        };
        // An init container may still copy the executable into a volume.
        let may_appear = name.contains('/') && self.spec.init_containers.is_some();
        let program = candidates.into_iter().find(|path| {
            match real_path(&path.to_string_lossy(), &view.mounts) {
                _ if name == "e2e" => true,
                Some(real) => may_appear || Path::new(&real).is_file(),
                None => is_executable(path),
            }
        });
        let grant = grant(container)?;
        Ok(program.map(|program| ProcessSpec {
            view: Some(self.view_file(container)),
            ..ProcessSpec::new(program, arguments.to_vec(), grant)
        }))
    }

    /// The `exec` readiness probe of a host command, if the probe's executable is on the host too.
    fn exec_probe(
        &self,
        container: &Container,
        view: &ContainerView,
        main: &ProcessSpec,
    ) -> Result<Option<ProcessSpec>> {
        let probe = container.readiness_probe.as_ref();
        let argv = probe.and_then(|probe| probe.exec.as_ref()?.command.as_deref());
        let probe = self.host_process(container, view, argv.unwrap_or_default())?;
        Ok(probe.map(|probe| ProcessSpec {
            program: probe.program,
            arguments: probe.arguments,
            ..main.clone()
        }))
    }
}

fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path)
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

fn grant(container: &Container) -> Result<CapabilityGrant> {
    let context = container.security_context.as_ref();
    let granted = context
        .and_then(|context| context.capabilities.clone())
        .unwrap_or_default();
    CapabilityGrant::from_security_context(
        &granted.add.unwrap_or_default(),
        &granted.drop.unwrap_or_default(),
    )
}

/// Translates a container path below one of the mounts to its path in the lab. The innermost mount wins.
fn real_path(text: &str, mounts: &[Mount]) -> Option<String> {
    let below = mounts.iter().filter_map(|mount| {
        let rest = text.strip_prefix(mount.target.to_str()?)?;
        (rest.is_empty() || rest.starts_with('/')).then_some((mount, rest))
    });
    let (mount, rest) = below.min_by_key(|(_, rest)| rest.len())?;
    Some(format!("{}{rest}", mount.source.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_below_mounts_map_to_their_volumes() {
        let mounts = [
            ("/v/outer", "/run/secrets"),
            ("/v/inner", "/run/secrets/tokens"),
        ];
        let mounts = mounts.map(|(source, target)| Mount {
            source: source.into(),
            target: target.into(),
            read_only: true,
        });
        for (text, expected) in [
            ("/run/secrets/a.pem", Some("/v/outer/a.pem")),
            ("/run/secrets/tokens/b", Some("/v/inner/b")),
            ("/run/secrets", Some("/v/outer")),
            ("/run/secretsandmore", None),
            ("a /run/secrets/b", None),
        ] {
            assert_eq!(real_path(text, &mounts).as_deref(), expected, "{text}");
        }
    }
}
