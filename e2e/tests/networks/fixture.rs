// SPDX-License-Identifier: Apache-2.0
//! The two-network lab, its clients, and the scenario that the timing benchmark shares.

use std::net::{IpAddr, SocketAddr};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use anyhow::ensure;
use e2e::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, Shared, eventually};
use e2e::topology::{Layout, Node};
use e2e::traffic::{Outcome, Report};
use e2e::trial::Timings;

static SHARED: Shared =
    Shared::of_layout(Layout::TwoNetworks, "networks", env!("CARGO_BIN_EXE_e2e"));
/// Held for writing by tests that take something away from the others.
static LAB: RwLock<()> = RwLock::new(());

/// Runs in the second cluster only; allows shop/client and nobody else.
pub(crate) const VAULT: &str = "10.96.0.20";
/// Runs in both; near endpoints come first.
pub(crate) const WEB: &str = "10.96.0.10";
pub(crate) const CLIENT_ID: &str = "spiffe://cluster.local/ns/shop/sa/client";
pub(crate) const VAULT_ID: &str = "spiffe://cluster.local/ns/shop/sa/vault";

pub(crate) fn undisturbed() -> RwLockReadGuard<'static, ()> {
    LAB.read()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

pub(crate) fn alone() -> RwLockWriteGuard<'static, ()> {
    LAB.write()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

pub(crate) fn lab() -> &'static Lab {
    SHARED.lab()
}

pub(crate) fn gateway() -> IpAddr {
    Node::B.uplink().v4.into()
}

pub(crate) fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

pub(crate) fn attempt(place: &str, arguments: &[&str]) -> Report {
    lab().traffic(place, arguments).unwrap()
}

pub(crate) fn talk(place: &str, arguments: &[&str]) -> Report {
    let report = attempt(place, arguments);
    assert_eq!(
        report.outcome,
        Outcome::Done,
        "{place}: {arguments:?}: {report:?}"
    );
    report
}

pub(crate) fn echo(target: SocketAddr, bytes: u64) -> Report {
    let arguments = ["echo", &target.to_string(), "--bytes", &bytes.to_string()];
    let report = talk("shop/client", &arguments);
    assert_eq!((report.sent, report.received), (bytes, bytes));
    report
}

/// Which pod answers a page.
pub(crate) fn answering(target: SocketAddr) -> anyhow::Result<String> {
    let report = lab().traffic("shop/client", &["get", &target.to_string()])?;
    ensure!(report.is_done(), "{report:?}");
    let page: serde_json::Value = serde_json::from_str(&report.answer.unwrap_or_default())?;
    Ok(page["pod"].as_str().unwrap_or_default().to_owned())
}

/// What the client's proxy says of a connection that is over.
pub(crate) fn outbound(report: &Report) -> Entry {
    let source = report.local.unwrap();
    lab()
        .access_entry(Node::A, "the connection outbound", |entry| {
            entry.is_final() && entry.source() == Some(source)
        })
        .unwrap()
}

/// Puts something back, also where the test ends early: the other tests need it.
pub(crate) struct Afterwards<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for Afterwards<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Waits until the text of the client's ztunnel's workloads and services is accepted.
pub(crate) fn wait_for_mesh(what: &str, wanted: impl Fn(&str) -> bool) {
    lab()
        .wait_for_config(Node::A, what, |dump| {
            let mesh = format!("{}{}", dump["workloads"], dump["services"]);
            ensure!(wanted(&mesh), "{mesh}");
            Ok(())
        })
        .unwrap();
}

/// Every connection to the vault fails, and the client's proxy says why.
pub(crate) fn vault_fails(reasons: &[&str]) {
    let before = lab().access_log(Node::A).unwrap().len();
    let target = at(VAULT, 9000).to_string();
    for report in lab()
        .require_denied("shop/client", &["echo", &target])
        .unwrap()
    {
        assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    }
    eventually(&format!("the log says {reasons:?}"), HANG_TIMEOUT, || {
        let entries = lab().access_log(Node::A)?;
        let errors: Vec<_> = entries
            .iter()
            .skip(before)
            .filter_map(Entry::error)
            .collect();
        let told = |error: &String| reasons.iter().all(|reason| error.contains(reason));
        ensure!(errors.iter().any(told), "the reasons are {errors:#?}");
        Ok(())
    })
    .unwrap();
}

pub(crate) fn vault_answers() {
    eventually("the vault answers", HANG_TIMEOUT, || {
        answering(at(VAULT, 80)).map(drop)
    })
    .unwrap();
}

pub(crate) fn gateway_restart() -> Timings {
    let mut timings = Timings::default();
    let _lab = alone();
    let held = lab().hold("shop/client", at(VAULT, 9000)).unwrap();
    lab().hold_down("gateway-b").unwrap();
    let restored = Afterwards(|| lab().let_start("gateway-b").unwrap());
    let report = timings.time("reset", || held.ended(HANG_TIMEOUT).unwrap());
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    let entry = outbound(&report);
    assert!(
        entry
            .error()
            .is_some_and(|error| error.contains("connection broke")),
        "{entry}"
    );
    assert!(entry.is("dst.identity", VAULT_ID), "{entry}");

    vault_fails(&["connect to 10.77.0.2:15008", "refused"]);
    let target = at(WEB, 80);
    assert_eq!(
        answering(target).unwrap(),
        "web-a",
        "what is near is not affected"
    );

    drop(restored);
    timings.time("recovery", vault_answers);
    timings
}
