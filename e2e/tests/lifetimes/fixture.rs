// SPDX-License-Identifier: Apache-2.0
//! Fixture: the lab with adjustable clocks, its test lock, background traffic, and the state of the CA and the
//! ztunnels.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, StartOptions, eventually, proxy_of};
use e2e::harness::ca::Ca;
use e2e::harness::fault_run::{FaultReport, FaultRun, TrafficSpec};
use e2e::harness::load::{LoadProfile, LoadReport, TrafficKind};
use e2e::host::environment::Environment;
use e2e::topology::{Layout, Node};
use serde_json::Value;

use super::clock;

/// The mesh's manifests, to which a clock offset for each ztunnel is added.
const MESH: &str = include_str!("../../manifests/mesh.yaml");
/// Certificate lifetime in seconds. No certificate expires or needs renewal unless a test moves the clocks.
pub(crate) const CERT_LIFETIME_SECS: i64 = 600;
/// The daemons with an adjustable clock, by the name of their directory.
const CLOCKS: [&str; 3] = ["istiod", "node-a", "node-b"];

/// A run's traffic, and the time from which new connections should work again.
pub(crate) type Recovery = (LoadReport, u64);

static LAB: OnceLock<Result<(Lab, Mutex<Ca>), String>> = OnceLock::new();
static TEST_LOCK: Mutex<()> = Mutex::new(());
static LAB_TIME_OFFSET: AtomicI64 = AtomicI64::new(0);

/// Exclusive use of the lab. At the start all clocks agree, the CA signs, and every ztunnel is ready.
pub(crate) struct Fixture {
    pub(crate) lab: &'static Lab,
    /// The active CA. A test that replaces it must update this.
    pub(crate) ca: MutexGuard<'static, Ca>,
    _lock: MutexGuard<'static, ()>,
}

pub(crate) fn lock_lab() -> Fixture {
    let guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let (lab, ca) = match LAB.get_or_init(|| start().map_err(|error| format!("{error:#}"))) {
        Ok(lab) => lab,
        Err(reason) => panic!("the lab of these tests could not be started: {reason}"),
    };
    let fixture = Fixture {
        lab,
        ca: ca.lock().unwrap_or_else(PoisonError::into_inner),
        _lock: guard,
    };
    for daemon in CLOCKS {
        fixture.set_clock(daemon, 0);
    }
    let stay_down = fixture.lab.state().stay_down_file("istiod-lite");
    if stay_down.exists() {
        std::fs::remove_file(stay_down).unwrap();
    }
    // Restore a CA that an earlier test left expired.
    if fixture
        .ca_status()
        .is_ok_and(|report| report["signs"] != true)
    {
        fixture.install_ca(&fixture.ca, &[&fixture.ca.root]);
    }
    fixture.wait_for_ca("signs", |report| {
        ensure!(report["signs"] == true && report["waits"] == serde_json::json!([]));
        Ok(())
    });
    for node in Node::ALL {
        eventually(&format!("{node} is ready"), HANG_TIMEOUT, || {
            fixture.ready(node)
        })
        .unwrap();
    }
    // The lab starts with a different root than these tests use, and connections fail until every certificate is
    // replaced.
    fixture.wait_for_roots();
    fixture
}

/// The mesh's manifests with more entries in the proxies' `env`.
pub(crate) fn mesh_with(variables: &str) -> String {
    let anchor = "    - {name: LOG_FORMAT, value: json}";
    assert!(MESH.contains(anchor), "the proxies' manifests have changed");
    MESH.replace(anchor, &format!("{variables}{anchor}"))
}

/// The `env` entries that make a container use its node's clock offset.
pub(crate) fn clock_variables(library: &Path) -> String {
    format!(
        "    - {{name: LD_PRELOAD, value: {}}}\n    - {{name: CLOCK_OFFSET, value: $(LAB_NODE_DIR)/clock}}\n",
        library.display()
    )
}

fn start() -> Result<(Lab, Mutex<Ca>)> {
    let environment = Environment::from_process();
    let executable = PathBuf::from(env!("CARGO_BIN_EXE_e2e"));
    let library = clock::build()?;
    let manifests = tempfile::tempdir()?;
    let variables = format!(
        "    - {{name: SECRET_TTL, value: {CERT_LIFETIME_SECS}s}}\n{}",
        clock_variables(&library)
    );
    std::fs::write(manifests.path().join("mesh.yaml"), mesh_with(&variables))?;
    let options = StartOptions {
        name: format!("lifetimes-{}", std::process::id()),
        bin_dir: e2e::host::binaries::build(&environment, &executable)?,
        executable,
        manifests: Some(manifests.path().to_owned()),
        layout: Layout::OneCluster,
        keep: false,
        disks: Default::default(),
        api_server: false,
    };
    let lab = Lab::start(&environment, &options, |_progress| {})?;
    // The control plane gets an adjustable clock too, and a CA whose root key the tests know.
    let state = lab.state();
    let clock_file = state.istiod().join("clock");
    std::fs::write(
        state.control_plane_environment(),
        format!(
            "LD_PRELOAD={}\nCLOCK_OFFSET={}\nCA_ROOT_SETTLE_TIME=1s\n",
            library.display(),
            clock_file.display()
        ),
    )?;
    let ca = Ca::new("first root")?;
    lab.keep_down("istiod-lite")?;
    ca.write_to(&state.istiod().join("ca"), &[&ca.root])?;
    lab.allow_start("istiod-lite")?;
    Ok((lab, Mutex::new(ca)))
}

impl Fixture {
    /// Seconds by which lab time is ahead of real time. It only grows, so that no test sees certificates from the
    /// future.
    pub(crate) fn time_ahead(&self) -> i64 {
        LAB_TIME_OFFSET.load(Ordering::Relaxed)
    }

    /// Offsets one of [`CLOCKS`] from lab time.
    pub(crate) fn set_clock(&self, daemon: &str, seconds: i64) {
        let file = self.lab.state().root().join(daemon).join("clock");
        clock::set(&file, self.time_ahead() + seconds).unwrap();
    }

    /// Advances all clocks. A ztunnel detects a step of 1 s or more and requests new certificates.
    pub(crate) fn advance(&self, seconds: i64) {
        self.advance_only(&CLOCKS, seconds);
    }

    /// Advances lab time, but only on these clocks.
    pub(crate) fn advance_only(&self, clocks: &[&str], seconds: i64) {
        LAB_TIME_OFFSET.fetch_add(seconds, Ordering::Relaxed);
        for daemon in clocks {
            self.set_clock(daemon, 0);
        }
    }

    /// Fails unless the ztunnel's readiness probe succeeds.
    fn ready(&self, node: Node) -> Result<()> {
        let arguments = ["get", "127.0.0.1:15021", "/healthz/ready"];
        let body = self.lab.traffic(node.name(), &arguments)?.response;
        ensure!(body.as_deref() == Some("ready\n"), "{node}: {body:?}");
        Ok(())
    }

    pub(crate) fn install_ca(&self, ca: &Ca, roots: &[&str]) {
        ca.write_to(&self.lab.state().istiod().join("ca"), roots)
            .unwrap();
    }

    /// Starts traffic from node a to both nodes.
    pub(crate) fn start_run(&self) -> FaultRun<'static> {
        let echo = |pod| -> SocketAddr { self.lab.v4(pod, 9000).unwrap() };
        let spec = TrafficSpec {
            from: "shop/client",
            to: vec![echo("shop/web-b"), echo("shop/web-a")],
            profile: LoadProfile::default(),
        };
        // Traffic may still be recovering from an earlier test.
        eventually("traffic works", HANG_TIMEOUT, || {
            let to = spec.to[0].to_string();
            let report = self.lab.traffic(spec.from, &["echo", &to])?;
            ensure!(report.is_done(), "{}", report.outcome);
            Ok(())
        })
        .unwrap();
        FaultRun::start(self.lab, &spec).unwrap()
    }

    /// The CA's status from `/debug/ca`.
    pub(crate) fn ca_status(&self) -> Result<Value> {
        let arguments = ["get", "127.0.0.1:8080", "/debug/ca"];
        let report = self.lab.traffic("istiod-lite", &arguments)?;
        let body = report.response.unwrap_or_default();
        serde_json::from_str(&body).with_context(|| format!("/debug/ca: {body:?}"))
    }

    /// Waits until the CA's status passes `check`.
    pub(crate) fn wait_for_ca(&self, description: &str, check: impl Fn(&Value) -> Result<()>) {
        eventually(&format!("the CA {description}"), HANG_TIMEOUT, || {
            let report = self.ca_status()?;
            check(&report).with_context(|| format!("/debug/ca: {report:#}"))
        })
        .unwrap();
    }

    /// A ztunnel's certificates, one per identity.
    pub(crate) fn certificates(&self, node: Node) -> Result<Vec<WorkloadCertificate>> {
        let dump = self.lab.config_dump(node)?;
        let all = dump["certificates"].as_array().into_iter().flatten();
        let serials = |list: &Value| -> BTreeSet<String> {
            let all = list.as_array().into_iter().flatten();
            all.filter_map(|certificate| Some(certificate["serialNumber"].as_str()?.to_owned()))
                .collect()
        };
        Ok(all
            .map(|entry| WorkloadCertificate {
                identity: entry["identity"].as_str().unwrap_or_default().into(),
                leaf: entry["certChain"][0]["serialNumber"]
                    .as_str()
                    .unwrap_or_default()
                    .into(),
                roots: serials(&entry["rootCerts"]),
            })
            .collect())
    }

    /// The serial numbers of both ztunnels' leaf certificates.
    pub(crate) fn leaves(&self) -> BTreeSet<String> {
        let certificates = Node::ALL.map(|node| self.leaves_of(node));
        certificates.into_iter().flatten().collect()
    }

    pub(crate) fn leaves_of(&self, node: Node) -> BTreeSet<String> {
        let certificates = self.certificates(node).unwrap();
        certificates
            .into_iter()
            .map(|certificate| certificate.leaf)
            .collect()
    }

    /// Waits until none of the certificates in `before` is in use.
    pub(crate) fn wait_for_renewal(&self, before: &BTreeSet<String>) {
        eventually("every certificate was renewed", HANG_TIMEOUT, || {
            let kept: Vec<_> = self.leaves().intersection(before).cloned().collect();
            ensure!(kept.is_empty(), "still there: {kept:?}");
            Ok(())
        })
        .unwrap();
    }

    /// Makes the ztunnels renew all certificates, and waits until they have.
    pub(crate) fn renew_all(&self) {
        let before = self.leaves();
        self.advance(2);
        self.wait_for_renewal(&before);
    }

    /// Runs `cause`, then waits until both proxies have failed to renew each of their certificates, for this reason.
    pub(crate) fn wait_for_renewal_failures(&self, reason: &str, cause: impl FnOnce()) {
        let log = |node| self.lab.log(proxy_of(node)).unwrap();
        let log_offsets = Node::ALL.map(|node| log(node).len());
        cause();
        for (node, log_offset) in Node::ALL.into_iter().zip(log_offsets) {
            let certificates = self.certificates(node).unwrap();
            eventually(&format!("{node} fails to renew"), HANG_TIMEOUT, || {
                let log = log(node);
                for WorkloadCertificate { identity, .. } in &certificates {
                    let fragments = [
                        "failed to fetch certificate",
                        &format!("\"{identity}\""),
                        reason,
                    ];
                    let mut lines = log[log_offset..].lines();
                    ensure!(
                        lines.any(|line| fragments.iter().all(|fragment| line.contains(fragment))),
                        "{fragments:?}: {}",
                        &log[log_offset..]
                    );
                }
                Ok(())
            })
            .unwrap();
        }
    }

    /// Waits until every certificate of both ztunnels has exactly the roots that the CA now distributes.
    pub(crate) fn wait_for_roots(&self) {
        let report = self.ca_status().unwrap();
        let roots = report["roots"].as_array().unwrap().iter();
        let roots: BTreeSet<String> = roots
            .map(|root| root["serial"].as_str().unwrap().to_owned())
            .collect();
        for node in Node::ALL {
            eventually(&format!("{node} has the roots"), HANG_TIMEOUT, || {
                for certificate in self.certificates(node)? {
                    ensure!(
                        certificate.roots == roots,
                        "{}: {:?}, not {roots:?}",
                        certificate.identity,
                        certificate.roots
                    );
                }
                Ok(())
            })
            .unwrap();
        }
    }

    /// Waits until new connections fail and node a's ztunnel logs `reason` as the error.
    pub(crate) fn wait_for_failures(&self, run: &FaultRun<'_>, since: u64, reason: &str) -> Entry {
        run.load()
            .wait(HANG_TIMEOUT, "new connections are refused", |events| {
                let refused = events.iter().filter(|event| {
                    event.at > since
                        && event.traffic == TrafficKind::NewConnection
                        && matches!(event.kind, e2e::harness::load::LoadEventKind::Failed { .. })
                });
                (refused.count() >= 10).then_some(())
            })
            .unwrap();
        self.lab
            .wait_for_access_log(Node::A, "why a connection failed", |entry| {
                entry.is_final()
                    && !entry.is_inbound()
                    && entry.error().is_some_and(|error| error.contains(reason))
            })
            .unwrap()
    }
}

/// One certificate of a ztunnel, with the serial numbers of its leaf and roots.
pub(crate) struct WorkloadCertificate {
    pub(crate) identity: String,
    pub(crate) leaf: String,
    pub(crate) roots: BTreeSet<String>,
}

/// Ends a run, prints its totals and checks the invariants that hold under any fault.
pub(crate) fn finish_run(name: &str, run: FaultRun<'_>) -> FaultReport {
    let result = run.finish().unwrap();
    let traffic = &result.traffic;
    println!(
        "{name}: {} bytes echoed, {} short connections, {} responses, {} failures",
        traffic.bytes(),
        traffic.successes(TrafficKind::NewConnection),
        traffic.successes(TrafficKind::KeepAlive),
        traffic.failures().len(),
    );
    if let Err(error) = result.check() {
        panic!("{name}: {error:#}");
    }
    result
}

/// Waits until 20 connections started after `since` have succeeded.
pub(crate) fn wait_for_recovery(run: &FaultRun<'_>, since: u64) {
    run.load()
        .wait_for_new_connections(since, 20, HANG_TIMEOUT)
        .unwrap();
}

/// Asserts that the long-lived connections survived: certificate expiry must not close them.
pub(crate) fn assert_long_lived_survived(result: &FaultReport) {
    for kind in [TrafficKind::Transfer, TrafficKind::KeepAlive] {
        let failed = result.traffic.failed(kind);
        assert!(failed.is_empty(), "{failed:?}");
    }
}
