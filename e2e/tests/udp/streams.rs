// SPDX-License-Identifier: Apache-2.0
//! Flows whose client subscribes with one datagram from a connected socket.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::ensure;
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;

use super::{CLIENT, SERVER, keep_sending, lab, pod, socket_in, start_member};

struct Stream {
    client: UdpSocket,
    server: UdpSocket,
    /// The client's address.
    subscriber: SocketAddr,
}

impl Stream {
    fn subscribe(client_pod: &str, server_pod: &str) -> Self {
        let [client, server] = [client_pod, server_pod].map(|pod| socket_in(pod, "0.0.0.0:0"));
        let target = lab().v4(server_pod, server.local_addr().unwrap().port());
        client.connect(target.unwrap()).unwrap();
        client.send(b"play").unwrap();
        let (_, subscriber) = server.recv_from(&mut [0; 8]).unwrap();

        let stream = Self {
            client,
            server,
            subscriber,
        };
        stream.send("first");
        stream.receive("first");
        stream
    }

    fn send(&self, frame: &str) {
        self.server
            .send_to(frame.as_bytes(), self.subscriber)
            .unwrap();
    }

    fn send_until_received(&self, frame: &str) -> anyhow::Result<()> {
        self.client.set_nonblocking(true)?;
        eventually(frame, HANG_TIMEOUT, || {
            self.send(frame);
            let mut buffer = [0; 64];
            while !buffer.starts_with(frame.as_bytes()) {
                self.client.recv(&mut buffer)?;
            }
            Ok(())
        })
    }

    /// Skips earlier frames.
    fn receive(&self, frame: &str) {
        let mut buffer = [0; 64];
        while !buffer.starts_with(frame.as_bytes()) {
            self.client.recv(&mut buffer).unwrap();
        }
    }
}

#[test]
fn a_server_that_keeps_sending_does_not_reach_a_denied_client() {
    start_member("stream", Node::B);
    let streams =
        [CLIENT, "outside/legacy"].map(|client| Stream::subscribe(client, "voice/stream"));

    lab()
        .apply(
            "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-stream, namespace: voice}
spec: {selector: {matchLabels: {app: stream}}, action: DENY, rules: [{}]}",
        )
        .unwrap();

    for stream in streams {
        let client = format!("{}:", stream.subscriber.ip());
        let wait_for_error = |cause| {
            let is_denial = |entry: &Entry| {
                entry.to_string().contains(&client)
                    && entry.error().is_some_and(|error| {
                        error.contains("voice/no-stream") && error.contains(cause)
                    })
            };
            lab()
                .wait_for_access_log(Node::B, cause, is_denial)
                .unwrap();
        };
        wait_for_error("policy change");

        stream.send("denied");
        wait_for_error("policy rejection");

        stream.client.set_nonblocking(true).unwrap();
        stream.client.recv(&mut [0; 8]).unwrap_err();
    }
}

#[test]
fn a_stream_moves_to_a_tunnel_when_its_second_pod_opts_in() {
    for (name, node) in [("late-client", Node::A), ("late-server", Node::B)] {
        let late = format!("voice/{name}");
        lab()
            .apply(&pod("voice", name, node, "culvert.io/udp: disabled"))
            .unwrap();
        lab().wait_ready(&late).unwrap();
        let (stream, role) = if node == Node::A {
            (Stream::subscribe(&late, SERVER), "source_app")
        } else {
            (Stream::subscribe(CLIENT, &late), "destination_app")
        };

        lab().label("pod", &late, &["culvert.io/udp-"]).unwrap();
        lab().wait_for_udp_member(&late).unwrap();
        let labels = [
            (role, name),
            ("request_protocol", "udp"),
            ("connection_security_policy", "mutual_tls"),
        ];
        eventually("the stream is tunnelled", HANG_TIMEOUT, || {
            stream.send("early");
            ensure!(
                lab()
                    .metrics(Node::B)?
                    .sum("istio_tcp_sent_bytes_total", &labels)
                    > 0.0
            );
            Ok(())
        })
        .unwrap();

        let marker = "a frame after the opt-in";
        let exchange = || {
            stream.send(marker);
            stream.receive(marker);
            Ok(())
        };
        let ((), traffic) = lab()
            .capture_during(Node::B, Some(marker), exchange)
            .unwrap();
        assert_eq!(traffic.with_marker().next(), None, "{name}");
    }
}

#[test]
fn a_server_that_connects_its_socket_still_receives_plaintext() {
    let stream = Stream::subscribe("outside/legacy", SERVER);
    stream.server.connect(stream.subscriber).unwrap();

    stream.client.send(b"pause").unwrap();
    assert_eq!(stream.server.recv(&mut [0; 8]).unwrap(), 5);
}

fn start_outside_the_mesh(name: &str) -> String {
    let key = format!("voice/{name}");
    lab()
        .apply(&pod(
            "voice",
            name,
            Node::B,
            "istio.io/dataplane-mode: none",
        ))
        .unwrap();
    lab().wait_ready(&key).unwrap();
    key
}

fn join(pod: &str) {
    lab()
        .label("pod", pod, &["istio.io/dataplane-mode-"])
        .unwrap();
}

#[test]
fn a_stream_keeps_its_direction_when_its_pod_joins_the_mesh() {
    let joining = start_outside_the_mesh("joining");
    let received = Stream::subscribe(&joining, "outside/legacy");
    let served = Stream::subscribe("outside/legacy", &joining);

    join(&joining);
    lab().wait_for_udp_member(&joining).unwrap();
    let policy = "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-clients, namespace: voice}
spec: {selector: {matchLabels: {app: joining}}, action: DENY, rules: [{}]}";
    lab().apply(policy).unwrap();
    lab().wait_for_policy(&joining, "voice/no-clients").unwrap();

    received.send("allowed");
    received.receive("allowed");

    served.send("denied");
    let is_denial = |entry: &Entry| {
        entry.source() == Some(served.subscriber)
            && entry
                .error()
                .is_some_and(|error| error.contains("voice/no-clients"))
    };
    lab()
        .wait_for_access_log(Node::B, "the denial", is_denial)
        .unwrap();
    served.client.set_nonblocking(true).unwrap();
    served.client.recv(&mut [0; 8]).unwrap_err();
}

#[test]
fn a_stream_that_the_node_does_not_track_keeps_its_direction_too() {
    let joining = start_outside_the_mesh("untracked");
    let client = socket_in("outside/legacy", "0.0.0.0:0");
    let subscriber = lab()
        .v4("outside/legacy", client.local_addr().unwrap().port())
        .unwrap();
    let server = socket_in(&joining, "0.0.0.0:5004");
    // The node drops these datagrams before it tracks them.
    server.set_ttl(1).unwrap();
    server.connect(subscriber).unwrap();
    let _sending = keep_sending(server, b"frame", subscriber);

    join(&joining);
    lab().wait_for_udp_member(&joining).unwrap();
    deny_all_clients_of("untracked");

    let is_denial = |entry: &Entry| entry.source() == Some(subscriber) && entry.error().is_some();
    lab()
        .wait_for_access_log(Node::B, "the denial", is_denial)
        .unwrap();
}

#[test]
fn a_listener_follows_its_server_into_a_strict_mesh_without_a_send_error() -> anyhow::Result<()> {
    let joining = start_outside_the_mesh("strict-radio");
    start_member("tuner", Node::A);
    let stream = Stream::subscribe("voice/tuner", &joining);
    lab().apply(
        "
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: strict-radio, namespace: voice}
spec: {selector: {matchLabels: {app: strict-radio}}, mtls: {mode: STRICT}}",
    )?;

    join(&joining);
    let (joined, result) = mpsc::channel();
    std::thread::spawn(move || joined.send(lab().wait_for_udp_member(&joining)));
    loop {
        match result.recv_timeout(Duration::from_millis(2)) {
            Err(RecvTimeoutError::Timeout) => stream.send("while it joins"),
            result => break result??,
        }
    }
    stream.send_until_received("afterwards")
}

#[test]
fn a_stream_that_only_its_servers_node_knows_reaches_the_listener() -> anyhow::Result<()> {
    let joining = start_outside_the_mesh("beacon");
    let client = socket_in(CLIENT, "0.0.0.0:0");
    let subscriber = lab().v4(CLIENT, client.local_addr()?.port())?;
    let server = socket_in(&joining, "0.0.0.0:5004");
    server.connect(subscriber)?;

    join(&joining);
    lab().wait_for_udp_member(&joining)?;
    let stream = Stream {
        client,
        server,
        subscriber,
    };
    let marker = "a frame of a slow stream";
    let ((), traffic) =
        lab().capture_during(Node::B, Some(marker), || stream.send_until_received(marker))?;
    assert_eq!(traffic.with_marker().next(), None);
    Ok(())
}

#[test]
fn a_media_server_can_bind_the_numbers_of_the_tcp_ports() {
    for port in 15_000..=15_010 {
        let socket = socket_in(SERVER, &format!("0.0.0.0:{port}"));
        for client in [CLIENT, "outside/legacy"] {
            socket_in(client, "0.0.0.0:0")
                .send_to(b"rtp", lab().v4(SERVER, port).unwrap())
                .unwrap();
            assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 3);
        }
    }
}

#[test]
fn a_pod_that_has_one_of_the_capture_ports_is_reported() {
    let owner = start_outside_the_mesh("port-owner");
    let _socket = socket_in(
        &owner,
        &format!("0.0.0.0:{}", capture::contract::UDP_PORTS.end()),
    );

    join(&owner);
    eventually("the pod is reported", HANG_TIMEOUT, || {
        let report = lab().ambient(&["check"])?.stdout;
        ensure!(
            report
                .lines()
                .any(|line| line.contains(&owner) && line.contains("its UDP stays in plaintext")),
            "{report}"
        );
        Ok(())
    })
    .unwrap();
}

#[test]
fn a_stream_follows_its_client_out_of_the_tunnel_and_back() {
    const CLIENT: &str = "voice/undecided";
    start_member("undecided", Node::A);
    let stream = Stream::subscribe(CLIENT, SERVER);
    for socket in [&stream.client, &stream.server] {
        socket
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
    }

    for (label, is_plaintext) in [
        ("culvert.io/udp=disabled", true),
        ("culvert.io/udp-", false),
    ] {
        lab().label("pod", CLIENT, &[label]).unwrap();
        let exchange = || {
            // The server sends first, so the flow is never idle.
            stream.send(label);
            stream.client.send(label.as_bytes())?;
            stream.client.recv(&mut [0; 32])?;
            Ok(stream.server.recv(&mut [0; 32])?)
        };
        eventually(label, HANG_TIMEOUT, || {
            let (_, traffic) = lab().capture_during(Node::B, Some(label), exchange)?;
            ensure!(traffic.with_marker().count() == if is_plaintext { 2 } else { 0 });
            Ok(())
        })
        .unwrap();
    }
}

/// Returns the name of the pod and of the policy.
fn deny_all_clients_of(name: &str) -> String {
    let key = format!("voice/{name}");
    let spec = format!("{{selector: {{matchLabels: {{app: {name}}}}}}}");
    lab().apply(&format!("apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: {name}, namespace: voice}}\nspec: {spec}")).unwrap();
    lab().wait_for_policy(&key, &key).unwrap();
    key
}

#[test]
fn a_plaintext_stream_that_is_allowed_again_after_the_opt_in_sends_no_plaintext()
-> anyhow::Result<()> {
    const LISTENER: &str = "voice/listener";
    start_member("radio", Node::B);
    lab().apply(&pod(
        "voice",
        "listener",
        Node::A,
        "culvert.io/udp: disabled",
    ))?;
    lab().wait_ready(LISTENER)?;
    let stream = Stream::subscribe(LISTENER, "voice/radio");

    let policy = deny_all_clients_of("radio");
    lab().label("pod", LISTENER, &["culvert.io/udp-"])?;
    lab().wait_for_udp_member(LISTENER)?;
    lab().delete("authorizationpolicy", &policy)?;

    let marker = "a frame after the denial";
    let ((), traffic) =
        lab().capture_during(Node::B, Some(marker), || stream.send_until_received(marker))?;
    assert_eq!(traffic.with_marker().next(), None);
    Ok(())
}

#[test]
fn a_client_that_takes_no_flows_keeps_its_stream_when_the_server_opts_out_and_in()
-> anyhow::Result<()> {
    const WAVERING: &str = "voice/wavering";
    start_member("wavering", Node::B);
    start_member("closed", Node::A);
    let stream = Stream::subscribe(&deny_all_clients_of("closed"), WAVERING);

    for (label, is_plaintext) in [
        ("culvert.io/udp=disabled", true),
        ("culvert.io/udp-", false),
    ] {
        lab().label("pod", WAVERING, &[label])?;
        let mut attempts = 0;
        eventually(label, HANG_TIMEOUT, || {
            attempts += 1;
            let frame = &format!("{label} {attempts}.");
            let ((), traffic) =
                lab().capture_during(Node::B, Some(frame), || stream.send_until_received(frame))?;
            ensure!(traffic.with_marker().next().is_some() == is_plaintext);
            Ok(())
        })?;
    }
    Ok(())
}
