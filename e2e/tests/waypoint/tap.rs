// SPDX-License-Identifier: Apache-2.0
//! `ambient tap` and `ambient top` against the lab's proxies. Each test selects a service or pod of its own.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::waypoint::fixture::{CLIENT_ID, SERVER_ID, lab, traffic_ok, wait_for_known};

const E2E: &str = env!("CARGO_BIN_EXE_e2e");
const TAPPED: &str = "10.96.0.151:80";
const COUNTED: &str = "10.96.0.152:80";
const PLAIN: &str = "10.96.0.153:9000";

const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: tapped, namespace: guarded, labels: {app: tapped}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: tapped, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: tapped}
  clusterIP: 10.96.0.151
  clusterIPs: [10.96.0.151]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: counted, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: tapped}
  clusterIP: 10.96.0.152
  clusterIPs: [10.96.0.152]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: counted-tcp, namespace: guarded}
spec:
  selector: {app: tapped}
  clusterIP: 10.96.0.153
  clusterIPs: [10.96.0.153]
  ports: [{name: tcp, port: 9000}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: tapped, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: tapped}]
  jwtRules:
  - issuer: https://issuer.example
    jwks: '{"keys": []}'
    fromHeaders: [{name: x-badge}]
    fromParams: [badge]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: tapped, namespace: guarded}
spec:
  selector: {matchLabels: {app: tapped}}
  action: DENY
  rules: [{to: [{operation: {ports: ["9099"]}}]}]
"#;

fn setup() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    APPLIED.get_or_init(|| {
        lab().apply(MANIFEST).unwrap();
        lab().wait_ready("guarded/tapped").unwrap();
        wait_for_known(&["guarded/tapped"]);
        lab()
            .wait_for_policy("guarded/tapped", "guarded/tapped")
            .unwrap();
    });
}

fn ambient(arguments: &str) -> Command {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    let program = PROGRAM.get_or_init(|| {
        let dir = binaries::build_only(&["ambient"], &Environment::from_process(), Path::new(E2E));
        dir.unwrap().join("ambient")
    });
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn lines_of(pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    let mut lines = BufReader::new(pipe).lines().map_while(Result::ok);
    std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
    receiver
}

/// The lines up to the first that contains `part`.
fn read_until(lines: &Receiver<String>, part: &str) -> String {
    let mut text = String::new();
    loop {
        let line = lines.recv_timeout(HANG_TIMEOUT);
        let line = line.unwrap_or_else(|error| panic!("no {part:?} ({error}) in:\n{text}"));
        text += &format!("{line}\n");
        if line.contains(part) {
            return text;
        }
    }
}

/// A running `ambient` that listens to the lab's proxies.
struct Listening {
    child: Child,
    notes: String,
}

impl Listening {
    fn start(arguments: &str) -> Self {
        setup();
        let mut command = ambient(&format!("{arguments} --lab={}", lab().name()));
        let mut child = command.spawn().unwrap();
        let stderr = lines_of(child.stderr.take().unwrap());
        let mut listening = Self {
            child,
            notes: String::new(),
        };
        listening.notes = read_until(&stderr, "listening for traffic");
        listening
    }

    fn stdout(&mut self) -> Receiver<String> {
        lines_of(self.child.stdout.take().unwrap())
    }

    fn interrupt(&self) {
        let pid = Pid::from_raw(self.child.id().try_into().unwrap());
        kill(pid, Signal::SIGINT).unwrap();
    }

    /// Waits for the exit. The status is 2 if a proxy of another test was stopping when the command started.
    fn assert_ends(&mut self) {
        let status = eventually("ambient exits", HANG_TIMEOUT, || {
            let status = self.child.try_wait()?;
            ensure!(status.is_some(), "it still runs");
            Ok(status)
        });
        let has_failed = |line: &str| {
            line.starts_with("ambient: waypoint ") || line.starts_with("ambient: gateway ")
        };
        let failures = self.notes.lines().filter(|line| has_failed(line));
        let expected: &[i32] = if failures.count() == 0 { &[0] } else { &[0, 2] };
        let code = status.unwrap().unwrap().code();
        assert!(
            code.is_some_and(|code| expected.contains(&code)),
            "{code:?}: {}",
            self.notes
        );
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn get(target: &str, path: &str, options: &[&str]) {
    let arguments = [&["get", target, path], options].concat();
    lab().traffic("shop/client", &arguments).unwrap();
}

#[test]
fn tap_shows_a_request_with_both_peers_and_escapes_a_hostile_header() {
    let selection =
        "svc/tapped -n guarded --from shop/pod/client --path /shown --headers --limit 1";
    let mut table = Listening::start(&format!("tap {selection}"));
    let mut json = Listening::start(&format!("tap {selection} --output json"));
    assert_eq!(table.notes.matches("requests are visible only").count(), 1);
    let hostile = "a\u{9b}2J\tb\u{202e}c";
    get(TAPPED, "/filtered", &[]);
    get(
        TAPPED,
        "/shown?a=1",
        &["--header", &format!("x-note: {hostile}")],
    );

    let lines = read_until(&table.stdout(), "end id=1 ");
    let line = read_until(&json.stdout(), "{");
    for expected in [
        "req id=1 proxy=waypoint src=",
        " tls=true :method=GET :authority=10.96.0.151",
        " :path=/shown?a=1 from=shop/client to=guarded/tapped\n",
        "\n    x-note: a\\u009b2J\\u0009b\\u202ec\n",
        " :status=200 latency=",
    ] {
        assert!(lines.contains(expected), "no {expected:?} in:\n{lines}");
    }
    assert!(line.is_ascii(), "{line:?}");
    let event: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(event["requestHeaders"]["x-note"], hostile);
    let server = json!({
        "address": lab().v4("guarded/tapped", 8080).unwrap(), "identity": SERVER_ID,
        "namespace": "guarded", "workload": "tapped", "pod": "tapped",
    });
    assert_eq!(event["server"], server);
    assert_eq!(event["client"]["identity"], CLIENT_ID);
    assert!(
        event["responseHeaders"]["content-length"].is_string(),
        "{event}"
    );
    assert!(
        event["latencyMilliseconds"].as_f64().unwrap() <= event["milliseconds"].as_f64().unwrap()
    );
    table.assert_ends();
    json.assert_ends();
}

#[test]
fn the_proxy_hides_credentials() {
    let mut tap = Listening::start("tap guarded/svc/tapped --path /login --headers --output json");
    let names = ["authorization", "cookie", "x-api-key", "x-badge"];
    let headers = names.map(|name| format!("--header={name}: s3cr3t"));
    let path = "/login?access_token=s3cr3t&badge=s3cr3t&page=2";
    get(TAPPED, path, &headers.each_ref().map(String::as_str));
    let line = read_until(&tap.stdout(), "{");
    assert!(!line.contains("s3cr3t"), "{line}");
    let event: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(
        event["path"],
        "/login?access_token=[hidden]&badge=[hidden]&page=2"
    );
    for name in names {
        assert_eq!(event["requestHeaders"][name], "[hidden]", "{name}");
    }
}

#[test]
fn tap_shows_a_denied_connection_with_its_policy_and_ends_on_ctrl_c() {
    let mut tap = Listening::start("tap pod/tapped -n guarded --only connections --output wide");
    assert!(!tap.notes.contains("the mesh has no"), "{}", tap.notes);
    let stdout = tap.stdout();
    let target = lab().v4("guarded/tapped", 9099).unwrap().to_string();
    lab()
        .require_denied("shop/client", &["echo", &target])
        .unwrap();
    let lines = read_until(&stdout, "tcp denied ");
    let denied = lines.lines().last().unwrap();
    for expected in [
        "tcp denied proxy=in ",
        " tls=true from=shop/client to=guarded/tapped ",
        &format!(" src_id={CLIENT_ID} dst_id={SERVER_ID} "),
        " flags=DENY policy=guarded/tapped error=\"denied by policy guarded/tapped rule[0]",
    ] {
        assert!(denied.contains(expected), "no {expected:?} in {denied}");
    }
    tap.interrupt();
    tap.assert_ends();
}

#[test]
fn tap_ends_without_traffic_when_its_pipe_is_closed() {
    let mut tap = Listening::start("tap ns/guarded --path /never-requested");
    drop(tap.child.stdout.take());
    tap.assert_ends();
}

/// The destination, method, path, count and failures of each row of the final snapshot.
fn final_rows(mut top: Listening) -> Value {
    let stdout = top.stdout();
    top.assert_ends();
    let snapshot: Value = serde_json::from_str(&stdout.iter().last().unwrap()).unwrap();
    assert_eq!(
        json!([snapshot["missed"], snapshot["skipped"]]),
        json!([0, 0])
    );
    let rows = snapshot["rows"].as_array().unwrap().iter();
    rows.inspect(|row| assert_eq!(row["source"], "shop/client"))
        .map(|row| {
            json!(["destination", "method", "path", "count", "failures"].map(|key| &row[key]))
        })
        .collect()
}

#[test]
fn the_counts_of_top_equal_the_generated_requests() {
    let top = Listening::start("top svc/counted -n guarded --limit 38 --output json");
    get(COUNTED, "/few?page=1", &["--times=7"]);
    get(COUNTED, "/many", &["--times=30"]);
    get(COUNTED, "/fail/1000", &[]);
    let expected = json!([
        ["guarded/tapped", "GET", "/many", 30, 0],
        ["guarded/tapped", "GET", "/few", 7, 0],
        ["guarded/tapped", "GET", "/fail/1000", 1, 1],
    ]);
    assert_eq!(final_rows(top), expected);
}

#[test]
fn without_a_waypoint_each_connection_is_counted_once_with_its_bytes() {
    let top = Listening::start(
        "top svc/counted-tcp -n guarded --only connections --limit 6 --output json",
    );
    let mut tap = Listening::start("tap svc/counted-tcp -n guarded --only connections");
    let stdout = tap.stdout();
    for _ in 0..6 {
        traffic_ok("shop/client", &["echo", PLAIN, "--bytes=100"]);
    }
    assert_eq!(
        final_rows(top),
        json!([["guarded/tapped", "TCP", "", 6, 0]])
    );
    let lines = read_until(&stdout, "tcp closed proxy=out");
    assert!(lines.contains("tcp opened proxy=out"), "{lines}");
    assert!(
        lines.ends_with(" client-bytes=100B server-bytes=100B\n"),
        "{lines}"
    );
}

/// Starts a server that sends one response to each connection, and then stops.
fn serve(responses: &'static [&'static str]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = BufReader::new(&stream).lines();
            request.find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    address
}

#[test]
fn tap_names_foreign_proxies_reports_lost_events_and_reconnects() {
    let foreign = serve(&["HTTP/1.0 404 Not Found\r\n\r\nnot found\n"]);
    let output = ambient(&format!("tap --ztunnel {foreign}"))
        .output()
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains(&format!("ztunnel {foreign}: it is not Culvert's")),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(2));

    let restarted = serve(&[
        "HTTP/1.0 200 OK\r\n\r\n{\"established\":true}\n{\"missed\":3,\"skipped\":4}\n",
        "HTTP/1.0 200 OK\r\n\r\n{\"established\":true}\n{\"event\":\"opened\"}\n",
    ]);
    let mut command = ambient(&format!("tap --ztunnel {restarted} --limit 1"));
    let output = command.output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    for expected in ["3 events lost", "4 events skipped", "its stream ended"] {
        assert!(stderr.contains(expected), "{stderr}");
    }
    assert_eq!(output.stdout, b"tcp opened\n");
    assert_eq!(output.status.code(), Some(0));
}
