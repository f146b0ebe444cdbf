// SPDX-License-Identifier: Apache-2.0
//! The scenarios of the link suite, shared with the timing benchmark.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use e2e::handle::{HANG_TIMEOUT, ImpairedLink, Lab, SharedLab};
use e2e::harness::fault_run::{FaultReport, FaultRun, Timings, TrafficSpec};
use e2e::harness::load::{LoadProfile, TrafficKind, now};
use e2e::network::link::LinkConfig;
use e2e::workloads::traffic::{Outcome, Report};

static SHARED: SharedLab = SharedLab::new("link", env!("CARGO_BIN_EXE_e2e"));
static LINK: OnceLock<Mutex<ImpairedLink>> = OnceLock::new();

/// How long the link drops every packet.
const OUTAGE_DURATION: Duration = Duration::from_secs(3);

/// Exclusive use of the lab and its impaired link, until dropped.
pub(crate) struct LinkFixture {
    pub(crate) lab: &'static Lab,
    link: MutexGuard<'static, ImpairedLink>,
}

pub(crate) fn with_link(impairments: &str) -> LinkFixture {
    let lab = SHARED.lab();
    let link =
        LINK.get_or_init(|| Mutex::new(ImpairedLink::start(lab, &LinkConfig::default()).unwrap()));
    let mut link = link.lock().unwrap_or_else(PoisonError::into_inner);
    link.change(&impairments.parse().unwrap()).unwrap();
    LinkFixture { lab, link }
}

impl LinkFixture {
    pub(crate) fn change(&mut self, impairments: &str) {
        self.link.change(&impairments.parse().unwrap()).unwrap();
    }

    /// The address of a server on the other node.
    fn web_b(&self, port: u16) -> SocketAddr {
        self.lab.v4("shop/web-b", port).unwrap()
    }

    fn traffic_ok(&self, from: &str, arguments: &[&str]) -> Report {
        let report = self.lab.traffic(from, arguments).unwrap();
        assert_eq!(report.outcome, Outcome::Done, "{arguments:?}: {report:?}");
        report
    }

    /// Bulk transfer in both directions at once, over IPv4 and IPv6, then in each direction alone.
    fn bulk(&self, bytes: u64) {
        let count = bytes.to_string();
        for target in [self.web_b(9000), self.lab.v6("shop/web-b", 9000).unwrap()] {
            let report = self.traffic_ok(
                "shop/client",
                &["echo", &target.to_string(), "--bytes", &count],
            );
            assert_eq!((report.sent, report.received), (bytes, bytes));
        }
        let target = self.web_b(9002).to_string();
        self.traffic_ok(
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
        self.traffic_ok("shop/client", &arguments);
    }

    fn short_connections(&self, connections: u32) {
        let target = self.web_b(9000).to_string();
        let count = connections.to_string();
        let report = self.traffic_ok(
            "shop/client",
            &["parallel", &target, "--connections", &count],
        );
        assert_eq!(report.connections, u64::from(connections));
    }

    fn start_run(&self, profile: LoadProfile) -> FaultRun<'static> {
        let spec = TrafficSpec {
            from: "shop/client",
            to: vec![self.web_b(9000)],
            profile,
        };
        FaultRun::start(self.lab, &spec).unwrap()
    }
}

/// Ends a run, asserts that no traffic failed, and prints the latencies.
fn assert_no_failures(name: &str, run: FaultRun<'_>) -> FaultReport {
    let result = run.finish().unwrap();
    result.check().unwrap();
    let failures = result.traffic.failures();
    assert!(failures.is_empty(), "{name}: {failures:?}");
    for kind in [TrafficKind::KeepAlive, TrafficKind::NewConnection] {
        println!(
            "{name}: {kind:?}: {}",
            result.traffic.latency(kind).unwrap()
        );
    }
    result
}

pub(crate) fn short_delay() -> Timings {
    let mut timings = Timings::default();
    let fixture = with_link("delay=1ms");
    timings.time("bulk", || fixture.bulk(16 << 20));
    timings.time("connections", || fixture.short_connections(500));
    timings
}

pub(crate) fn long_delay() -> Timings {
    let mut timings = Timings::default();
    let fixture = with_link("delay=20ms");
    timings.time("bulk", || fixture.bulk(4 << 20));
    timings.time("connections", || fixture.short_connections(80));
    let run = fixture.start_run(LoadProfile::default());
    run.load().next_new_connections(40).unwrap();
    let result = assert_no_failures("20 ms", run);
    // Confirms that the link adds the delay in both directions.
    let latency = result.traffic.latency(TrafficKind::KeepAlive).unwrap();
    assert!(latency.median >= Duration::from_millis(40), "{latency}");
    timings.record("round trip", latency.median);
    timings
}

pub(crate) fn loss() -> Timings {
    let mut timings = Timings::default();
    let fixture = with_link("delay=1ms,loss=1%,seed=3");
    timings.time("bulk", || fixture.bulk(4 << 20));
    timings.time("connections", || fixture.short_connections(200));
    let run = fixture.start_run(LoadProfile {
        rate: 256 << 10,
        ..LoadProfile::default()
    });
    run.load().next_new_connections(100).unwrap();
    let result = assert_no_failures("1 % lost", run);
    timings.record("longest stall", result.traffic.longest_stall());
    timings
}

pub(crate) fn reordering() -> Timings {
    let mut timings = Timings::default();
    let fixture = with_link("delay=4ms,jitter=3ms,reorder=5%");
    timings.time("bulk", || fixture.bulk(4 << 20));
    timings.time("connections", || fixture.short_connections(100));
    let run = fixture.start_run(LoadProfile::default());
    run.load().next_new_connections(40).unwrap();
    let result = assert_no_failures("reordered", run);
    timings.record("longest stall", result.traffic.longest_stall());
    timings
}

pub(crate) fn small_mtu() -> Timings {
    let mut timings = Timings::default();
    let fixture = with_link("mtu=1400");
    timings.time("bulk", || fixture.bulk(16 << 20));
    timings.time("connections", || fixture.short_connections(200));
    timings
}

pub(crate) fn low_rate() -> Timings {
    let mut timings = Timings::default();
    let fixture = with_link("delay=5ms,rate=40mbit");
    timings.time("bulk", || fixture.bulk(2 << 20));
    timings.time("connections", || fixture.short_connections(200));
    timings
}

pub(crate) fn outage() -> Timings {
    let mut timings = Timings::default();
    let mut fixture = with_link("delay=1ms");
    let run = fixture.start_run(LoadProfile::default());
    fixture.change("loss=100%");
    let down_at = now();
    run.load().run_for(OUTAGE_DURATION);
    let up_at = now();
    fixture.change("delay=1ms");
    run.load()
        .wait_for_connections(up_at, HANG_TIMEOUT)
        .unwrap();
    run.load()
        .wait_for_new_connections(up_at, 20, HANG_TIMEOUT)
        .unwrap();
    let result = assert_no_failures("3 s outage", run);
    timings.record("longest stall", result.traffic.longest_stall());
    let during_outage = result.traffic.between(down_at, up_at);
    assert!(
        during_outage.successes(TrafficKind::KeepAlive) < 20,
        "the link did not drop the traffic"
    );
    timings
}
