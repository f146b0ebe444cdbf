// SPDX-License-Identifier: Apache-2.0
//! A remote network that is declared with a WorkloadEntry and a Gateway of class `istio-remote`.

use e2e::topology::Cluster;
use e2e::workloads::traffic::Outcome;

use super::fixture::{
    OnDrop, VAULT, assert_vault_fails, echo, lab, link, lock_exclusive, socket_addr, unlink,
    wait_for_mesh, wait_for_vault,
};

fn apply_entry(account: &str) {
    let manifest = format!(
        "apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {{name: vault-far, namespace: shop, labels: {{app: vault}}}}
spec: {{network: network-2, serviceAccount: {account}}}
"
    );
    lab().apply(&manifest).unwrap();
}

fn apply_gateway(account: &str) {
    let manifest = format!(
        "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: network-2
  namespace: istio-system
  labels: {{topology.istio.io/network: network-2}}
  annotations: {{gateway.istio.io/service-account: {account}}}
spec:
  gatewayClassName: istio-remote
  addresses: [{{type: IPAddress, value: 10.77.4.128}}]
  listeners: [{{name: cross-network, port: 15008, protocol: HBONE, tls: {{mode: Terminate}}}}]
"
    );
    lab().apply(&manifest).unwrap();
}

/// Replaces the first cluster's link by a declaration, until the returned guard is dropped.
fn declare() -> OnDrop<impl FnMut()> {
    let restored = OnDrop(|| {
        lab().delete("workloadentry", "shop/vault-far").unwrap();
        let _deleted_by_the_test = lab().delete("gateway", "istio-system/network-2");
        wait_for_mesh("no declaration", |mesh| !mesh.contains("vault-far"));
        link();
    });
    unlink();
    apply_gateway("istio-eastwestgateway");
    apply_entry("vault");
    wait_for_vault();
    restored
}

#[test]
fn a_declared_workload_is_reached_only_with_the_declared_identities() {
    let _lock = lock_exclusive();
    let _restored = declare();
    echo(socket_addr(VAULT, 9000), 1 << 20);

    apply_entry("impostor");
    wait_for_mesh("the other account", |mesh| mesh.contains("impostor"));
    assert_vault_fails(
        &Outcome::Reset,
        &[
            "the destination is not one of",
            "/sa/impostor",
            "peer is spiffe://cluster.local/ns/shop/sa/vault",
        ],
    );
    // An endpoint without a service account cannot be verified, so no connection is attempted.
    apply_entry("\"\"");
    wait_for_mesh("no account", |mesh| !mesh.contains("impostor"));
    assert_vault_fails(
        &Outcome::Reset,
        &["names no identity that its endpoints on network \"network-2\" may have"],
    );
    apply_entry("vault");
    wait_for_vault();

    apply_gateway("somebody-else");
    wait_for_mesh("the other account", |mesh| mesh.contains("somebody-else"));
    assert_vault_fails(
        &Outcome::Reset,
        &["peer 10.77.4.128:15008 is not one of", "/sa/somebody-else"],
    );

    lab().delete("gateway", "istio-system/network-2").unwrap();
    wait_for_mesh("no gateway", |mesh| !mesh.contains("somebody-else"));
    assert_vault_fails(
        &Outcome::Refused,
        &["none of its ready endpoints has an address or a gateway that leads to it"],
    );
}

#[test]
fn a_declaration_needs_no_multi_cluster_setting() {
    let _lock = lock_exclusive();
    let _restored = declare();
    let restart = |environment: &str, is_global: bool| {
        std::fs::write(lab().state().control_plane_environment(), environment).unwrap();
        lab().kill(Cluster::First.daemon()).unwrap();
        wait_for_mesh("the restarted control plane's services", |mesh| {
            mesh.contains("\"exposed\":true") == is_global
        });
    };
    let _enabled = OnDrop(|| restart("", true));
    restart("AMBIENT_ENABLE_MULTI_NETWORK=false", false);
    echo(socket_addr(VAULT, 9000), 1 << 20);
}
