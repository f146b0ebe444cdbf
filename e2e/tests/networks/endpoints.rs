// SPDX-License-Identifier: Apache-2.0
//! Which endpoints a client uses: merged services, local preference, a cluster that is cut off, and Linkerd's names. The
//! same cases run across networks and on a flat network.

use std::time::Duration;

use e2e::handle::Lab;
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use super::API_SERVERS;
use super::fixture::{
    ANY, CLIENT_ID, VAULT, WEB, assert_only, flat_lab, lab, lock_exclusive, lock_shared, partition,
    socket_addr, wait_for_backend, wait_for_pod, without_web_a,
};

fn endpoints_merge(lab: &Lab) {
    for from in ["shop/client", "shop/vault"] {
        for pod in ["web-a", "web-b"] {
            wait_for_pod(lab, from, "any.shop:80", pod).unwrap();
        }
    }
}

fn local_endpoints_are_preferred(lab: &'static Lab) {
    assert_only(lab, WEB, "web-a");
    {
        let _restored = without_web_a(lab);
        let target = socket_addr(WEB, 9000).to_string();
        let report = lab
            .traffic("shop/client", &["echo", &target, "--bytes", "1048576"])
            .unwrap();
        assert!(report.is_done(), "{report:?}");
    }
    wait_for_backend(lab, WEB, "web-a");
    assert_only(lab, WEB, "web-a");
}

fn linkerd_names_answer(lab: &Lab) {
    wait_for_backend(lab, "books-kubernetes-2", "web-b");
    assert_only(lab, "books-kubernetes-2", "web-b");
    wait_for_backend(lab, "catalog-federated", "web-a");
    wait_for_backend(lab, "catalog-federated", "web-b");
    // The labels leave the services themselves local.
    assert_only(lab, "books", "web-a");
    assert_only(lab, "catalog", "web-a");
}

fn other_services_stay_local(lab: &Lab) {
    // The ledger runs in the second cluster only.
    let reports = lab
        .require_denied("shop/client", &["get", "10.96.0.30:80"])
        .unwrap();
    assert!(
        reports
            .iter()
            .all(|report| report.outcome == Outcome::Refused),
        "{reports:?}"
    );
    lab.wait_for_log("ztunnel-a", &["10.96.0.30:80", "no workload backs it"])
        .unwrap();
}

/// The bound is wall time, so only the stage with real API servers checks it.
pub(crate) fn cut_off_cluster_is_avoided(lab: &Lab, proxy: &str) {
    if API_SERVERS {
        partition(lab, proxy, Duration::from_secs(20))
            .assert_within("avoided", Duration::from_secs(5));
    } else {
        partition(lab, proxy, Duration::ZERO);
    }
}

#[test]
fn endpoints_merge_across_networks() {
    let _lock = lock_shared();
    endpoints_merge(lab());
}

#[test]
fn traffic_fails_over_to_the_remote_network_and_back() {
    let _lock = lock_exclusive();
    local_endpoints_are_preferred(lab());
}

#[test]
fn exported_and_federated_services_answer_across_networks() {
    let _lock = lock_shared();
    linkerd_names_answer(lab());
}

#[test]
fn a_service_that_is_not_global_is_not_routed_to_the_other_network() {
    let _lock = lock_shared();
    other_services_stay_local(lab());
}

#[test]
fn a_gateway_that_is_cut_off_is_avoided_and_used_again() {
    let _lock = lock_exclusive();
    cut_off_cluster_is_avoided(lab(), "node-a");
}

#[test]
fn the_same_holds_on_a_flat_network() {
    let _lock = lock_exclusive();
    let lab = flat_lab();
    endpoints_merge(lab);
    linkerd_names_answer(lab);
    other_services_stay_local(lab);

    let vault = socket_addr(VAULT, 9000).to_string();
    lab.wait_for_policy("shop/vault", "shop/vault-clients")
        .unwrap();
    lab.require_denied("shop/stranger", &["echo", &vault])
        .unwrap();
    let report = lab
        .traffic("shop/client", &["echo", &vault, "--bytes", "4321"])
        .unwrap();
    assert!(report.is_done(), "{report:?}");
    let entry = |node| {
        let found = lab.wait_for_access_log(node, "the connection", |entry| {
            entry.number("bytes_sent") == Some(4321)
        });
        found.unwrap()
    };
    let (outbound, inbound) = (entry(Node::A), entry(Node::B));
    let pod = lab.v4("shop/vault", 15008).unwrap().to_string();
    assert!(
        outbound.is("dst.addr", &pod),
        "no gateway is used: {outbound}"
    );
    assert!(outbound.is("dst.cluster", "Kubernetes-2"), "{outbound}");
    for (field, value) in [
        ("src.identity", CLIENT_ID),
        ("src.workload", "client"),
        ("src.cluster", "Kubernetes"),
    ] {
        assert!(inbound.is(field, value), "{field} of {inbound}");
    }

    local_endpoints_are_preferred(lab);
    wait_for_backend(lab, ANY, "web-a");
    cut_off_cluster_is_avoided(lab, "node-a");
}
