// SPDX-License-Identifier: Apache-2.0
//! The two-network lab, its clients, and the scenario that the timing benchmark shares.

use std::net::{IpAddr, SocketAddr};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use anyhow::ensure;
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::harness::fault_run::Timings;
use e2e::topology::{Layout, Node};
use e2e::workloads::traffic::{Outcome, Report};

static SHARED: SharedLab =
    SharedLab::with_layout(Layout::TwoNetworks, "networks", env!("CARGO_BIN_EXE_e2e"));
/// Write-locked by tests that disrupt the others.
static TEST_LOCK: RwLock<()> = RwLock::new(());

/// Runs in the second cluster only; allows only shop/client.
pub(crate) const VAULT: &str = "10.96.0.20";
/// Runs in both clusters; local endpoints are preferred.
pub(crate) const WEB: &str = "10.96.0.10";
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

pub(crate) fn lab() -> &'static Lab {
    SHARED.lab()
}

pub(crate) fn gateway() -> IpAddr {
    Node::B.uplink().v4.into()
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

/// Sends a GET and returns the name of the pod that responded.
pub(crate) fn responding_pod(target: SocketAddr) -> anyhow::Result<String> {
    let report = lab().traffic("shop/client", &["get", &target.to_string()])?;
    ensure!(report.is_done(), "{report:?}");
    let body: serde_json::Value = serde_json::from_str(&report.response.unwrap_or_default())?;
    Ok(body["pod"].as_str().unwrap_or_default().to_owned())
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

/// Asserts that every connection to the vault is reset, and that the client's ztunnel logs an error with all `reasons`.
pub(crate) fn assert_vault_fails(reasons: &[&str]) {
    let before = lab().access_log(Node::A).unwrap().len();
    let target = socket_addr(VAULT, 9000).to_string();
    for report in lab()
        .require_denied("shop/client", &["echo", &target])
        .unwrap()
    {
        assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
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
    eventually("the vault responds", HANG_TIMEOUT, || {
        responding_pod(socket_addr(VAULT, 80)).map(drop)
    })
    .unwrap();
}

pub(crate) fn gateway_restart() -> Timings {
    let mut timings = Timings::default();
    let _lock = lock_exclusive();
    let connection = lab().hold("shop/client", socket_addr(VAULT, 9000)).unwrap();
    lab().keep_down("gateway-b").unwrap();
    let restored = OnDrop(|| lab().allow_start("gateway-b").unwrap());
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

    assert_vault_fails(&["connect to 10.77.0.2:15008", "refused"]);
    let target = socket_addr(WEB, 80);
    assert_eq!(
        responding_pod(target).unwrap(),
        "web-a",
        "local endpoints are not affected"
    );

    drop(restored);
    timings.time("recovery", wait_for_vault);
    timings
}
