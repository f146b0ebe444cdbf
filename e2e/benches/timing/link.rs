// SPDX-License-Identifier: Apache-2.0
//! Transfer times and throughput over impaired links.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/link/scenarios.rs"]
mod scenarios;

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;

use self::scenarios::with_link;

/// The program with the load generator, which is next to `e2e`.
const BENCH: &str = concat!(env!("CARGO_BIN_EXE_e2e"), "-bench");

/// The port on which `bench-serve` receives bulk data.
const BULK_PORT: u16 = 7501;

/// The output of `bench-load`.
#[derive(Deserialize)]
struct LoadResult {
    units: u64,
    seconds: f64,
}

#[test]
fn short_delay() {
    let timings = scenarios::short_delay();
    timings.assert_within("bulk", Duration::from_secs(30));
    timings.assert_within("connections", Duration::from_secs(15));
}

#[test]
fn long_delay() {
    let timings = scenarios::long_delay();
    timings.assert_within("bulk", Duration::from_secs(30));
    timings.assert_within("connections", Duration::from_secs(20));
    timings.assert_within("round trip", Duration::from_millis(75));
}

#[test]
fn loss() {
    let timings = scenarios::loss();
    timings.assert_within("bulk", Duration::from_secs(60));
    timings.assert_within("connections", Duration::from_secs(30));
    timings.assert_within("longest stall", Duration::from_secs(4));
}

#[test]
fn reordering() {
    let timings = scenarios::reordering();
    timings.assert_within("bulk", Duration::from_secs(60));
    timings.assert_within("connections", Duration::from_secs(20));
    timings.assert_within("longest stall", Duration::from_secs(3));
}

#[test]
fn small_mtu() {
    let timings = scenarios::small_mtu();
    timings.assert_within("bulk", Duration::from_secs(30));
    timings.assert_within("connections", Duration::from_secs(15));
}

#[test]
fn low_rate() {
    let timings = scenarios::low_rate();
    timings.assert_within("bulk", Duration::from_secs(40));
    timings.assert_within("connections", Duration::from_secs(20));
}

#[test]
fn outage() {
    scenarios::outage().assert_within("longest stall", Duration::from_secs(12));
}

/// Direct TCP is the baseline: it is at least as fast as a path through two proxies.
#[test]
fn bulk_throughput_is_close_to_plain_tcp() {
    let mut guard = with_link("delay=1ms");
    let lab = guard.lab;
    let plain = "{apiVersion: v1, kind: Pod, metadata: {name: far, namespace: outside}, \
                 spec: {nodeName: node-b, containers: [{name: app, image: culvert/app}]}}";
    lab.apply(plain).unwrap();
    lab.wait_ready("outside/far").unwrap();
    // Use a pair of pods without a tunnel yet, so that it gets the same congestion control as the plain connection.
    let (meshed, plain) = (
        ("shop/stranger", "strict/ledger"),
        ("outside/legacy", "outside/far"),
    );
    let servers = [meshed.1, plain.1].map(|pod| {
        let mut server = lab.command(&["exec", pod, "--", BENCH, "bench-serve"]);
        let mut server = server
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let line = BufReader::new(server.stdout.take().unwrap()).lines().next();
        assert_eq!(line.unwrap().unwrap(), "ready");
        server
    });
    let rate = |(from, to), streams, seconds| {
        let to = lab.v4(to, BULK_PORT).unwrap().to_string();
        let load = [
            "bench-load",
            "bulk-up",
            &to,
            "--connections",
            streams,
            "--seconds",
            seconds,
        ];
        let command = [&["exec", from, "--", BENCH], &load[..]].concat();
        let result: LoadResult = serde_json::from_str(&lab.run_ok(&command).unwrap()).unwrap();
        result.units as f64 / result.seconds
    };
    // A new stream loses about ten round trips while its window grows, so a high-latency link needs a longer run.
    for (config, seconds) in [
        ("delay=20ms", "12"),
        ("delay=1ms,mtu=1400", "2"),
        ("delay=1ms,loss=1%", "2"),
    ] {
        // Limit the rate so that the link is the bottleneck, not the machine that emulates it.
        guard.change(&format!("{config},rate=100mbit"));
        for streams in ["1", "8"] {
            // Packet loss and machine load are random, so allow several attempts.
            let ratios =
                (0..10).map(|_| rate(meshed, streams, seconds) / rate(plain, "1", seconds));
            let mut printed =
                ratios.inspect(|ratio| println!("{config}, {streams} streams: {ratio:.2}"));
            assert!(
                printed.any(|ratio| ratio >= 0.9),
                "{config}, {streams} streams"
            );
        }
    }
    for mut server in servers {
        server.wait().unwrap();
    }
}
