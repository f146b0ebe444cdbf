// SPDX-License-Identifier: Apache-2.0
//! What a cluster refuses: requests to its gateway for services that are not global, and peers under another root.

use e2e::handle::every_attempt;
use e2e::harness::ca::Ca;
use e2e::topology::{Cluster, Node};
use e2e::workloads::hostile::http2::ReceivedFrames;
use e2e::workloads::traffic::Outcome;

use super::fixture::{
    ANY, OnDrop, assert_vault_fails, east_west_pod, gateway, lab, lock_exclusive, lock_shared,
    wait_for_backend, wait_for_pod, wait_for_vault,
};

/// Sends a CONNECT request to the second cluster's gateway, with a certificate from the first cluster's CA.
fn connect(authority: &str) -> ReceivedFrames {
    let dir = tempfile::tempdir_in(lab().state().root()).unwrap();
    let member = lab()
        .member_args("istio-system/ztunnel-a", "istio-system/ztunnel")
        .unwrap();
    let mut certify = lab().exec_command(Node::A.name(), &["native", "certify"]);
    let output = certify
        .args(member)
        .arg("--directory")
        .arg(dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let pem = ["certificate.pem", "key.pem"]
        .map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
    let credentials = dir.path().join("credentials.pem");
    std::fs::write(&credentials, pem.concat()).unwrap();
    let (target, credentials) = (
        format!("{}:15008", gateway()),
        credentials.to_str().unwrap(),
    );
    let arguments = [
        "hostile",
        "ask",
        &target,
        "--authority",
        authority,
        "--credentials",
        credentials,
    ];
    lab().exec_json(Node::A.name(), &arguments).unwrap()
}

#[test]
fn the_gateway_accepts_only_the_names_of_global_services() {
    let _lock = lock_shared();
    assert_eq!(connect("vault.shop.svc.cluster.local:80").status, Some(200));
    let pod = lab().v4("strict/ledger", 8080).unwrap().to_string();
    let ledger = "ledger.strict.svc.cluster.local:80";
    for (authority, status) in [
        (ledger, 404),
        ("vault.shop.svc.cluster.local:81", 404),
        ("10.96.0.30:80", 404),
        (&pod, 404),
    ] {
        let responses = every_attempt(|| Ok(connect(authority).status)).unwrap();
        assert!(
            responses.iter().all(|actual| *actual == Some(status)),
            "{authority}: {responses:?}"
        );
    }
    lab()
        .wait_for_log(&east_west_pod(Cluster::Second), &[ledger, "exposed"])
        .unwrap();
}

#[test]
fn a_cluster_with_an_unrelated_root_is_refused_with_the_reason() {
    let _lock = lock_exclusive();
    let (dir, roots) = (lab().state().ca(), lab().state().root_certificates());
    let restart = |root: &str| {
        lab().kill(Cluster::First.daemon()).unwrap();
        let published =
            e2e::handle::eventually("the root is published", e2e::handle::HANG_TIMEOUT, || {
                anyhow::ensure!(
                    std::fs::read_to_string(&roots)?.trim() == root.trim(),
                    "it is another one"
                );
                Ok(())
            });
        published.unwrap();
        lab().kill("ztunnel-a").unwrap();
        wait_for_backend(lab(), ANY, "web-a");
    };
    let unrelated = Ca::new("unrelated").unwrap();
    let files = unrelated.files(&[]).map(|(name, _)| dir.join(name));
    let shared = files.map(|path| (std::fs::read_to_string(&path).unwrap(), path));
    let shared_root = std::fs::read_to_string(&roots).unwrap();
    let _restored = OnDrop(|| {
        for (text, path) in &shared {
            std::fs::write(path, text).unwrap();
        }
        restart(&shared_root);
        wait_for_vault();
        wait_for_pod(lab(), "shop/vault", &format!("{ANY}:80"), "web-a").unwrap();
    });
    unrelated.write_to(&dir, &[&unrelated.root]).unwrap();
    restart(&unrelated.root);
    assert_vault_fails(&Outcome::Refused, &["10.77.4.128:15008", "untrusted root"]);
}
