// SPDX-License-Identifier: Apache-2.0
//! Real programs over tunnels. `.ci/full udp` installs them and runs these tests.

use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::ingress::ServerCertificate;
use e2e::topology::Node;
use serde_json::Value;

use super::{Background, lab, start_member};

/// A client and a server on different nodes.
struct Pair {
    client: String,
    server: String,
    client_ip: String,
    server_ip: String,
}

impl Pair {
    fn start(name: &str) -> Self {
        let [client, server] = ["client", "server"].map(|role| format!("{name}-{role}"));
        Self {
            client_ip: start_member(&client, Node::A).ip().to_string(),
            server_ip: start_member(&server, Node::B).ip().to_string(),
            client: format!("voice/{client}"),
            server: format!("voice/{server}"),
        }
    }

    /// Runs the client until it succeeds, and returns its output. Only tunnels may cross between the nodes, without `payload`.
    fn run(&self, server: &[&str], client: &[&str], payload: &str) -> String {
        let _server = Background::start(&self.server, server);
        let command = [&["exec", &self.client, "--"], client].concat();
        let exchange = || {
            eventually("the client succeeds", HANG_TIMEOUT, || {
                lab().run_ok(&command)
            })
        };
        let (output, traffic) = lab()
            .capture_during(Node::B, Some(payload), exchange)
            .unwrap();

        assert_eq!(traffic.with_marker().next(), None);
        let flows = Vec::from_iter(traffic.between(
            self.client_ip.parse().unwrap(),
            self.server_ip.parse().unwrap(),
        ));
        assert!(
            !flows.is_empty() && flows.iter().all(|flow| flow.is_tunnel()),
            "{flows:#?}"
        );
        output
    }
}

#[test]
#[ignore = "needs iperf3"]
fn iperf_sends_in_both_directions() {
    let pair = Pair::start("iperf");
    let client = [
        "iperf3",
        "--client",
        &pair.server_ip,
        "--udp",
        "--bidir",
        "--bitrate=5M",
        "--length=1200",
        "--time=2",
        "--repeating-payload",
        "--json",
    ];
    let output = pair.run(&["iperf3", "--server"], &client, "01234567890123456789");

    let report: Value = serde_json::from_str(&output).unwrap();
    for direction in ["sum_received", "sum_received_bidir_reverse"] {
        let received = &report["end"][direction];
        let count = |key: &str| received[key].as_u64().unwrap();
        assert!(
            count("packets") > 900 && count("lost_packets") * 20 < count("packets"),
            "{received}"
        );
    }
}

#[test]
#[ignore = "needs dig and dnsmasq"]
fn dig_queries_a_dns_server_pod() {
    for port in ["53", "5353"] {
        let pair = Pair::start(&format!("dns{port}"));
        let server = [
            "dnsmasq",
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--port",
            port,
            "--address=/confidential.example/192.0.2.7",
        ];
        let client = [
            "dig",
            &format!("@{}", pair.server_ip),
            "-p",
            port,
            "+short",
            "+notcp",
            "+tries=1",
            "+time=1",
            "confidential.example",
        ];
        assert_eq!(
            pair.run(&server, &client, "confidential").trim(),
            "192.0.2.7"
        );
    }
}

#[test]
#[ignore = "needs ngtcp2's client and server"]
fn a_quic_client_downloads_a_file() {
    let pair = Pair::start("quic");
    let [served, received] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let content = "a line of the file\n".repeat(100_000);
    std::fs::write(served.path().join("file"), &content).unwrap();
    let certificate = ServerCertificate::generate(lab(), "quic.example", "quic.crt").unwrap();
    let secret: Value = serde_json::from_str(&certificate.secret("voice", "quic")).unwrap();
    let key = received.path().join("key.pem");
    std::fs::write(&key, secret["stringData"]["tls.key"].as_str().unwrap()).unwrap();

    let [served_dir, received_dir, key] =
        [served.path(), received.path(), &key].map(|path| path.to_str().unwrap());
    let server = [
        "gtlsserver",
        "--quiet",
        "--htdocs",
        served_dir,
        &pair.server_ip,
        "4433",
        key,
        &certificate.file,
    ];
    // The client exits with 0 also if it finds no server.
    let download = format!(
        "gtlsclient --quiet --exit-on-all-streams-close --handshake-timeout=2s --download {received_dir} {} 4433 https://quic.example/file && cmp {served_dir}/file {received_dir}/file",
        pair.server_ip
    );
    pair.run(&server, &["sh", "-c", &download], "a line of the file");

    assert!(std::fs::read_to_string(received.path().join("file")).unwrap() == content);
}

#[test]
#[ignore = "needs SIPp"]
fn sipp_completes_its_calls() {
    let pair = Pair::start("sip");
    let server = [
        "sipp",
        "-sn",
        "uas",
        "-i",
        &pair.server_ip,
        "-p",
        "5060",
        "-nostdin",
    ];
    let target = format!("{}:5060", pair.server_ip);
    // It exits with 0 only if every call succeeds.
    let client = [
        "sipp",
        "-sn",
        "uac",
        &target,
        "-i",
        &pair.client_ip,
        "-m",
        "20",
        "-r",
        "20",
        "-nostdin",
        "-timeout",
        "20s",
        "-timeout_error",
    ];
    let output = pair.run(&server, &client, "INVITE sip:");

    let successful = output
        .lines()
        .rfind(|line| line.contains("Successful call"))
        .unwrap();
    assert_eq!(
        successful.split('|').next_back().unwrap().trim(),
        "20",
        "{output}"
    );
}
