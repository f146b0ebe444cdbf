// SPDX-License-Identifier: Apache-2.0
//! The lab's tour passes in each mode: pods join the mesh in one CNI call, and the gateway gets a reachable address.

use anyhow::{Result, ensure};
use e2e::topology::Node;

use crate::fixture::MeshLab;

/// `prefix` starts each pod's IPv4 address.
fn tour(mode: &str, prefix: &str) -> Result<()> {
    let lab = MeshLab::start(mode, &["--ipam-cilium-node-update-rate=1s"], &[], "")?;
    let report = e2e::tour::run(&lab, |_progress| {})?;
    ensure!(report.passed(), "{}", report.table(e2e::tour::Colour::None));
    let address = lab.v4("shop/client", 0)?.ip().to_string();
    assert!(address.starts_with(prefix), "{address}");
    if mode != "none" {
        assert_eq!(lab.allocations(Node::A)?[&address], "shop/client");
    }
    Ok(())
}

#[test]
fn the_tour_passes_in_cluster_pool_mode() -> Result<()> {
    tour("cluster-pool", "10.244.")
}

#[test]
fn the_tour_passes_in_multi_pool_mode() -> Result<()> {
    tour("multi-pool", "10.244.")
}

#[test]
fn the_tour_passes_in_kubernetes_mode() -> Result<()> {
    tour("kubernetes", "10.77.1.")
}

#[test]
fn the_tour_passes_in_crd_mode() -> Result<()> {
    tour("crd", "10.77.1.")
}

#[test]
fn the_tour_passes_behind_another_cni() -> Result<()> {
    tour("none", "10.77.1.")
}
