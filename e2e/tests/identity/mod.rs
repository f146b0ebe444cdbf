// SPDX-License-Identifier: Apache-2.0
//! Workload identity: which node may obtain which certificate, and which certificate is presented in the TLS handshake.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod machine;

use std::path::PathBuf;

use anyhow::ensure;
use e2e::handle::{Lab, SharedLab, every_attempt};
use e2e::topology::Node;
use e2e::workloads::cert_probe::CertReport;

static SHARED: SharedLab = SharedLab::new("identity", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

fn token(node: Node) -> PathBuf {
    let proxy = e2e::handle::proxy_of(node);
    lab()
        .state()
        .node(node)
        .join(format!("volumes/istio-system_{proxy}/tokens/istio-token"))
}

fn path_string(path: PathBuf) -> String {
    path.to_str().unwrap().to_owned()
}

/// Requests a certificate from the CA with the token of a node's ztunnel.
fn request_certificate(node: Node, identity: &str) -> CertReport {
    let (token, roots) = (
        path_string(token(node)),
        path_string(lab().state().root_certificates()),
    );
    lab()
        .exec_json(
            node.name(),
            &[
                "certificate",
                identity,
                "--token",
                &token,
                "--roots",
                &roots,
            ],
        )
        .unwrap()
}

/// Connects from node a to a pod's HBONE port with the client's identity.
fn dial(pod: &str, extra_args: &[&str]) -> CertReport {
    let target = lab().v4(pod, 15008).unwrap().to_string();
    let (token, roots) = (
        path_string(token(Node::A)),
        path_string(lab().state().root_certificates()),
    );
    let mut arguments = vec![
        "peer", &target, "--as", CLIENT, "--token", &token, "--roots", &roots,
    ];
    arguments.extend(extra_args);
    lab().exec_json("node-a", &arguments).unwrap()
}

const CLIENT: &str = "spiffe://cluster.local/ns/shop/sa/client";
/// Runs only on node b.
const VAULT: &str = "spiffe://cluster.local/ns/shop/sa/vault";

#[test]
fn an_identity_is_granted_to_the_node_its_pod_runs_on_and_to_no_other() {
    for (node, identity, granted) in [
        (Node::A, CLIENT, true),
        (Node::B, CLIENT, false),
        (Node::B, VAULT, true),
        (Node::A, VAULT, false),
    ] {
        let result = request_certificate(node, identity);
        match granted {
            true => {
                assert_eq!(result.error, None, "{node} requested {identity}");
                assert_eq!(result.identity.as_deref(), Some(identity));
                assert_eq!(result.names, [identity], "exactly one SAN");
                assert!(result.seconds_left.unwrap() > 60, "{result:?}");
            }
            false => {
                let error = result
                    .error
                    .unwrap_or_else(|| panic!("{node} was granted {identity}"));
                assert!(
                    !error.contains("pod"),
                    "the error reveals pod details: {error}"
                );
            }
        }
    }
}

#[test]
fn identities_without_a_pod_or_of_another_trust_domain_are_denied() {
    for identity in [
        "spiffe://cluster.local/ns/shop/sa/nobody",
        "spiffe://elsewhere.example/ns/shop/sa/client",
        "spiffe://cluster.local/ns/istio-system/sa/istiod",
    ] {
        assert!(
            request_certificate(Node::A, identity).error.is_some(),
            "{identity} was granted"
        );
    }
}

#[test]
fn without_a_token_there_is_no_certificate() {
    let roots = path_string(lab().state().root_certificates());
    let result: CertReport = lab()
        .exec_json("node-a", &["certificate", CLIENT, "--roots", &roots])
        .unwrap();
    assert!(result.error.is_some(), "{result:?}");
}

#[test]
fn an_identity_is_denied_once_its_last_pod_is_deleted() {
    let manifest = "apiVersion: v1
kind: ServiceAccount
metadata: {name: brief, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: brief, namespace: shop}
spec:
  nodeName: node-a
  serviceAccountName: brief
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app}]
";
    lab().apply(manifest).unwrap();
    lab().wait_ready("shop/brief").unwrap();
    lab().wait_for_mesh_member("shop/brief").unwrap();
    let identity = "spiffe://cluster.local/ns/shop/sa/brief";
    assert_eq!(request_certificate(Node::A, identity).error, None);
    lab().delete("pod", "shop/brief").unwrap();
    lab().wait_gone("shop/brief").unwrap();
    // The control plane has pushed the removal, so it knows of it.
    lab().wait_for_no_workload(Node::A, "shop/brief").unwrap();
    every_attempt(|| {
        ensure!(
            request_certificate(Node::A, identity).error.is_some(),
            "still granted"
        );
        Ok(())
    })
    .unwrap();
}

#[test]
fn every_certificate_on_the_wire_is_the_pods_own() {
    for (pod, identity) in [
        ("shop/client", CLIENT),
        ("shop/web-a", "spiffe://cluster.local/ns/shop/sa/web"),
        ("shop/web-b", "spiffe://cluster.local/ns/shop/sa/web"),
        ("shop/vault", VAULT),
        (
            "strict/ledger",
            "spiffe://cluster.local/ns/strict/sa/ledger",
        ),
    ] {
        let result = dial(pod, &[]);
        assert_eq!(result.error, None, "{pod}");
        assert_eq!(
            result.names,
            [identity],
            "{pod} must present only its own identity"
        );
        assert_eq!(result.tls.as_deref(), Some("TLSv1_3"), "{pod}");
        assert_eq!(
            result.key_exchange.as_deref(),
            Some("X25519MLKEM768"),
            "{pod}"
        );
        assert_eq!(result.protocol.as_deref(), Some("h2"), "{pod}");
    }
}

#[test]
fn a_client_without_a_certificate_is_rejected() {
    let result = dial("shop/web-b", &["--anonymous"]);
    assert!(result.error.is_some(), "{result:?}");
}

#[test]
fn the_access_log_never_shows_ztunnels_own_identity() {
    for target in [
        lab().v4("shop/web-a", 9000).unwrap(),
        lab().v4("shop/web-b", 9000).unwrap(),
    ] {
        assert!(
            lab()
                .traffic("shop/client", &["echo", &target.to_string()])
                .unwrap()
                .is_done()
        );
    }
    for node in Node::ALL {
        lab()
            .wait_for_access_log(node, "anything", |_| true)
            .unwrap();
        for entry in lab().access_log(node).unwrap() {
            for field in ["src.identity", "dst.identity"] {
                let identity = entry.field(field).unwrap_or_default();
                assert!(!identity.contains("/sa/ztunnel"), "{entry}");
            }
        }
    }
}
