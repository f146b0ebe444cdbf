// SPDX-License-Identifier: Apache-2.0
//! ztunnel resolves mesh names in all their forms, and connections to those names reach the service.

use std::collections::BTreeSet;

use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use crate::dns::fixture::{addresses, lab, query, query_ok, upstream_queries};

#[test]
fn a_service_resolves_by_all_its_kubernetes_names() {
    let (lab, _lock) = lab();
    for name in [
        "web",
        "web.shop",
        "web.shop.svc",
        "web.shop.svc.cluster.local",
        "Web.Shop.SVC.cluster.local",
    ] {
        for options in [
            &[][..],
            &["--tcp"],
            &["--server", "fd77::53"],
            &["--server", "10.9.9.9"],
        ] {
            let query_args = [&[name, "A"][..], options].concat();
            let result = query_ok(lab, "shop/client", &query_args);
            assert_eq!(addresses(&result, "A"), ["10.96.0.10"], "{query_args:?}");
        }
        let result = query_ok(lab, "shop/client", &[name, "AAAA"]);
        assert_eq!(addresses(&result, "AAAA"), ["fd96::10"], "{name}");
    }
    // The short name does not resolve from another namespace.
    assert_eq!(
        query(lab, "names/asker", &["web"]).message().unwrap().rcode,
        "NXDOMAIN"
    );
    assert_eq!(
        upstream_queries(lab, "web.shop.svc.cluster.local.", &["A", "AAAA"]),
        [""; 0]
    );
}

#[test]
fn a_mesh_response_has_correct_flags_ttl_edns_and_cname() {
    let (lab, _lock) = lab();
    let query_args = ["web.shop", "A", "--edns", "1232", "--dnssec"];
    let result = query_ok(lab, "shop/client", &query_args);
    let message = result.message().unwrap();
    assert_eq!(message.flags, ["qr", "aa", "rd", "ra"]);
    assert_eq!(message.answers[0].ttl, 30);
    assert_eq!(message.answers[0].name, "web.shop.");
    let edns = message.edns.as_ref().unwrap();
    assert_eq!(
        (edns.payload, edns.version, edns.dnssec_ok),
        (1232, 0, true)
    );
    // The first name that the search list in a pod's resolv.conf expands it to.
    let searched = query_ok(lab, "shop/client", &["web.shop.shop.svc.cluster.local"]);
    let message = searched.message().unwrap();
    let records: Vec<String> = message
        .answers
        .iter()
        .map(|record| format!("{} {} {}", record.name, record.record_type, record.data))
        .collect();
    assert_eq!(
        records,
        [
            "web.shop.shop.svc.cluster.local. CNAME web.shop.svc.cluster.local.",
            "web.shop.svc.cluster.local. A 10.96.0.10"
        ]
    );
    // An IP family that the service lacks: the name exists, the record doesn't.
    let no_data = query_ok(lab, "names/asker", &["x.wild.test", "AAAA"]);
    let message = no_data.message().unwrap();
    assert_eq!(
        (message.rcode.as_str(), message.answers.len()),
        ("NOERROR", 0)
    );
}

#[test]
fn a_headless_service_resolves_to_its_pods_in_varying_order() {
    let (lab, _lock) = lab();
    let pods: BTreeSet<String> = ["shop/web-a", "shop/web-b"]
        .iter()
        .map(|pod| lab.v4(pod, 0).unwrap().ip().to_string())
        .collect();
    let mut first_addresses = BTreeSet::new();
    for _ in 0..40 {
        let result = query_ok(lab, "shop/client", &["web-headless.shop"]);
        let data = result.message().unwrap().data("A");
        assert_eq!(
            data.iter()
                .map(|ip| (*ip).to_owned())
                .collect::<BTreeSet<_>>(),
            pods
        );
        first_addresses.insert(data[0].to_owned());
        if first_addresses.len() == 2 {
            return;
        }
    }
    panic!("always {first_addresses:?} first");
}

#[test]
fn service_entry_hosts_resolve_and_wildcards_match_subdomains() {
    let (lab, _lock) = lab();
    let resolve = |pod, host| addresses(&query_ok(lab, pod, &[host]), "A");
    assert_eq!(resolve("names/asker", "api.test"), ["240.240.0.1"]);
    assert_eq!(resolve("shop/client", "api.test"), ["240.240.0.1"]);
    assert_eq!(resolve("shop/client", "x.wild.test"), ["240.240.0.2"]);
    assert_eq!(resolve("shop/client", "y.x.wild.test"), ["240.240.0.2"]);
    let v6 = query_ok(lab, "names/asker", &["api.test", "AAAA"]);
    assert_eq!(addresses(&v6, "AAAA"), ["2001:2::1"]);
    for name in ["api.test.", "x.wild.test."] {
        assert_eq!(upstream_queries(lab, name, &["A", "AAAA"]), [""; 0]);
    }
}

#[test]
fn names_resolved_by_libc_reach_their_service() {
    let (lab, _lock) = lab();
    for (pod, target, expected) in [
        ("shop/client", "web:80", "web-"),
        ("shop/client", "web.shop:80", "web-"),
        ("names/asker", "web.shop.svc.cluster.local:80", "web-"),
        ("names/asker", "api.test:80", "backend"),
        ("shop/client", "api.test:80", "backend"),
    ] {
        let report = lab.traffic(pod, &["get", target]).unwrap();
        assert_eq!(report.outcome, Outcome::Done, "{pod} {target}: {report:?}");
        let body = report.response.unwrap();
        assert!(
            body.contains(&format!("\"pod\":\"{expected}")),
            "{pod} {target}: {body}"
        );
    }
    let entry = lab
        .wait_for_access_log(Node::A, "the connection to the name", |entry| {
            entry.is_final() && entry.is("dst.service", "api.test")
        })
        .unwrap();
    assert!(
        entry.is("dst.identity", "spiffe://cluster.local/ns/names/sa/names"),
        "{entry}"
    );
}

#[test]
fn many_queries_on_one_socket_all_get_a_response() {
    let (lab, _lock) = lab();
    for name in ["web.shop", "host.lab.example"] {
        let result = query_ok(lab, "shop/client", &[name, "A", "--times", "300"]);
        assert_eq!(result.responses, 300);
    }
}

#[test]
fn lookups_are_counted() {
    let (lab, _lock) = lab();
    let count = |name: &str, query_type: &str, protocol: &str| {
        let labels = [
            ("request_query_type", query_type),
            ("request_protocol", protocol),
            ("source_canonical_service", "stranger"),
        ];
        lab.metrics(Node::A).unwrap().sum(name, &labels) as u64
    };
    let families = [
        "istio_dns_requests_total",
        "istio_dns_upstream_requests_total",
    ];
    let counts = || {
        [("a", "udp"), ("srv", "tcp")].map(|(query_type, protocol)| {
            families.map(|family| count(family, query_type, protocol))
        })
    };
    let before = counts();
    query_ok(lab, "shop/stranger", &["web.shop"]);
    query_ok(lab, "shop/stranger", &["host.lab.example"]);
    query_ok(
        lab,
        "shop/stranger",
        &["_echo._tcp.lab.example", "SRV", "--tcp"],
    );
    let after = counts();
    let delta = |n: usize| [after[n][0] - before[n][0], after[n][1] - before[n][1]];
    assert_eq!([delta(0), delta(1)], [[2, 1], [1, 1]]);
}
