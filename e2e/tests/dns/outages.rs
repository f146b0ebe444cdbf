// SPDX-License-Identifier: Apache-2.0
//! Names while something is gone: an upstream server, the control plane, the proxy itself. The scenarios return how long
//! clients waited, which `benches/timing` checks.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually, every_attempt};
use e2e::topology::Node;
use e2e::traffic::Outcome;

use super::ground::{addresses, answer, ask, lab_alone, set_resolv_conf};

pub(crate) fn stop_the_control_plane() {
    let (lab, _alone) = lab_alone();
    lab.hold_down("istiod-lite").unwrap();
    for name in ["web.shop", "api.test", "web-headless.shop"] {
        assert!(!addresses(&answer(lab, "shop/client", &[name]), "A").is_empty());
    }
    let report = lab.traffic("shop/client", &["get", "web.shop:80"]).unwrap();
    assert_eq!(report.outcome, Outcome::Done, "{report:?}");
    let elsewhere = answer(lab, "shop/client", &["host.lab.example"]);
    assert_eq!(addresses(&elsewhere, "A"), ["10.77.0.53"]);
    lab.let_start("istiod-lite").unwrap();
    until_ready(lab, "istiod-lite", "127.0.0.1:8080", "/ready");
}

fn until_ready(lab: &Lab, place: &str, address: &str, path: &str) {
    eventually(&format!("{place} is ready"), HANG_TIMEOUT, || {
        let report = lab.traffic(place, &["get", address, path])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    })
    .unwrap();
}

/// Returns the time from the kill until names were answered again.
pub(crate) fn kill_the_proxy() -> Duration {
    let (lab, _alone) = lab_alone();
    let question = ["web.shop", "A", "--udp"];
    answer(lab, "shop/client", &question);
    let killed = Instant::now();
    lab.hold_down("ztunnel-a").unwrap();
    let outcome = || ask(lab, "shop/client", &question).outcome;
    // The kernel says at once that nobody is there: a resolver goes on to its next try without waiting.
    let while_down = every_attempt(|| Ok(outcome())).unwrap();
    lab.let_start("ztunnel-a").unwrap();
    assert!(
        while_down
            .iter()
            .all(|outcome| *outcome == Outcome::Refused),
        "{while_down:?}"
    );
    eventually("names are back", HANG_TIMEOUT, || match outcome() {
        Outcome::Done => Ok(()),
        Outcome::Refused => bail!("refused"),
        other => panic!("{other:?} after {:?}", killed.elapsed()),
    })
    .unwrap();
    let outage = killed.elapsed();
    until_ready(lab, "node-a", "127.0.0.1:15021", "/healthz/ready");
    let report = lab.traffic("shop/client", &["get", "web.shop:80"]).unwrap();
    assert_eq!(report.outcome, Outcome::Done, "{report:?}");
    outage
}

/// Returns how long the client waited, with the default timeouts.
pub(crate) fn ask_a_silent_upstream() -> Duration {
    let (lab, _alone) = lab_alone();
    set_resolv_conf(lab, "", "");
    let question = ["silence.lab.example", "A", "--edns", "1232"];
    let answered = answer(lab, "shop/client", &question);
    let message = answered.message().unwrap();
    assert_eq!(message.rcode, "SERVFAIL");
    let option = &message.edns.as_ref().unwrap().options[0];
    let reason = String::from_utf8(e2e::dns::message::unhex(&option.1[4..]).unwrap()).unwrap();
    assert!(
        reason.starts_with("no upstream server answered: 10.77.0.53:53: no answer within 2s"),
        "{reason}"
    );
    let dump = lab
        .traffic("node-a", &["get", "127.0.0.1:15000", "/config_dump"])
        .unwrap();
    assert_eq!(dump.outcome, Outcome::Done);
    assert!(
        dump.answer
            .unwrap()
            .contains("silence.lab.example. no upstream server answered")
    );
    let refused = lab.metrics(Node::A).unwrap();
    assert!(refused.sum("culvert_dns_refused_total", &[("reason", "upstream")]) >= 1.0);
    Duration::from_millis(answered.milliseconds)
}

/// The first of two servers is silent, and each has `timeout` seconds. Returns how long three queries took: the one that
/// finds it out, the next over UDP, and one over TCP.
pub(crate) fn silence_the_first_upstream(timeout: u32) -> [Duration; 3] {
    let (lab, _alone) = lab_alone();
    // Nobody has the first address.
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
    let query = |question: &[&str], protocol, counter| {
        let before = pod_counter(lab, protocol, counter);
        let answered = answer(lab, "shop/client", question);
        assert_eq!(addresses(&answered, "A"), ["10.77.0.53"]);
        (
            pod_counter(lab, protocol, counter) - before,
            Duration::from_millis(answered.milliseconds),
        )
    };
    // The proxy's sockets are in the pod too: the query, one for each server that is asked, and the response.
    let (datagrams, first) = query(&["host-1.lab.example"], "Udp:", "OutDatagrams");
    assert_eq!(datagrams, 4, "both servers are asked");
    assert!(first >= Duration::from_millis(900), "{first:?}");
    let (datagrams, second) = query(&["host-2.lab.example"], "Udp:", "OutDatagrams");
    assert_eq!(datagrams, 3, "the silent server is not asked again");
    let (connections, over_tcp) =
        query(&["host-3.lab.example", "A", "--tcp"], "Tcp:", "ActiveOpens");
    assert_eq!(connections, 2, "nor is it over TCP");
    [first, second, over_tcp]
}

/// One of the kernel's counters for the network namespace of `shop/client`.
fn pod_counter(lab: &Lab, protocol: &str, counter: &str) -> u64 {
    let table = lab
        .must(&["exec", "shop/client", "--", "cat", "/proc/net/snmp"])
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
