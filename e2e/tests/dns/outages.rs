// SPDX-License-Identifier: Apache-2.0
//! DNS during an outage of an upstream server, the control plane or ztunnel. The scenarios return how long clients
//! waited, which `benches/timing` checks.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually, every_attempt};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use super::fixture::{addresses, lab_exclusive, query, query_ok, set_resolv_conf};

pub(crate) fn stop_control_plane() {
    let (lab, _lock) = lab_exclusive();
    lab.keep_down("istiod-lite").unwrap();
    for name in ["web.shop", "api.test", "web-headless.shop"] {
        assert!(!addresses(&query_ok(lab, "shop/client", &[name]), "A").is_empty());
    }
    let report = lab.traffic("shop/client", &["get", "web.shop:80"]).unwrap();
    assert_eq!(report.outcome, Outcome::Done, "{report:?}");
    let external = query_ok(lab, "shop/client", &["host.lab.example"]);
    assert_eq!(addresses(&external, "A"), ["10.77.0.53"]);
    lab.allow_start("istiod-lite").unwrap();
    wait_for_ready(lab, "istiod-lite", "127.0.0.1:8080", "/ready");
}

fn wait_for_ready(lab: &Lab, from: &str, address: &str, path: &str) {
    eventually(&format!("{from} is ready"), HANG_TIMEOUT, || {
        let report = lab.traffic(from, &["get", address, path])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    })
    .unwrap();
}

/// Returns the time from the kill until names resolved again.
pub(crate) fn kill_ztunnel() -> Duration {
    let (lab, _lock) = lab_exclusive();
    let query_args = ["web.shop", "A", "--udp"];
    query_ok(lab, "shop/client", &query_args);
    let killed = Instant::now();
    lab.keep_down("ztunnel-a").unwrap();
    let outcome = || query(lab, "shop/client", &query_args).outcome;
    // The kernel refuses the query at once, so a resolver moves on to its next attempt without a timeout.
    let while_down = every_attempt(|| Ok(outcome())).unwrap();
    lab.allow_start("ztunnel-a").unwrap();
    assert!(
        while_down
            .iter()
            .all(|outcome| *outcome == Outcome::Refused),
        "{while_down:?}"
    );
    eventually("names resolve again", HANG_TIMEOUT, || match outcome() {
        Outcome::Done => Ok(()),
        Outcome::Refused => bail!("refused"),
        other => panic!("{other:?} after {:?}", killed.elapsed()),
    })
    .unwrap();
    let outage = killed.elapsed();
    wait_for_ready(lab, "node-a", "127.0.0.1:15021", "/healthz/ready");
    let report = lab.traffic("shop/client", &["get", "web.shop:80"]).unwrap();
    assert_eq!(report.outcome, Outcome::Done, "{report:?}");
    outage
}

/// Returns how long the client waited, with the default timeouts.
pub(crate) fn query_unresponsive_upstream() -> Duration {
    let (lab, _lock) = lab_exclusive();
    set_resolv_conf(lab, "", "");
    let query_args = ["silence.lab.example", "A", "--edns", "1232"];
    let result = query_ok(lab, "shop/client", &query_args);
    let message = result.message().unwrap();
    assert_eq!(message.rcode, "SERVFAIL");
    let option = &message.edns.as_ref().unwrap().options[0];
    let reason =
        String::from_utf8(e2e::workloads::dns::message::unhex(&option.1[4..]).unwrap()).unwrap();
    assert!(
        reason.starts_with("no upstream server answered: 10.77.0.53:53: no response within 2s"),
        "{reason}"
    );
    let dump = lab
        .traffic("node-a", &["get", "127.0.0.1:15000", "/config_dump"])
        .unwrap();
    assert_eq!(dump.outcome, Outcome::Done);
    assert!(
        dump.response
            .unwrap()
            .contains("silence.lab.example. no upstream server answered")
    );
    let metrics = lab.metrics(Node::A).unwrap();
    assert!(metrics.sum("culvert_dns_refused_total", &[("reason", "upstream")]) >= 1.0);
    Duration::from_millis(result.milliseconds)
}

/// The first of two servers does not respond, and each gets `timeout` seconds. Returns how long three queries took: the
/// one that detects the failure, the next over UDP, and one over TCP.
pub(crate) fn fail_over_to_second_upstream(timeout: u32) -> [Duration; 3] {
    let (lab, _lock) = lab_exclusive();
    // No host has the first address.
    set_resolv_conf(
        lab,
        "nameserver 10.77.0.99\n",
        &format!("options timeout:{timeout}\n"),
    );
    let dump = lab.config_dump(Node::A).unwrap();
    assert_eq!(
        dump["dnsUpstreams"],
        serde_json::json!(["10.77.0.99:53", "10.77.0.53:53"])
    );
    let measure = |query_args: &[&str], protocol, counter| {
        let before = pod_counter(lab, protocol, counter);
        let result = query_ok(lab, "shop/client", query_args);
        assert_eq!(addresses(&result, "A"), ["10.77.0.53"]);
        (
            pod_counter(lab, protocol, counter) - before,
            Duration::from_millis(result.milliseconds),
        )
    };
    // ztunnel's sockets are in the pod too, so this counts the query, one datagram per upstream tried, and the
    // response.
    let (datagrams, first) = measure(&["host-1.lab.example"], "Udp:", "OutDatagrams");
    assert_eq!(datagrams, 4, "both servers are queried");
    assert!(first >= Duration::from_millis(900), "{first:?}");
    let (datagrams, second) = measure(&["host-2.lab.example"], "Udp:", "OutDatagrams");
    assert_eq!(datagrams, 3, "the unresponsive server is not queried again");
    let (connections, over_tcp) =
        measure(&["host-3.lab.example", "A", "--tcp"], "Tcp:", "ActiveOpens");
    assert_eq!(
        connections, 2,
        "the unresponsive server is not queried over TCP either"
    );
    [first, second, over_tcp]
}

/// One of the kernel's counters for the network namespace of `shop/client`.
fn pod_counter(lab: &Lab, protocol: &str, counter: &str) -> u64 {
    let table = lab
        .run_ok(&["exec", "shop/client", "--", "cat", "/proc/net/snmp"])
        .unwrap();
    let mut rows = table
        .lines()
        .filter(|line| line.starts_with(protocol))
        .map(str::split_whitespace);
    let (names, values) = (rows.next().unwrap(), rows.next().unwrap());
    let (_, value) = names
        .zip(values)
        .find(|(name, _)| *name == counter)
        .unwrap();
    value.parse().unwrap()
}
