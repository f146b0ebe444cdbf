// SPDX-License-Identifier: Apache-2.0
//! Transfer times and throughput over impaired links.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/link/scenarios.rs"]
mod scenarios;

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use e2e::bench::data_path::load::{BULK, Done};

use self::scenarios::over;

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
    timings.assert_within("silence", Duration::from_secs(4));
}

#[test]
fn reordering() {
    let timings = scenarios::reordering();
    timings.assert_within("bulk", Duration::from_secs(60));
    timings.assert_within("connections", Duration::from_secs(20));
    timings.assert_within("silence", Duration::from_secs(3));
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
    scenarios::outage().assert_within("silence", Duration::from_secs(12));
}

/// Plain TCP with nobody in between is at least as fast as by way of two relays.
#[test]
fn bulk_is_about_as_fast_as_by_one_plain_connection() {
    let mut turn = over("delay=1ms");
    let lab = turn.lab;
    let plain = "{apiVersion: v1, kind: Pod, metadata: {name: far, namespace: outside}, \
                 spec: {nodeName: node-b, containers: [{name: app, image: culvert/app}]}}";
    lab.apply(plain).unwrap();
    lab.wait_ready("outside/far").unwrap();
    // A pair that has no tunnel yet, so that it gets the same congestion control as the plain one.
    let (meshed, plain) = (
        ("shop/stranger", "strict/ledger"),
        ("outside/legacy", "outside/far"),
    );
    let servers = [meshed.1, plain.1].map(|pod| {
        let mut server = lab.tool(pod, &["bench-serve"]);
        let mut server = server
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let said = BufReader::new(server.stdout.take().unwrap()).lines().next();
        assert_eq!(said.unwrap().unwrap(), "ready");
        server
    });
    let rate = |(from, to), streams, seconds| {
        let to = lab.v4(to, BULK).unwrap().to_string();
        let load = [
            "bench-load",
            "bulk-up",
            &to,
            "--connections",
            streams,
            "--seconds",
            seconds,
        ];
        let done: Done = lab.answer(from, &load).unwrap();
        done.units as f64 / done.seconds
    };
    // A new stream loses some ten round trips, once, while its reader proves to keep up: a long link needs a long look.
    for (terms, seconds) in [
        ("delay=20ms", "12"),
        ("delay=1ms,mtu=1400", "2"),
        ("delay=1ms,loss=1%", "2"),
    ] {
        // So that the link is what limits, not the machine that plays it.
        turn.change(&format!("{terms},rate=100mbit"));
        for streams in ["1", "8"] {
            // Which packets are lost is chance, and so is what else the machine does.
            let ratios =
                (0..10).map(|_| rate(meshed, streams, seconds) / rate(plain, "1", seconds));
            let mut told =
                ratios.inspect(|ratio| println!("{terms}, {streams} streams: {ratio:.2}"));
            assert!(told.any(|ratio| ratio >= 0.9), "{terms}, {streams} streams");
        }
    }
    for mut server in servers {
        server.wait().unwrap();
    }
}
