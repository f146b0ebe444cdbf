// SPDX-License-Identifier: Apache-2.0
//! What the tests stand on: the lab, whose turn it is, the traffic, and what the authority and the proxies say.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context as _, Result, ensure};
use e2e::access_log::Entry;
use e2e::authority::Ca;
use e2e::environment::Environment;
use e2e::handle::{HANG_TIMEOUT, Lab, Start, eventually, proxy_of};
use e2e::load::{Line, Tally, Volume};
use e2e::topology::{Layout, Node};
use e2e::trial::{Course, Trial, Verdict};
use serde_json::Value;

use super::clock;

/// The mesh's own manifests, in which every proxy has a clock of its own.
const MESH: &str = include_str!("../../manifests/mesh.yaml");
/// Of certificates, in seconds. None runs out, or is due for renewal, unless a test moves the clocks.
pub(crate) const LIFETIME: i64 = 600;
/// The programs that have a clock of their own, by the name of their folder.
const CLOCKS: [&str; 3] = ["istiod", "node-a", "node-b"];

/// All traffic of a trial, and the moment from which new connections should work again.
pub(crate) type Recovery = (Tally, u64);

static LAB: OnceLock<Result<(Lab, Mutex<Ca>), String>> = OnceLock::new();
static TURN: Mutex<()> = Mutex::new(());
static AHEAD: AtomicI64 = AtomicI64::new(0);

/// The lab, for one test at a time: all clocks equal, the authority at work, every proxy ready.
pub(crate) struct Turn {
    pub(crate) lab: &'static Lab,
    /// What signs when the test begins, and has to be kept up to date.
    pub(crate) ca: MutexGuard<'static, Ca>,
    _turn: MutexGuard<'static, ()>,
}

pub(crate) fn turn() -> Turn {
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let (lab, ca) = match LAB.get_or_init(|| start().map_err(|error| format!("{error:#}"))) {
        Ok(lab) => lab,
        Err(reason) => panic!("the lab of these tests could not be started: {reason}"),
    };
    let turn = Turn {
        lab,
        ca: ca.lock().unwrap_or_else(PoisonError::into_inner),
        _turn: turn,
    };
    for whose in CLOCKS {
        turn.set_clock(whose, 0);
    }
    let held = turn.lab.state().held_down("istiod-lite");
    if held.exists() {
        std::fs::remove_file(held).unwrap();
    }
    // What an earlier test left expired is made good.
    if turn.ca_report().is_ok_and(|report| report["signs"] != true) {
        turn.put_ca(&turn.ca, &[&turn.ca.root]);
    }
    turn.until_ca("signs", |report| {
        ensure!(report["signs"] == true && report["waits"] == serde_json::json!([]));
        Ok(())
    });
    for node in Node::ALL {
        eventually(&format!("{node} is ready"), HANG_TIMEOUT, || {
            turn.ready(node)
        })
        .unwrap();
    }
    // The lab starts with another root than these tests use, and connections fail until every certificate is replaced.
    turn.until_roots_arrived();
    turn
}

/// The mesh's manifests with more entries in the proxies' `env`.
pub(crate) fn mesh_with(variables: &str) -> String {
    let usual = "    - {name: LOG_FORMAT, value: json}";
    assert!(MESH.contains(usual), "the proxies' manifests have changed");
    MESH.replace(usual, &format!("{variables}{usual}"))
}

/// The entries of a container's `env` that make it follow its node's clock.
pub(crate) fn clock_variables(library: &Path) -> String {
    format!(
        "    - {{name: LD_PRELOAD, value: {}}}\n    - {{name: CLOCK_OFFSET, value: $(LAB_NODE_DIR)/clock}}\n",
        library.display()
    )
}

fn start() -> Result<(Lab, Mutex<Ca>)> {
    let environment = Environment::of_process();
    let executable = PathBuf::from(env!("CARGO_BIN_EXE_e2e"));
    let library = clock::build()?;
    let manifests = tempfile::tempdir()?;
    let more = format!(
        "    - {{name: SECRET_TTL, value: {LIFETIME}s}}\n{}",
        clock_variables(&library)
    );
    std::fs::write(manifests.path().join("mesh.yaml"), mesh_with(&more))?;
    let start = Start {
        name: format!("lifetimes-{}", std::process::id()),
        bin_dir: e2e::binaries::build(&environment, &executable)?,
        executable,
        manifests: Some(manifests.path().to_owned()),
        layout: Layout::OneCluster,
        keep: false,
        disks: Default::default(),
        api_server: false,
    };
    let lab = Lab::start(&environment, &start, |_progress| {})?;
    // The control plane of these tests has a clock of its own, too, and an authority whose root's key we know.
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
    lab.hold_down("istiod-lite")?;
    ca.put(&state.istiod().join("ca"), &[&ca.root])?;
    lab.let_start("istiod-lite")?;
    Ok((lab, Mutex::new(ca)))
}

impl Turn {
    /// By how many seconds the lab's time is ahead of the real one. It only grows, so that no test meets certificates
    /// from the future.
    pub(crate) fn time_ahead(&self) -> i64 {
        AHEAD.load(Ordering::Relaxed)
    }

    /// Sets one of [`CLOCKS`] against the lab's time.
    pub(crate) fn set_clock(&self, whose: &str, seconds: i64) {
        let file = self.lab.state().root().join(whose).join("clock");
        clock::set(&file, self.time_ahead() + seconds).unwrap();
    }

    /// Lets time pass for all programs. A proxy notices a step of a second or more, and asks for new certificates.
    pub(crate) fn advance(&self, seconds: i64) {
        self.advance_only(&CLOCKS, seconds);
    }

    /// The same for some of them; the others keep their clocks.
    pub(crate) fn advance_only(&self, clocks: &[&str], seconds: i64) {
        AHEAD.fetch_add(seconds, Ordering::Relaxed);
        for whose in clocks {
            self.set_clock(whose, 0);
        }
    }

    /// What a proxy says to its readiness probe, as an error unless it is ready.
    fn ready(&self, node: Node) -> Result<()> {
        let arguments = ["get", "127.0.0.1:15021", "/healthz/ready"];
        let answer = self.lab.traffic(node.name(), &arguments)?.answer;
        ensure!(answer.as_deref() == Some("ready\n"), "{node}: {answer:?}");
        Ok(())
    }

    pub(crate) fn put_ca(&self, ca: &Ca, roots: &[&str]) {
        ca.put(&self.lab.state().istiod().join("ca"), roots)
            .unwrap();
    }

    /// Traffic from node a to both nodes.
    pub(crate) fn begin(&self) -> Trial<'static> {
        let echo = |pod| -> SocketAddr { self.lab.v4(pod, 9000).unwrap() };
        let course = Course {
            from: "shop/client",
            to: vec![echo("shop/web-b"), echo("shop/web-a")],
            volume: Volume::default(),
        };
        // What an earlier test did to certificates may take a moment to be over.
        eventually("traffic works", HANG_TIMEOUT, || {
            let to = course.to[0].to_string();
            let report = self.lab.traffic(course.from, &["echo", &to])?;
            ensure!(report.is_done(), "{}", report.outcome);
            Ok(())
        })
        .unwrap();
        Trial::begin(self.lab, &course).unwrap()
    }

    /// What the authority says of itself.
    pub(crate) fn ca_report(&self) -> Result<Value> {
        let arguments = ["get", "127.0.0.1:8080", "/debug/ca"];
        let report = self.lab.traffic("istiod-lite", &arguments)?;
        let answer = report.answer.unwrap_or_default();
        serde_json::from_str(&answer).with_context(|| format!("/debug/ca: {answer:?}"))
    }

    /// Waits until the authority's view of itself is as wanted.
    pub(crate) fn until_ca(&self, what: &str, wanted: impl Fn(&Value) -> Result<()>) {
        eventually(&format!("the authority {what}"), HANG_TIMEOUT, || {
            let report = self.ca_report()?;
            wanted(&report).with_context(|| format!("/debug/ca: {report:#}"))
        })
        .unwrap();
    }

    /// The certificates that a proxy holds, by identity: the serial number of each leaf, and those of its roots.
    pub(crate) fn certificates(&self, node: Node) -> Result<Vec<Held>> {
        let dump = self.lab.config_dump(node)?;
        let all = dump["certificates"].as_array().into_iter().flatten();
        let serials = |of: &Value| -> BTreeSet<String> {
            let all = of.as_array().into_iter().flatten();
            all.filter_map(|one| Some(one["serialNumber"].as_str()?.to_owned()))
                .collect()
        };
        Ok(all
            .map(|held| Held {
                identity: held["identity"].as_str().unwrap_or_default().into(),
                leaf: held["certChain"][0]["serialNumber"]
                    .as_str()
                    .unwrap_or_default()
                    .into(),
                roots: serials(&held["rootCerts"]),
            })
            .collect())
    }

    /// The serial numbers of all leaves that the two proxies hold.
    pub(crate) fn leaves(&self) -> BTreeSet<String> {
        let held = Node::ALL.map(|node| self.leaves_of(node));
        held.into_iter().flatten().collect()
    }

    pub(crate) fn leaves_of(&self, node: Node) -> BTreeSet<String> {
        let held = self.certificates(node).unwrap();
        held.into_iter().map(|held| held.leaf).collect()
    }

    /// Waits until every certificate is another one than those.
    pub(crate) fn until_renewed(&self, before: &BTreeSet<String>) {
        eventually("every certificate was renewed", HANG_TIMEOUT, || {
            let kept: Vec<_> = self.leaves().intersection(before).cloned().collect();
            ensure!(kept.is_empty(), "still there: {kept:?}");
            Ok(())
        })
        .unwrap();
    }

    /// Has the proxies fetch everything again, and waits until they have.
    pub(crate) fn renew_all(&self) {
        let before = self.leaves();
        self.advance(2);
        self.until_renewed(&before);
    }

    /// Runs `cause`, then waits until both proxies have failed to renew each of their certificates, for this reason.
    pub(crate) fn until_renewals_fail(&self, reason: &str, cause: impl FnOnce()) {
        let log = |node| self.lab.log(proxy_of(node)).unwrap();
        let earlier = Node::ALL.map(|node| log(node).len());
        cause();
        for (node, earlier) in Node::ALL.into_iter().zip(earlier) {
            let held = self.certificates(node).unwrap();
            eventually(&format!("{node} fails to renew"), HANG_TIMEOUT, || {
                let log = log(node);
                for Held { identity, .. } in &held {
                    let words = ["no new certificate", &format!("\"{identity}\""), reason];
                    let mut lines = log[earlier..].lines();
                    ensure!(
                        lines.any(|line| words.iter().all(|word| line.contains(word))),
                        "{words:?}: {}",
                        &log[earlier..]
                    );
                }
                Ok(())
            })
            .unwrap();
        }
    }

    /// Waits until every certificate of both proxies came with exactly the roots that the authority hands out now.
    pub(crate) fn until_roots_arrived(&self) {
        let report = self.ca_report().unwrap();
        let roots = report["roots"].as_array().unwrap().iter();
        let roots: BTreeSet<String> = roots
            .map(|root| root["serial"].as_str().unwrap().to_owned())
            .collect();
        for node in Node::ALL {
            eventually(&format!("{node} has the roots"), HANG_TIMEOUT, || {
                for held in self.certificates(node)? {
                    ensure!(
                        held.roots == roots,
                        "{}: {:?}, not {roots:?}",
                        held.identity,
                        held.roots
                    );
                }
                Ok(())
            })
            .unwrap();
        }
    }

    /// Waits until new connections fail, and until the proxy of node a gives this for the reason.
    pub(crate) fn until_refused(&self, trial: &Trial<'_>, since: u64, reason: &str) -> Entry {
        trial
            .load()
            .wait(HANG_TIMEOUT, "new connections are refused", |events| {
                let refused = events.iter().filter(|event| {
                    event.at > since
                        && event.line == Line::Visit
                        && matches!(event.what, e2e::load::What::Refused { .. })
                });
                (refused.count() >= 10).then_some(())
            })
            .unwrap();
        self.lab
            .access_entry(Node::A, "why a connection failed", |entry| {
                entry.is_final()
                    && !entry.is_inbound()
                    && entry.error().is_some_and(|error| error.contains(reason))
            })
            .unwrap()
    }
}

/// One certificate of a proxy.
pub(crate) struct Held {
    pub(crate) identity: String,
    pub(crate) leaf: String,
    pub(crate) roots: BTreeSet<String>,
}

/// Ends a trial, wants what no fault may cost, and prints what it was.
pub(crate) fn judge(name: &str, trial: Trial<'_>) -> Verdict {
    let verdict = trial.end().unwrap();
    let traffic = &verdict.traffic;
    println!(
        "{name}: {} bytes echoed, {} visits, {} answers, {} failures",
        traffic.bytes(),
        traffic.answered(Line::Visit),
        traffic.answered(Line::Talk),
        traffic.failures().len(),
    );
    if let Err(error) = verdict.check() {
        panic!("{name}: {error:#}");
    }
    verdict
}

/// Waits until new connections work, counting those begun from `since` on.
pub(crate) fn until_connections_work(trial: &Trial<'_>, since: u64) {
    trial
        .load()
        .wait_for_visits(since, 20, HANG_TIMEOUT)
        .unwrap();
}

/// Connections that were there before are ended by no certificate that runs out.
pub(crate) fn undisturbed(verdict: &Verdict) {
    for line in [Line::Transfer, Line::Talk] {
        let failed = verdict.traffic.failed(line);
        assert!(failed.is_empty(), "{failed:?}");
    }
}
