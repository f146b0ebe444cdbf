// SPDX-License-Identifier: Apache-2.0
//! Queries for names outside the mesh are forwarded upstream, and get the same response as from an uncaptured pod.

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::workloads::dns::zone::UNKNOWN_OPTION;

use crate::dns::fixture::{lab, query, query_ok, response_bytes, upstream_queries};

#[test]
fn captured_and_uncaptured_pods_get_identical_responses() {
    let (lab, _lock) = lab();
    let check =
        |query_args: &[&str],
         predicate: &dyn Fn(&e2e::workloads::dns::message::Message) -> bool| {
            let direct = query_ok(lab, "outside/legacy", query_args);
            let captured = query_ok(lab, "shop/client", query_args);
            assert_eq!(captured.transport, direct.transport, "{query_args:?}");
            assert_eq!(
                response_bytes(&captured),
                response_bytes(&direct),
                "{query_args:?}"
            );
            // Also check that it is the response that this case is meant to cover.
            let message = captured.message().unwrap();
            assert!(predicate(message), "{query_args:?}: {message:?}");
        };
    check(&["host-itself.lab.example"], &|m| {
        m.data("A") == ["10.77.0.53"] && m.answers[0].ttl == 17
    });
    check(&["HoSt.LaB.example", "AAAA"], &|m| {
        m.questions[0].name == "HoSt.LaB.example."
    });
    check(&["alias.lab.example"], &|m| m.answers.len() == 2);
    check(&["_echo._tcp.lab.example", "SRV"], &|m| {
        m.additionals.len() == 1
    });
    check(&["mail.lab.example", "MX"], &|m| {
        m.data("MX") == ["10 host.lab.example."]
    });
    check(&["words.lab.example", "TXT"], &|m| {
        m.data("TXT")[0].contains("\\xff\\x00")
    });
    check(&["odd.lab.example", "TYPE65280"], &|m| {
        m.data("TYPE65280") == ["\\# 4 0001feff"]
    });
    // NODATA and NXDOMAIN, each with an SOA record for the negative caching TTL.
    check(&["words.lab.example"], &|m| {
        m.rcode == "NOERROR" && m.authorities[0].ttl == 33
    });
    check(&["none.lab.example"], &|m| {
        m.rcode == "NXDOMAIN" && m.authorities[0].ttl == 33
    });
    check(&["none.shop.svc.cluster.local"], &|m| m.rcode == "NXDOMAIN");
    check(&["broken.lab.example"], &|m| m.rcode == "SERVFAIL");
    check(&["refused.lab.example"], &|m| m.rcode == "REFUSED");
    // Truncated over UDP, then retried over TCP; and a datagram as large as the client's EDNS size allows.
    check(&["large.lab.example", "TXT", "--udp"], &|m| {
        m.has_flag("tc") && m.answers.is_empty()
    });
    check(&["large.lab.example", "TXT"], &|m| m.answers.len() == 40);
    check(&["many.lab.example", "A", "--tcp"], &|m| {
        m.answers.len() == 100
    });
    check(&["large.lab.example", "TXT", "--edns", "8000"], &|m| {
        m.answers.len() == 40
    });
    let option = [
        "host.lab.example",
        "A",
        "--edns",
        "1232",
        "--dnssec",
        "--option",
        "10=0011",
    ];
    check(&option, &|m| {
        let edns = m.edns.as_ref().unwrap();
        let expected = [
            (10, "0011".to_owned()),
            (UNKNOWN_OPTION.0, UNKNOWN_OPTION.1.to_owned()),
        ];
        edns.options == expected && edns.dnssec_ok
    });
}

#[test]
fn upstream_queries_use_the_pods_address_and_transport() {
    let (lab, _lock) = lab();
    let client = lab.v4("shop/client", 0).unwrap().ip();
    let name = "only-once.lab.example";
    query(lab, "shop/client", &[name, "A", "--udp"]);
    query(lab, "shop/client", &[name, "SRV", "--tcp"]);
    assert_eq!(
        upstream_queries(lab, &format!("{name}."), &["A", "SRV"]),
        [
            format!("udp {client} {name}. A"),
            format!("tcp {client} {name}. SRV")
        ]
    );
}

#[test]
fn a_mesh_name_exists_for_every_record_type() {
    let (lab, _lock) = lab();
    // Upstream returns NXDOMAIN, which would make a client drop the cached addresses too.
    let plain = query_ok(lab, "outside/legacy", &["api.test", "HTTPS"]);
    assert_eq!(plain.message().unwrap().rcode, "NXDOMAIN");
    let result = query_ok(lab, "names/asker", &["api.test", "HTTPS"]);
    let message = result.message().unwrap();
    assert_eq!(message.rcode, "NOERROR");
    assert_eq!(message.authorities[0].record_type, "SOA");
}

#[test]
fn a_query_goes_to_the_server_that_the_pod_addressed() {
    let (lab, _lock) = lab();
    // This pod runs no DNS server, while the node's server knows the name and its response is cached.
    let server = lab.v4("outside/legacy", 0).unwrap().ip().to_string();
    for transport in ["--udp", "--tcp"] {
        let rcode = |query_args: &[&str]| {
            let result = query(lab, "shop/client", &[query_args, &[transport]].concat());
            result.message().unwrap().rcode.clone()
        };
        assert_eq!(rcode(&["host.lab.example"]), "NOERROR");
        assert_eq!(
            rcode(&["host.lab.example", "--server", &server]),
            "SERVFAIL"
        );
        assert_eq!(rcode(&["web.shop", "--server", &server]), "NOERROR");
    }
}

#[test]
fn a_zone_transfer_reaches_the_server_that_the_pod_addressed() {
    let (lab, _lock) = lab();
    for transport in ["--udp", "--tcp"] {
        let arguments = ["host.lab.example", "AXFR", transport];
        let [captured, direct] =
            ["shop/client", "outside/legacy"].map(|pod| query_ok(lab, pod, &arguments));

        assert_eq!(captured.message().unwrap().rcode, "NOERROR");
        assert_eq!(response_bytes(&captured), response_bytes(&direct));
    }
}

#[test]
fn a_tcp_query_reaches_a_server_in_the_mesh_with_the_pods_identity() {
    let (lab, _lock) = lab();
    let program = env!("CARGO_BIN_EXE_e2e");
    let manifest = format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: zone, namespace: names, labels: {{app: zone}}}}
spec:
  nodeName: node-b
  serviceAccountName: names
  containers:
  - name: dns
    image: zone
    command: ['{program}', serve-dns, /tmp]
    readinessProbe: {{tcpSocket: {{port: 53}}}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: zone, namespace: names}}
spec:
  selector: {{matchLabels: {{app: zone}}}}
  rules: [{{from: [{{source: {{principals: [cluster.local/ns/shop/sa/client]}}}}]}}]
"
    );
    lab.apply(&manifest).unwrap();
    lab.wait_ready("names/zone").unwrap();
    lab.wait_for_policy("names/zone", "names/zone").unwrap();
    let server = lab.v4("names/zone", 0).unwrap().ip().to_string();
    let rcode = |from| {
        let result = query(
            lab,
            from,
            &["host.lab.example", "--tcp", "--server", &server],
        );
        result.message().unwrap().rcode.clone()
    };

    let answered = eventually("the server answers", HANG_TIMEOUT, || {
        ensure!(rcode("shop/client") == "NOERROR");
        Ok(())
    });
    answered.unwrap();
    assert_eq!(rcode("shop/stranger"), "SERVFAIL");
}
