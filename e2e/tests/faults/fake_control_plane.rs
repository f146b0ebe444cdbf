// SPDX-License-Identifier: Apache-2.0
//! A misbehaving control plane. ztunnel NACKs invalid resources by name, counts them, and keeps its last good
//! configuration. If all resources are removed, no traffic falls back to plaintext.

use std::io::{BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::fault_run::{FaultRun, Timings};
use e2e::harness::load::now;
use e2e::topology::{CONTROL_PLANE_NAME, CONTROL_PLANE_PORT, Node};
use e2e::workloads::hostile::fake_xds::{ScenarioReport, SnapshotSize, XdsScenario};
use e2e::workloads::hostile::forge::{Forger, Validity};
use proto::ADDRESS_TYPE_URL;
use serde::de::DeserializeOwned;

use super::fixture::{Fixture, finish_run, fixture, wait_for_count};

/// A fake xDS server that replaces the control plane. Its clients are the two ztunnels.
struct FakeControlPlane {
    process: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    copied: SnapshotSize,
}

impl FakeControlPlane {
    fn replace_real(fixture: &Fixture, timings: &mut Timings) -> Self {
        let forger = Forger::with_mesh_ca_key(fixture.lab.state()).unwrap();
        let certificate = forger.certificate(&[CONTROL_PLANE_NAME], Validity::Now);
        let certificate = fixture.write_credentials(&certificate.unwrap());
        let listen = format!("0.0.0.0:{CONTROL_PLANE_PORT}");
        let member_args = fixture.member_args(Node::A);
        let mut arguments = vec!["hostile", "mimic", "--listen", &listen, "--credentials"];
        arguments.push(certificate.to_str().unwrap());
        arguments.extend(member_args.iter().map(String::as_str));
        let mut command = fixture.lab.exec_command("istiod-lite", &arguments);
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = spawned.unwrap();
        let stdin = process.stdin.take().unwrap();
        let mut stdout = BufReader::new(process.stdout.take().unwrap());
        let copied = read_json_line(&mut stdout);
        println!("copied: {copied:?}");
        fixture.lab.keep_down("istiod-lite").unwrap();
        let mut fake = Self {
            process,
            stdin,
            stdout,
            copied,
        };
        let report = fake.play(XdsScenario::Wait);
        timings.record("connect", report.took);
        assert_eq!(report.clients_after, 2, "{report:?}");
        fake
    }

    fn play(&mut self, scenario: XdsScenario) -> ScenarioReport {
        writeln!(self.stdin, "{scenario}").unwrap();
        let report: ScenarioReport = read_json_line(&mut self.stdout);
        println!(
            "{scenario}: {} clients, {} messages, {} accepted, {} rejected in {:?}: {:.200}",
            report.clients,
            report.messages,
            report.acks,
            report.nacks.len(),
            report.took,
            report.nacks.first().map_or("", String::as_str)
        );
        report
    }
}

impl Drop for FakeControlPlane {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

fn read_json_line<T: DeserializeOwned>(reader: &mut impl std::io::BufRead) -> T {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
}

/// Waits for a matching line in ztunnel's log, which is written asynchronously.
fn wait_for_log(run: &FaultRun<'_>, predicate: &dyn Fn(&str) -> bool) {
    eventually("the line is logged", HANG_TIMEOUT, || {
        let log = run.log("ztunnel-b")?;
        ensure!(log.lines().any(predicate), "no such line");
        Ok(())
    })
    .unwrap();
}

/// Scenarios that end the xDS stream so that clients reconnect, each with a part of the logged reason.
const STREAM_ENDING: [(XdsScenario, &str); 3] = [
    (XdsScenario::NoMessage, "cannot decode a response"),
    (XdsScenario::CutMessage, "cannot decode a response"),
    (XdsScenario::Refusal, "go away"),
];

/// Scenarios that are rejected in whole or in part, each with parts of the NACK message.
const REJECTED: [(XdsScenario, &[&str]); 7] = [
    (XdsScenario::CutBodies, &["Kubernetes//Pod/shop/web-a: "]),
    (XdsScenario::Hollow, &["hollow: resource has no body"]),
    (
        XdsScenario::UnknownType,
        &["type.example/Nonsense: type was not subscribed to"],
    ),
    (
        XdsScenario::WrongType,
        &["disguised: its body is a \"type.googleapis.com/istio.security"],
    ),
    (
        XdsScenario::BadFields,
        &[
            "three-bytes",
            "no-protocol",
            "no-account",
            "no-domain",
            "no-status",
        ],
    ),
    (XdsScenario::ManyBad, &["bad-0: ", "and 980 more"]),
    (XdsScenario::Duplicates, &["Kubernetes//Pod/shop/web-a: "]),
];

/// Useless but harmless scenarios, which are ACKed.
const TOLERATED: [XdsScenario; 4] = [
    XdsScenario::Huge,
    XdsScenario::Versions,
    XdsScenario::Endless,
    XdsScenario::RemoveUnknown,
];

pub(crate) fn bad_control_plane() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let process = fixture.lab.process("ztunnel-b").unwrap();
    let memory = process.memory().unwrap();
    let metric = |name: &str, labels: &[(&str, &str)]| {
        fixture.lab.metrics(Node::B).unwrap().sum(name, labels)
    };
    let rejections = || metric("culvert_xds_resources_refused_total", &[]);
    let mut fake = FakeControlPlane::replace_real(&fixture, &mut timings);

    for (scenario, part) in STREAM_ENDING {
        let ended = metric("istio_xds_connection_terminations_total", &[]);
        let report = fake.play(scenario);
        assert_eq!(
            (report.clients, report.clients_after),
            (2, 2),
            "{scenario}: {report:?}"
        );
        timings.record("reconnect", report.took);
        wait_for_count("the end of the stream", ended + 1.0, || {
            metric("istio_xds_connection_terminations_total", &[])
        });
        wait_for_log(&run, &|line| {
            line.contains("xDS stream ended") && line.contains(part)
        });
    }
    for (scenario, parts) in REJECTED {
        let before = rejections();
        let report = fake.play(scenario);
        assert_eq!(
            (report.nacks.len(), report.acks),
            (2, 0),
            "{scenario}: {report:?}"
        );
        for (part, reason) in parts
            .iter()
            .flat_map(|part| report.nacks.iter().map(move |reason| (part, reason)))
        {
            assert!(reason.contains(part), "{scenario}: no {part} in {reason}");
        }
        wait_for_count(&scenario.to_string(), before + 1.0, rejections);
        let part = parts[0].split(": ").next().unwrap();
        wait_for_log(&run, &|line| {
            line.contains(part) && (line.contains("rejected") || line.contains("not subscribed"))
        });
    }
    let rejected = metric(
        "culvert_xds_resources_refused_total",
        &[("url", ADDRESS_TYPE_URL)],
    );
    assert!(
        rejected >= 1000.0 + fake.copied.addresses as f64,
        "{rejected} are counted"
    );
    let log = run.log("ztunnel-b").unwrap();
    let individual = log
        .lines()
        .filter(|line| line.contains("\"bad-") || line.contains("resource=bad-"));
    assert!(
        individual.count() <= 21,
        "rejections are logged without a limit"
    );
    for scenario in TOLERATED {
        let report = fake.play(scenario);
        assert_eq!(report.acks, 2 * report.messages, "{scenario}: {report:?}");
        timings.record("push accepted", report.took);
    }
    let before = run.log("ztunnel-b").unwrap().len();
    let report = fake.play(XdsScenario::Obstinacy);
    assert!(
        report.nacks.len() > 10 && report.acks == 0,
        "{} of {}",
        report.nacks.len(),
        report.acks
    );
    let written = run.log("ztunnel-b").unwrap().len() - before;
    println!("  {written} bytes of log");
    assert!(written < 100 << 10, "{written} bytes of log");
    let grown = process.memory().unwrap().saturating_sub(memory);
    println!("memory grown by {} KiB", grown >> 10);
    assert!(grown < 64 << 20, "{grown} bytes more than before");
    // Traffic has been unaffected so far.
    let traffic = run.load().snapshot();
    assert!(traffic.failures().is_empty(), "{:?}", traffic.failures());

    // A removal may be intended, so it is applied. Connections of workloads that are now unknown are denied.

    let report = fake.play(XdsScenario::RemoveAll);
    assert_eq!(report.acks, 4, "{report:?}");
    // Both proxies have acknowledged the removal.
    let succeeded = run.load().next_new_connections(10).unwrap();
    assert_eq!(succeeded, 0, "every new connection is denied");
    let entry = fixture
        .lab
        .wait_for_access_log(Node::A, "the denied connection", |entry| {
            entry
                .error()
                .is_some_and(|error| error.contains("not known to the mesh"))
        })
        .unwrap();
    println!("  {entry}");
    let report = fake.play(XdsScenario::SendAll);
    assert_eq!((report.acks, report.nacks.len()), (6, 0), "{report:?}");
    drop(fake);
    let restored_at = now();
    fixture.lab.allow_start("istiod-lite").unwrap();
    run.load()
        .wait_for_new_connections(restored_at, 20, HANG_TIMEOUT)
        .unwrap();
    fixture.wait_all_ready();
    let result = finish_run("misbehaving control plane", run);
    timings.record_recovery(&result.traffic, restored_at);
    timings
}
