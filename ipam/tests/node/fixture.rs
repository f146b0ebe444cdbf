// SPDX-License-Identifier: Apache-2.0
//! A node and its pods as network namespaces, with the real agent and plugin. The agent has fixed ranges and no API
//! server. No namespace has a route to the machine's network.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use capture::Netns;
use ipam::datapath::{netlink, veth};
use ipam::rest::{self, AttachmentKey};
use ipnet::IpNet;
use rtnetlink::Handle;
use serde_json::{Value, json};

/// Only guards against a hang.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const NETWORK: &str = "test";
/// The agent's flags for a dual-stack node.
pub(crate) const DUAL_STACK: [&str; 3] = [
    "--ipv4-range=10.7.0.0/24",
    "--enable-ipv6=true",
    "--ipv6-range=fd07::/120",
];

/// Polls until `condition` returns a value.
#[track_caller]
pub(crate) fn wait<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        #[expect(clippy::disallowed_methods, reason = "polls another process")]
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub(crate) fn new_netns() -> Netns {
    let netns = Netns::create().expect("creating a network namespace needs root");
    netns.loopback_up().unwrap();
    netns
}

/// Runs rtnetlink requests in a namespace.
#[track_caller]
pub(crate) fn with_netlink<T>(
    netns: &Netns,
    requests: impl AsyncFnOnce(Handle) -> io::Result<T>,
) -> T {
    let run = || netlink::block_on(async { requests(netlink::connect()?).await });
    netns.enter(run).unwrap().unwrap()
}

pub(crate) fn has_interface(netns: &Netns, name: &str) -> bool {
    with_netlink(netns, async |handle| {
        netlink::find_link(&handle, name).await
    })
    .is_some()
}

/// Connects to a new listener on `ip` in `to`, and returns the source address that the listener sees.
pub(crate) fn connect(from: &Netns, to: &Netns, ip: IpAddr) -> io::Result<IpAddr> {
    let listener = to.enter(|| TcpListener::bind(SocketAddr::new(ip, 0)))??;
    let address = listener.local_addr()?;
    let _client = from.enter(|| TcpStream::connect_timeout(&address, HANG_TIMEOUT))??;
    Ok(listener.accept()?.1.ip())
}

/// The addresses in a CNI result.
pub(crate) fn addresses(result: &Value) -> Vec<IpAddr> {
    let address = |ip: &Value| {
        ip["address"]
            .as_str()
            .unwrap()
            .parse::<IpNet>()
            .unwrap()
            .addr()
    };
    result["ips"]
        .as_array()
        .unwrap()
        .iter()
        .map(address)
        .collect()
}

/// A pod's sandbox in the namespace `default`. Its name is also its container ID.
pub(crate) struct Pod {
    pub name: String,
    pub netns: Netns,
}

impl Pod {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            netns: new_netns(),
        }
    }

    pub(crate) fn key(&self) -> AttachmentKey {
        AttachmentKey {
            network: NETWORK.to_owned(),
            container_id: self.name.clone(),
            interface: "eth0".to_owned(),
        }
    }

    pub(crate) fn netns_path(&self) -> String {
        format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            self.netns.as_fd().as_raw_fd()
        )
    }
}

pub(crate) struct Node {
    pub netns: Netns,
    dir: tempfile::TempDir,
}

impl Node {
    pub(crate) fn new() -> Self {
        Self {
            netns: new_netns(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// A path in the node's directory. The agent uses `run`, `state`, `host-local` and `netns`.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.path("run/cilium.sock")
    }

    /// Starts `ipam agent`. `flags` give the ranges and any further settings.
    pub(crate) fn spawn_agent(&self, flags: &[&str]) -> Agent {
        let log = self.path("agent.log");
        let output = File::create(&log).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_ipam"));
        command
            .env_clear()
            .env("NODE_NAME", "node")
            .env("CILIUM_ENABLE_K8S", "false");
        command.arg("agent").arg("--socket").arg(self.socket());
        for (flag, name) in [
            ("--state-dir", "state"),
            ("--host-local-dir", "host-local"),
            ("--netns-dir", "netns"),
        ] {
            command.arg(flag).arg(self.path(name));
        }
        command
            .args(flags)
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        Agent {
            process: self.netns.enter(|| command.spawn()).unwrap().unwrap(),
            log,
        }
    }

    /// Like [`Self::spawn_agent`], and waits until the agent is ready.
    pub(crate) fn start_agent(&self, flags: &[&str]) -> Agent {
        let mut agent = self.spawn_agent(flags);
        wait("the agent is ready", || {
            assert_eq!(
                agent.process.try_wait().unwrap(),
                None,
                "the agent has exited"
            );
            agent.log().contains("agent is ready").then_some(())
        });
        agent
    }

    /// The configuration of the primary plugin.
    pub(crate) fn primary_config(&self) -> Value {
        json!({"cniVersion": "1.1.0", "name": NETWORK, "type": "ipam-cni", "socket": self.socket()})
    }

    /// The configuration with which `ptp` calls the IPAM plugin.
    pub(crate) fn ipam_config(&self) -> Value {
        let ipam = json!({"type": "ipam-cni", "socket": self.socket()});
        json!({"cniVersion": "1.1.0", "name": NETWORK, "type": "ptp", "ipam": ipam})
    }

    /// Calls the plugin as a container runtime does. Returns its result, `null` if it has none, or its error result.
    pub(crate) fn cni(&self, command: &str, config: &Value, pod: &Pod) -> Result<Value, Value> {
        self.cni_with_env(command, config, pod, &[])
    }

    pub(crate) fn cni_with_env(
        &self,
        command: &str,
        config: &Value,
        pod: &Pod,
        variables: &[(&str, &str)],
    ) -> Result<Value, Value> {
        let mut plugin = Command::new(env!("CARGO_BIN_EXE_ipam-cni"));
        plugin
            .env_clear()
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", &pod.name)
            .env("CNI_NETNS", pod.netns_path())
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", self.dir.path())
            .env(
                "CNI_ARGS",
                format!("K8S_POD_NAMESPACE=default;K8S_POD_NAME={}", pod.name),
            )
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut plugin = self.netns.enter(|| plugin.spawn()).unwrap().unwrap();
        plugin
            .stdin
            .take()
            .unwrap()
            .write_all(config.to_string().as_bytes())
            .unwrap();
        let output = plugin.wait_with_output().unwrap();
        let result = match output.stdout.as_slice() {
            [] => Value::Null,
            bytes => serde_json::from_slice(bytes).unwrap(),
        };
        if output.status.success() {
            Ok(result)
        } else {
            Err(result)
        }
    }

    /// ADD as the primary plugin. Returns the addresses, IPv4 first.
    #[track_caller]
    pub(crate) fn add(&self, pod: &Pod) -> Vec<IpAddr> {
        addresses(&self.cni("ADD", &self.primary_config(), pod).unwrap())
    }

    /// DEL as the primary plugin.
    #[track_caller]
    pub(crate) fn del(&self, pod: &Pod) {
        assert_eq!(
            self.cni("DEL", &self.primary_config(), pod),
            Ok(Value::Null)
        );
    }

    pub(crate) fn has_veth(&self, pod: &Pod) -> bool {
        has_interface(&self.netns, &veth::host_name(&pod.key()))
    }

    /// Sends a request to the agent's socket. Returns the status and the body, `null` if it is empty.
    pub(crate) fn rest(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> (u16, Value) {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let mut request =
            format!("{method} {path} HTTP/1.1\r\nHost: unix\r\nConnection: close\r\n");
        request.extend(
            headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}\r\n")),
        );
        request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
        let mut stream = UnixStream::connect(self.socket()).unwrap();
        stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let body = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_str(body).unwrap()
        };
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body)
    }

    /// The owner of each address in use.
    pub(crate) fn allocations(&self) -> BTreeMap<String, String> {
        let (_, health) = self.rest("GET", rest::HEALTH, &[], &Value::Null);
        serde_json::from_value(health["ipam"]["allocations"].clone()).unwrap()
    }

    /// The addresses that the agent has assigned to a pod.
    pub(crate) fn addresses_of(&self, pod: &Pod) -> Vec<IpAddr> {
        let owner = format!("default/{}", pod.name);
        let allocations = self.allocations().into_iter();
        let owned = allocations.filter(|(_, text)| text.split(' ').next() == Some(&owner));
        owned.map(|(ip, _)| ip.parse().unwrap()).collect()
    }
}

/// A running `ipam agent`. Dropping it sends SIGKILL, and prints its log if the test fails.
pub(crate) struct Agent {
    pub process: Child,
    log: PathBuf,
}

impl Agent {
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn wait_exit(&mut self) -> ExitStatus {
        wait("the agent exits", || self.process.try_wait().unwrap())
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}
