// SPDX-License-Identifier: Apache-2.0
//! The scenarios of the link suite, shared with the timing benchmark.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use e2e::handle::{HANG_TIMEOUT, Lab, Link, Shared};
use e2e::link::Terms;
use e2e::load::{Line, Volume, now};
use e2e::traffic::{Outcome, Report};
use e2e::trial::{Course, Timings, Trial, Verdict};

static SHARED: Shared = Shared::new("link", env!("CARGO_BIN_EXE_e2e"));
static LINK: OnceLock<Mutex<Link>> = OnceLock::new();

/// How long the link drops every packet.
const DARKNESS: Duration = Duration::from_secs(3);

/// The lab over a link of these terms, until it is dropped.
pub(crate) struct Turn {
    pub(crate) lab: &'static Lab,
    link: MutexGuard<'static, Link>,
}

pub(crate) fn over(terms: &str) -> Turn {
    let lab = SHARED.lab();
    let link = LINK.get_or_init(|| Mutex::new(lab.link(&Terms::default()).unwrap()));
    let mut link = link.lock().unwrap_or_else(PoisonError::into_inner);
    link.change(&terms.parse().unwrap()).unwrap();
    Turn { lab, link }
}

impl Turn {
    pub(crate) fn change(&mut self, terms: &str) {
        self.link.change(&terms.parse().unwrap()).unwrap();
    }

    /// On the other node.
    fn web_b(&self, port: u16) -> SocketAddr {
        self.lab.v4("shop/web-b", port).unwrap()
    }

    fn talk(&self, place: &str, arguments: &[&str]) -> Report {
        let report = self.lab.traffic(place, arguments).unwrap();
        assert_eq!(report.outcome, Outcome::Done, "{arguments:?}: {report:?}");
        report
    }

    /// Bulk both ways at once, by IPv4 and IPv6, then each way alone.
    fn bulk(&self, bytes: u64) {
        let count = bytes.to_string();
        for target in [self.web_b(9000), self.lab.v6("shop/web-b", 9000).unwrap()] {
            let report = self.talk(
                "shop/client",
                &["echo", &target.to_string(), "--bytes", &count],
            );
            assert_eq!((report.sent, report.received), (bytes, bytes));
        }
        let target = self.web_b(9002).to_string();
        self.talk(
            "shop/client",
            &["finish-after-sending", &target, "--bytes", &count],
        );
        let (target, receipts) = (self.web_b(9003).to_string(), self.web_b(8080).to_string());
        let arguments = [
            "finish-after-server",
            &target,
            "--receipts",
            &receipts,
            "--bytes",
            &count,
        ];
        self.talk("shop/client", &arguments);
    }

    fn many_small(&self, connections: u32) {
        let target = self.web_b(9000).to_string();
        let count = connections.to_string();
        let report = self.talk(
            "shop/client",
            &["parallel", &target, "--connections", &count],
        );
        assert_eq!(report.connections, u64::from(connections));
    }

    fn begin(&self, volume: Volume) -> Trial<'static> {
        let course = Course {
            from: "shop/client",
            to: vec![self.web_b(9000)],
            volume,
        };
        Trial::begin(self.lab, &course).unwrap()
    }
}

/// Ends a trial in which nothing at all may fail, and tells how long it stood still at most.
fn flawless(what: &str, trial: Trial<'_>) -> Verdict {
    let verdict = trial.end().unwrap();
    verdict.check().unwrap();
    let failures = verdict.traffic.failures();
    assert!(failures.is_empty(), "{what}: {failures:?}");
    for line in [Line::Talk, Line::Visit] {
        println!(
            "{what}: {line:?}: {}",
            verdict.traffic.latency(line).unwrap()
        );
    }
    verdict
}

pub(crate) fn short_delay() -> Timings {
    let mut timings = Timings::default();
    let turn = over("delay=1ms");
    timings.time("bulk", || turn.bulk(16 << 20));
    timings.time("connections", || turn.many_small(500));
    timings
}

pub(crate) fn long_delay() -> Timings {
    let mut timings = Timings::default();
    let turn = over("delay=20ms");
    timings.time("bulk", || turn.bulk(4 << 20));
    timings.time("connections", || turn.many_small(80));
    let trial = turn.begin(Volume::default());
    trial.load().next_visits(40).unwrap();
    let verdict = flawless("20 ms", trial);
    // The link does delay, one way and back.
    let talk = verdict.traffic.latency(Line::Talk).unwrap();
    assert!(talk.median >= Duration::from_millis(40), "{talk}");
    timings.record("round trip", talk.median);
    timings
}

pub(crate) fn loss() -> Timings {
    let mut timings = Timings::default();
    let turn = over("delay=1ms,loss=1%,seed=3");
    timings.time("bulk", || turn.bulk(4 << 20));
    timings.time("connections", || turn.many_small(200));
    let trial = turn.begin(Volume {
        rate: 256 << 10,
        ..Volume::default()
    });
    trial.load().next_visits(100).unwrap();
    let verdict = flawless("1 % lost", trial);
    timings.record("silence", verdict.traffic.longest_silence());
    timings
}

pub(crate) fn reordering() -> Timings {
    let mut timings = Timings::default();
    let turn = over("delay=4ms,jitter=3ms,reorder=5%");
    timings.time("bulk", || turn.bulk(4 << 20));
    timings.time("connections", || turn.many_small(100));
    let trial = turn.begin(Volume::default());
    trial.load().next_visits(40).unwrap();
    let verdict = flawless("reordered", trial);
    timings.record("silence", verdict.traffic.longest_silence());
    timings
}

pub(crate) fn small_mtu() -> Timings {
    let mut timings = Timings::default();
    let turn = over("mtu=1400");
    timings.time("bulk", || turn.bulk(16 << 20));
    timings.time("connections", || turn.many_small(200));
    timings
}

pub(crate) fn low_rate() -> Timings {
    let mut timings = Timings::default();
    let turn = over("delay=5ms,rate=40mbit");
    timings.time("bulk", || turn.bulk(2 << 20));
    timings.time("connections", || turn.many_small(200));
    timings
}

pub(crate) fn outage() -> Timings {
    let mut timings = Timings::default();
    let mut turn = over("delay=1ms");
    let trial = turn.begin(Volume::default());
    turn.change("loss=100%");
    let fault = now();
    trial.load().go_on(DARKNESS);
    let light = now();
    turn.change("delay=1ms");
    trial
        .load()
        .wait_for_connections(light, HANG_TIMEOUT)
        .unwrap();
    trial
        .load()
        .wait_for_visits(light, 20, HANG_TIMEOUT)
        .unwrap();
    let verdict = flawless("3 s of darkness", trial);
    timings.record("silence", verdict.traffic.longest_silence());
    let dark = verdict.traffic.between(fault, light);
    assert!(dark.answered(Line::Talk) < 20, "the link was not dark");
    timings
}
