// SPDX-License-Identifier: Apache-2.0
//! `redirect uninstall`: removes the CNI plugin and the node's rules, as an agent does that no other will replace. It is for a node
//! whose agent did not run when the mesh was removed. The command is idempotent.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use capture::Netns;
use clap::Parser;
use cni_plugin::client::{AgentError, call_agent};

use crate::cni::{api, install, lookup};
use crate::rules::program;

#[derive(Debug, Parser)]
#[command(
    name = "redirect uninstall",
    about = "Removes the CNI plugin and the node's rules from a node that has no agent",
    after_help = "The exit status is 0 if everything was removed, 1 if not, 2 for a usage error."
)]
pub struct Arguments {
    /// The agent's run directory
    #[arg(long, env = "CNI_AGENT_RUN_DIR", default_value = "/var/run/istio-cni")]
    run_dir: PathBuf,
    /// The node's network namespace, if it is not our own
    #[arg(long, env = "HOST_NETNS")]
    host_netns: Option<PathBuf>,
    /// The node's CNI configuration directory
    #[arg(long, env = "MOUNTED_CNI_NET_DIR", default_value = "/etc/cni/net.d")]
    cni_net_dir: PathBuf,
    /// The name of the agent's own network configuration
    #[arg(
        long,
        env = "ISTIO_OWNED_CNI_CONFIG_FILENAME",
        default_value = "02-istio-cni.conflist"
    )]
    owned_cni_config_filename: String,
}

/// Returns a summary of what was removed.
///
/// # Errors
/// An agent still runs, or a file or the rules cannot be changed.
pub fn run(arguments: &Arguments) -> anyhow::Result<String> {
    // Istio's plugin has the same name and socket, and pods would start uncaptured without it.
    let socket = arguments.run_dir.join(api::SOCKET);
    let response = call_agent(&socket, "GET", api::STATUS, &[], api::add_timeout(None));
    ensure!(
        matches!(response, Err(AgentError::Unreachable { .. })),
        "a node agent still runs on this node"
    );

    install::remove(&arguments.cni_net_dir, &arguments.owned_cni_config_filename)?;
    lookup::remove(&arguments.run_dir)?;
    let host = match &arguments.host_netns {
        Some(path) => Netns::open(path).with_context(|| path.display().to_string())?,
        None => Netns::current().context("own network namespace")?,
    };
    program::remove_host(&host).context("removing the host rules")?;
    Ok("removed the CNI plugin and the node's rules".to_owned())
}
