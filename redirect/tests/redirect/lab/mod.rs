// SPDX-License-Identifier: Apache-2.0
//! Fixture: the node agent binary in its own network namespace, with a manifest directory, the CNI plugin and a fake
//! ztunnel.

use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use capture::Netns;
use capture::contract::NAT_TABLE;
use capture::seqpacket::SeqPacket;
use prost::Message;
use proto::zds::WorkloadRequest;
use proto::zds::workload_request::Payload;
use redirect::cni::api;
use redirect::rules::model::Family;
use redirect::rules::nftables;
use redirect::rules::plan::POD_TABLES;
use serde_json::{Value, json};

use crate::support::{FAMILIES, HANG_TIMEOUT, NetnsPair, connect, pod_ip};

pub(crate) const NAMESPACE: &str = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {istio.io/dataplane-mode: ambient}}\n";
pub(crate) const PLAIN_NAMESPACE: &str =
    "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n";

pub(crate) struct Lab {
    pub(crate) pair: NetnsPair,
    pub(crate) dir: tempfile::TempDir,
    /// Where the agent looks for the node's files.
    pub(crate) host_root: PathBuf,
    /// The agent's environment.
    settings: Vec<(&'static str, &'static str)>,
    agent: Option<Child>,
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.kill_agent();
    }
}

impl Lab {
    /// Starts the agent with plugin timeouts long enough for a stalled machine.
    pub(crate) fn new() -> Self {
        Self::with(&[])
    }

    /// Like [`Self::new`], with additional environment variables.
    pub(crate) fn with(settings: &[(&'static str, &'static str)]) -> Self {
        let defaults = [
            ("CNI_ADD_TIMEOUT_MS", "120000"),
            ("CNI_DEL_TIMEOUT_MS", "60000"),
            ("RULE_CHECK_INTERVAL", "1"),
        ];
        Self::with_only(&[&defaults, settings].concat())
    }

    /// Starts the agent with only these environment variables.
    pub(crate) fn with_only(settings: &[(&'static str, &'static str)]) -> Self {
        let mut lab = Self {
            pair: NetnsPair::new(),
            dir: tempfile::tempdir().unwrap(),
            host_root: "/".into(),
            settings: settings.to_vec(),
            agent: None,
        };
        std::fs::create_dir(lab.manifests()).unwrap();
        std::fs::create_dir(lab.run_dir()).unwrap();
        for dir in ["net.d", "bin"] {
            std::fs::create_dir(lab.dir.path().join(dir)).unwrap();
        }
        lab.write_primary("first");
        lab.apply("namespace.yaml", NAMESPACE);
        lab.start_agent();
        lab
    }

    pub(crate) fn manifests(&self) -> PathBuf {
        self.dir.path().join("manifests")
    }

    pub(crate) fn run_dir(&self) -> PathBuf {
        self.dir.path().join("run")
    }

    pub(crate) fn apply(&self, file: &str, text: &str) {
        let temp = self.dir.path().join(file);
        std::fs::write(&temp, text).unwrap();
        std::fs::rename(temp, self.manifests().join(file)).unwrap();
    }

    /// Writes the conflist of the node's primary CNI plugin.
    pub(crate) fn write_primary(&self, version: &str) {
        let list = json!({"cniVersion": "1.1.0", "name": "lab", "plugins": [{"type": "primary", "version": version}]});
        let temp = self.dir.path().join("primary");
        std::fs::write(&temp, list.to_string()).unwrap();
        std::fs::rename(temp, self.dir.path().join("net.d/10-primary.conflist")).unwrap();
    }

    /// The conflist that a container runtime would use: the first by name.
    pub(crate) fn conflist(&self) -> Value {
        let entries = std::fs::read_dir(self.dir.path().join("net.d")).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        // The agent's temporary file sorts first, but has another extension.
        let first = paths
            .filter(|path| path.extension() == Some("conflist".as_ref()))
            .min()
            .unwrap();
        serde_json::from_slice(&std::fs::read(first).unwrap()).unwrap()
    }

    pub(crate) fn apply_pod(&self, uid: &str) {
        self.apply_pod_with("web", json!({"uid": uid}), json!({}));
    }

    pub(crate) fn apply_pod_with(&self, name: &str, mut metadata: Value, status: Value) {
        metadata["name"] = name.into();
        metadata["namespace"] = "shop".into();
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status,
            "spec": {"nodeName": "a", "serviceAccountName": "clerk", "containers": [
                {"name": "web", "image": "web", "readinessProbe": {"tcpSocket": {"port": 8080}}}]},
        });
        self.apply(&format!("pod-{name}.json"), &pod.to_string());
    }

    /// Adds a process to the fake host `/proc`, in the cgroup of pod `uid` and in `netns`.
    pub(crate) fn add_fake_process(&self, pid: u32, uid: &str, started: u32, netns: &Netns) {
        use std::os::fd::{AsFd, AsRawFd};
        let dir = self.dir.path().join(format!("host/proc/{pid}"));
        std::fs::create_dir_all(dir.join("ns")).unwrap();
        let cgroup =
            format!("0::/kubepods.slice/kubepods-pod{uid}.slice/cri-containerd-c1.scope\n");
        std::fs::write(dir.join("cgroup"), cgroup).unwrap();
        let stat = format!("{pid} (web) S 1 7 7 0 -1 4 1 2 3 4 5 6 7 8 20 0 1 0 {started} 9\n");
        std::fs::write(dir.join("stat"), stat).unwrap();
        let fd = netns.as_fd().as_raw_fd();
        let link = format!("/proc/{}/fd/{fd}", std::process::id());
        std::os::unix::fs::symlink(link, dir.join("ns/net")).unwrap();
    }

    pub(crate) fn start_agent(&mut self) {
        self.agent = Some(self.spawn_agent(&self.manifests()));
        let ready = || {
            self.http("/readyz")
                .is_some_and(|response| response.starts_with("HTTP/1.1 200"))
        };
        self.wait_until("the agent is ready", ready);
    }

    /// On return, the agent has loaded every manifest that was written before the restart.
    pub(crate) fn restart_agent(&mut self) {
        self.kill_agent();
        self.start_agent();
    }

    /// Starts the pod `web` with UID `u1` in the mesh.
    pub(crate) fn enrol_pod(&self, ztunnel: &FakeZtunnel) {
        ztunnel.expect("snapshot");
        self.apply_pod("u1");
        self.plugin("ADD", "u1").unwrap();
        ztunnel.expect(&add_request(self, "u1"));
    }

    pub(crate) fn spawn_agent(&self, manifests: &Path) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_redirect"));
        command
            .env_clear()
            .arg(format!("--source=dir:{}", manifests.display()))
            .args([
                "--node-name=a",
                "--health=127.0.0.1:8000",
                "--monitoring=127.0.0.1:15014",
            ])
            .envs(self.settings.iter().copied())
            .arg(format!("--run-dir={}", self.run_dir().display()))
            .arg(format!("--host-root={}", self.host_root.display()))
            .arg(format!(
                "--cni-plugin={}",
                env!("CARGO_BIN_EXE_redirect-cni")
            ))
            .arg(format!(
                "--cni-net-dir={}",
                self.dir.path().join("net.d").display()
            ))
            .arg(format!(
                "--cni-bin-dir={}",
                self.dir.path().join("bin").display()
            ))
            .arg(format!(
                "--ztunnel-socket={}",
                self.dir.path().join("zds.sock").display()
            ))
            .stdout(std::fs::File::create(self.dir.path().join("agent.log")).unwrap());
        let spawn = move || command.process_group(0).spawn();
        self.pair
            .node
            .spawn_thread_in("agent", spawn)
            .unwrap()
            .join()
            .unwrap()
            .unwrap()
            .unwrap()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("agent.log")).unwrap()
    }

    pub(crate) fn kill_agent(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            agent.kill().unwrap();
            agent.wait().unwrap();
        }
    }

    pub(crate) fn http(&self, path: &str) -> Option<String> {
        let port = if path == "/metrics" { 15014 } else { 8000 };
        let mut stream = connect(&self.pair.node, SocketAddr::from(([127, 0, 0, 1], port))).ok()?;
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        .ok()?;
        std::io::read_to_string(&mut stream).ok()
    }

    /// Calls the installed plugin as a runtime would. The pod's namespace is passed as a `/proc` path of this process.
    pub(crate) fn plugin(&self, command: &str, uid: &str) -> Result<Value, String> {
        self.plugin_for("web", command, uid)
    }

    fn pod_netns(&self) -> String {
        use std::os::fd::{AsFd, AsRawFd};
        let fd = self.pair.pod.as_fd().as_raw_fd();
        format!("/proc/{}/fd/{fd}", std::process::id())
    }

    /// Returns the agent's error response to an ADD that times out. Unlike the plugin, this sends a short timeout and
    /// waits longer.
    pub(crate) fn add_until_timeout(&self, uid: &str) -> String {
        let body = json!({
            "Netns": self.pod_netns(), "PodName": "web", "PodNamespace": "shop",
            "ContainerID": format!("c-{uid}"), "PodUID": uid, "TimeoutMs": 200,
            "IPs": FAMILIES.map(|family| json!({"Address": {"IP": pod_ip(family)}})),
        })
        .to_string();
        let (path, length) = (api::ADD, body.len());
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: unix\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );

        // As the plugin does, it asks again while the agent is busy.
        let deadline = Instant::now() + HANG_TIMEOUT;
        let response = loop {
            let mut stream = UnixStream::connect(self.run_dir().join(api::SOCKET)).unwrap();
            stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            let response = std::io::read_to_string(stream).unwrap();
            if !response.starts_with("HTTP/1.1 202") || Instant::now() > deadline {
                break response;
            }
        };
        assert!(response.starts_with("HTTP/1.1 5"), "{response}");
        response
    }

    pub(crate) fn plugin_for(&self, name: &str, command: &str, uid: &str) -> Result<Value, String> {
        let netns = self.pod_netns();
        let list = self.conflist();
        let mut stdin = list["plugins"].as_array().unwrap().last().unwrap().clone();
        let binary = self
            .dir
            .path()
            .join("bin")
            .join(stdin["type"].as_str().unwrap());
        for key in ["cniVersion", "name"] {
            stdin[key] = list[key].clone();
        }
        stdin["prevResult"] = json!({"cniVersion": "1.1.0", "ips": FAMILIES.map(|family| json!({
            "address": format!("{}/{}", pod_ip(family), if family == Family::V4 { 24 } else { 64 })
        }))});
        let mut child = Command::new(binary)
            .env_clear()
            .envs([
                ("CNI_COMMAND", command),
                ("CNI_CONTAINERID", &*format!("c-{uid}")),
                ("CNI_NETNS", &netns),
                ("CNI_IFNAME", "eth0"),
                (
                    "CNI_ARGS",
                    &format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};K8S_POD_UID={uid}"),
                ),
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(stdin.to_string().as_bytes())
            .unwrap();
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        if output.status.success() {
            Ok(serde_json::from_str(&text).unwrap_or(Value::Null))
        } else {
            Err(text)
        }
    }

    pub(crate) fn annotation(&self) -> Option<String> {
        let file = self.manifests().join(".status/Pod/shop/web/redirect.json");
        let text = std::fs::read_to_string(file).ok()?;
        let value: Value = serde_json::from_str(&text).unwrap();
        Some(
            value["metadata"]["annotations"]["ambient.istio.io/redirection"]
                .as_str()?
                .to_owned(),
        )
    }

    pub(crate) fn wait_until(&self, description: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !condition() {
            if Instant::now() > deadline {
                panic!("timed out waiting until: {description}\n{}", self.log());
            }
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }

    pub(crate) fn has_rules(&self) -> bool {
        !self
            .pair
            .pod
            .enter(|| nftables::inspect(&[], &POD_TABLES))
            .unwrap()
            .unwrap()
            .is_empty()
    }

    pub(crate) fn node_rules_name_pod(&self) -> bool {
        let node = &self.pair.node;
        let rules = node.enter(|| nftables::chain_length(NAT_TABLE, "pods"));
        rules.unwrap().unwrap().is_some_and(|rules| rules > 0)
    }
}

/// A fake ztunnel that ACKs or rejects pods and records the ZDS requests. Runs on its own thread.
pub(crate) struct FakeZtunnel {
    pub(crate) requests: std::sync::mpsc::Receiver<String>,
    _stop: tokio::sync::oneshot::Sender<()>,
}

impl FakeZtunnel {
    pub(crate) fn start(dir: &Path, error: &'static str) -> Self {
        Self::with_hello(dir, error, &[0x08, 0x01])
    }

    /// A ztunnel that supports the release extension and never finishes draining.
    pub(crate) fn with_release(dir: &Path) -> Self {
        Self::with_hello(dir, "", &[0x08, 0x01, 0xca, 0x3e, 0x01, 0x01])
    }

    fn with_hello(dir: &Path, error: &'static str, hello: &'static [u8]) -> Self {
        let (sender, requests) = std::sync::mpsc::channel();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let path = dir.join("zds.sock");
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = serve(&path, error, hello, sender) => {}
                }
            });
        });
        Self {
            requests,
            _stop: stop,
        }
    }

    pub(crate) fn expect(&self, expected: &str) {
        let actual = self.requests.recv_timeout(HANG_TIMEOUT).expect(expected);
        assert_eq!(actual, expected);
    }
}

/// How long the fake ztunnel takes to remove a pod.
pub(crate) const DEL_DELAY: Duration = Duration::from_millis(150);

async fn serve(path: &Path, error: &str, hello: &[u8], requests: std::sync::mpsc::Sender<String>) {
    let socket = SeqPacket::connect(path).unwrap();
    socket.send(hello, None).await.unwrap();
    loop {
        let mut packet = socket.recv(1024).await.unwrap();
        if packet.is_eof() {
            return;
        }
        let request = WorkloadRequest::decode(packet.bytes.as_slice()).unwrap();
        let mut release = None;
        let (summary, error) = match request.payload.unwrap() {
            Payload::Add(add) => {
                let netns = Netns::from_fd(packet.fds.remove(0)).unwrap();
                let info = add.workload_info.unwrap();
                (
                    format!(
                        "add {} {} {}",
                        add.uid,
                        info.service_account,
                        netns.id().ino
                    ),
                    error,
                )
            }
            Payload::Keep(keep) => (format!("keep {}", keep.uid), ""),
            Payload::Del(del) => {
                tokio::time::sleep(DEL_DELAY).await;
                (format!("del {}", del.uid), "")
            }
            Payload::Release(pod) => {
                release = Some(proto::zds::Release {
                    open: 1,
                    plain: true,
                });
                (format!("release {}", pod.uid), "")
            }
            Payload::SnapshotSent(_) => ("snapshot".into(), ""),
        };
        let ack = proto::zds::WorkloadResponse {
            payload: Some(proto::zds::workload_response::Payload::Ack(
                proto::zds::Ack {
                    error: error.into(),
                    release,
                },
            )),
        };
        socket.send(&ack.encode_to_vec(), None).await.unwrap();
        if requests.send(summary).is_err() {
            return;
        }
    }
}

pub(crate) fn add_request(lab: &Lab, uid: &str) -> String {
    format!("add {uid} clerk {}", lab.pair.pod.id().ino)
}
