// SPDX-License-Identifier: Apache-2.0
//! UDP between pods that opt in travels in tunnels, with the pods' identities. All other UDP is unchanged.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod deletion;
mod envoy;
mod gateway;
mod programs;
mod streams;

use std::net::{SocketAddr, UdpSocket};
use std::process::{Child, Stdio};
use std::sync::{LazyLock, mpsc};
use std::time::Duration;

use anyhow::ensure;
use capture::Netns;
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually, ztunnels_with};
use e2e::harness::rollout::replace_ztunnel;
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

static SHARED: SharedLab = SharedLab::with_manifest("udp", env!("CARGO_BIN_EXE_e2e"), manifest);
/// Its ztunnels are replaced.
static UPGRADED: SharedLab =
    SharedLab::with_manifest("udp-upgrade", env!("CARGO_BIN_EXE_e2e"), manifest);

const PORT: u16 = 9004;
const CLIENT: &str = "voice/phone";
const SERVER: &str = "voice/server";

fn manifest() -> String {
    let ztunnels = ztunnels_with(&[
        ("ENABLE_UDP", "true"),
        ("HANDOVER_PROBATION", "1s"),
        ("MAX_UDP_FLOWS_PER_POD", "32"),
    ]);
    let pods = [
        pod("voice", "phone", Node::A, ""),
        pod("voice", "server", Node::B, ""),
    ]
    .concat();
    format!(
        "{ztunnels}
---
{{apiVersion: v1, kind: Namespace, metadata: {{name: voice, labels: {{istio.io/dataplane-mode: ambient, culvert.io/udp: enabled}}}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: server, namespace: voice}}
spec:
  selector: {{app: server}}
  clusterIP: 10.96.0.70
  clusterIPs: [10.96.0.70, 'fd96::70']
  ipFamilies: [IPv4, IPv6]
  ports: [{{name: sip, protocol: UDP, port: 5060, targetPort: {PORT}}}]
{pods}"
    )
}

/// A pod with a service account of its name.
fn pod(namespace: &str, name: &str, node: Node, labels: &str) -> String {
    format!(
        "---
{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: {name}, namespace: {namespace}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}, {labels}}}}}
spec:
  nodeName: {node}
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers:
  - {{name: app, image: culvert/app, args: [udp-echo, http], env: [{{name: POD_NAME, value: {name}}}], readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}}}
"
    )
}

fn ready(shared: &'static SharedLab) -> &'static Lab {
    let lab = shared.lab();
    lab.wait_for_udp_member(CLIENT).unwrap();
    lab.wait_for_udp_member(SERVER).unwrap();
    lab
}

fn lab() -> &'static Lab {
    static READY: LazyLock<&Lab> = LazyLock::new(|| ready(&SHARED));
    *READY
}

/// Starts a pod in the namespace `voice`, and returns its server's address.
fn start_member(name: &str, node: Node) -> SocketAddr {
    let key = format!("voice/{name}");
    lab().apply(&pod("voice", name, node, "")).unwrap();
    lab().wait_for_udp_member(&key).unwrap();
    lab().v4(&key, PORT).unwrap()
}

/// A program of this machine that runs in a pod until it is dropped.
struct Background(Child);

impl Background {
    fn start(pod: &str, command: &[&str]) -> Self {
        let mut process = lab().command(&[&["exec", pod, "--"], command].concat());
        Self(
            process
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        )
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _already_gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

fn send(from: &str, to: SocketAddr, arguments: &[&str]) -> Report {
    let to = to.to_string();
    lab()
        .traffic(from, &[&["datagrams", &to], arguments].concat())
        .unwrap()
}

/// Exchanges datagrams. Returns the report, and whether node-b's network had their text.
fn send_captured(from: &str, to: SocketAddr, sizes: &str) -> (Report, bool) {
    let marker = format!("udp-{:016x}-", rand::random::<u64>());
    let exchange = || Ok(send(from, to, &["--sizes", sizes, "--marker", &marker]));
    let (report, traffic) = lab()
        .capture_during(Node::B, Some(&marker), exchange)
        .unwrap();
    assert!(report.is_done(), "{from} to {to}: {report:?}");
    (report, traffic.with_marker().next().is_some())
}

/// A flow must get no response. Returns the line with which node-b's ztunnel logs it.
fn denied(from: &str, to: SocketAddr) -> Entry {
    let report = send(from, to, &["--attempts=1"]);
    assert_eq!(report.outcome, Outcome::TimedOut);
    let client = report.local.unwrap().ip();
    let is_denial = |entry: &Entry| {
        let is_target = ["dst.addr", "dst.hbone_addr"]
            .iter()
            .any(|field| entry.is(field, &to.to_string()));
        entry.is_inbound()
            && is_target
            && entry.source().is_some_and(|source| source.ip() == client)
            && entry.error().is_some()
    };
    lab()
        .wait_for_access_log(Node::B, "the denial", is_denial)
        .unwrap()
}

#[test]
fn datagrams_keep_their_boundaries_and_their_source_in_a_tunnel() {
    let targets = [
        lab().v4(SERVER, PORT).unwrap(),
        lab().v6(SERVER, PORT).unwrap(),
        "10.96.0.70:5060".parse().unwrap(),
        "[fd96::70]:5060".parse().unwrap(),
    ];
    for target in targets {
        let (report, is_plaintext) =
            send_captured(CLIENT, target, "0,1,63,64,1200,1472,9000,16384,65000");
        assert!(!is_plaintext, "{target}");
        assert_eq!(
            report.response.unwrap(),
            format!("server {}", report.local.unwrap())
        );
    }

    let labels = [
        ("request_protocol", "udp"),
        ("reporter", "destination"),
        ("connection_security_policy", "mutual_tls"),
        (
            "source_principal",
            "spiffe://cluster.local/ns/voice/sa/phone",
        ),
    ];
    let flows = lab()
        .metrics(Node::B)
        .unwrap()
        .sum("istio_tcp_connections_opened_total", &labels);
    assert!(flows >= 4.0, "{flows}");
}

fn socket_in(pod: &str, address: &str) -> UdpSocket {
    socket_of(lab(), pod, address)
}

/// Sends ten datagrams a second, until the result is dropped.
fn keep_sending(socket: UdpSocket, payload: &'static [u8], to: SocketAddr) -> mpsc::Sender<()> {
    let (stop, stopped) = mpsc::channel();
    std::thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(100))
            == Err(mpsc::RecvTimeoutError::Timeout)
        {
            _ = socket.send_to(payload, to);
        }
    });
    stop
}

fn socket_of(lab: &Lab, pod: &str, address: &str) -> UdpSocket {
    let pid = lab.state().read_record().unwrap().pid;
    let path = lab.state().netns(&pod.parse().unwrap());
    let netns = Netns::open(format!("/proc/{pid}/root{}", path.display())).unwrap();
    let bind = || {
        let socket = UdpSocket::bind(address)?;
        socket.set_read_timeout(Some(HANG_TIMEOUT)).map(|()| socket)
    };
    netns.enter(bind).unwrap().unwrap()
}

#[test]
fn sockets_that_are_bound_to_an_interface_are_captured_too() {
    let [client, server] = [(CLIENT, "[::]:0"), (SERVER, "[::]:7000")].map(|(pod, address)| {
        let socket = socket_in(pod, address);
        socket2::SockRef::from(&socket)
            .bind_device(Some(b"eth0"))
            .unwrap();
        socket
    });
    let marker = "bound-to-an-interface";

    let exchange = || {
        let mut buffer = [0; 64];
        for target in [lab().v4(SERVER, 7000)?, lab().v6(SERVER, 7000)?] {
            client.send_to(marker.as_bytes(), target)?;
            let (length, source) = server.recv_from(&mut buffer)?;
            server.send_to(&buffer[..length], source)?;
            ensure!(client.recv(&mut buffer)? == marker.len());
        }
        Ok(())
    };
    let ((), traffic) = lab()
        .capture_during(Node::B, Some(marker), exchange)
        .unwrap();
    assert_eq!(traffic.with_marker().next(), None);
}

#[test]
fn one_socket_gets_each_reply_from_the_address_that_it_sent_to() {
    let socket = socket_in(CLIENT, "0.0.0.0:0");
    let targets = [
        lab().v4(SERVER, PORT).unwrap(),
        "10.96.0.70:5060".parse().unwrap(),
    ];

    let mut buffer = [0; 64];
    for _round in 0..10 {
        for target in targets {
            socket
                .send_to(target.to_string().as_bytes(), target)
                .unwrap();
        }
        for _reply in targets {
            let (length, source) = socket.recv_from(&mut buffer).unwrap();
            assert_eq!(
                String::from_utf8_lossy(&buffer[..length]),
                source.to_string()
            );
        }
    }
}

#[test]
fn a_pod_that_has_not_opted_in_exchanges_plaintext_in_both_directions() {
    lab().apply(&pod("shop", "plain", Node::B, "")).unwrap();
    lab().wait_ready("shop/plain").unwrap();

    let plain = lab().v4("shop/plain", PORT).unwrap();
    let server = lab().v4(SERVER, PORT).unwrap();
    for (from, to, name) in [
        (CLIENT, plain, "plain"),
        ("outside/legacy", server, "server"),
        ("shop/client", server, "server"),
    ] {
        let (report, is_plaintext) = send_captured(from, to, "1200");
        assert!(is_plaintext, "{from}");
        assert_eq!(
            report.response.unwrap(),
            format!("{name} {}", report.local.unwrap())
        );
    }
}

#[test]
fn a_pod_opts_in_and_out_by_its_own_label() {
    lab()
        .apply(&pod("shop", "single", Node::B, "culvert.io/udp: enabled"))
        .unwrap();
    lab().wait_for_udp_member("shop/single").unwrap();
    let target = lab().v4("shop/single", PORT).unwrap();
    assert!(!send_captured(CLIENT, target, "1200").1);

    lab()
        .label("pod", "shop/single", &["culvert.io/udp-"])
        .unwrap();
    for node in Node::ALL {
        lab()
            .wait_for_workload(node, "shop/single", |pod| pod["udpTunnel"] != true)
            .unwrap();
    }
    assert!(send_captured(CLIENT, target, "1200").1);
}

#[test]
fn authorization_policies_and_strict_mode_apply_to_each_flow() {
    let target = start_member("guarded", Node::B);
    start_member("intruder", Node::A);
    lab()
        .apply(
            "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-intruder, namespace: voice}
spec: {selector: {matchLabels: {app: guarded}}, action: DENY, rules: [{from: [{source: {principals: [cluster.local/ns/voice/sa/intruder]}}]}]}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: guarded, namespace: voice}
spec: {selector: {matchLabels: {app: guarded}}, mtls: {mode: STRICT}}",
        )
        .unwrap();
    for policy in ["voice/no-intruder", e2e::handle::STRICT_POLICY] {
        lab().wait_for_policy("voice/guarded", policy).unwrap();
    }

    assert!(send(CLIENT, target, &[]).is_done());
    let intruder = denied("voice/intruder", target);
    assert!(intruder.is("protocol", "udp"), "{intruder}");
    assert!(
        intruder.error().unwrap().contains("voice/no-intruder"),
        "{intruder}"
    );
    denied("outside/legacy", target);
}

#[test]
fn the_flow_that_has_been_idle_for_longest_is_closed_at_the_limit() {
    let target = start_member("busy", Node::B);
    start_member("dialer", Node::A);
    let held = lab().hold_flow("voice/dialer", target).unwrap();

    for _flow in 0..40 {
        let socket = socket_in("voice/dialer", "0.0.0.0:0");
        socket.send_to(b"x", target).unwrap();
        assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 1);
    }

    assert!(
        lab()
            .metrics(Node::A)
            .unwrap()
            .sum("culvert_udp_flows_evicted_total", &[])
            >= 8.0
    );
    assert!(held.close().unwrap().is_done());
}

#[test]
fn names_resolve_in_a_pod_whose_udp_is_captured() {
    let report = lab()
        .traffic(CLIENT, &["datagrams", "server.voice:5060"])
        .unwrap();
    assert!(report.is_done(), "{report:?}");
    let external = lab()
        .traffic(CLIENT, &["lookup", "host-api.lab.example:80"])
        .unwrap();
    assert!(external.is_done(), "{external:?}");
}

#[test]
fn explain_shows_the_tunnel_of_a_flow() {
    let path = "/debug/explain?source=voice/phone&destination=server.voice&port=5060&protocol=udp";
    let report = lab()
        .traffic("node-a", &["get", "127.0.0.1:15000", path])
        .unwrap();
    let body = report.response.unwrap();
    assert!(
        body.contains("spiffe://cluster.local/ns/voice/sa/server"),
        "{body}"
    );
    assert!(
        body.contains(&lab().v4(SERVER, PORT).unwrap().to_string()),
        "{body}"
    );
}

#[test]
fn a_flow_survives_an_upgrade_and_never_falls_back_to_plaintext() {
    let lab = ready(&UPGRADED);
    let tunnelled = lab
        .hold_flow(CLIENT, "10.96.0.70:5060".parse().unwrap())
        .unwrap();
    let plain = lab
        .hold_flow("outside/legacy", lab.v4(SERVER, PORT).unwrap())
        .unwrap();

    let upgrade = || {
        Node::ALL
            .into_iter()
            .try_for_each(|node| replace_ztunnel(lab, node))
    };
    let ((), traffic) = lab.capture_during(Node::B, None, upgrade).unwrap();

    let client = lab.v4(CLIENT, 0).unwrap().ip();
    let flows = traffic.between(client, lab.v4(SERVER, 0).unwrap().ip());
    assert_eq!(flows.filter(|flow| !flow.is_tunnel()).count(), 0);
    eventually("the new ztunnel has the flow", HANG_TIMEOUT, || {
        let labels = [
            ("request_protocol", "udp"),
            ("connection_security_policy", "mutual_tls"),
        ];
        ensure!(
            lab.metrics(Node::B)?
                .sum("istio_tcp_connections_opened_total", &labels)
                > 0.0
        );
        Ok(())
    })
    .unwrap();
    for flow in [tunnelled, plain] {
        let report = flow.close().unwrap();
        assert!(report.is_done(), "{report:?}");
    }

    lab.keep_down("ztunnel-b").unwrap();
    let server = lab.v4(SERVER, PORT).unwrap();
    let exchange = || lab.traffic(CLIENT, &["datagrams", &server.to_string(), "--attempts=2"]);
    let (report, traffic) = lab.capture_during(Node::A, None, exchange).unwrap();
    assert_eq!(report.outcome, Outcome::TimedOut);
    assert!(
        traffic
            .between(client, server.ip())
            .all(|flow| flow.is_tunnel()),
        "{traffic:?}"
    );
}
