// SPDX-License-Identifier: Apache-2.0
//! The node agent's binary against a real API server. The test acts as the kubelet, container runtime and ztunnel of
//! `node-a`.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use capture::Netns;
use capture::seqpacket::SeqPacket;
use cluster::status::WriteOutcome;
use cluster::{Connection, Kind, ObjectKey, StatusWriter};
use e2e::handle::HANG_TIMEOUT;
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::host::loopback::{free_port, get};
use e2e::kubernetes::Cluster;
use e2e::manifests::deploy;
use e2e::network::in_namespace;
use futures_util::TryStreamExt as _;
use http::Request;
use http::header::CONTENT_TYPE;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::rule::RuleAttribute;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prost::Message as _;
use proto::zds::workload_request::Payload;
use proto::zds::{Ack, WorkloadRequest, WorkloadResponse, workload_response};
use rtnetlink::Handle;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::fixture::{account, cluster_with, namespace, pod, running_pod};

/// The primary CNI configuration, and the one that the agent installs.
const PRIMARY: &str = "10-primary.conflist";
const INSTALLED: &str = "02-istio-cni.conflist";
const REDIRECTION: &str = "ambient.istio.io/redirection";

/// A node with a running agent that watches a cluster.
struct Node {
    cluster: Cluster,
    programs: PathBuf,
    health: SocketAddr,
    messages: mpsc::UnboundedReceiver<String>,
    // Fields are dropped in this order.
    agent: Child,
    ztunnel: tokio::task::JoinHandle<()>,
    netns: Netns,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.ztunnel.abort();
        // It may have exited already.
        _ = self.agent.kill();
        _ = self.agent.wait();
    }
}

impl Node {
    /// Starts the node in a cluster whose namespace `shop` is in the mesh.
    async fn start(objects: &[Value]) -> Result<Self> {
        let shop = [shop(true), account("shop", "default")];
        let cluster = cluster_with(&[&shop, objects].concat()).await?;
        let environment = Environment::from_process();
        let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
        let programs = binaries::build_only(&["redirect", "redirect-cni"], &environment, e2e)?;
        let kubeconfig = kubeconfig(&cluster).await?;
        let netns = Netns::create().context("a node needs root, or `unshare -Urnm`")?;
        let (health, monitoring) = (free_port()?, free_port()?);
        let dir = cluster.dir();
        let socket = dir.join("zds.sock");
        let log = std::fs::File::create(dir.join("agent.log"))?;
        let net_dir = dir.join("net.d");
        std::fs::create_dir(&net_dir)?;
        let primary =
            json!({"cniVersion": "1.1.0", "name": "lab", "plugins": [{"type": "primary"}]});
        std::fs::write(net_dir.join(PRIMARY), primary.to_string())?;
        let agent = Command::new(programs.join("redirect"))
            .env_clear()
            .args([
                "--source=kubernetes",
                "--node-name=node-a",
                "--rule-check-interval=1",
            ])
            .arg(format!("--kubeconfig={}", kubeconfig.display()))
            .arg(format!("--host-netns={}", netns_path(&netns)))
            .arg(format!("--run-dir={}", dir.join("run").display()))
            .arg(format!("--ztunnel-socket={}", socket.display()))
            .arg(format!("--health={health}"))
            .arg(format!("--monitoring={monitoring}"))
            .arg("--release-deadline=1")
            .arg(format!(
                "--cni-plugin={}",
                programs.join("redirect-cni").display()
            ))
            .arg(format!("--cni-net-dir={}", net_dir.display()))
            .arg(format!("--cni-bin-dir={}", dir.display()))
            .stderr(log.try_clone()?)
            .stdout(log)
            .spawn()
            .context("cannot run redirect")?;
        let (sender, messages) = mpsc::unbounded_channel();
        let mut node = Self {
            cluster,
            programs,
            health,
            messages,
            agent,
            ztunnel: tokio::spawn(fake_ztunnel(socket, sender)),
            netns,
        };
        node.wait_until("the agent is ready", async |node| {
            get(node.health, "/readyz")
                .await
                .is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
        })
        .await?;
        node.expect_zds("snapshot").await?;
        Ok(node)
    }

    /// The node's CNI configurations.
    fn configurations(&self) -> Result<Vec<String>> {
        let entries = std::fs::read_dir(self.cluster.dir().join("net.d"))?;
        let name = |entry: std::io::Result<std::fs::DirEntry>| {
            Ok(entry?.file_name().to_string_lossy().into_owned())
        };
        let mut names = entries.map(name).collect::<Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    /// Sends SIGTERM, as a kubelet does, and waits for a clean exit.
    async fn stop_agent(&mut self) -> Result<()> {
        let pid = i32::try_from(self.agent.id())?;
        kill(Pid::from_raw(pid), Signal::SIGTERM)?;
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            match self.agent.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => bail!("{status}; log: {}", self.log()),
                None => ensure!(
                    Instant::now() < deadline,
                    "still running; log: {}",
                    self.log()
                ),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.cluster.dir().join("agent.log")).unwrap_or_default()
    }

    async fn wait_until(
        &self,
        description: &str,
        predicate: impl AsyncFn(&Self) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !predicate(self).await {
            ensure!(
                Instant::now() < deadline,
                "{description}: timed out; log: {}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Requires that the next ZDS message to ztunnel is `expected`.
    async fn expect_zds(&mut self, expected: &str) -> Result<()> {
        let message = tokio::time::timeout(HANG_TIMEOUT, self.messages.recv()).await;
        let message = message.ok().flatten();
        ensure!(
            message.as_deref() == Some(expected),
            "{message:?}, not {expected}; log: {}",
            self.log()
        );
        Ok(())
    }

    async fn wait_annotated(&self, pod: &Value, expected: Option<&str>) -> Result<()> {
        self.wait_until(&format!("annotated {expected:?}"), async |node| {
            let found = node.cluster.get(pod).await.unwrap_or_default();
            found["metadata"]["annotations"][REDIRECTION].as_str() == expected
        })
        .await
    }

    async fn uid(&self, pod: &Value) -> Result<String> {
        let found = self.cluster.get(pod).await?;
        let uid = found["metadata"]["uid"].as_str();
        uid.map(str::to_owned).context("a pod without uid")
    }

    /// Calls the plugin as a runtime would.
    async fn plugin(&self, command: &str, sandbox: &Sandbox) -> Result<()> {
        let ip = sandbox.ip;
        let stdin = json!({
            "cniVersion": "1.1.0", "name": "lab", "type": "istio-cni",
            "cni_agent_run_dir": self.cluster.dir().join("run"),
            "prevResult": {"cniVersion": "1.1.0", "ips": [{"address": format!("{ip}/32")}]},
        });
        let (name, uid) = (&sandbox.name, &sandbox.uid);
        let mut child = Command::new(self.programs.join("redirect-cni"))
            .env_clear()
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", format!("c-{uid}"))
            .env("CNI_NETNS", netns_path(&sandbox.netns))
            .env("CNI_IFNAME", "eth0")
            .env(
                "CNI_ARGS",
                format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};K8S_POD_UID={uid}"),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut input = child.stdin.take().context("no stdin")?;
        input.write_all(stdin.to_string().as_bytes())?;
        drop(input);
        let output = tokio::task::spawn_blocking(move || child.wait_with_output()).await??;
        match output.status.success() {
            true => Ok(()),
            false => bail!("{}", String::from_utf8_lossy(&output.stdout)),
        }
    }
}

fn agent_pod() -> Value {
    running_pod(
        "istio-system",
        "istio-cni-node-a",
        "istio-cni",
        "node-a",
        "10.0.0.1",
    )
}

/// Returns a kubeconfig with exactly the permissions that `deploy/base` grants the agent.
async fn kubeconfig(cluster: &Cluster) -> Result<PathBuf> {
    let agent = agent_pod();
    let files = deploy::files()?;
    let granted = files.iter().find(|(name, _)| name == "redirect.yaml");
    let (_, granted) = granted.context("deploy/base has no redirect.yaml")?;
    for object in granted.iter().chain([&agent]) {
        cluster.put(object).await?;
    }
    cluster.kubeconfig_for_pod(&agent).await
}

/// A pod's network namespace, as a runtime creates it.
struct Sandbox {
    name: String,
    uid: String,
    ip: Ipv4Addr,
    netns: Netns,
}

impl Sandbox {
    fn new(name: &str, uid: String, ip: Ipv4Addr) -> Result<Self> {
        let netns = Netns::create()?;
        netns.loopback_up()?;
        with_netlink(&netns, async move |handle| {
            const LOOPBACK: u32 = 1;
            handle
                .address()
                .add_ip(LOOPBACK, IpAddr::V4(ip), 32)
                .execute()
                .await?;
            Ok(())
        })?;
        Ok(Self {
            name: name.to_owned(),
            uid,
            ip,
            netns,
        })
    }

    /// Whether the pod has the routing rule for marked replies, besides the kernel's three default rules. The plugin's
    /// CHECK covers the netfilter tables.
    fn has_rules(&self) -> Result<bool> {
        with_netlink(&self.netns, async |handle| {
            let rules = handle
                .rule()
                .dump()
                .match_family(AddressFamily::Inet)
                .execute();
            Ok(rules.try_collect::<Vec<_>>().await?.len() > 3)
        })
    }

    /// Deletes the routing rules that [`Self::has_rules`] looks for.
    fn delete_rules(&self) -> Result<()> {
        /// The priorities of the kernel's default rules.
        const KERNEL_PRIORITIES: [u32; 3] = [0, 32766, 32767];
        with_netlink(&self.netns, async |handle| {
            let rules: Vec<_> = handle
                .rule()
                .dump()
                .match_family(AddressFamily::Inet)
                .execute()
                .try_collect()
                .await?;
            for rule in rules {
                let added = |attribute: &RuleAttribute| matches!(attribute, RuleAttribute::Priority(priority) if !KERNEL_PRIORITIES.contains(priority));
                if rule.attributes.iter().any(added) {
                    handle.rule().del(rule).execute().await?;
                }
            }
            Ok(())
        })
    }

    fn add_message(&self) -> String {
        format!("add {} default {}", self.uid, self.netns.id().ino)
    }
}

/// Runs `work` with an rtnetlink handle inside a network namespace.
fn with_netlink<T: Send + 'static>(
    netns: &Netns,
    work: impl AsyncFnOnce(Handle) -> Result<T> + Send + 'static,
) -> Result<T> {
    in_namespace(netns, move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let (connection, handle, _messages) = rtnetlink::new_connection()?;
            tokio::spawn(connection);
            work(handle).await
        })
    })
}

/// Returns a `/proc` path to this process's descriptor of the namespace.
fn netns_path(netns: &Netns) -> String {
    let fd = netns.as_fd().as_raw_fd();
    format!("/proc/{}/fd/{fd}", std::process::id())
}

/// A fake ztunnel that ACKs every ZDS message and reports it on `messages`.
async fn fake_ztunnel(path: PathBuf, messages: mpsc::UnboundedSender<String>) {
    let socket = loop {
        match SeqPacket::connect(&path) {
            Ok(socket) => break socket,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    // The hello message, with protocol version 1.
    if socket.send(&[0x08, 0x01], None).await.is_err() {
        return;
    }
    while let Ok(mut packet) = socket.recv(1024).await
        && !packet.is_eof()
    {
        let request = WorkloadRequest::decode(packet.bytes.as_slice()).expect("a request");
        let message = match request.payload.expect("a payload") {
            Payload::Add(add) => {
                let netns = Netns::from_fd(packet.fds.remove(0)).expect("a namespace");
                let account = add.workload_info.expect("workload info").service_account;
                format!("add {} {account} {}", add.uid, netns.id().ino)
            }
            Payload::Keep(keep) => format!("keep {}", keep.uid),
            Payload::Del(del) => format!("del {}", del.uid),
            Payload::Release(release) => format!("release {}", release.uid),
            Payload::SnapshotSent(_) => "snapshot".to_owned(),
        };
        let ack = WorkloadResponse {
            payload: Some(workload_response::Payload::Ack(Ack::default())),
        };
        if socket.send(&ack.encode_to_vec(), None).await.is_err() || messages.send(message).is_err()
        {
            return;
        }
    }
}

/// The namespace `shop`, in the mesh or not.
fn shop(meshed: bool) -> Value {
    let mut shop = namespace("shop");
    if meshed {
        shop["metadata"]["labels"] = json!({"istio.io/dataplane-mode": "ambient"});
    }
    shop
}

#[tokio::test]
async fn a_local_pod_is_captured_and_annotated_until_its_label_is_removed() -> Result<()> {
    let ip = Ipv4Addr::new(10, 1, 0, 1);
    let (web, other) = (
        pod("web", "10.1.0.1"),
        running_pod("shop", "other", "default", "node-b", "10.1.0.2"),
    );
    let taint = |key: &str| json!({"key": key, "effect": "NoSchedule"});
    let node_a = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "node-a", "labels": {"kubernetes.io/os": "linux"}},
        "spec": {"taints": [taint("cni.istio.io/not-ready"), taint("another")]},
    });
    let mut node_b = node_a.clone();
    node_b["metadata"]["name"] = json!("node-b");
    let objects = [web.clone(), other.clone(), node_a.clone(), node_b.clone()];
    let mut node = Node::start(&objects).await?;
    node.wait_until("the not-ready taint is removed", async |node| {
        let found = node.cluster.get(&node_a).await.unwrap_or_default();
        let taints = found["spec"]["taints"].as_array().cloned();
        let taints = taints.unwrap_or_default();
        let has = |key: &str| taints.iter().any(|taint| taint["key"] == key);
        has("another") && !has("cni.istio.io/not-ready")
    })
    .await?;
    let uid = node.uid(&web).await?;
    let sandbox = Sandbox::new("web", uid.clone(), ip)?;
    node.plugin("ADD", &sandbox).await?;
    node.expect_zds(&sandbox.add_message()).await?;
    assert!(sandbox.has_rules()?);
    node.wait_annotated(&web, Some("enabled")).await?;
    let found = node.cluster.get(&web).await?;
    assert_eq!(
        found["status"]["podIP"], "10.1.0.1",
        "nothing else is touched"
    );
    // A pod of another node is rejected.
    let foreign = Sandbox::new("other", node.uid(&other).await?, Ipv4Addr::new(10, 1, 0, 2))?;
    let error = node
        .plugin("ADD", &foreign)
        .await
        .expect_err("the pod is on node-b");
    assert!(error.to_string().contains("other"), "{error}");
    assert!(!foreign.has_rules()?);

    node.cluster.put(&shop(false)).await?;
    node.expect_zds(&format!("del {uid}")).await?;
    node.wait_annotated(&web, None).await?;
    node.wait_until("released", async |_| !sandbox.has_rules().unwrap_or(true))
        .await?;

    node.cluster.put(&shop(true)).await?;
    node.expect_zds(&sandbox.add_message()).await?;
    node.wait_annotated(&web, Some("enabled")).await?;

    // A new pod with the same name is treated as a different pod.
    node.cluster.delete(&web).await?;
    node.expect_zds(&format!("del {uid}")).await?;
    node.cluster.put(&web).await?;
    let next = Sandbox::new("web", node.uid(&web).await?, ip)?;
    node.plugin("ADD", &next).await?;
    node.expect_zds(&next.add_message()).await?;
    node.wait_annotated(&web, Some("enabled")).await?;

    // A late annotation write neither changes a pod with another UID nor creates a missing pod.
    let connection = Connection::open(Some(&node.cluster.kubeconfig())).await?;
    let writer = StatusWriter::to_server(connection.client()?, "redirect")?;
    let gone = pod("gone", "10.1.0.4");
    let written = tokio::task::spawn_blocking(move || {
        ["web", "gone"].map(|name| {
            let key = ObjectKey::namespaced(Kind::Pod, "shop", name);
            writer.annotate(&key, &uid, REDIRECTION, Some("pending"))
        })
    });
    for written in written.await? {
        assert_ne!(written?, WriteOutcome::Changed);
    }
    node.wait_annotated(&web, Some("enabled")).await?;
    assert!(node.cluster.get(&gone).await.is_err());

    // The agent may modify only its own node's taint and its own pods' annotation.
    let agent = Connection::kubeconfig(&node.cluster.dir().join("istio-cni.json")).await?;
    let agent = agent.client()?;
    let annotation = |key: &str| json!({"metadata": {"annotations": {(key): "enabled"}}});
    let patch_request = |path: &str, patch: &Value| {
        Request::patch(format!("/api/v1/{path}"))
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(patch.to_string().into_bytes())
            .expect("a request")
    };
    // The server compiles admission policies in the background and does not report when; a dry run changes nothing.
    for path in ["nodes/node-a", "namespaces/shop/pods/web/status"] {
        node.wait_until("the admission policy is enforced", async |_| {
            let request = patch_request(&format!("{path}?dryRun=All"), &annotation("a"));
            agent
                .call(request)
                .await
                .is_err_and(|error| error.to_string().contains("an agent "))
        })
        .await?;
    }
    for (path, patch, allowed) in [
        (
            "nodes/node-b",
            json!({"spec": {"taints": [taint("another")]}}),
            false,
        ),
        ("nodes/node-a", json!({"spec": {"taints": null}}), false),
        (
            "nodes/node-a",
            json!({"spec": {"unschedulable": true}}),
            false,
        ),
        (
            "nodes/node-a",
            json!({"metadata": {"labels": {"a": "b"}}}),
            false,
        ),
        ("nodes/node-a", annotation("a"), false),
        (
            "namespaces/shop/pods/other/status",
            annotation(REDIRECTION),
            false,
        ),
        ("namespaces/shop/pods/web/status", annotation("a"), false),
        (
            "namespaces/shop/pods/web/status",
            json!({"status": {"message": "a"}}),
            false,
        ),
        (
            "namespaces/shop/pods/web/status",
            annotation(REDIRECTION),
            true,
        ),
    ] {
        let response = agent.call(patch_request(path, &patch)).await;
        match allowed {
            true => drop(response.with_context(|| format!("{path} {patch}"))?),
            false => {
                let error = response
                    .err()
                    .with_context(|| format!("{path} {patch}: allowed"))?;
                ensure!(
                    error.to_string().contains("an agent "),
                    "{path} {patch}: {error}"
                );
            }
        }
    }

    // A replacement agent is expected, so the plugin stays installed and no pod starts uncaptured.
    node.stop_agent().await?;
    assert_eq!(node.configurations()?, [INSTALLED, PRIMARY]);
    Ok(())
}

#[tokio::test]
async fn without_an_agent_a_pod_starts_only_if_the_api_server_says_that_it_is_outside_the_mesh()
-> Result<()> {
    let mut node = Node::start(&[]).await?;
    let file = node.cluster.dir().join("run/pod-lookup.json");
    node.wait_until("the plugin has a token", async |_| file.exists())
        .await?;
    node.stop_agent().await?;
    // The token outlasts the agent's pod.
    node.cluster.delete(&agent_pod()).await?;

    let web = pod("web", "10.1.0.1");
    node.cluster.put(&web).await?;
    let ip = Ipv4Addr::new(10, 1, 0, 1);
    let sandbox = Sandbox::new("web", node.uid(&web).await?, ip)?;
    let refusal = async |node: &Node, sandbox: &Sandbox| {
        let result = node.plugin("ADD", sandbox).await;
        result
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    };
    let error = refusal(&node, &sandbox).await;
    assert!(error.contains("the pod is in the mesh"), "{error}");

    node.cluster.put(&shop(false)).await?;
    node.plugin("ADD", &sandbox).await?;
    let error = refusal(&node, &Sandbox::new("web", "earlier".to_owned(), ip)?).await;
    assert!(error.contains("another pod of this name"), "{error}");

    node.cluster.kill()?;
    let error = refusal(&node, &sandbox).await;
    assert!(error.contains("asking the API server failed"), "{error}");
    node.cluster.restart().await
}

#[tokio::test]
async fn the_uninstall_command_cleans_a_node_only_after_its_agent_has_stopped() -> Result<()> {
    let mut node = Node::start(&[]).await?;
    let mut uninstall = Command::new(node.programs.join("redirect"));
    uninstall
        .arg("uninstall")
        .env("HOST_NETNS", netns_path(&node.netns))
        .env("CNI_AGENT_RUN_DIR", node.cluster.dir().join("run"))
        .env("MOUNTED_CNI_NET_DIR", node.cluster.dir().join("net.d"));

    assert_eq!(uninstall.output()?.status.code(), Some(1));
    node.stop_agent().await?;
    assert_eq!(node.configurations()?, [INSTALLED, PRIMARY]);

    let output = uninstall.output()?;
    assert!(output.status.success(), "{output:?}");
    assert_eq!(node.configurations()?, [PRIMARY]);
    Ok(())
}

#[tokio::test]
async fn during_an_api_server_outage_pods_stay_captured_and_only_annotated_ones_start() -> Result<()>
{
    let (web, gone) = (pod("web", "10.1.0.1"), pod("gone", "10.1.0.2"));
    let mut node = Node::start(&[web.clone(), gone.clone()]).await?;
    let sandbox = Sandbox::new("web", node.uid(&web).await?, Ipv4Addr::new(10, 1, 0, 1))?;
    node.plugin("ADD", &sandbox).await?;
    node.expect_zds(&sandbox.add_message()).await?;
    node.wait_annotated(&web, Some("enabled")).await?;

    let second = Sandbox::new("gone", node.uid(&gone).await?, Ipv4Addr::new(10, 1, 0, 2))?;

    node.cluster.kill()?;
    node.wait_until("the agent logs the outage", async |node| {
        node.log().contains("watch failed")
    })
    .await?;
    // The periodic check still treats the pod as captured, and restores its rules.
    sandbox.delete_rules()?;
    node.wait_until("the rules are restored", async |node| {
        node.log()
            .contains("rules had drifted and have been repaired")
    })
    .await?;
    node.plugin("CHECK", &sandbox).await?;
    assert!(sandbox.has_rules()?);
    let unknown = Sandbox::new("late", "u-late".to_owned(), Ipv4Addr::new(10, 1, 0, 3))?;
    let error = node
        .plugin("ADD", &unknown)
        .await
        .expect_err("the pod is unknown");
    assert!(error.to_string().contains("late"), "{error}");

    // A pod that is annotated already starts in a new sandbox.
    let replaced = Sandbox::new("web", sandbox.uid.clone(), sandbox.ip)?;
    node.plugin("ADD", &replaced).await?;
    node.expect_zds(&replaced.add_message()).await?;
    assert!(replaced.has_rules()?);

    // Without the annotation, peers would call a new pod in plaintext. It starts once the API server is back.
    let error = node
        .plugin("ADD", &second)
        .await
        .expect_err("the pod is not annotated");
    assert!(error.to_string().contains("cannot be annotated"), "{error}");
    node.expect_zds(&second.add_message()).await?;
    assert!(second.has_rules()?);

    node.cluster.restart().await?;
    node.wait_annotated(&gone, Some("enabled")).await?;
    node.plugin("ADD", &second).await?;
    node.cluster.delete(&gone).await?;
    node.expect_zds(&format!("del {}", second.uid)).await?;
    let late = pod("late", "10.1.0.3");
    node.cluster.put(&late).await?;
    let late = Sandbox::new("late", node.uid(&late).await?, Ipv4Addr::new(10, 1, 0, 3))?;
    node.plugin("ADD", &late).await?;
    node.expect_zds(&late.add_message()).await?;

    // Uninstalling restores the original CNI configuration.
    assert_eq!(node.configurations()?, [INSTALLED, PRIMARY]);
    let daemon_set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet",
        "metadata": {"namespace": "istio-system", "name": "istio-cni-node"},
    });
    node.cluster.delete(&daemon_set).await?;
    node.stop_agent().await?;
    assert_eq!(node.configurations()?, [PRIMARY], "{}", node.log());
    Ok(())
}
