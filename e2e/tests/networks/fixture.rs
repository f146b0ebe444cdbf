// SPDX-License-Identifier: Apache-2.0
//! The labs with two clusters, their clients, and the scenarios that benchmarks share. The parent module's
//! `API_SERVERS` selects real API servers instead of manifest directories.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Output};
use std::sync::{OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::harness::fault_run::Timings;
use e2e::lab::links;
use e2e::topology::{Cluster, Layout, Node};
use e2e::workloads::traffic::{Outcome, Report};
use serde_json::Value;

use super::API_SERVERS;

static TWO_NETWORKS: SharedLab = shared(Layout::TwoNetworks, "networks");
static FLAT_NETWORK: SharedLab = shared(Layout::FlatNetwork, "flat");
/// Write-locked by tests that disrupt the others.
static TEST_LOCK: RwLock<()> = RwLock::new(());

/// Runs in the second cluster only; allows only shop/client.
pub(crate) const VAULT: &str = "10.96.0.20";
/// Runs in both clusters; local endpoints are preferred.
pub(crate) const WEB: &str = "10.96.0.10";
/// Runs in both clusters, without a preference.
pub(crate) const ANY: &str = "10.96.0.40";
pub(crate) const CLIENT_ID: &str = "spiffe://cluster.local/ns/shop/sa/client";
pub(crate) const VAULT_ID: &str = "spiffe://cluster.local/ns/shop/sa/vault";

pub(crate) fn lock_shared() -> RwLockReadGuard<'static, ()> {
    TEST_LOCK
        .read()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

pub(crate) fn lock_exclusive() -> RwLockWriteGuard<'static, ()> {
    TEST_LOCK
        .write()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

const fn shared(layout: Layout, name: &'static str) -> SharedLab {
    let executable = env!("CARGO_BIN_EXE_e2e");
    match API_SERVERS {
        true => SharedLab::with_layout(layout, name, executable).on_api_servers(),
        false => SharedLab::with_layout(layout, name, executable),
    }
}

/// The lab with two networks.
pub(crate) fn lab() -> &'static Lab {
    static READY: OnceLock<anyhow::Result<()>> = OnceLock::new();
    prepared(&TWO_NETWORKS, &READY)
}

/// The lab with one network.
pub(crate) fn flat_lab() -> &'static Lab {
    static READY: OnceLock<anyhow::Result<()>> = OnceLock::new();
    prepared(&FLAT_NETWORK, &READY)
}

fn prepared(shared: &'static SharedLab, ready: &OnceLock<anyhow::Result<()>>) -> &'static Lab {
    let lab = shared.lab();
    let prepare = || {
        for cluster in Cluster::ALL {
            lab.in_cluster(cluster)
                .apply(include_str!("services.yaml"))?;
        }
        wait_for_pod(lab, "shop/client", &format!("{VAULT}:80"), "vault")?;
        wait_for_pod(lab, "shop/client", &format!("{ANY}:80"), "web-b")?;
        wait_for_pod(lab, "shop/vault", &format!("{ANY}:80"), "web-a")
    };
    ready.get_or_init(prepare).as_ref().unwrap();
    lab
}

/// The address of the second cluster's east-west gateway.
pub(crate) fn gateway() -> IpAddr {
    Cluster::Second.load_balancer(128).v4.into()
}

/// Waits for the ready pod of a Gateway, and returns its name.
pub(crate) fn gateway_pod(cluster: Cluster, gateway: &str) -> String {
    let pod = eventually(&format!("{gateway} has a pod"), HANG_TIMEOUT, || {
        let pods = lab().state().pods()?.into_iter();
        let mut names = pods
            .filter(|pod| pod.node == cluster.node())
            .map(|pod| pod.pod.to_string());
        names
            .find(|name| name.starts_with(gateway))
            .context("it has none")
    });
    lab().wait_ready(&pod.unwrap()).unwrap().pod.to_string()
}

pub(crate) fn east_west_pod(cluster: Cluster) -> String {
    gateway_pod(cluster, "istio-system/istio-eastwestgateway-")
}

/// Runs `ambient` against the lab with two networks.
pub(crate) fn ambient(arguments: &[&str]) -> Output {
    let record: Value = e2e::state::read_json(&lab().state().record()).unwrap();
    let program = format!("{}/ambient", record["bin_dir"].as_str().unwrap());
    Command::new(program)
        .args(arguments)
        .arg(format!("--lab={}", lab().name()))
        .output()
        .unwrap()
}

pub(crate) fn ambient_ok(arguments: &[&str]) {
    let output = ambient(arguments);
    assert!(output.status.success(), "ambient {arguments:?}: {output:?}");
}

/// Links the first cluster to the second, and waits until the vault responds.
pub(crate) fn link() {
    if API_SERVERS {
        ambient_ok(&["cluster", "link", "--remote-context", "cluster-2"]);
    } else {
        let directory = lab().in_cluster(Cluster::Second).state().manifests();
        lab()
            .apply(&links::directory_secret(Cluster::Second, &directory))
            .unwrap();
    }
    wait_for_vault();
}

/// Removes that link, and waits until the client's ztunnel has no remote endpoint.
pub(crate) fn unlink() {
    if API_SERVERS {
        ambient_ok(&["cluster", "unlink", Cluster::Second.id()]);
    } else {
        let secret = format!("istio-system/{}", links::secret_name(Cluster::Second));
        lab().delete("secret", &secret).unwrap();
    }
    wait_for_mesh("no remote endpoint", |mesh| {
        !mesh.contains("SplitHorizonWorkload")
    });
}

pub(crate) fn socket_addr(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

pub(crate) fn try_traffic(from: &str, arguments: &[&str]) -> Report {
    lab().traffic(from, arguments).unwrap()
}

pub(crate) fn traffic_ok(from: &str, arguments: &[&str]) -> Report {
    let report = try_traffic(from, arguments);
    assert_eq!(
        report.outcome,
        Outcome::Done,
        "{from}: {arguments:?}: {report:?}"
    );
    report
}

pub(crate) fn echo(target: SocketAddr, bytes: u64) -> Report {
    let arguments = ["echo", &target.to_string(), "--bytes", &bytes.to_string()];
    let report = traffic_ok("shop/client", &arguments);
    assert_eq!((report.sent, report.received), (bytes, bytes));
    report
}

/// Sends GET requests, each on a new connection. All must succeed. Returns the pods that responded.
pub(crate) fn responders(
    lab: &Lab,
    from: &str,
    target: &str,
    times: usize,
) -> anyhow::Result<BTreeSet<String>> {
    let report = lab.traffic(from, &["get", target, "--times", &times.to_string()])?;
    ensure!(report.is_done(), "{report:?}");
    let bodies = report.response.unwrap_or_default();
    let bodies = serde_json::Deserializer::from_str(&bodies).into_iter::<Value>();
    bodies
        .map(|body| {
            Ok(body?["pod"]
                .as_str()
                .context("not a pod's response")?
                .to_owned())
        })
        .collect()
}

/// Asserts that one pod responds to all of 20 requests of the client.
#[track_caller]
pub(crate) fn assert_only(lab: &Lab, host: &str, expected: &str) {
    let pods = responders(lab, "shop/client", &format!("{host}:80"), 20).unwrap();
    assert_eq!(Vec::from_iter(pods), [expected], "{host}");
}

pub(crate) fn wait_for_pod(
    lab: &Lab,
    from: &str,
    target: &str,
    expected: &str,
) -> anyhow::Result<()> {
    eventually(
        &format!("{expected} responds to {from} at {target}"),
        HANG_TIMEOUT,
        || {
            let pods = responders(lab, from, target, 2)?;
            ensure!(pods.contains(expected), "{pods:?} responded");
            Ok(())
        },
    )
}

#[track_caller]
pub(crate) fn wait_for_backend(lab: &Lab, host: &str, expected: &str) {
    wait_for_pod(lab, "shop/client", &format!("{host}:80"), expected).unwrap();
}

/// Stops the local endpoint of `web` until the returned guard is dropped.
pub(crate) fn without_web_a(lab: &'static Lab) -> OnDrop<impl FnMut()> {
    lab.keep_down("shop/web-a").unwrap();
    let wait_for_status = |status: &str| {
        let has_status = |workload: &Value| workload["status"] == status;
        lab.wait_for_workload(Node::A, "shop/web-a", has_status)
    };
    let restored = OnDrop(move || {
        lab.allow_start("shop/web-a").unwrap();
        wait_for_status("Healthy").unwrap();
    });
    wait_for_status("Unhealthy").unwrap();
    wait_for_backend(lab, WEB, "web-b");
    restored
}

/// The access log entry of the client's ztunnel for a closed connection.
pub(crate) fn outbound_entry(report: &Report) -> Entry {
    let source = report.local.unwrap();
    lab()
        .wait_for_access_log(Node::A, "the outbound connection", |entry| {
            entry.is_final() && entry.source() == Some(source)
        })
        .unwrap()
}

/// Runs a cleanup on drop, so that the lab is restored for the other tests even after a panic.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Waits until the workloads and services in the config dump of the client's ztunnel, as text, satisfy `predicate`.
pub(crate) fn wait_for_mesh(description: &str, predicate: impl Fn(&str) -> bool) {
    lab()
        .wait_for_config(Node::A, description, |dump| {
            let mesh = format!("{}{}", dump["workloads"], dump["services"]);
            ensure!(predicate(&mesh), "{mesh}");
            Ok(())
        })
        .unwrap();
}

/// Asserts that every connection to the vault ends in `outcome`, and that the client's ztunnel logs an error with all `reasons`.
pub(crate) fn assert_vault_fails(outcome: &Outcome, reasons: &[&str]) {
    let before = lab().access_log(Node::A).unwrap().len();
    let target = socket_addr(VAULT, 9000).to_string();
    for report in lab()
        .require_denied("shop/client", &["echo", &target])
        .unwrap()
    {
        assert_eq!(&report.outcome, outcome, "{report:?}");
    }
    eventually(
        &format!("the log contains {reasons:?}"),
        HANG_TIMEOUT,
        || {
            let entries = lab().access_log(Node::A)?;
            let errors: Vec<_> = entries
                .iter()
                .skip(before)
                .filter_map(Entry::error)
                .collect();
            let has_reasons = |error: &String| reasons.iter().all(|reason| error.contains(reason));
            ensure!(
                errors.iter().any(has_reasons),
                "the reasons are {errors:#?}"
            );
            Ok(())
        },
    )
    .unwrap();
}

pub(crate) fn wait_for_vault() {
    wait_for_backend(lab(), VAULT, "vault");
}

pub(crate) fn gateway_restart() -> Timings {
    let mut timings = Timings::default();
    let _lock = lock_exclusive();
    let connection = lab().hold("shop/client", socket_addr(VAULT, 9000)).unwrap();
    let pod = east_west_pod(Cluster::Second);
    lab().keep_down(&pod).unwrap();
    let restored = OnDrop(|| lab().allow_start(&pod).unwrap());
    let report = timings.time("reset", || connection.wait_closed(HANG_TIMEOUT).unwrap());
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    let entry = outbound_entry(&report);
    assert!(
        entry
            .error()
            .is_some_and(|error| error.contains("connection broke")),
        "{entry}"
    );
    assert!(entry.is("dst.identity", VAULT_ID), "{entry}");

    assert_vault_fails(
        &Outcome::Refused,
        &["connect to 10.77.4.128:15008", "refused"],
    );
    assert_only(lab(), WEB, "web-a");

    drop(restored);
    timings.time("recovery", wait_for_vault);
    wait_for_backend(lab(), ANY, "web-b");
    timings
}

/// A request that takes longer than this has waited for the cluster that is cut off.
const SLOW_REQUEST: Duration = Duration::from_millis(500);

/// Cuts the second cluster off while the client has tunnels to it, and sends requests to `any` until the proxy at
/// `proxy` has ejected it, and for at least `window`. None may fail.
/// `avoided` is the time from the cut to the end of the last slow request.
pub(crate) fn partition(lab: &Lab, proxy: &str, window: Duration) -> Timings {
    let mut timings = Timings::default();
    let has_ejected = || {
        let dump = lab
            .traffic(proxy, &["get", "127.0.0.1:15000", "/config_dump"])
            .unwrap();
        dump.response.unwrap().contains("ejectedClusters")
    };
    let in_use = eventually("the second cluster is in use", HANG_TIMEOUT, || {
        wait_for_backend(lab, ANY, "web-b");
        ensure!(!has_ejected(), "it is ejected");
        Ok(())
    });
    in_use.unwrap();
    let healed = OnDrop(|| drop(lab.run_ok(&["partition", "--heal"]).unwrap()));
    let cut = Instant::now();
    lab.run_ok(&["partition"]).unwrap();
    let (mut avoided, mut requests) = (Duration::ZERO, 0);
    while requests < 20 || cut.elapsed() < window || !has_ejected() {
        assert!(cut.elapsed() < HANG_TIMEOUT, "{proxy} has ejected nothing");
        let report = lab
            .traffic("shop/client", &["get", &format!("{ANY}:80")])
            .unwrap();
        let is_local = report
            .response
            .as_ref()
            .is_some_and(|body| body.contains("\"web-a\""));
        assert!(
            report.is_done() && is_local,
            "after {:?}: {report:?}",
            cut.elapsed()
        );
        if Duration::from_millis(report.milliseconds) > SLOW_REQUEST {
            avoided = cut.elapsed();
        }
        requests += 1;
    }
    timings.record("avoided", avoided);
    drop(healed);
    timings.time("used again", || wait_for_backend(lab, ANY, "web-b"));
    wait_for_backend(lab, VAULT, "vault");
    timings
}
