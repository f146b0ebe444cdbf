// SPDX-License-Identifier: Apache-2.0
//! The shared lab, the traffic that populates its admin pages and metrics, and HTTP access to its loopback ports.
//!
//! `ztunnel-a` and the waypoint `json` log as JSON; `ztunnel-b` and the waypoint `text` log as text.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{Lab, SharedLab, eventually};
use e2e::topology::Node;

use crate::compatibility::golden::{self, Names, TIMEOUT};
use crate::compatibility::programs;

static SHARED: SharedLab =
    SharedLab::with_manifest("compatibility", env!("CARGO_BIN_EXE_e2e"), manifests);

/// The waypoint that logs as JSON.
pub(crate) const WAYPOINT: &str = "shop/json";

/// Requests of `shop/client`: target, path, header, and the status that shows that the configuration has arrived.
const REQUESTS: [(&str, &str, &str, &str); 6] = [
    ("10.96.0.81:80", "/", "user-agent: test", "200"),
    ("10.96.0.81:80", "/denied", "user-agent: test", "403"),
    ("10.96.0.81:80", "/", "authorization: Bearer invalid", "401"),
    ("10.96.0.82:80", "/", "user-agent: test", "200"),
    ("10.96.0.82:80", "/denied", "user-agent: test", "403"),
    ("10.96.0.82:80", "/", "authorization: Bearer invalid", "401"),
];

fn manifests() -> String {
    let mut daemons = include_str!("../../manifests/mesh.yaml").split("---\n");
    let ztunnel = daemons.find(|pod| pod.contains("name: ztunnel-b\n"));
    let mut text = ztunnel.unwrap().replace("value: json}", "value: plain}") + "---\n";
    for (name, format, number) in [("json", "json", 71), ("text", "plain", 72)] {
        let waypoint = Waypoint {
            namespace: "shop",
            name,
            node: Node::A,
            waypoint_for: "service",
            vip_suffix: number,
        };
        let setting = |format| format!("LOG_FORMAT, value: \"{format}\"");
        let objects = waypoint.manifest();
        text += &objects.replace(&setting("json"), &setting(format));
        text += &include_str!("service.yaml")
            .replace("WAYPOINT", name)
            .replace("NUMBER", &(number + 10).to_string());
    }
    text + include_str!("policies.yaml")
}

/// The lab, once its proxies have their configuration.
pub(crate) fn lab() -> &'static Lab {
    static CONFIGURED: OnceLock<Result<()>> = OnceLock::new();
    let lab = SHARED.lab();
    let configured = CONFIGURED.get_or_init(|| {
        eventually("the waypoints apply their policies", TIMEOUT, || {
            lab.wait_ready("shop/json")?;
            lab.wait_ready("shop/text")?;
            send_requests(lab)
        })
    });
    configured.as_ref().unwrap();
    lab
}

/// [`golden::check_eventually`], whose timeout starts only once the lab is up.
pub(crate) fn check(file: &str, observe: impl Fn(&mut Names) -> Result<()>) {
    lab();
    golden::check_eventually(file, observe);
}

fn send_requests(lab: &Lab) -> Result<()> {
    for (target, path, header, status) in REQUESTS {
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: web\r\n{header}\r\nconnection: close\r\n\r\n");
        let stream = TcpStream::connect(forward(lab, "shop/client", target.parse()?)?)?;
        let response = exchange(stream, &request)?;
        ensure!(response.status == status, "{request}: {}", response.status);
    }
    Ok(())
}

/// Sends allowed and denied traffic on every path: through waypoints, through tunnels, in plaintext, and DNS.
pub(crate) fn send_traffic() -> Result<()> {
    let lab = lab();
    send_requests(lab)?;
    let address = |pod| lab.v4(pod, 9000).map(|address| address.to_string());
    for (client, action, target) in [
        ("shop/client", "echo", "10.96.0.81:9000"),
        ("shop/client", "echo", "10.96.0.82:9000"),
        ("shop/client", "echo", "vault.shop:9000"),
        ("shop/client", "echo", &address("shop/web-a")?),
        ("shop/client", "echo", &address("outside/legacy")?),
        ("shop/vault", "echo", &address("shop/web-a")?),
        ("outside/legacy", "echo", &address("shop/web-a")?),
        // Denied, on node A and on node B.
        (
            "shop/stranger",
            "greet",
            &lab.v4("shop/web-a", 9001)?.to_string(),
        ),
        ("shop/stranger", "greet", "10.96.0.20:9001"),
        // Nothing listens there.
        (
            "shop/client",
            "greet",
            &lab.v4("shop/web-b", 9)?.to_string(),
        ),
    ] {
        lab.traffic(client, &[action, target])?;
    }
    // A name outside the mesh, which ztunnel forwards.
    let query = ["resolve", "large.lab.example", "TXT"];
    lab.exec_command("shop/client", &query).output()?;
    Ok(())
}

/// Runs `ambient ARGUMENTS` in a pod, a node or the control plane, where it reaches the loopback ports.
pub(crate) fn ambient_in(location: &str, arguments: &str) -> Command {
    let mut command = lab().command(&["exec", location, "--"]);
    command.arg(programs::path("ambient"));
    command.args(arguments.split(' '));
    command
}

/// Forwards a local address to a loopback port of a pod, a node or the control plane, like `kubectl port-forward`.
pub(crate) fn port_forward(location: &str, port: u16) -> Result<SocketAddr> {
    forward(lab(), location, ([127, 0, 0, 1], port).into())
}

fn forward(lab: &Lab, location: &str, target: SocketAddr) -> Result<SocketAddr> {
    const RELAY: &str = r#"exec 3<>"/dev/tcp/$0/$1" || exit; cat <&0 >&3 & cat <&3; kill $!"#;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let mut relay = lab.command(&["exec", location, "--", "bash", "-c", RELAY]);
    relay.args([target.ip().to_string(), target.port().to_string()]);
    std::thread::spawn(move || -> std::io::Result<()> {
        loop {
            let socket = OwnedFd::from(listener.accept()?.0);
            let mut child = relay
                .stdin(socket.try_clone()?)
                .stdout(socket)
                .stderr(Stdio::null())
                .spawn()?;
            // The command would keep the socket open.
            relay.stdin(Stdio::null()).stdout(Stdio::null());
            std::thread::spawn(move || child.wait());
        }
    });
    Ok(address)
}

pub(crate) struct Response {
    pub(crate) status: String,
    pub(crate) body: String,
}

/// Sends `METHOD PATH` to a loopback port in the lab.
pub(crate) fn request(location: &str, port: u16, route: &str) -> Result<Response> {
    let stream = TcpStream::connect(port_forward(location, port)?)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    exchange(stream, &http_request(route, "")).with_context(|| format!("{location}:{port} {route}"))
}

/// HTTP/1.0, so that the response is not chunked and ends with the connection.
pub(crate) fn http_request(route: &str, body: &str) -> String {
    let length = body.len();
    format!("{route} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}")
}

pub(crate) fn exchange(mut stream: impl Read + Write, request: &str) -> Result<Response> {
    stream.write_all(request.as_bytes())?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let (head, body) = text.split_once("\r\n\r\n").context("no response")?;
    Ok(Response {
        status: head.split(' ').nth(1).context("no status")?.to_owned(),
        body: body.to_owned(),
    })
}
