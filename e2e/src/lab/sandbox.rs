// SPDX-License-Identifier: Apache-2.0
//! Pod sandboxes, as a container runtime creates them: a network namespace for each pod, and the CNI plugin chain.
//!
//! ```text
//!  ADD: namespace ─► primary plugin (simulated: device, addresses, routes) ─► redirect-cni, with `prevResult`
//!  DEL: redirect-cni ─► primary plugin ─► namespace
//! ```
//! The chain is read from the node's configuration file, as a runtime reads it. If `ipam-cni` is the primary plugin, the
//! agents write that file.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::Stdio;
use std::rc::Rc;

use anyhow::{Context as _, Result, bail, ensure};
use capture::Netns;
use cluster::k8s_openapi::api::core::v1::ContainerPort;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::host::environment::private_directory;
use crate::isolation::launch::{CapabilityGrant, Isolation, Launch};
use crate::lab::container::BinaryPaths;
use crate::network::{self, PodAddress, UPLINK};
use crate::state::{StateDir, read_json, write_json};
use crate::topology::{
    IpFamily, IpPair, Layout, Location, Node, POD_PREFIX, PodName, PrimaryCni, SYSTEM_NAMESPACE,
};

const PRIMARY_PLUGIN: &str = "lab-primary";
const IPAM_PLUGIN: &str = "ipam-cni";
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
    primary: PrimaryCni,
    ip_family: IpFamily,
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
    /// The host number, if the lab has assigned the addresses.
    host: Option<u8>,
    /// The chain at the time of ADD, which a runtime also uses for DEL.
    plugins: Vec<Value>,
    /// The result of CNI ADD, passed to the plugins again on DEL.
    result: Value,
}

impl Sandbox {
    /// The addresses in the result of ADD. In an IPv4 cluster, the IPv6 address is a placeholder.
    pub(super) fn addresses(&self, family: IpFamily) -> Result<IpPair> {
        let entries = self.result["ips"].as_array().into_iter().flatten();
        let texts = entries.filter_map(|entry| Some(entry["address"].as_str()?.split_once('/')?.0));
        let v4: Option<Ipv4Addr> = texts.clone().find_map(|text| text.parse().ok());
        let v6 = match family {
            IpFamily::Dual => texts.clone().find_map(|text| text.parse().ok()),
            IpFamily::Ipv4 => v4.map(|v4| v4.to_ipv6_mapped()),
        };
        let (v4, v6) = v4.zip(v6).with_context(|| {
            format!(
                "the lab needs an IPv4 and an IPv6 address for each pod, but CNI ADD for {} returned {:?}",
                self.pod,
                Vec::from_iter(texts)
            )
        })?;
        Ok(IpPair { v4, v6 })
    }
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
    /// Creates the runtime, and the node's CNI configuration or the directory for it.
    pub(super) fn new(
        state: StateDir,
        layout: Layout,
        primary: PrimaryCni,
        ip_family: IpFamily,
        node: Node,
        binaries: Rc<BinaryPaths>,
    ) -> Result<Self> {
        let runtime = Self {
            state,
            node,
            pod_range: layout.pod_range(node),
            primary,
            ip_family,
            binaries,
            hosts: Default::default(),
        };
        private_directory(&runtime.run_dir())?;
        match primary {
            PrimaryCni::Simulated => write_json(&runtime.conflist_path()?, &runtime.conflist())?,
            PrimaryCni::Ipam => {
                private_directory(&runtime.state.cni_net_dir(node))?;
                private_directory(&runtime.state.ipam_run_dir(node))?;
            }
        }
        Ok(runtime)
    }

    /// Where the node agent keeps its sockets.
    pub(super) fn run_dir(&self) -> PathBuf {
        self.state.node(self.node).join("istio-cni")
    }

    /// The lab's own configuration, or the first of those that the agents have installed.
    fn conflist_path(&self) -> Result<PathBuf> {
        if self.primary == PrimaryCni::Simulated {
            return Ok(self.state.node(self.node).join("10-lab.conflist"));
        }
        let dir = self.state.cni_net_dir(self.node);
        let entries = std::fs::read_dir(&dir).with_context(|| dir.display().to_string())?;
        let paths = entries.flatten().map(|entry| entry.path());
        let lists = paths.filter(|path| path.extension().is_some_and(|end| end == "conflist"));
        lists.min().with_context(|| {
            format!(
                "network is not ready: no CNI configuration in {}",
                dir.display()
            )
        })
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
                    "pod_namespace": SYSTEM_NAMESPACE,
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
        ports: &[&ContainerPort],
    ) -> Result<(Sandbox, IpPair)> {
        let mut plugins = self.plugins()?;
        let mappings = Vec::from_iter(ports.iter().filter(|port| port.host_port.is_some()));
        for plugin in &mut plugins {
            if plugin["capabilities"]["portMappings"] == true {
                plugin["runtimeConfig"] = json!({"portMappings": mappings});
            }
        }

        let host = match (self.primary, requested) {
            (PrimaryCni::Ipam, None) => None,
            (PrimaryCni::Ipam, Some(_)) => bail!("with --ipam, a pod cannot request its address"),
            (_, Some(host)) => Some(self.hosts.borrow_mut().allocate_exact(host)?),
            (_, None) => Some(self.hosts.borrow_mut().allocate()?),
        };
        let mut sandbox = Sandbox {
            pod: pod.clone(),
            uid: uid.to_owned(),
            container_id: format!("{:032x}", rand::random::<u128>()),
            netns: self.state.netns(&Location::Pod(pod.clone())),
            host,
            plugins,
            result: Value::Null,
        };
        match self.add_chain(&mut sandbox).await {
            Ok(addresses) => Ok((sandbox, addresses)),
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

    async fn add_chain(&self, sandbox: &mut Sandbox) -> Result<IpPair> {
        let path = sandbox.netns.clone();
        blocking(move || {
            network::remove(&path)
                .and_then(|()| network::create(&path))
                .map(drop)
        })
        .await?;

        let started = std::time::Instant::now();
        for plugin in sandbox.plugins.clone() {
            sandbox.result = match sandbox.host {
                Some(host) if plugin["type"] == PRIMARY_PLUGIN => {
                    self.primary_add(sandbox, host).await?
                }
                _ => self
                    .call("ADD", &plugin, sandbox)
                    .await?
                    .with_context(|| format!("{} returned no result for ADD", plugin["type"]))?,
            };
        }
        let line = format!("ADD {} {}\n", sandbox.pod, started.elapsed().as_secs_f64());
        let log = std::fs::File::options()
            .append(true)
            .create(true)
            .open(self.state.cni_log());
        // Only a benchmark reads it, and some tests fill the disk.
        let _unwritten =
            log.and_then(|mut log| std::io::Write::write_all(&mut log, line.as_bytes()));

        match sandbox.host {
            Some(host) => Ok(self.pod_range.pod(host)),
            None => sandbox.addresses(self.ip_family),
        }
    }

    /// Removes the sandbox. Runs every step, and returns the first error.
    pub(super) async fn remove(&self, sandbox: &Sandbox) -> Result<()> {
        let mut outcome = Ok(());
        for plugin in sandbox.plugins.iter().rev() {
            let step = match plugin["type"].as_str() {
                Some(PRIMARY_PLUGIN) => self.primary_del(sandbox).await,
                _ => self.call("DEL", plugin, sandbox).await.map(drop),
            };
            outcome = outcome.and(step);
        }
        outcome.and(self.remove_namespace(sandbox).await)
    }

    async fn remove_namespace(&self, sandbox: &Sandbox) -> Result<()> {
        let path = sandbox.netns.clone();
        let removed = blocking(move || network::remove(&path)).await;
        if let Some(host) = sandbox.host {
            self.hosts.borrow_mut().used.remove(&host);
        }
        removed
    }

    /// Removes the sandbox without calling a plugin, as on power loss.
    pub(crate) async fn power_off(&self, sandbox: &Sandbox) -> Result<()> {
        let device = self.primary_del(sandbox).await;
        device.and(self.remove_namespace(sandbox).await)
    }

    /// Empties the agents' run directories, as a reboot does.
    pub(crate) fn clear_run_dir(&self) -> Result<()> {
        let dirs = [self.run_dir(), self.state.ipam_run_dir(self.node)];
        for dir in dirs.iter().filter(|dir| dir.exists()) {
            std::fs::remove_dir_all(dir)
                .with_context(|| format!("cannot empty {}", dir.display()))?;
            private_directory(dir)?;
        }
        Ok(())
    }

    fn plugins(&self) -> Result<Vec<Value>> {
        let list: Value = read_json(&self.conflist_path()?)?;
        let plugins = list["plugins"]
            .as_array()
            .context("the node's CNI configuration has no plugins")?;
        // On a cluster, a taint keeps pods off a node until then.
        ensure!(
            plugins
                .iter()
                .any(|plugin| plugin["type"] == CHAINED_PLUGIN),
            "network is not ready: the node agent has not installed its CNI plugin"
        );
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
    async fn primary_add(&self, sandbox: &Sandbox, host: u8) -> Result<Value> {
        let device = host_device(host);
        let addresses = self.ip_family.select(self.pod_range.pod(host));
        let gateways = self.ip_family.select(self.pod_range.gateway());
        let assigned = addresses.into_iter().zip(gateways);
        let assigned: Vec<PodAddress> = assigned
            .map(|(address, gateway)| PodAddress { address, gateway })
            .collect();

        let mut ips = Vec::new();
        let mut routes = Vec::new();
        for PodAddress { address, gateway } in &assigned {
            let cidr = format!("{address}/{}", POD_PREFIX.of(*address));
            ips.push(json!({"address": cidr, "gateway": gateway, "interface": 1}));
            let everywhere = match gateway {
                IpAddr::V4(_) => "0.0.0.0/0",
                IpAddr::V6(_) => "::/0",
            };
            routes.push(json!({"dst": everywhere, "gw": gateway}));
        }

        let node_path = self.node_netns();
        let pod_path = sandbox.netns.clone();
        let host_device = device.clone();
        let mac = blocking(move || {
            let (node, pod) = (Netns::open(node_path)?, Netns::open(pod_path)?);
            network::attach_pod(&node, &pod, &host_device, assigned)
        })
        .await
        .with_context(|| format!("primary plugin: {}", sandbox.pod))?;
        Ok(json!({
            "cniVersion": CNI_VERSION,
            "interfaces": [
                {"name": device},
                {"name": UPLINK, "mac": mac, "sandbox": sandbox.netns},
            ],
            "ips": ips,
            "routes": routes,
            "dns": {},
        }))
    }

    /// Removes the pod's veth pair.
    async fn primary_del(&self, sandbox: &Sandbox) -> Result<()> {
        let (netns, device) = match sandbox.host {
            Some(host) => (self.node_netns(), host_device(host)),
            None => (sandbox.netns.clone(), UPLINK.to_owned()),
        };
        blocking(move || network::detach_pod(&Netns::open(netns)?, &device)).await
    }

    /// Runs a plugin as a runtime does: verb and pod in the environment, configuration on standard input.
    async fn call(&self, verb: &str, plugin: &Value, sandbox: &Sandbox) -> Result<Option<Value>> {
        let kind = plugin["type"].as_str().unwrap_or_default();
        let program = match kind {
            CHAINED_PLUGIN => self.binaries.chained_plugin()?,
            IPAM_PLUGIN => self.binaries.mesh_binary(kind)?,
            _ => bail!(
                "the node's CNI configuration names the plugin `{kind}`, which the lab does not have"
            ),
        };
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
        let mut input = child.stdin.take().context("the plugin's input")?;
        // A plugin that fails early may not read its input to the end.
        let _unread = input.write_all(&serde_json::to_vec(&configuration)?).await;
        drop(input);
        let output = child
            .wait_with_output()
            .await
            .context("the plugin's output")?;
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
        if verb == "ADD" && kind == CHAINED_PLUGIN {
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
