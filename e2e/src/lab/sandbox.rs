// SPDX-License-Identifier: Apache-2.0
//! Pod sandboxes, as a container runtime creates them: a network namespace for each pod, and the CNI plugin chain.
//!
//! ```text
//!  ADD: namespace ─► primary plugin (simulated: device, addresses, routes) ─► redirect-cni, with `prevResult`
//!  DEL: redirect-cni ─► primary plugin ─► namespace
//! ```
//! The chain is read from the node's configuration file, as a runtime reads it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::rc::Rc;

use anyhow::{Context as _, Result, bail, ensure};
use capture::Netns;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::isolation::launch::{CapabilityGrant, Isolation, Launch};
use crate::lab::container::BinaryPaths;
use crate::network::{self, UPLINK};
use crate::state::{StateDir, read_json, write_json};
use crate::topology::{IpPair, Layout, Location, Node, POD_PREFIX, PodName};

const PRIMARY_PLUGIN: &str = "lab-primary";
const CHAINED_PLUGIN: &str = "istio-cni";
const CNI_VERSION: &str = "1.0.0";
/// The host numbers for pods in a node's pod network. Lower ones are reserved for the gateway and other uses.
const HOSTS: std::ops::RangeInclusive<u8> = 10..=249;

/// The runtime of one node.
#[derive(Debug)]
pub(super) struct SandboxRuntime {
    state: StateDir,
    node: Node,
    /// See [`Layout::pod_range`].
    pod_range: Node,
    binaries: Rc<BinaryPaths>,
    hosts: std::cell::RefCell<HostAllocator>,
}

/// A pod's network namespace and addresses.
#[derive(Debug, Clone)]
pub(super) struct Sandbox {
    pub pod: PodName,
    pub uid: String,
    pub container_id: String,
    pub netns: PathBuf,
    pub addresses: IpPair,
    host: u8,
    /// The result of CNI ADD, passed to the plugins again on DEL.
    result: Value,
}

/// Allocates host numbers round robin, so that an address is not reused immediately.
#[derive(Debug, Default)]
struct HostAllocator {
    used: BTreeSet<u8>,
    last: Option<u8>,
}

impl HostAllocator {
    fn allocate(&mut self) -> Result<u8> {
        let after = self.last.unwrap_or(*HOSTS.end());
        let candidates = HOSTS
            .filter(|host| *host > after)
            .chain(HOSTS.filter(|host| *host <= after));
        let free = candidates
            .into_iter()
            .find(|host| !self.used.contains(host))
            .context("the node has no free address")?;
        self.used.insert(free);
        self.last = Some(free);
        Ok(free)
    }

    /// Allocates a specific host number, even if it was just released.
    fn allocate_exact(&mut self, host: u8) -> Result<u8> {
        ensure!(HOSTS.contains(&host), "host {host} is not in {HOSTS:?}");
        ensure!(self.used.insert(host), "host {host} is taken");
        Ok(host)
    }
}

impl SandboxRuntime {
    /// Creates the runtime and writes the node's CNI configuration.
    pub(super) fn new(
        state: StateDir,
        layout: Layout,
        node: Node,
        binaries: Rc<BinaryPaths>,
    ) -> Result<Self> {
        let runtime = Self {
            state,
            node,
            pod_range: layout.pod_range(node),
            binaries,
            hosts: Default::default(),
        };
        crate::host::environment::private_directory(&runtime.run_dir())?;
        write_json(&runtime.conflist_path(), &runtime.conflist())?;
        Ok(runtime)
    }

    /// Where the node agent keeps its sockets.
    pub(super) fn run_dir(&self) -> PathBuf {
        self.state.node(self.node).join("istio-cni")
    }

    fn conflist_path(&self) -> PathBuf {
        self.state.node(self.node).join("10-lab.conflist")
    }

    fn conflist(&self) -> Value {
        json!({
            "cniVersion": CNI_VERSION,
            "name": "lab",
            "plugins": [
                {"type": PRIMARY_PLUGIN},
                {
                    "type": CHAINED_PLUGIN,
                    "plugin_log_level": "info",
                    "cni_agent_run_dir": self.run_dir(),
                    "ambient_enabled": true,
                    "exclude_namespaces": ["kube-system"],
                    "enablement_selectors": [
                        {"podSelector": {"matchLabels": {"istio.io/dataplane-mode": "ambient"}}},
                        {
                            "podSelector": {"matchExpressions": [
                                {"key": "istio.io/dataplane-mode", "operator": "NotIn", "values": ["none"]}
                            ]},
                            "namespaceSelector": {"matchLabels": {"istio.io/dataplane-mode": "ambient"}},
                        },
                    ],
                },
            ],
        })
    }

    /// Creates the pod's sandbox, and cleans up after a failure. `requested` is the host number that the pod requests.
    pub(super) async fn add(
        &self,
        pod: &PodName,
        uid: &str,
        requested: Option<u8>,
    ) -> Result<Sandbox> {
        let host = match requested {
            Some(host) => self.hosts.borrow_mut().allocate_exact(host)?,
            None => self.hosts.borrow_mut().allocate()?,
        };
        let mut sandbox = Sandbox {
            pod: pod.clone(),
            uid: uid.to_owned(),
            container_id: format!("{:032x}", rand::random::<u128>()),
            netns: self.state.netns(&Location::Pod(pod.clone())),
            addresses: self.pod_range.pod(host),
            host,
            result: Value::Null,
        };
        match self.add_chain(&mut sandbox).await {
            Ok(()) => Ok(sandbox),
            Err(error) => {
                if let Err(leftover) = self.remove(&sandbox).await {
                    crate::lab::progress(format!(
                        "{pod}: cleaning up a failed sandbox: {leftover:#}"
                    ));
                }
                Err(error)
            }
        }
    }

    async fn add_chain(&self, sandbox: &mut Sandbox) -> Result<()> {
        let path = sandbox.netns.clone();
        blocking(move || {
            network::remove(&path)
                .and_then(|()| network::create(&path))
                .map(drop)
        })
        .await?;
        for plugin in self.plugins()? {
            let kind = plugin["type"].as_str().unwrap_or_default().to_owned();
            sandbox.result = match kind.as_str() {
                PRIMARY_PLUGIN => self.primary_add(sandbox).await?,
                CHAINED_PLUGIN => self
                    .call("ADD", &plugin, sandbox)
                    .await?
                    .context("redirect-cni returned no result for ADD")?,
                other => bail!(
                    "the node's CNI configuration names the plugin `{other}`, which the lab does not have"
                ),
            };
        }
        Ok(())
    }

    /// Removes the sandbox. Runs every step, and returns the first error.
    pub(super) async fn remove(&self, sandbox: &Sandbox) -> Result<()> {
        let mut outcome = Ok(());
        for plugin in self.plugins()?.iter().rev() {
            let step = match plugin["type"].as_str() {
                Some(CHAINED_PLUGIN) => self.call("DEL", plugin, sandbox).await.map(drop),
                _ => self.primary_del(sandbox).await,
            };
            outcome = outcome.and(step);
        }
        let path = sandbox.netns.clone();
        outcome = outcome.and(blocking(move || network::remove(&path)).await);
        self.hosts.borrow_mut().used.remove(&sandbox.host);
        outcome
    }

    /// Removes the sandbox without calling the chained plugin, as on power loss.
    pub(crate) async fn power_off(&self, sandbox: &Sandbox) -> Result<()> {
        let device = self.primary_del(sandbox).await;
        let path = sandbox.netns.clone();
        let namespace = blocking(move || network::remove(&path)).await;
        self.hosts.borrow_mut().used.remove(&sandbox.host);
        device.and(namespace)
    }

    /// Empties the node's run directory, as a reboot does.
    pub(crate) fn clear_run_dir(&self) -> Result<()> {
        let run_dir = self.run_dir();
        std::fs::remove_dir_all(&run_dir)
            .with_context(|| format!("cannot empty {}", run_dir.display()))?;
        crate::host::environment::private_directory(&run_dir)
    }

    fn plugins(&self) -> Result<Vec<Value>> {
        let list: Value = read_json(&self.conflist_path())?;
        let plugins = list["plugins"]
            .as_array()
            .context("the node's CNI configuration has no plugins")?;
        let with_list_keys = |plugin: &Value| {
            let mut plugin = plugin.clone();
            plugin["cniVersion"] = list["cniVersion"].clone();
            plugin["name"] = list["name"].clone();
            plugin
        };
        Ok(plugins.iter().map(with_list_keys).collect())
    }

    fn node_netns(&self) -> PathBuf {
        self.state.netns(&Location::Node(self.node))
    }

    /// Simulates the primary CNI plugin's ADD, and returns its result.
    async fn primary_add(&self, sandbox: &Sandbox) -> Result<Value> {
        let (node_path, pod_path, device) = (
            self.node_netns(),
            sandbox.netns.clone(),
            host_device(sandbox.host),
        );
        let (addresses, gateway, host_device) =
            (sandbox.addresses, self.pod_range.gateway(), device.clone());
        let mac = blocking(move || {
            let (node, pod) = (Netns::open(node_path)?, Netns::open(pod_path)?);
            network::attach_pod(&node, &pod, &host_device, addresses, gateway)
        })
        .await
        .with_context(|| format!("primary plugin: {}", sandbox.pod))?;
        Ok(json!({
            "cniVersion": CNI_VERSION,
            "interfaces": [
                {"name": device},
                {"name": UPLINK, "mac": mac, "sandbox": sandbox.netns},
            ],
            "ips": [
                {"address": format!("{}/{}", addresses.v4, POD_PREFIX.v4), "gateway": gateway.v4, "interface": 1},
                {"address": format!("{}/{}", addresses.v6, POD_PREFIX.v6), "gateway": gateway.v6, "interface": 1},
            ],
            "routes": [{"dst": "0.0.0.0/0", "gw": gateway.v4}, {"dst": "::/0", "gw": gateway.v6}],
            "dns": {},
        }))
    }

    async fn primary_del(&self, sandbox: &Sandbox) -> Result<()> {
        let (node, device) = (self.node_netns(), host_device(sandbox.host));
        blocking(move || network::detach_pod(&Netns::open(node)?, &device)).await
    }

    /// Runs a plugin as a runtime does: verb and pod in the environment, configuration on standard input.
    async fn call(&self, verb: &str, plugin: &Value, sandbox: &Sandbox) -> Result<Option<Value>> {
        let program = self.binaries.chained_plugin()?;
        let node = self.node_netns();
        let mut command = Command::from(Launch::command(
            &self.binaries.executable,
            Isolation {
                netns: Some(&node),
                ..Isolation::default()
            },
            &CapabilityGrant::Inherit,
            &program,
        ));
        let PodName { namespace, name } = &sandbox.pod;
        command
            .env("CNI_COMMAND", verb)
            .env("CNI_CONTAINERID", &sandbox.container_id)
            .env("CNI_NETNS", &sandbox.netns)
            .env("CNI_IFNAME", UPLINK)
            .env("CNI_PATH", &self.binaries.bin_dir)
            .env(
                "CNI_ARGS",
                format!(
                    "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};\
                     K8S_POD_INFRA_CONTAINER_ID={};K8S_POD_UID={}",
                    sandbox.container_id, sandbox.uid
                ),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut configuration = plugin.clone();
        if !sandbox.result.is_null() {
            configuration["prevResult"] = sandbox.result.clone();
        }
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;
        let mut input = child.stdin.take().context("redirect-cni's input")?;
        // A plugin that fails early may not read its input to the end.
        let _unread = input.write_all(&serde_json::to_vec(&configuration)?).await;
        drop(input);
        let output = child.wait_with_output().await.context("redirect-cni")?;
        let response: Option<Value> = serde_json::from_slice(&output.stdout).ok();
        if !output.status.success() {
            let message = response.map_or_else(
                || String::from_utf8_lossy(&output.stderr).trim().to_owned(),
                |error| {
                    format!(
                        "{} (code {}){}",
                        error["msg"].as_str().unwrap_or_default(),
                        error["code"],
                        details(&error)
                    )
                },
            );
            bail!("CNI {verb} for {}: {message}", sandbox.pod);
        }
        if verb == "ADD" {
            let ips = response.as_ref().map(|response| &response["ips"]);
            ensure!(
                ips == Some(&sandbox.result["ips"]),
                "CNI ADD for {}: redirect-cni changed the result: {response:?}",
                sandbox.pod
            );
        }
        Ok(response)
    }
}

fn details(error: &Value) -> String {
    error["details"]
        .as_str()
        .filter(|text| !text.is_empty())
        .map(|text| format!(": {text}"))
        .unwrap_or_default()
}

fn host_device(host: u8) -> String {
    format!("pod{host}")
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .context("a blocking task failed")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_allocated_round_robin() {
        let mut hosts = HostAllocator::default();
        assert_eq!(hosts.allocate().unwrap(), 10);
        assert_eq!(hosts.allocate().unwrap(), 11);
        hosts.used.remove(&10);
        assert_eq!(hosts.allocate().unwrap(), 12);
        for _ in 13..=249 {
            hosts.allocate().unwrap();
        }
        assert_eq!(hosts.allocate().unwrap(), 10);
        assert!(hosts.allocate().is_err());
        assert!(hosts.allocate_exact(200).is_err());
        hosts.used.remove(&200);
        assert_eq!(hosts.allocate_exact(200).unwrap(), 200);
        assert!(hosts.allocate_exact(9).is_err());
    }
}
