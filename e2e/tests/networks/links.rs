// SPDX-License-Identifier: Apache-2.0
//! The link to a remote cluster is added, rotated, interrupted and removed while the control plane runs.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::lab::links::directory_secret;
use e2e::topology::Cluster;
use e2e::workloads::traffic::Outcome;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::API_SERVERS;
use super::fixture::{
    ANY, OnDrop, VAULT, ambient_ok, assert_only, assert_vault_fails, lab, link, lock_exclusive,
    unlink, wait_for_backend, wait_for_mesh,
};

/// Waits until the first control plane's status of the second cluster satisfies `predicate`.
fn wait_for_status(description: &str, predicate: impl Fn(&Value) -> bool) {
    let check = || {
        let report = lab().traffic(
            Cluster::First.daemon(),
            &["get", "127.0.0.1:8080", "/debug/clusterz"],
        )?;
        let page: Value = serde_json::from_str(&report.response.unwrap_or_default())?;
        let mut clusters = page.as_array().into_iter().flatten();
        let status = clusters
            .find(|cluster| cluster["id"] == Cluster::Second.id())
            .with_context(|| page.to_string())?;
        ensure!(predicate(status), "{status}");
        Ok(())
    };
    eventually(description, HANG_TIMEOUT, check).unwrap();
}

/// Runs `change` while the client calls the vault, which has remote endpoints only. No request may fail.
fn under_traffic(change: impl FnOnce()) {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                assert_only(lab(), VAULT, "vault");
            }
        });
        let _stop = OnDrop(|| done.store(true, Ordering::Relaxed));
        change();
    });
    assert_only(lab(), VAULT, "vault");
}

/// A service that exists only in the copy of the second cluster's directory.
const MARKER: &str = "apiVersion: v1
kind: Service
metadata: {name: only-in-copy, namespace: shop, labels: {istio.io/global: 'true'}}
spec: {selector: {app: web}, clusterIP: 10.96.0.60, ports: [{port: 8080}]}
";

/// Points the remote Secret to `directory`, and waits until it is in use.
fn rotate_to(directory: &Path) {
    lab()
        .apply(&directory_secret(Cluster::Second, directory))
        .unwrap();
    let is_copy = directory != second_directory();
    wait_for_mesh("the new directory is in use", |mesh| {
        mesh.contains("only-in-copy") == is_copy
    });
}

fn second_directory() -> PathBuf {
    lab().in_cluster(Cluster::Second).state().manifests()
}

/// A copy of the second cluster's objects, which a test can take away without stopping that cluster.
fn copy_second_directory(name: &str) -> PathBuf {
    let copy = lab().state().root().join(name);
    // It fails if a temporary file disappears meanwhile.
    let copied = eventually("the directory is copied", HANG_TIMEOUT, || {
        let status = Command::new("cp")
            .arg("-aT")
            .args([&second_directory(), &copy])
            .status()?;
        ensure!(status.success(), "{status}");
        Ok(())
    });
    copied.unwrap();
    std::fs::write(copy.join("marker.yaml"), MARKER).unwrap();
    copy
}

/// Checks that a change in the second cluster still reaches the client.
fn assert_changes_arrive() {
    let second = lab().in_cluster(Cluster::Second);
    let _restored = OnDrop(|| {
        second
            .label("service", "shop/vault", &["istio.io/global=true"])
            .unwrap();
        wait_for_backend(lab(), VAULT, "vault");
    });
    second
        .label("service", "shop/vault", &["istio.io/global-"])
        .unwrap();
    wait_for_mesh("the vault has no remote endpoint", |mesh| {
        !mesh.contains("15008/shop/vault.shop")
    });
    assert_vault_fails(&Outcome::Refused, &["no workload backs it"]);
}

/// Restarts the first control plane, and waits until ztunnel has its configuration.
fn restart_control_plane() {
    const LATER: &str = "{apiVersion: v1, kind: Service, metadata: {name: later, namespace: shop}, spec: {clusterIP: 10.96.0.61, ports: [{port: 80}]}}";

    let file = lab().state().control_plane_environment();
    let before = std::fs::read_to_string(&file).unwrap_or_default();
    std::fs::write(
        &file,
        format!("{before}\nPILOT_REMOTE_CLUSTER_TIMEOUT=2s\n"),
    )
    .unwrap();
    let _restored = OnDrop(|| std::fs::write(&file, &before).unwrap());

    // It stores the exports before it exits.
    let old = lab().process(Cluster::First.daemon()).unwrap();
    old.signal(Signal::SIGTERM).unwrap();
    wait_for_status("the new process has given up waiting", |status| {
        status["syncStatus"] == "timeout"
    });

    lab().apply(LATER).unwrap();
    wait_for_mesh("ztunnel has reconnected", |mesh| {
        mesh.contains("later.shop")
    });
    lab().delete("service", "shop/later").unwrap();
}

#[test]
fn a_link_is_removed_added_and_rotated() {
    let _lock = lock_exclusive();
    {
        let _linked = OnDrop(link);
        unlink();
        assert_vault_fails(&Outcome::Refused, &["no workload backs it"]);
        assert_only(lab(), ANY, "web-a");
    }
    under_traffic(|| {
        if API_SERVERS {
            ambient_ok(&[
                "cluster",
                "link",
                "--remote-context",
                "cluster-2",
                "--rotate",
            ]);
        } else {
            rotate_to(&copy_second_directory("rotated"));
            rotate_to(&second_directory());
        }
    });
    assert_changes_arrive();
}

#[test]
fn a_remote_source_that_is_down_keeps_its_last_endpoints_across_a_restart() {
    let _lock = lock_exclusive();
    let is_down =
        |status: &Value| status["syncStatus"] == "disconnected" && status["lastError"].is_string();
    let wait_for_sync = || {
        wait_for_status("the cluster is synced", |status| {
            status["syncStatus"] == "synced"
        })
    };
    if API_SERVERS {
        let _restarted = OnDrop(|| {
            lab().allow_start("kube-apiserver-2").unwrap();
            wait_for_sync();
        });
        under_traffic(|| {
            lab().keep_down("kube-apiserver-2").unwrap();
            wait_for_status("the cluster is down", is_down);
            restart_control_plane();
        });
    } else {
        let _restored = OnDrop(|| rotate_to(&second_directory()));
        let copy = copy_second_directory("interrupted");
        rotate_to(&copy);
        let moved = copy.with_extension("moved");
        under_traffic(|| {
            std::fs::rename(&copy, &moved).unwrap();
            wait_for_status("the cluster is down", is_down);
            restart_control_plane();
        });
        std::fs::rename(&moved, &copy).unwrap();
        wait_for_sync();
    }
    assert_changes_arrive();
}
