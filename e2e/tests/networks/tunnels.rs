// SPDX-License-Identifier: Apache-2.0
//! A service on another network is reached through its east-west gateway, with end-to-end mTLS and the same guarantees
//! as a local service.

use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::manifests;
use e2e::topology::{Cluster, Node};
use e2e::workloads::traffic::{Outcome, Report};

use super::fixture::{
    self, CLIENT_ID, OnDrop, VAULT, VAULT_ID, WEB, assert_vault_fails, echo, gateway, lab,
    lock_exclusive, lock_shared, outbound_entry, socket_addr, traffic_ok, try_traffic,
    wait_for_backend, wait_for_vault, without_web_a,
};

#[test]
fn the_pod_ranges_overlap_and_a_pod_address_never_leads_to_the_other_network() {
    let _lock = lock_shared();
    let pods = lab().state().pods().unwrap();
    for pod in pods.iter().filter(|pod| !pod.host_network) {
        assert_eq!(
            pod.addresses.unwrap().v4.octets()[..3],
            [10, 77, 1],
            "{pod:?}"
        );
    }
    for (from, to) in [
        ("shop/client", "vault"),
        ("outside/legacy", "web-b"),
        ("shop/vault", "client"),
    ] {
        let pod = format!("shop/{to}");
        for target in [
            lab().v4(&pod, 8080),
            lab().v6(&pod, 8080),
            lab().v4(&pod, 15008),
        ] {
            let target = target.unwrap().to_string();
            // A local pod may have the same address.
            let response = try_traffic(from, &["get", &target])
                .response
                .unwrap_or_default();
            assert!(
                !response.contains(&format!(r#""pod":"{to}""#)),
                "{from} reached {target}: {response}"
            );
        }
    }
}

#[test]
fn a_remote_service_is_reached_and_both_proxies_log_both_ends() {
    let _lock = lock_shared();
    let report = echo(socket_addr(VAULT, 9000), 1 << 20);
    let outbound = outbound_entry(&report);
    let seen_by_client = [
        ("src.identity", CLIENT_ID),
        ("dst.identity", VAULT_ID),
        ("dst.addr", &format!("{}:15008", gateway())),
        ("dst.hbone_addr", "vault.shop.svc.cluster.local:9000"),
        ("dst.service", "vault.shop.svc.cluster.local"),
        // Reported by the peer: the client's cluster has no such pod.
        ("dst.workload", "vault"),
        ("dst.namespace", "shop"),
        ("dst.cluster", "Kubernetes-2"),
        ("bytes_sent", "1048576"),
        ("bytes_recv", "1048576"),
    ];
    for (field, value) in seen_by_client {
        assert!(outbound.is(field, value), "{field} of {outbound}");
    }
    let inbound = lab()
        .wait_for_access_log(Node::B, "the inbound connection", |entry| {
            entry.is_final() && entry.number("bytes_recv") == Some(1 << 20)
        })
        .unwrap();
    let seen_by_server = [
        ("src.identity", CLIENT_ID),
        // Reported by the peer: an address on another network identifies nothing here.
        ("src.workload", "client"),
        ("src.cluster", "Kubernetes"),
        ("dst.identity", VAULT_ID),
        ("dst.hbone_addr", "vault.shop.svc.cluster.local:9000"),
        ("bytes_sent", "1048576"),
    ];
    for (field, value) in seen_by_server {
        assert!(inbound.is(field, value), "{field} of {inbound}");
    }
}

#[test]
fn bytes_are_counted_under_the_remote_destinations_labels() {
    let _lock = lock_shared();
    let labels = [
        ("reporter", "source"),
        ("destination_workload", "vault"),
        ("destination_principal", VAULT_ID),
        ("destination_cluster", "Kubernetes-2"),
        ("destination_service", "vault.shop.svc.cluster.local"),
        ("connection_security_policy", "mutual_tls"),
    ];
    assert_counted(Node::A, &labels);
}

#[test]
fn the_destination_counts_bytes_under_the_original_caller_and_its_cluster() {
    let _lock = lock_shared();
    let labels = [
        ("reporter", "destination"),
        ("source_workload", "client"),
        ("source_principal", CLIENT_ID),
        ("source_cluster", "Kubernetes"),
        ("destination_cluster", "Kubernetes-2"),
    ];
    assert_counted(Node::B, &labels);
}

fn assert_counted(node: Node, labels: &[(&str, &str)]) {
    let counted = || {
        let metrics = lab().metrics(node).unwrap();
        metrics.sum("istio_tcp_received_bytes_total", labels) as u64
    };
    let before = counted();
    echo(socket_addr(VAULT, 9000), 77_777);
    eventually("the bytes are counted", HANG_TIMEOUT, || {
        let now = counted();
        ensure!(now >= before + 77_777, "{now} after {before}");
        Ok(())
    })
    .unwrap();
}

#[test]
fn neither_the_link_nor_the_gateway_sees_plaintext() {
    let _lock = lock_shared();
    let marker = "only-for-the-two-ends";
    let captures = Node::ALL.map(|node| lab().start_capture(node, Some(marker)).unwrap());
    let target = socket_addr(VAULT, 9000).to_string();
    traffic_ok(
        "shop/client",
        &["echo", &target, "--bytes", "300000", "--marker", marker],
    );
    let [client_node, server_node] = captures.map(|capture| capture.finish().unwrap());
    for traffic in [&client_node, &server_node] {
        let plaintext: Vec<_> = traffic.with_marker().collect();
        assert!(plaintext.is_empty(), "{plaintext:?}");
    }
    let client: IpAddr = lab()
        .pod("shop/client")
        .unwrap()
        .addresses
        .unwrap()
        .v4
        .into();
    let link_flows: Vec<_> = client_node
        .between(client, gateway())
        .filter(|flow| flow.bytes > 0)
        .collect();
    assert!(!link_flows.is_empty());
    assert!(link_flows.iter().all(|flow| flow.tls), "{link_flows:?}");
    // The gateway forwards the inner tunnel unchanged: TLS records, enough of them to hold the payload.
    let vault: IpAddr = lab()
        .pod("shop/vault")
        .unwrap()
        .addresses
        .unwrap()
        .v4
        .into();
    let pod_flows: Vec<_> = server_node
        .flows
        .iter()
        .filter(|flow| flow.destination == SocketAddr::new(vault, 15008) && flow.bytes > 0)
        .collect();
    let bytes: u64 = pod_flows.iter().map(|flow| flow.bytes).sum();
    assert!(bytes >= 300_000, "{pod_flows:?}");
    assert!(pod_flows.iter().all(|flow| flow.tls), "{pod_flows:?}");
}

#[test]
fn tcp_semantics_hold_across_networks() {
    let _lock = lock_shared();
    let (sink, finish, http) = (
        socket_addr(VAULT, 9002),
        socket_addr(VAULT, 9003),
        socket_addr(VAULT, 80),
    );
    traffic_ok(
        "shop/client",
        &["greet", &socket_addr(VAULT, 9001).to_string()],
    );
    for bytes in ["0", "3000000"] {
        traffic_ok(
            "shop/client",
            &["finish-after-sending", &sink.to_string(), "--bytes", bytes],
        );
    }
    let (finish, http) = (finish.to_string(), http.to_string());
    traffic_ok(
        "shop/client",
        &[
            "finish-after-server",
            &finish,
            "--receipts",
            &http,
            "--bytes",
            "3000000",
        ],
    );
    traffic_ok(
        "shop/client",
        &[
            "drip",
            &socket_addr(VAULT, 9000).to_string(),
            "--writes",
            "100000",
        ],
    );
    let many = [
        "parallel",
        &socket_addr(VAULT, 9000).to_string(),
        "--connections",
        "300",
    ];
    assert_eq!(traffic_ok("shop/client", &many).connections, 300);
    echo(socket_addr(VAULT, 9000), 200 << 20);
    echo("[fd96::20]:9000".parse().unwrap(), 100_000);
}

#[test]
fn authorization_uses_the_clients_identity_not_the_gateways() {
    let _lock = lock_shared();
    lab()
        .wait_for_policy("shop/vault", "shop/vault-clients")
        .unwrap();
    let target = socket_addr(VAULT, 9000).to_string();
    let reports = lab()
        .require_denied("shop/stranger", &["echo", &target])
        .unwrap();
    assert!(
        reports
            .iter()
            .all(|report| report.outcome == Outcome::Reset),
        "{reports:?}"
    );
    let entry = outbound_entry(&reports[0]);
    let error = entry.error().unwrap_or_default();
    assert!(
        error.contains("behind gateway 10.77.4.128:15008"),
        "{entry}"
    );
    assert!(
        error.contains("refused CONNECT vault.shop.svc.cluster.local:9000 with status 401"),
        "{entry}"
    );
    let denied = lab()
        .wait_for_access_log(Node::B, "the denial", |entry| {
            entry.is_final()
                && entry.is("src.identity", "spiffe://cluster.local/ns/shop/sa/stranger")
        })
        .unwrap();
    assert!(denied.error().is_some(), "{denied}");
}

#[test]
fn a_new_deny_policy_closes_the_open_connection() {
    let _lock = lock_exclusive();
    let connection = lab().hold("shop/client", socket_addr(VAULT, 9000)).unwrap();
    let second = lab().in_cluster(Cluster::Second);
    let restored = OnDrop(|| second.delete("authorizationpolicy", "shop/closed").unwrap());
    second
        .apply(
            "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: closed, namespace: shop}
spec:
  selector: {matchLabels: {app: vault}}
  action: DENY
  rules: [{from: [{source: {namespaces: [shop]}}]}]
",
        )
        .unwrap();
    let report = connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    let ended = lab()
        .wait_for_access_log(Node::B, "the end of the connection", |entry| {
            entry.is_final()
                && entry
                    .error()
                    .is_some_and(|error| error.contains("policy changed"))
        })
        .unwrap();
    assert!(ended.is("src.identity", CLIENT_ID), "{ended}");
    lab().wait_for_policy("shop/vault", "shop/closed").unwrap();
    assert_vault_fails(&Outcome::Reset, &["status 401"]);
    drop(restored);
    wait_for_vault();
}

#[test]
fn a_gateway_crash_resets_connections_with_a_reason_and_traffic_recovers() {
    fixture::gateway_restart();
}

/// Starts an endless transfer to the vault and asserts that `fault` ends it with a reset, not a clean close.
fn assert_transfer_reset(fault: impl FnOnce()) {
    let target = socket_addr(VAULT, 9000).to_string();
    let endless = (64_u64 << 30).to_string();
    let arguments = ["traffic", "echo", &target, "--bytes", &endless];
    let mut client = lab().exec_command("shop/client", &arguments);
    let client = client.stdin(Stdio::null()).stdout(Stdio::piped());
    let echoed = || -> anyhow::Result<f64> {
        let labels = [("reporter", "source"), ("destination_workload", "vault")];
        Ok(lab()
            .metrics(Node::A)?
            .sum("istio_tcp_sent_bytes_total", &labels))
    };
    let before = echoed().unwrap();
    let client = client.spawn().unwrap();
    eventually("the transfer has started", HANG_TIMEOUT, || {
        ensure!(echoed()? > before + 1e6, "less than a megabyte was echoed");
        Ok(())
    })
    .unwrap();
    fault();
    let output = client.wait_with_output().unwrap();
    let report: Report = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        report.outcome,
        Outcome::Reset,
        "must not close cleanly: {report:?}"
    );
    let entry = outbound_entry(&report);
    assert!(entry.is("dst.identity", VAULT_ID), "{entry}");
    let received = entry.number("bytes_recv");
    assert!(received > Some(0), "the transfer had not started: {entry}");
}

#[test]
fn a_destination_that_dies_mid_transfer_resets_only_its_own_connection() {
    let _lock = lock_exclusive();
    let second = lab().in_cluster(Cluster::Second);
    {
        // Both connections share the gateway and the outer tunnel to it.
        let _restored = without_web_a(lab());
        let bystander = lab().hold("shop/client", socket_addr(WEB, 9000)).unwrap();
        assert_transfer_reset(|| second.kill("shop/vault").unwrap());
        wait_for_vault();

        let built_in = manifests::BUILT_IN
            .iter()
            .flat_map(|(_, text)| manifests::documents(text).unwrap());
        let mut pods = built_in.filter(|object| object["kind"] == "Pod");
        let pod = pods
            .find(|pod| pod["metadata"]["name"] == "vault")
            .unwrap()
            .to_string();
        let _recreated = OnDrop(|| {
            lab().wait_gone("shop/vault").unwrap();
            second.apply(&pod).unwrap();
        });
        assert_transfer_reset(|| second.delete("pod", "shop/vault").unwrap());
        assert_eq!(bystander.close().unwrap().outcome, Outcome::Done);
    }
    wait_for_vault();
    wait_for_backend(lab(), WEB, "web-a");
}
