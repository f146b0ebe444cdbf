// SPDX-License-Identifier: Apache-2.0
//! DNS capture rules: which pods' queries are redirected to ztunnel.

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::workloads::traffic::Outcome;

use crate::dns::fixture::{
    UNCAPTURED, addresses, lab, lab_exclusive, pod, query, query_ok, upstream_queries,
};

#[test]
fn a_pod_without_dns_capture_queries_upstream_directly_and_its_tcp_is_captured() {
    let (lab, _lock) = lab();
    let plain = lab.v4("names/plain", 0).unwrap().ip();
    let result = query(lab, "names/plain", &["web.shop"]);
    assert_eq!(result.message().unwrap().rcode, "NXDOMAIN");
    assert!(
        upstream_queries(lab, "web.shop.", &["A"]).contains(&format!("udp {plain} web.shop. A"))
    );
    let direct = query_ok(lab, "names/plain", &["host.lab.example", "A", "--tcp"]);
    assert_eq!(addresses(&direct, "A"), ["10.77.0.53"]);
    // Its TCP connections are still captured.
    let report = lab
        .traffic("names/plain", &["get", "10.96.0.10:80"])
        .unwrap();
    assert_eq!(report.outcome, Outcome::Done);
    lab.wait_for_access_log(e2e::topology::Node::A, "its connection", |entry| {
        entry.is_final()
            && entry.is("src.workload", "plain")
            && entry.is("dst.identity", "spiffe://cluster.local/ns/shop/sa/web")
    })
    .unwrap();
}

#[test]
fn a_pod_outside_the_mesh_queries_upstream_directly() {
    let (lab, _lock) = lab();
    let result = query(lab, "outside/legacy", &["web.shop"]);
    assert_eq!(result.message().unwrap().rcode, "NXDOMAIN");
}

#[test]
fn changing_the_annotation_of_a_running_pod_toggles_dns_capture() {
    let (lab, _lock) = lab_exclusive();
    let apply_and_expect = |annotations: &str, rcode: &str| {
        lab.apply(&pod("asker", "asker", "node-a", annotations))
            .unwrap();
        let check = || {
            let result = query(lab, "names/asker", &["web.shop"]);
            ensure!(result.message()?.rcode == rcode, "{result:?}");
            Ok(())
        };
        eventually("the rules have changed", HANG_TIMEOUT, check).unwrap();
        every_attempt(check).unwrap();
    };
    apply_and_expect(UNCAPTURED, "NXDOMAIN");
    apply_and_expect("{}", "NOERROR");
}
