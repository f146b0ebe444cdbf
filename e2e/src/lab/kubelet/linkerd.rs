// SPDX-License-Identifier: Apache-2.0
//! Runs the containers that Linkerd's injector adds to a pod, with the proxy from `LINKERD_PROXY`.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, bail};
use cluster::k8s_openapi::api::core::v1::Container;
use rustix::thread::CapabilitySet;

use crate::host::environment::Environment;
use crate::isolation::container_view::{ContainerView, Mount};
use crate::isolation::launch::CapabilityGrant;
use crate::lab::container::{BinaryPaths, ProcessSpec};

const INIT: &str = "linkerd-init";
const PROXY: &str = "linkerd-proxy";
const NETWORK_VALIDATOR: &str = "linkerd-network-validator";
/// Where the proxy's executable appears in its container.
const PROXY_PATH: &str = "/linkerd2-proxy";
const DEFAULT_UID: i64 = 2102;

/// The process of one of Linkerd's containers, which runs in `view`. `None` for any other container.
pub(super) fn process(
    container: &Container,
    binaries: &BinaryPaths,
    view: &mut ContainerView,
) -> Result<Option<ProcessSpec>> {
    let image = container.image.as_deref().unwrap_or_default();
    let (arguments, capabilities) = match container.name.as_str() {
        _ if binaries.for_image(image)?.is_some() => return Ok(None),
        INIT => {
            let mut arguments = vec!["init".to_owned()];
            arguments.extend(container.args.iter().flatten().cloned());
            (arguments, CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW)
        }
        // It loses both capabilities when it changes its user.
        PROXY => (
            prepare_proxy(container, view)?,
            CapabilitySet::SETUID | CapabilitySet::SETGID,
        ),
        NETWORK_VALIDATOR => bail!("the lab has no Linkerd CNI plugin; inject with {INIT}"),
        _ => return Ok(None),
    };
    let arguments = [vec!["linkerd-sidecar".to_owned()], arguments].concat();
    let grant = CapabilityGrant::Exactly(capabilities);
    let program = binaries.executable.clone();
    Ok(Some(ProcessSpec::new(program, arguments, grant)))
}

/// Mounts the proxy, makes the volumes readable for its user, and returns the arguments that start it.
fn prepare_proxy(container: &Container, view: &mut ContainerView) -> Result<Vec<String>> {
    let proxy = Environment::from_process().linkerd_proxy()?;
    // The pod's directory above them stays private.
    for mount in view.mounts.iter().filter(|mount| mount.source.is_dir()) {
        std::fs::set_permissions(&mount.source, Permissions::from_mode(0o755))
            .with_context(|| format!("cannot set the mode of {}", mount.source.display()))?;
    }
    view.mounts.push(Mount {
        source: proxy,
        target: PROXY_PATH.into(),
        read_only: true,
    });
    let context = container.security_context.clone().unwrap_or_default();
    let uid = context.run_as_user.unwrap_or(DEFAULT_UID);
    let gid = context.run_as_group.unwrap_or(uid);
    Ok(vec![
        "proxy".to_owned(),
        format!("--uid={uid}"),
        format!("--gid={gid}"),
        PROXY_PATH.to_owned(),
    ])
}

/// Whether the containers after this one wait until it is ready, by its startup probe or its `linkerd-await` hook.
pub(super) fn is_awaited(container: &Container) -> bool {
    let lifecycle = container.lifecycle.as_ref();
    container.startup_probe.is_some() || lifecycle.is_some_and(|hooks| hooks.post_start.is_some())
}
