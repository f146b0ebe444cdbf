// SPDX-License-Identifier: Apache-2.0
//! Test fixture: a node, two pods on a veth pair, a fake node agent that adds them over ZDS, and the real ztunnel
//! binary.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use capture::Netns;
use capture::seqpacket::{SeqPacket, SeqPacketListener};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use prost::Message;
use proto::security::{Authorization, Clause, Match, Rule, StringMatch, string_match};
use proto::workload::{
    Address, NetworkAddress, Port, PortList, Service, TunnelProtocol, Workload, address,
};
use proto::zds::{
    Ack, AddWorkload, DelWorkload, ReleaseWorkload, SnapshotSent, WorkloadInfo, WorkloadRequest,
    WorkloadResponse, workload_request, workload_response,
};
use rtnetlink::{LinkUnspec, LinkVeth};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use crate::control_plane::{self, ControlPlane};

pub(crate) const CLIENT_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
pub(crate) const SERVER_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
/// The VIP of the server's service. The crate documentation explains why it is on the client's loopback.
pub(crate) const SERVICE_VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 9);
/// On the client's loopback too, and unknown to the mesh.
pub(crate) const UNKNOWN_IP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 8);
pub(crate) const APPLICATION_PORT: u16 = 8080;
/// Only guards against a hang.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeouts that are set long so that a slow test cannot trigger them. A test that waits for one sets it short.
const LONG_TIMEOUTS: [&str; 6] = [
    "CONNECTION_TERMINATION_DEADLINE",
    "DNS_TCP_IDLE_TIMEOUT",
    "HANDOVER_PROBATION",
    "HANDOVER_SETTLE_TIMEOUT",
    "POLICY_WAIT_TIMEOUT",
    "SOCKS5_HANDSHAKE_TIMEOUT",
];
/// For tests in which the workload of a pod never arrives.
pub(crate) const SHORT_WORKLOAD_WAIT: [(&str, &str); 2] = [
    ("WORKLOAD_WAIT_TIMEOUT", "100ms"),
    ("NEW_POD_WAIT_TIMEOUT", "100ms"),
];
/// For tests in which a handover must become final.
pub(crate) const SHORT_PROBATION: (&str, &str) = ("HANDOVER_PROBATION", "200ms");
/// For tests in which a connection stays in the old process although it could move later.
pub(crate) const SHORT_SETTLE: (&str, &str) = ("HANDOVER_SETTLE_TIMEOUT", "200ms");
/// For tests whose upstream DNS server responds. Without it, a query times out after 1 s.
pub(crate) const LONG_DNS_TIMEOUT: (&str, &str) = ("RESOLV_CONF", "resolv-long.conf");
/// How many connections a denial test makes. Every one must be denied.
pub(crate) const ATTEMPTS: u64 = 5;

pub(crate) const TAKEOVER_LOG: &str = "took over from the predecessor";
pub(crate) const RECEIVED_LOG: &str = "connections received from the predecessor";
pub(crate) const CLOSE_LOG: &str = "connection complete";
pub(crate) const DRAINED_TOTAL: &str = "culvert_handover_connections_drained_total";

pub(crate) struct Node {
    pub(crate) client: Netns,
    pub(crate) server: Netns,
    pub(crate) plane: ControlPlane,
    /// The network namespace in which ztunnel runs.
    pub(crate) netns: Netns,
    /// The pods that the agent adds.
    pods: Vec<(&'static str, Netns)>,
    dir: TempDir,
    listener: SeqPacketListener,
    process: Child,
}

/// The node agent's end of a ZDS connection.
pub(crate) struct FakeAgent(SeqPacket);

impl Node {
    /// Starts ztunnel and an echo server in the server's pod, adds both pods, and waits for readiness.
    pub(crate) async fn start(policies: Vec<Authorization>) -> (Self, FakeAgent) {
        let node = Self::start_without_pods(policies).await;
        let agent = node.accept_agent().await;
        node.send_snapshot(&agent).await;
        node.wait_ready().await;
        (node, agent)
    }

    /// Like [`Self::start`], with additional environment variables.
    pub(crate) async fn start_with_env(
        policies: Vec<Authorization>,
        settings: &[(&str, &str)],
    ) -> (Self, FakeAgent) {
        let node = Self::build(addresses(vec![]), policies, settings);
        let agent = node.accept_agent().await;
        node.send_snapshot(&agent).await;
        node.wait_ready().await;
        (node, agent)
    }

    pub(crate) async fn start_without_pods(policies: Vec<Authorization>) -> Self {
        Self::start_with(policies, vec![], &[]).await
    }

    pub(crate) async fn start_with(
        policies: Vec<Authorization>,
        named_policies: Vec<String>,
        settings: &[(&str, &str)],
    ) -> Self {
        Self::build(addresses(named_policies), policies, settings)
    }

    /// Like [`Self::start`], with additional environment variables and no policies.
    pub(crate) async fn start_with_settings(settings: &[(&str, &str)]) -> (Self, FakeAgent) {
        let node = Self::build(addresses(vec![]), vec![], settings);
        let agent = node.accept_agent().await;
        node.send_snapshot(&agent).await;
        node.wait_ready().await;
        (node, agent)
    }

    /// Configures the mesh from `text` (`LOCAL_XDS`); the control plane only signs certificates.
    pub(crate) async fn start_from_file(text: &str) -> Self {
        Self::build(vec![], vec![], &[("XDS_ADDRESS", ""), ("LOCAL_XDS", text)])
    }

    /// Starts the client's node and the server's node, with the same pods as a single node has and no mesh.
    pub(crate) fn start_one_per_pod(settings: &[(&str, &str)]) -> [Self; 2] {
        let mut first = Self::build(vec![], vec![], settings);
        let pods = [first.client.clone(), first.server.clone()];
        let netns = first.create_netns();
        let mut second = Self::spawn(netns, pods, first.plane.clone(), settings);
        second.pods = first.pods.split_off(1);
        [first, second]
    }

    /// Another network namespace in which a ztunnel reaches the control plane.
    pub(crate) fn create_netns(&self) -> Netns {
        let netns = Netns::create().unwrap();
        netns.loopback_up().unwrap();
        self.plane.serve_in(&netns);
        netns
    }

    fn build(
        addresses: Vec<Address>,
        policies: Vec<Authorization>,
        settings: &[(&str, &str)],
    ) -> Self {
        let [netns, client, server] = std::array::from_fn(|_| Netns::create().expect("needs root"));
        for netns in [&netns, &client, &server] {
            netns.loopback_up().unwrap();
        }
        connect_pods(&client, &server);
        start_echo_server(&server);
        let plane = ControlPlane::start(&netns, addresses, policies);
        Self::spawn(netns, [client, server], plane, settings)
    }

    fn spawn(
        netns: Netns,
        [client, server]: [Netns; 2],
        plane: ControlPlane,
        settings: &[(&str, &str)],
    ) -> Self {
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("root.pem"), plane.root_pem()).unwrap();
        let listener = SeqPacketListener::bind(dir.path().join("agent.sock")).unwrap();
        let process = spawn_ztunnel(&netns, &dir, settings);
        Self {
            pods: vec![("client", client.clone()), ("server", server.clone())],
            client,
            server,
            plane,
            netns,
            dir,
            listener,
            process,
        }
    }

    pub(crate) async fn accept_agent(&self) -> FakeAgent {
        accept(&self.listener).await
    }

    /// Starts a second ztunnel for the same pods, as during an upgrade, in another network namespace and configured
    /// from `text`.
    pub(crate) async fn start_overlapping(&self, text: &str) -> OverlappingProcess {
        let netns = Netns::create().unwrap();
        netns.loopback_up().unwrap();
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("root.pem"), self.plane.root_pem()).unwrap();
        let listener = SeqPacketListener::bind(dir.path().join("agent.sock")).unwrap();
        let process = spawn_ztunnel(&netns, &dir, &[("XDS_ADDRESS", ""), ("LOCAL_XDS", text)]);
        let agent = accept(&listener).await;
        self.send_snapshot(&agent).await;
        OverlappingProcess {
            process,
            _agent: agent,
            _listener: listener,
            _dir: dir,
        }
    }

    /// Starts a second ztunnel in the same network namespace, which takes over from the first by hot restart.
    pub(crate) fn start_successor(&self, log: &str, settings: &[(&str, &str)]) -> Successor {
        self.start_successor_in(&self.netns, log, settings)
    }

    pub(crate) fn start_successor_in(
        &self,
        netns: &Netns,
        log: &str,
        settings: &[(&str, &str)],
    ) -> Successor {
        Successor {
            process: spawn_with_log(netns, &self.dir, log, settings),
            log: self.dir.path().join(log),
        }
    }

    /// Starts a successor and waits until the transfer of connections is over.
    pub(crate) async fn upgrade(
        &self,
        log: &str,
        settings: &[(&str, &str)],
    ) -> (Successor, FakeAgent) {
        let successor = self.start_successor(log, settings);
        let agent = self.accept_agent().await;
        self.send_snapshot(&agent).await;
        successor.wait_for_log(RECEIVED_LOG).await;
        (successor, agent)
    }

    /// The path of the hot restart socket.
    pub(crate) fn handover_socket(&self) -> PathBuf {
        self.dir.path().join("agent.handover")
    }

    /// Adds the pods and ends the snapshot.
    pub(crate) async fn send_snapshot(&self, agent: &FakeAgent) {
        for (name, netns) in &self.pods {
            assert_eq!(agent.add(name, netns).await, "");
        }
        let snapshot_sent = workload_request::Payload::SnapshotSent(SnapshotSent {});
        assert_eq!(agent.request(snapshot_sent).await, "");
    }

    pub(crate) async fn wait_ready(&self) {
        self.eventually("ready", |node| {
            node.get(15021, "/healthz/ready").contains(" 200 ")
        })
        .await;
    }

    pub(crate) async fn eventually(
        &self,
        description: &str,
        mut condition: impl FnMut(&Self) -> bool,
    ) {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !condition(self) {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for: {description}\n{}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the proxy has the policy of this name.
    pub(crate) async fn wait_for_policy(&self, name: &str) {
        self.eventually(&format!("policy {name} in the dump"), |node| {
            let response = node.get(15000, "/config_dump");
            let body = response.split_once("\r\n\r\n").unwrap().1;
            let dump: serde_json::Value = serde_json::from_str(body).unwrap();
            let policies = dump["policies"].as_array().unwrap();
            policies.iter().any(|policy| policy["name"] == name)
        })
        .await;
    }

    /// Requires each of [`ATTEMPTS`] connections to the service to be reset.
    #[track_caller]
    pub(crate) fn assert_all_reset(&self) {
        for attempt in 0..ATTEMPTS {
            assert!(connect_was_reset(self.connect()), "attempt {attempt}");
        }
    }

    /// Waits until [`Self::counter`] reaches `expected`, and requires that it does not exceed it.
    pub(crate) async fn wait_for_counter(&self, name: &str, labels: &[&str], expected: u64) {
        let description = format!("{name}{labels:?} is {expected}");
        self.eventually(&description, |node| node.counter(name, labels) >= expected)
            .await;
        assert_eq!(self.counter(name, labels), expected, "{description}");
    }

    /// Runs `work` while the process is stopped, so that none of its timeouts can start in the middle of it.
    pub(crate) fn while_stopped<T>(&self, work: impl FnOnce() -> T) -> T {
        let process = Pid::from_raw(self.process.id().try_into().unwrap());
        kill(process, Signal::SIGSTOP).unwrap();
        waitpid(process, Some(WaitPidFlag::WUNTRACED)).unwrap();
        let result = work();
        kill(process, Signal::SIGCONT).unwrap();
        result
    }

    /// The process's log so far.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Waits for a log line that contains all of `parts`, and returns it.
    pub(crate) async fn wait_for_log(&self, parts: &[&str]) -> String {
        let find = |node: &Self| {
            let log = node.log();
            log.lines()
                .find(|line| parts.iter().all(|part| line.contains(part)))
                .map(str::to_owned)
        };
        self.eventually(&format!("{parts:?} in the log"), |node| {
            find(node).is_some()
        })
        .await;
        find(self).unwrap()
    }

    /// The sum of a counter's samples that have all of these labels.
    pub(crate) fn counter(&self, name: &str, labels: &[&str]) -> u64 {
        let page = self.get(15020, "/metrics");
        let is_match = |line: &&str| {
            line.starts_with(&format!("{name}{{"))
                && labels.iter().all(|label| line.contains(label))
        };
        page.lines()
            .filter(is_match)
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }

    /// Sends a GET to an admin, metrics or readiness port. Returns the raw response, or an empty string on failure.
    pub(crate) fn get(&self, port: u16, path: &str) -> String {
        let response = self.request(port, &format!("GET {path}"), "");
        String::from_utf8_lossy(&response).into_owned()
    }

    /// Like [`Self::get`], with any method and additional headers, each of which must end in CRLF.
    pub(crate) fn request(&self, port: u16, method_and_path: &str, headers: &str) -> Vec<u8> {
        request_in(&self.netns, port, method_and_path, headers)
    }

    /// Connects as the client's application to the service.
    pub(crate) fn connect(&self) -> std::io::Result<TcpStream> {
        self.connect_from(CLIENT_IP, SERVICE_VIP)
    }

    pub(crate) fn connect_from(&self, from: Ipv4Addr, to: Ipv4Addr) -> std::io::Result<TcpStream> {
        let socket = self
            .client
            .enter(|| Socket::new(Domain::IPV4, Type::STREAM, None))
            .unwrap()?;
        socket.bind(&SocketAddr::from((from, 0)).into())?;
        socket.connect_timeout(&SocketAddr::from((to, 15001)).into(), HANG_TIMEOUT)?;
        let socket = TcpStream::from(socket);
        socket.set_read_timeout(Some(HANG_TIMEOUT))?;
        Ok(socket)
    }

    /// Connects from the client's pod directly to `to`, bypassing the outbound listener.
    pub(crate) fn connect_direct(&self, to: SocketAddr) -> std::io::Result<TcpStream> {
        let socket = self.client.enter(|| TcpStream::connect(to)).unwrap()?;
        socket.set_read_timeout(Some(HANG_TIMEOUT))?;
        Ok(socket)
    }

    /// The number of file descriptors that the process has open.
    pub(crate) fn descriptors(&self) -> u64 {
        descriptors(&self.process)
    }

    /// Sets the soft `RLIMIT_NOFILE` of the process. Open descriptors stay open.
    pub(crate) fn limit_descriptors(&self, soft_limit: u64) {
        limit_descriptors(&self.process, soft_limit);
    }

    /// The CPU time of each worker thread, in nanoseconds.
    pub(crate) fn worker_cpu_times(&self) -> Vec<u64> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.id())).unwrap();
        let cpu_time = |thread: std::fs::DirEntry| {
            let read = |file| std::fs::read_to_string(thread.path().join(file)).ok();
            read("comm").filter(|name| name.starts_with("proxy-"))?;
            read("schedstat")?.split(' ').next()?.parse().ok()
        };
        threads.flatten().filter_map(cpu_time).collect()
    }

    /// Anonymous resident memory (`RssAnon`), in KiB.
    pub(crate) fn memory(&self) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let mut fields = status
            .split_whitespace()
            .skip_while(|field| *field != "RssAnon:");
        fields.nth(1).unwrap().parse().unwrap()
    }

    pub(crate) fn terminate(&self) {
        terminate(&self.process);
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    pub(crate) async fn exited(&mut self) -> ExitStatus {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            if let Some(status) = self.process.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < deadline, "still running\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }
}

/// A second ztunnel process on the same node.
pub(crate) struct Successor {
    process: Child,
    log: PathBuf,
}

impl Successor {
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !self.log().contains(text) {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for: {text}\n{}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Lets the process open only this many more file descriptors.
    pub(crate) fn limit_spare_descriptors(&self, spare: u64) {
        limit_descriptors(&self.process, descriptors(&self.process) + spare);
    }

    pub(crate) fn terminate(&self) {
        terminate(&self.process);
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    pub(crate) async fn exited(&mut self) -> ExitStatus {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            if let Some(status) = self.process.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < deadline, "still running\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Like [`Node::request`], to the process in `netns`.
pub(crate) fn request_in(
    netns: &Netns,
    port: u16,
    method_and_path: &str,
    headers: &str,
) -> Vec<u8> {
    let exchange = || -> std::io::Result<Vec<u8>> {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        socket.set_read_timeout(Some(HANG_TIMEOUT))?;
        write!(
            socket,
            "{method_and_path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n"
        )?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response)?;
        Ok(response)
    };
    netns.enter(exchange).unwrap().unwrap_or_default()
}

fn descriptors(process: &Child) -> u64 {
    let dir = format!("/proc/{}/fd", process.id());
    std::fs::read_dir(dir).unwrap().count() as u64
}

fn limit_descriptors(process: &Child, soft_limit: u64) {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    let pid = Pid::from_raw(process.id().try_into().unwrap());
    let limit = Rlimit {
        current: Some(soft_limit),
        maximum,
    };
    prlimit(pid, Resource::Nofile, limit).unwrap();
}

fn terminate(process: &Child) {
    let process = Pid::from_raw(process.id().try_into().unwrap());
    kill(process, Signal::SIGTERM).unwrap();
}

pub(crate) struct OverlappingProcess {
    process: Child,
    _agent: FakeAgent,
    _listener: SeqPacketListener,
    _dir: TempDir,
}

impl Drop for OverlappingProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

async fn accept(listener: &SeqPacketListener) -> FakeAgent {
    let agent = with_timeout(listener.accept()).await.unwrap();
    let hello = with_timeout(agent.recv(64)).await.unwrap();
    assert_eq!(hello.bytes[..2], [0x08, 0x01]);
    FakeAgent(agent)
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl FakeAgent {
    pub(crate) async fn add(&self, name: &str, netns: &Netns) -> String {
        let info = WorkloadInfo {
            name: name.into(),
            namespace: "default".into(),
            service_account: name.into(),
        };
        let add = AddWorkload {
            hold_syn: false,
            uid: format!("uid-{name}"),
            workload_info: Some(info),
        };
        let request = WorkloadRequest {
            payload: Some(workload_request::Payload::Add(add)),
        };
        self.0
            .send(&request.encode_to_vec(), Some(netns.as_fd()))
            .await
            .unwrap();
        self.ack_error().await
    }

    pub(crate) async fn delete(&self, name: &str) -> String {
        self.request(workload_request::Payload::Del(DelWorkload {
            uid: format!("uid-{name}"),
        }))
        .await
    }

    /// Releases a pod. Returns its number of open connections and whether xDS reports it as plaintext.
    pub(crate) async fn release(&self, name: &str) -> Result<(u64, bool), String> {
        let release = workload_request::Payload::Release(ReleaseWorkload {
            uid: format!("uid-{name}"),
        });
        let ack = self.exchange(release).await;
        match ack.release {
            Some(release) => Ok((release.open, release.plain)),
            None => Err(ack.error),
        }
    }

    pub(crate) async fn request(&self, payload: workload_request::Payload) -> String {
        self.exchange(payload).await.error
    }

    async fn exchange(&self, payload: workload_request::Payload) -> Ack {
        self.send(
            &WorkloadRequest {
                payload: Some(payload),
            }
            .encode_to_vec(),
        )
        .await;
        self.ack().await
    }

    pub(crate) async fn send(&self, bytes: &[u8]) {
        self.0.send(bytes, None).await.unwrap();
    }

    /// The error of the next ACK; empty on success.
    pub(crate) async fn ack_error(&self) -> String {
        self.ack().await.error
    }

    async fn ack(&self) -> Ack {
        let packet = with_timeout(self.0.recv(4096)).await.unwrap();
        assert!(!packet.is_eof(), "closed instead of acknowledged");
        let response = WorkloadResponse::decode(packet.bytes.as_slice()).unwrap();
        let Some(workload_response::Payload::Ack(ack)) = response.payload else {
            panic!("no ack")
        };
        ack
    }

    pub(crate) async fn is_closed(&self) -> bool {
        with_timeout(self.0.recv(4096)).await.unwrap().is_eof()
    }
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, work)
        .await
        .expect("timed out")
}

/// Sends `text` and requires that it is echoed.
pub(crate) fn echoes(socket: &mut TcpStream, text: &[u8]) -> std::io::Result<()> {
    socket.write_all(text)?;
    let mut response = vec![0; text.len()];
    socket.read_exact(&mut response)?;
    assert_eq!(response, text);
    Ok(())
}

/// Whether the connection ends with a RST and no data.
pub(crate) fn is_reset(socket: &mut TcpStream) -> bool {
    let mut rest = Vec::new();
    let error = socket.read_to_end(&mut rest).err();
    rest.is_empty()
        && error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
}

/// Whether the connection was reset. The RST may arrive before `connect` returns.
pub(crate) fn connect_was_reset(connected: std::io::Result<TcpStream>) -> bool {
    match connected {
        Ok(mut socket) => is_reset(&mut socket),
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

pub(crate) fn deny_client(name: &str) -> Authorization {
    let principal = StringMatch {
        match_type: Some(string_match::MatchType::Exact(
            "cluster.local/ns/default/sa/client".into(),
        )),
    };
    let matched = Match {
        principals: vec![principal],
        ..Match::default()
    };
    let rule = Rule {
        clauses: vec![Clause {
            matches: vec![matched],
        }],
    };
    Authorization {
        name: name.into(),
        namespace: "default".into(),
        scope: proto::security::Scope::Namespace.into(),
        action: proto::security::Action::Deny.into(),
        rules: vec![rule],
        ..Authorization::default()
    }
}

/// A workload-selector ALLOW policy that matches everything. It applies only to workloads that reference it.
pub(crate) fn allow_all(name: &str) -> Authorization {
    Authorization {
        name: name.into(),
        namespace: "default".into(),
        scope: proto::security::Scope::WorkloadSelector.into(),
        action: proto::security::Action::Allow.into(),
        rules: vec![Rule::default()],
        ..Authorization::default()
    }
}

/// The server's workload after it has left the mesh.
pub(crate) fn plain_server() -> Address {
    changed_server(|workload| workload.tunnel_protocol = TunnelProtocol::None.into())
}

/// The server's workload with this pod UID.
pub(crate) fn server_with_uid(pod_uid: &str) -> Address {
    changed_server(|workload| workload.pod_uid = pod_uid.into())
}

/// The client's pod before the kubelet has reported its address.
pub(crate) fn client_without_address() -> Address {
    let mut client = addresses(vec![]).remove(0);
    if let Some(address::Type::Workload(workload)) = &mut client.r#type {
        workload.addresses.clear();
        workload.pod_uid = "uid-client".into();
    }
    client
}

fn changed_server(change: impl FnOnce(&mut Workload)) -> Address {
    let mut server = addresses(vec![]).remove(1);
    if let Some(address::Type::Workload(workload)) = &mut server.r#type {
        change(workload);
    }
    server
}

pub(crate) fn addresses(named_policies: Vec<String>) -> Vec<Address> {
    let workload = |name: &str, ip: Ipv4Addr| Workload {
        uid: format!("c//Pod/default/{name}"),
        name: name.into(),
        namespace: "default".into(),
        service_account: name.into(),
        trust_domain: "cluster.local".into(),
        addresses: vec![ip.octets().to_vec().into()],
        tunnel_protocol: TunnelProtocol::Hbone.into(),
        node: "n1".into(),
        canonical_name: name.into(),
        workload_name: name.into(),
        cluster_id: "Kubernetes".into(),
        ..Workload::default()
    };
    let port = Port {
        service_port: 15001,
        target_port: u32::from(APPLICATION_PORT),
        ..Port::default()
    };
    let hostname = "echo.default.svc.cluster.local";
    let service = Service {
        name: "echo".into(),
        namespace: "default".into(),
        hostname: hostname.into(),
        addresses: vec![NetworkAddress {
            address: SERVICE_VIP.octets().to_vec().into(),
            ..NetworkAddress::default()
        }],
        ports: vec![port],
        ..Service::default()
    };
    let server = Workload {
        services: [(
            format!("default/{hostname}"),
            PortList { ports: vec![port] },
        )]
        .into(),
        authorization_policies: named_policies,
        ..workload("server", SERVER_IP)
    };
    [
        address::Type::Workload(workload("client", CLIENT_IP)),
        address::Type::Workload(server),
        address::Type::Service(service),
    ]
    .into_iter()
    .map(|kind| Address { r#type: Some(kind) })
    .collect()
}

/// `ZTUNNEL_BIN` selects another build, such as an optimized one for a benchmark.
#[expect(clippy::disallowed_methods, reason = "the fixture's only setting")]
fn program() -> PathBuf {
    let other = std::env::var_os("ZTUNNEL_BIN");
    other.map_or(env!("CARGO_BIN_EXE_ztunnel").into(), PathBuf::from)
}

fn spawn_ztunnel(node: &Netns, dir: &TempDir, settings: &[(&str, &str)]) -> Child {
    spawn_with_log(node, dir, "log", settings)
}

fn spawn_with_log(node: &Netns, dir: &TempDir, log: &str, settings: &[(&str, &str)]) -> Child {
    let path: PathBuf = dir.path().into();
    for (file, seconds) in [("resolv.conf", 1), (LONG_DNS_TIMEOUT.1, 30)] {
        let resolver = format!("nameserver {SERVER_IP}\noptions timeout:{seconds} attempts:1\n");
        std::fs::write(path.join(file), resolver).unwrap();
    }
    let log = std::fs::File::create(path.join(log)).unwrap();
    let settings: Vec<_> = settings
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();
    let start = move || {
        let url = format!("https://localhost:{}", control_plane::PORT);
        Command::new(program())
            .env_clear()
            .env("NODE_NAME", "n1")
            .env("XDS_ADDRESS", &url)
            .env("XDS_ROOT_CA", path.join("root.pem"))
            .env("CA_ADDRESS", &url)
            .env("CA_ROOT_CA", path.join("root.pem"))
            .env("INPOD_UDS", path.join("agent.sock"))
            // Preserving the source IP needs the node agent's routing rules, which are absent here.
            .env("ENABLE_ORIG_SRC", "false")
            .env("RESOLV_CONF", "resolv.conf")
            .env("RUST_LOG", "info,ztunnel=debug")
            .envs(LONG_TIMEOUTS.map(|name| (name, "10m")))
            .envs(settings)
            .current_dir(&path)
            .stderr(log.try_clone().unwrap())
            .stdout(log)
            .spawn()
            .unwrap()
    };
    // A child inherits the network namespace of the thread that spawns it.
    node.spawn_thread_in("spawn", start)
        .unwrap()
        .join()
        .unwrap()
        .unwrap()
}

fn start_echo_server(pod: &Netns) {
    let listener = pod
        .enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, APPLICATION_PORT)))
        .unwrap()
        .unwrap();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(mut socket) = socket else { return };
            std::thread::spawn(move || {
                let Ok(mut writer) = socket.try_clone() else {
                    return;
                };
                let _ = std::io::copy(&mut socket, &mut writer);
                let _ = writer.shutdown(std::net::Shutdown::Write);
            });
        }
    });
}

/// Connects the two pods with a veth pair and assigns their addresses.
fn connect_pods(client: &Netns, server: &Netns) {
    let peer = server.clone();
    let client_side = async move |links: rtnetlink::Handle| {
        use std::os::fd::AsRawFd;
        links
            .link()
            .add(LinkVeth::new("eth0", "peer0").build())
            .execute()
            .await
            .unwrap();
        let moved = LinkUnspec::new_with_name("peer0")
            .setns_by_fd(peer.as_fd().as_raw_fd())
            .build();
        links.link().set(moved).execute().await.unwrap();
        set_up(&links, "eth0", &[CLIENT_IP], 24).await;
        set_up(&links, "lo", &[SERVICE_VIP, UNKNOWN_IP], 32).await;
    };
    netlink_in(client, client_side);
    netlink_in(server, async |links: rtnetlink::Handle| {
        set_up(&links, "peer0", &[SERVER_IP], 24).await
    });
}

fn netlink_in(pod: &Netns, work: impl AsyncFnOnce(rtnetlink::Handle) + Send + 'static) {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async move {
            let (connection, links, _) = rtnetlink::new_connection().unwrap();
            tokio::spawn(connection);
            work(links).await;
        });
    };
    pod.spawn_thread_in("netlink", run)
        .unwrap()
        .join()
        .unwrap()
        .unwrap();
}

async fn set_up(links: &rtnetlink::Handle, name: &str, addresses: &[Ipv4Addr], prefix: u8) {
    let c_name = std::ffi::CString::new(name).unwrap();
    let index = nix::net::if_::if_nametoindex(c_name.as_c_str()).unwrap();
    for address in addresses {
        links
            .address()
            .add_ip(index, IpAddr::V4(*address), prefix)
            .execute()
            .await
            .unwrap();
    }
    links
        .link()
        .set(LinkUnspec::new_with_ifindex(index).up().build())
        .execute()
        .await
        .unwrap();
}
