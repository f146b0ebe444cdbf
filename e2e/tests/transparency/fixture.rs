// SPDX-License-Identifier: Apache-2.0
//! Fixture: the lab, its three namespaces, and sockets in its pods and hosts.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::ensure;
use capture::Netns;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::{Location, Node};
use serde_json::Value;
use socket2::{Domain, SockRef, Socket, Type};

/// How a namespace's pods are captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Plain,
    Meshed,
    Held,
}

/// The ports of the Services `direct` and `routed`. A test uses each for one purpose.
pub(super) const SERVICE_PORTS: std::ops::Range<u16> = 7000..7040;

/// The lab's namespace in which exclusion annotations count.
pub(super) const EXCLUDING: &str = "excluding";

pub(super) const WAYPOINT: Waypoint = Waypoint {
    namespace: "meshed",
    name: "wp",
    node: Node::B,
    waypoint_for: "service",
    vip_suffix: 120,
};
pub(super) const USE_WAYPOINT: &str =
    "istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: meshed";

impl Mode {
    pub(super) const ALL: [Self; 3] = [Self::Plain, Self::Meshed, Self::Held];

    pub(super) fn namespace(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Meshed => "meshed",
            Self::Held => "held",
        }
    }

    /// `client` and `near` are on node a, and `far` is on node b.
    pub(super) fn pod(self, name: &str) -> String {
        format!("{}/{name}", self.namespace())
    }

    /// The cluster IP of the Service `direct`, whose endpoint is `far`.
    pub(super) fn direct(self) -> IpAddr {
        [10, 96, 0, 130 + self as u8].into()
    }

    /// The same for `routed`, which has a waypoint in the mesh.
    pub(super) fn routed(self) -> IpAddr {
        [10, 96, 0, 140 + self as u8].into()
    }

    fn manifest(self) -> String {
        let (labels, waypoint) = match self {
            Self::Plain => ("", ""),
            Self::Meshed => (
                "istio.io/dataplane-mode: ambient, culvert.io/hold-syn: disabled",
                USE_WAYPOINT,
            ),
            Self::Held => ("istio.io/dataplane-mode: ambient", USE_WAYPOINT),
        };
        let mut text = namespace(self.namespace(), labels);
        for (name, node) in [("client", Node::A), ("near", Node::A), ("far", Node::B)] {
            text += &pod(&self.pod(name), node, "");
        }

        let ports =
            Vec::from_iter(SERVICE_PORTS.map(|port| format!("{{name: tcp-{port}, port: {port}}}")))
                .join(", ");
        text += &service(&self.pod("direct"), self.direct(), "", "far", &ports);
        text + &service(&self.pod("routed"), self.routed(), waypoint, "far", &ports)
    }
}

pub(super) fn namespace(name: &str, labels: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}, labels: {{{labels}}}}}}}\n"
    )
}

/// A pod with the lab's sample server. Its label `app` is its name.
pub(super) fn pod(pod: &str, node: Node, annotations: &str) -> String {
    let (namespace, name) = pod.split_once('/').unwrap();
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}}}, annotations: {{{annotations}}}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 1
  containers:
  - {{name: app, image: culvert/app, readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}}}
"
    )
}

pub(super) fn service(
    service: &str,
    address: IpAddr,
    labels: &str,
    app: &str,
    ports: &str,
) -> String {
    let (namespace, name) = service.split_once('/').unwrap();
    format!(
        "---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: {namespace}, labels: {{{labels}}}}}
spec: {{selector: {{app: {app}}}, clusterIP: {address}, clusterIPs: [{address}], ports: [{ports}]}}
"
    )
}

fn manifest() -> String {
    Mode::ALL.map(Mode::manifest).concat()
}

pub(super) fn lab() -> &'static Lab {
    static SHARED: SharedLab =
        SharedLab::with_manifest("transparency", env!("CARGO_BIN_EXE_e2e"), manifest);
    static PREPARED: LazyLock<()> = LazyLock::new(|| prepare(SHARED.lab()).unwrap());
    LazyLock::force(&PREPARED);
    SHARED.lab()
}

fn prepare(lab: &Lab) -> anyhow::Result<()> {
    let waypoint = WAYPOINT.deploy(lab)?;
    wait_until_known(lab, &waypoint, "HBONE");
    for mode in Mode::ALL {
        for name in ["client", "near", "far"] {
            wait_until_known(
                lab,
                &mode.pod(name),
                if mode == Mode::Plain { "TCP" } else { "HBONE" },
            );
        }
    }
    wait_for_waypoint(lab, "meshed/routed");
    wait_for_waypoint(lab, "held/routed");
    Ok(())
}

/// Waits until both ztunnels know the pod as ready, with this tunnel protocol.
pub(super) fn wait_until_known(lab: &Lab, pod: &str, protocol: &str) {
    lab.wait_ready(pod).unwrap();
    for node in Node::ALL {
        let is_ready =
            |workload: &Value| workload["protocol"] == protocol && workload["status"] == "Healthy";
        lab.wait_for_workload(node, pod, is_ready).unwrap();
    }
}

/// Waits until node a's ztunnel knows a Service and its waypoint.
pub(super) fn wait_for_waypoint(lab: &Lab, service: &str) {
    wait_for_service(lab, service, |found| !found["waypoint"].is_null());
}

pub(super) fn wait_for_service(lab: &Lab, service: &str, is_expected: impl Fn(&Value) -> bool) {
    let (namespace, name) = service.split_once('/').unwrap();
    lab.wait_for_config(Node::A, service, |dump| {
        let mut services = dump["services"].as_array().into_iter().flatten();
        let found = services.find(|found| found["namespace"] == namespace && found["name"] == name);
        ensure!(found.is_some_and(&is_expected), "it has {found:?}");
        Ok(())
    })
    .unwrap();
}

/// Waits until the ztunnel of `node` has, or does not have, the pod's queue.
pub(super) fn wait_for_hold(lab: &Lab, node: Node, pod: &str, is_held: bool) {
    let (namespace, name) = pod.split_once('/').unwrap();
    lab.wait_for_config(
        node,
        &format!("SYNs of {pod} are held: {is_held}"),
        |dump| {
            let mut pods = dump["workloadState"]
                .as_object()
                .into_iter()
                .flat_map(|pods| pods.values());
            let found = pods
                .find(|pod| pod["info"]["namespace"] == namespace && pod["info"]["name"] == name);
            let state = found.map(|pod| &pod["holdSyn"]);
            ensure!(
                state.is_some_and(|state| (*state == serde_json::json!({})) == is_held),
                "it has {state:?}"
            );
            Ok(())
        },
    )
    .unwrap();
}

/// A listener whose port is free as soon as it is dropped.
pub(super) struct Listener(TcpListener);

impl std::ops::Deref for Listener {
    type Target = TcpListener;

    fn deref(&self) -> &TcpListener {
        &self.0
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Closing is not enough: a child that another test has forked keeps a copy of the socket until its `exec`.
        let _not_listening = SockRef::from(&self.0).shutdown(Shutdown::Read);
    }
}

/// The network namespace of a pod, or of one of the lab's hosts.
pub(super) struct Host(pub Netns);

impl Host {
    pub(super) fn of(lab: &Lab, location: &str) -> Self {
        let path = match location.parse().unwrap() {
            Location::Pod(_) => format!("/proc/{}/ns/net", lab.process(location).unwrap().pid),
            // The lab has its own mount namespace.
            host => {
                let inside = lab.process("istio-cni-node-a").unwrap().pid;
                format!("/proc/{inside}/root{}", lab.state().netns(&host).display())
            }
        };
        Self(Netns::open(path).unwrap())
    }

    pub(super) fn socket(&self, address: SocketAddr, kind: Type) -> Socket {
        let socket = self
            .0
            .enter(|| Socket::new(Domain::for_address(address), kind, None));
        let socket = socket.unwrap().unwrap();
        socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        socket.set_write_timeout(Some(HANG_TIMEOUT)).unwrap();
        socket
    }

    /// Listens on all addresses. Accepted sockets inherit its timeouts.
    pub(super) fn listen(&self, port: u16) -> Listener {
        let address = SocketAddr::from(([0_u16; 8], port));
        let socket = self.socket(address, Type::STREAM);
        socket.set_reuse_address(true).unwrap();
        socket.bind(&address.into()).unwrap();
        socket.listen(128).unwrap();
        Listener(socket.into())
    }

    pub(super) fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = self.socket(to, Type::STREAM);
        socket.connect(&to.into())?;
        Ok(socket.into())
    }

    /// The result of `connect()` alone.
    pub(super) fn try_connect(&self, to: SocketAddr) -> Result<(), io::ErrorKind> {
        // The peer may reset the connection before `connect()` returns.
        match self.connect(to).map_err(|error| error.kind()) {
            Ok(_) | Err(io::ErrorKind::ConnectionReset) => Ok(()),
            Err(kind) => Err(kind),
        }
    }

    /// Connects, and waits until a byte has come back from the sample server's echo port.
    pub(super) fn echo(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let mut stream = self.connect(to)?;
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0])?;
        Ok(stream)
    }

    pub(super) fn echo_eventually(&self, to: SocketAddr) -> TcpStream {
        eventually(&format!("{to} echoes"), HANG_TIMEOUT, || Ok(self.echo(to)?)).unwrap()
    }
}

/// Closes with RST.
pub(super) fn reset(stream: TcpStream) {
    SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
}

/// Reads the head of an HTTP message, in lower case.
pub(super) fn read_head(stream: &mut TcpStream) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.extend(byte);
    }
    Ok(String::from_utf8_lossy(&head).to_lowercase())
}
