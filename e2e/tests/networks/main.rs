// SPDX-License-Identifier: Apache-2.0
//! Multi-network: two clusters on separate networks. The second cluster's services are reached only through its
//! east-west gateway, with end-to-end mTLS and the same guarantees as local services.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod fixture;

use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::{Cluster, Node};
use e2e::workloads::traffic::{Outcome, Report};

use self::fixture::{
    CLIENT_ID, OnDrop, VAULT, VAULT_ID, WEB, assert_vault_fails, echo, gateway, lab,
    lock_exclusive, lock_shared, outbound_entry, responding_pod, socket_addr, traffic_ok,
    try_traffic, wait_for_mesh, wait_for_vault,
};

fn wait_for_web_backend(expected: &str) {
    eventually(&format!("{expected} responds"), HANG_TIMEOUT, || {
        let pod = responding_pod(socket_addr(WEB, 80))?;
        ensure!(pod == expected, "{pod} responded");
        Ok(())
    })
    .unwrap();
}

/// Stops the local endpoint of `web` until the returned guard is dropped.
fn without_web_a() -> OnDrop<impl FnMut()> {
    lab().keep_down("shop/web-a").unwrap();
    let wait_for_status = |status: &str| {
        let has_status = |workload: &serde_json::Value| workload["status"] == status;
        lab().wait_for_workload(Node::A, "shop/web-a", has_status)
    };
    let restored = OnDrop(move || {
        lab().allow_start("shop/web-a").unwrap();
        wait_for_status("Healthy").unwrap();
    });
    wait_for_status("Unhealthy").unwrap();
    wait_for_web_backend("web-b");
    restored
}

#[test]
fn pods_cannot_reach_pod_addresses_on_the_other_network() {
    let _lock = lock_shared();
    for (from, to) in [
        ("shop/client", "shop/vault"),
        ("outside/legacy", "shop/web-b"),
        ("shop/vault", "shop/client"),
    ] {
        for target in [
            lab().v4(to, 8080).unwrap(),
            lab().v6(to, 8080).unwrap(),
            lab().v4(to, 15008).unwrap(),
        ] {
            let report = try_traffic(from, &["get", &target.to_string()]);
            assert!(!report.is_done(), "{from} reached {target}");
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
    let counted = || {
        let metrics = lab().metrics(Node::A).unwrap();
        metrics.sum("istio_tcp_received_bytes_total", &labels) as u64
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
    assert!(error.contains("behind gateway 10.77.0.2:15008"), "{entry}");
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
    assert_vault_fails(&["status 401"]);
    drop(restored);
    wait_for_vault();
}

#[test]
fn an_unexpected_identity_behind_the_gateway_is_rejected() {
    let _lock = lock_exclusive();
    let remote_entry = |account: &str| {
        format!(
            "apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {{name: vault-far, namespace: shop, labels: {{app: vault}}}}
spec: {{network: network-2, serviceAccount: {account}}}
"
        )
    };
    {
        let _restored = OnDrop(|| drop(lab().apply(&remote_entry("vault")).unwrap()));
        lab().apply(&remote_entry("impostor")).unwrap();
        wait_for_mesh("the other account", |mesh| mesh.contains("impostor"));
        assert_vault_fails(&[
            "the destination is not one of",
            "/sa/impostor",
            "peer is spiffe://cluster.local/ns/shop/sa/vault",
        ]);
        // An endpoint without a service account cannot be verified, so no connection is attempted.
        lab().apply(&remote_entry("\"\"")).unwrap();
        wait_for_mesh("no account", |mesh| !mesh.contains("impostor"));
        assert_vault_fails(&[
            "names no identity that its endpoints on network \"network-2\" may have",
        ]);
    }
    wait_for_vault();
}

#[test]
fn a_gateway_with_an_unexpected_identity_is_rejected() {
    let _lock = lock_exclusive();
    let gateway = |account: &str| {
        format!(
            "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: network-2
  namespace: istio-system
  labels: {{topology.istio.io/network: network-2}}
  annotations: {{gateway.istio.io/service-account: {account}}}
spec:
  gatewayClassName: istio-remote
  addresses: [{{type: IPAddress, value: 10.77.0.2}}]
  listeners: [{{name: cross-network, port: 15008, protocol: HBONE, tls: {{mode: Terminate}}}}]
"
        )
    };
    {
        let _restored = OnDrop(|| drop(lab().apply(&gateway("istio-eastwestgateway")).unwrap()));
        lab().apply(&gateway("somebody-else")).unwrap();
        wait_for_mesh("the other account", |mesh| mesh.contains("somebody-else"));
        assert_vault_fails(&["peer 10.77.0.2:15008 is not one of", "/sa/somebody-else"]);
    }
    wait_for_vault();
}

#[test]
fn without_a_gateway_the_connection_fails_with_that_reason() {
    let _lock = lock_exclusive();
    let manifests = std::fs::read_dir(lab().state().manifests()).unwrap();
    let texts = manifests.filter_map(|file| std::fs::read_to_string(file.unwrap().path()).ok());
    let mut gateways = texts.filter(|text| text.contains("istio-remote"));
    let text = gateways.next().unwrap();
    {
        let _restored = OnDrop(|| drop(lab().apply(&text).unwrap()));
        lab().delete("gateway", "istio-system/network-2").unwrap();
        wait_for_mesh("no gateway", |mesh| !mesh.contains("networkGateway"));
        assert_vault_fails(&[
            "none of its ready endpoints has an address or a gateway that leads to it",
        ]);
    }
    wait_for_vault();
}

#[test]
fn traffic_fails_over_to_the_remote_network_and_back() {
    let _lock = lock_exclusive();
    for _request in 0..20 {
        assert_eq!(responding_pod(socket_addr(WEB, 80)).unwrap(), "web-a");
    }
    {
        let _restored = without_web_a();
        echo(socket_addr(WEB, 9000), 1 << 20);
    }
    wait_for_web_backend("web-a");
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
        let _restored = without_web_a();
        let bystander = lab().hold("shop/client", socket_addr(WEB, 9000)).unwrap();
        assert_transfer_reset(|| second.kill("shop/vault").unwrap());
        wait_for_vault();

        let files = std::fs::read_dir(second.state().manifests()).unwrap();
        let mut texts = files.filter_map(|file| std::fs::read_to_string(file.unwrap().path()).ok());
        let pod = texts
            .find(|text| text.contains("kind: Pod\n") && text.contains("name: vault\n"))
            .unwrap();
        let _recreated = OnDrop(|| {
            lab().wait_gone("shop/vault").unwrap();
            second.apply(&pod).unwrap();
        });
        assert_transfer_reset(|| second.delete("pod", "shop/vault").unwrap());
        assert_eq!(bystander.close().unwrap().outcome, Outcome::Done);
    }
    wait_for_vault();
    wait_for_web_backend("web-a");
}

#[test]
fn a_service_without_a_workload_entry_is_not_routed_to_the_other_network() {
    let _lock = lock_shared();
    // The ledger runs in the second cluster only.
    let report = try_traffic("shop/client", &["get", "10.96.0.30:80"]);
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    let fragments = ["10.96.0.30:80", "no workload backs it"];
    lab().wait_for_log("ztunnel-a", &fragments).unwrap();
}
