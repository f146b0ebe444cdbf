// SPDX-License-Identifier: Apache-2.0
//! Tests the node agent binary in its own network namespace, with a manifest directory, the CNI plugin, a fake ztunnel
//! and real pod namespaces.

mod swap;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::lab::{DEL_DELAY, FakeZtunnel, Lab, NAMESPACE, PLAIN_NAMESPACE, add_request};
use crate::support::{
    FAMILIES, HANG_TIMEOUT, NetnsPair, accept, application, assert_ping_pong, connect, node_ip,
    pod_ip, proxy,
};
use capture::Netns;
use capture::contract::NAT_TABLE;
use redirect::rules::model::Family;
use redirect::rules::nftables;
use serde_json::{Value, json};

#[test]
fn the_plugin_is_installed_in_the_first_conflist_and_outlives_its_agent() {
    let mut lab = Lab::new();
    let is_ours = |list: &Value, version: &str| {
        let plugins = list["plugins"].as_array().unwrap();
        plugins.len() == 2 && plugins[0]["version"] == version && plugins[1]["type"] == "istio-cni"
    };
    assert!(is_ours(&lab.conflist(), "first"), "{}", lab.conflist());
    lab.write_primary("second");
    lab.wait_until("the conflist follows the primary CNI config", || {
        is_ours(&lab.conflist(), "second")
    });
    lab.wait_until("the repair is counted", || {
        let metrics = lab.http("/metrics").unwrap();
        metrics.contains("redirect_cni_repaired_total 1")
    });
    // Simulate a node reboot: no agent runs yet, and the primary CNI has just written its config.
    lab.kill_agent();
    lab.write_primary("third");
    let error = lab.plugin("ADD", "u1").unwrap_err();
    assert!(
        error.contains("shop/web") && error.contains("no agent at"),
        "{error}"
    );
    lab.plugin("DEL", "u1").expect("DEL always succeeds");
    lab.start_agent();
    lab.wait_until("the conflist is updated", || {
        is_ours(&lab.conflist(), "third")
    });
}

#[test]
fn a_pod_starts_once_captured_and_served_and_is_released_when_its_label_is_removed() {
    let lab = Lab::new();
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    assert!(lab.has_rules());
    assert!(lab.node_rules_name_pod());
    lab.wait_until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.plugin("CHECK", "u1").unwrap();
    let outbound = proxy(&lab.pair.pod, 15001);
    connect(&lab.pair.pod, SocketAddr::new(node_ip(Family::V4), 8080)).unwrap();
    accept(&outbound);

    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    ztunnel.expect("del u1");
    lab.wait_until("not annotated", || lab.annotation().is_none());
    lab.wait_until("released", || !lab.has_rules());
    let server = application(&lab.pair.node, 8080);
    connect(&lab.pair.pod, SocketAddr::new(node_ip(Family::V4), 8080)).unwrap();
    accept(&server);

    lab.apply("namespace.yaml", NAMESPACE);
    ztunnel.expect(&add_request(&lab, "u1"));
    lab.wait_until("annotated again", || {
        lab.annotation().as_deref() == Some("enabled")
    });

    std::fs::remove_file(lab.manifests().join("pod-web.json")).unwrap();
    ztunnel.expect("del u1");
    lab.wait_until("the pod state is deleted", || {
        !lab.run_dir().join("pods/u1.json").exists()
    });
}

#[test]
fn a_pod_that_leaves_the_mesh_keeps_open_connections_while_draining() {
    let lab = Lab::new();
    let ztunnel = FakeZtunnel::with_release(lab.dir.path());
    lab.enrol_pod(&ztunnel);
    lab.wait_until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    let outbound = proxy(&lab.pair.pod, 15001);
    let to = SocketAddr::new(node_ip(Family::V4), 8080);
    let mut client = connect(&lab.pair.pod, to).unwrap();
    let (mut served, _) = accept(&outbound);
    let server = application(&lab.pair.node, 8080);

    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    ztunnel.expect("release u1");
    lab.wait_until("not annotated", || lab.annotation().is_none());
    ztunnel.expect("release u1");
    let mut uncaptured = connect(&lab.pair.pod, to).unwrap();
    assert_ping_pong(&mut uncaptured, &mut accept(&server).0);
    assert_ping_pong(&mut client, &mut served);
    assert!(lab.has_rules(), "the rules stay for the open connections");
}

#[test]
fn a_pod_that_leaves_the_mesh_is_cleaned_up_at_the_drain_deadline() {
    let lab = Lab::with(&[("RELEASE_DEADLINE", "1")]);
    let ztunnel = FakeZtunnel::with_release(lab.dir.path());
    lab.enrol_pod(&ztunnel);
    let start = Instant::now();
    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    loop {
        assert!(start.elapsed() < HANG_TIMEOUT, "{}", lab.log());
        let request = ztunnel.requests.recv_timeout(HANG_TIMEOUT).unwrap();
        match request.as_str() {
            "release u1" => {}
            "del u1" => break,
            other => panic!("{other}"),
        }
    }
    assert!(start.elapsed() >= Duration::from_secs(1));
    lab.wait_until("released", || !lab.has_rules());
}

#[test]
fn a_pod_outside_the_mesh_starts_untouched() {
    let lab = Lab::new();
    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    lab.apply_pod("u1");
    lab.plugin("ADD", "u1").unwrap();
    assert!(!lab.has_rules());
    assert_eq!(lab.annotation(), None);
    lab.plugin("CHECK", "u1").unwrap();
    lab.plugin("DEL", "u1").unwrap();
}

#[test]
fn without_ztunnel_add_fails_and_the_pod_is_pending_until_a_ztunnel_connects() {
    let mut lab = Lab::new();
    lab.apply_pod("u1");
    lab.restart_agent();
    let error = lab.add_until_timeout("u1");
    assert!(error.contains("ztunnel has not acknowledged"), "{error}");
    assert!(!lab.has_rules(), "no rules without a ztunnel listener");
    lab.wait_until("pending", || lab.annotation().as_deref() == Some("pending"));
    assert!(lab.plugin("CHECK", "u1").is_err());
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    ztunnel.expect(&add_request(&lab, "u1"));
    ztunnel.expect("snapshot");
    lab.wait_until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
}

#[test]
fn add_fails_until_the_pod_is_annotated() {
    let lab = Lab::new();
    let _ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    // A file in place of the pod's status directory fails every write.
    let obstacle = lab.manifests().join(".status/Pod/shop/web");
    std::fs::create_dir_all(obstacle.parent().unwrap()).unwrap();
    std::fs::write(&obstacle, "").unwrap();
    lab.apply_pod("u1");

    let error = lab.plugin("ADD", "u1").unwrap_err();
    assert!(error.contains("cannot be annotated"), "{error}");

    std::fs::remove_file(&obstacle).unwrap();
    lab.wait_until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.plugin("ADD", "u1").unwrap();
}

#[test]
fn add_fails_with_the_reason_when_ztunnel_rejects_the_pod() {
    let lab = Lab::new();
    let _ztunnel = FakeZtunnel::start(lab.dir.path(), "port 15001 is taken");
    lab.apply_pod("u1");
    let error = lab.plugin("ADD", "u1").unwrap_err();
    assert!(
        error.contains("port 15001 is taken") && error.contains("shop/web"),
        "{error}"
    );
    lab.wait_until("pending", || lab.annotation().as_deref() == Some("pending"));
}

#[test]
fn an_unknown_pod_is_rejected() {
    let mut lab = Lab::new();
    let error = lab.add_until_timeout("u1");
    assert!(
        error.contains("no pod shop/web with UID u1 is known on node a"),
        "{error}"
    );
    // A pod with the same name but another UID does not match.
    lab.apply_pod("u2");
    lab.restart_agent();
    assert!(lab.add_until_timeout("u1").contains("UID u1"));
}

#[test]
fn a_netns_without_the_pod_ip_is_rejected() {
    let mut lab = Lab::new();
    lab.apply_pod("u1");
    // The runtime passes another pod's network namespace.
    let other = NetnsPair::new();
    lab.pair.pod = other.node.clone();
    let error = lab.plugin("ADD", "u1").unwrap_err();
    let missing: IpAddr = pod_ip(Family::V4);
    assert!(
        error.contains(&format!("has no address {missing}")),
        "{error}"
    );
    assert!(!lab.has_rules());
}

#[test]
fn a_netns_is_never_assigned_to_two_pods() {
    let lab = Lab::new();
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    lab.apply_pod_with("db", json!({"uid": "u2"}), json!({}));
    let error = lab.plugin_for("db", "ADD", "u2").unwrap_err();
    assert!(
        error.contains("belongs to pod shop/web (u1), which still runs"),
        "{error}"
    );
    let metrics = lab.http("/metrics").unwrap();
    assert!(
        metrics.contains("redirect_wrong_namespaces_total{reason=\"taken\"} 1"),
        "{metrics}"
    );
    lab.plugin("CHECK", "u1").unwrap();
}

#[test]
fn a_static_pod_is_matched_by_the_kubelets_uid() {
    let lab = Lab::new();
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    ztunnel.expect("snapshot");
    let annotations =
        json!({"kubernetes.io/config.mirror": "c0ffee", "kubernetes.io/config.hash": "c0ffee"});
    lab.apply_pod_with(
        "web",
        json!({"uid": "u1", "annotations": annotations}),
        json!({}),
    );
    lab.plugin("ADD", "c0ffee").unwrap();
    ztunnel.expect(&add_request(&lab, "u1"));
    assert!(lab.add_until_timeout("c0ffe").contains("UID c0ffe"));
}

#[test]
fn an_agent_without_persisted_state_finds_its_pods_in_procfs() {
    let mut lab = Lab::new();
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    lab.wait_until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.kill_agent();
    std::fs::remove_dir_all(lab.run_dir()).unwrap();
    std::fs::create_dir(lab.run_dir()).unwrap();
    lab.host_root = lab.dir.path().join("host");
    // The pod's oldest process has created its own network namespace; another one is in the node's.
    let unrelated = Netns::create().unwrap();
    lab.add_fake_process(20, "u1", 5, &unrelated);
    lab.add_fake_process(21, "u1", 6, &lab.pair.node);
    lab.add_fake_process(22, "u2", 1, &lab.pair.pod);
    let status = json!({"podIPs": FAMILIES.map(|family| json!({"ip": pod_ip(family)}))});
    lab.apply_pod_with("web", json!({"uid": "u1"}), status);
    lab.start_agent();
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    // The pod's network namespace is unknown, so ztunnel must keep serving it.
    ztunnel.expect("keep u1");
    ztunnel.expect("snapshot");
    let logged = |reason: &str| lab.log().contains(reason);
    lab.wait_until("the wrong namespaces are rejected", || {
        logged("is the node's own") && logged("has no address 10.77.0.2")
    });

    lab.add_fake_process(23, "u1", 7, &lab.pair.pod);
    ztunnel.expect(&add_request(&lab, "u1"));
    let metrics = lab.http("/metrics").unwrap();
    assert!(
        metrics.contains("redirect_sandboxes_found_total 1"),
        "{metrics}"
    );
    // The agent programs the pod and the node after it has sent the pod to ztunnel.
    lab.wait_until("the rules are installed", || {
        lab.has_rules() && lab.node_rules_name_pod()
    });
    assert_eq!(lab.annotation().as_deref(), Some("enabled"));
    // The pod state is persisted again.
    assert!(lab.run_dir().join("pods/u1.json").exists());
}

#[test]
fn a_restarted_agent_restores_its_pods_without_disruption() {
    let mut lab = Lab::new();
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    lab.wait_until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.kill_agent();
    assert!(lab.has_rules());
    lab.start_agent();
    assert!(lab.node_rules_name_pod());
    assert_eq!(
        lab.annotation().as_deref(),
        Some("enabled"),
        "ztunnel has served the pod all along"
    );
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    ztunnel.expect(&add_request(&lab, "u1"));
    ztunnel.expect("snapshot");
    lab.plugin("CHECK", "u1").unwrap();
}

#[test]
fn a_restarted_agent_keeps_the_status_written_by_other_nodes() {
    let mut lab = Lab::new();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "far", "namespace": "shop", "uid": "u9"},
        "spec": {"nodeName": "b", "containers": [{"name": "far", "image": "far"}]},
    });
    lab.apply("pod-far.json", &pod.to_string());
    let status = json!({"uid": "u9", "metadata": {"annotations": {"ambient.istio.io/redirection": "enabled"}}});
    let status_file = |name: &str| {
        let dir = lab.manifests().join(".status/Pod/shop").join(name);
        std::fs::create_dir_all(&dir).unwrap();
        dir.join("redirect.json")
    };
    let (remote, deleted) = (status_file("far"), status_file("gone"));
    std::fs::write(&remote, status.to_string()).unwrap();
    std::fs::write(&deleted, status.to_string()).unwrap();
    lab.restart_agent();
    lab.wait_until("the status of a deleted pod is removed", || {
        !deleted.exists()
    });
    assert_eq!(
        std::fs::read_to_string(&remote).unwrap(),
        status.to_string()
    );
}

/// A pod in the mesh whose NAT table has just been removed.
fn drifted(rule_check_interval: &'static str) -> (Lab, FakeZtunnel) {
    let lab = Lab::with(&[("RULE_CHECK_INTERVAL", rule_check_interval)]);
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    lab.pair
        .pod
        .enter(|| nftables::remove(&[NAT_TABLE]))
        .unwrap()
        .unwrap();
    (lab, ztunnel)
}

#[test]
fn drift_is_reported_by_check() {
    let (lab, _ztunnel) = drifted("3600");
    let error = lab.plugin("CHECK", "u1").unwrap_err();
    assert!(
        error.contains("table istio-ambient-nat is missing"),
        "{error}"
    );
}

#[test]
fn drift_is_repaired_and_counted() {
    let (lab, _ztunnel) = drifted("1");
    lab.wait_until("counted", || {
        let metrics = lab.http("/metrics").unwrap();
        metrics.contains("redirect_drift_repaired_total{where=\"pod\"} 1")
    });
    lab.plugin("CHECK", "u1").unwrap();
}

#[test]
fn an_agent_without_a_cluster_leaves_the_node_untouched_and_logs_the_error_once() {
    let mut lab = Lab::new();
    lab.kill_agent();
    let tables = || {
        let inspected = lab.pair.node.enter(|| nftables::inspect(&[], &[NAT_TABLE]));
        inspected.unwrap().unwrap().len()
    };
    assert_eq!(tables(), 1, "the previous agent left its table");
    lab.pair
        .node
        .enter(|| nftables::remove(&[NAT_TABLE]))
        .unwrap()
        .unwrap();
    let mut agent = lab.spawn_agent(Path::new("/not/there"));
    assert!(!agent.wait().unwrap().success());
    assert_eq!(tables(), 0);
    let log = lab.log();
    assert_eq!(log.matches("No such file or directory").count(), 1, "{log}");
}

#[test]
fn an_invalid_manifest_is_logged_once_while_it_stays_invalid() {
    let lab = Lab::new();
    let logged = |file: &str| {
        lab.log()
            .matches(&format!("{file}:1: not valid YAML"))
            .count()
    };
    for file in ["first.yaml", "second.yaml", "third.yaml"] {
        lab.apply(file, "{");
        lab.wait_until("logged", || logged(file) == 1);
    }
    assert_eq!(logged("first.yaml"), 1);
    std::fs::remove_file(lab.manifests().join("first.yaml")).unwrap();
    lab.apply("fourth.yaml", "{");
    lab.wait_until("logged", || logged("fourth.yaml") == 1);
    lab.apply("first.yaml", "{");
    lab.wait_until("logged again", || logged("first.yaml") == 2);
}

#[test]
fn del_waits_for_ztunnel_to_remove_the_pod() {
    let lab = Lab::with(&[("RUST_LOG", "info,redirect::agent::cni_del=debug")]);
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    let start = Instant::now();
    lab.plugin("DEL", "u1").unwrap();
    assert!(
        start.elapsed() >= DEL_DELAY,
        "DEL returned before ztunnel had removed the pod"
    );
    ztunnel.expect("del u1");
    lab.wait_until("not annotated", || lab.annotation().is_none());
    // No ztunnel serves the pod any more, so this DEL does not wait.
    lab.plugin("DEL", "u1").unwrap();
    // The log is ordered: once the marker appears, all earlier lines have been written.
    lab.apply("marker.yaml", "{");
    lab.wait_until("logged", || lab.log().contains("marker.yaml"));
    let log = lab.log();
    assert!(
        !log.contains("timed out waiting for ztunnel to remove the pod"),
        "{log}"
    );
}

#[test]
fn del_succeeds_when_ztunnel_is_gone() {
    // The agent waits for most of this timeout before it responds.
    let lab = Lab::with(&[("CNI_DEL_TIMEOUT_MS", "2000")]);
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    drop(ztunnel);
    lab.plugin("DEL", "u1").unwrap();
    lab.wait_until("not annotated", || lab.annotation().is_none());
}

#[test]
fn only_a_mesh_pod_needs_a_netns_that_the_agent_can_open() {
    let mut lab = Lab::new();
    lab.host_root = lab.dir.path().join("host");
    lab.apply_pod("u1");
    lab.restart_agent();
    let error = lab.plugin("ADD", "u1").unwrap_err();
    assert!(error.contains("network namespace"), "{error}");
    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    lab.restart_agent();
    lab.plugin("ADD", "u1").unwrap();
    assert!(!lab.has_rules());
}

#[test]
fn a_netns_that_is_not_mounted_is_opened_through_the_hosts_pid_1() {
    let mut lab = Lab::new();
    lab.host_root = lab.dir.path().join("host");
    std::fs::create_dir_all(lab.host_root.join("proc/1")).unwrap();
    std::os::unix::fs::symlink("/", lab.host_root.join("proc/1/root")).unwrap();
    lab.restart_agent();
    lab.enrol_pod(&FakeZtunnel::start(lab.dir.path(), ""));
    assert!(lab.has_rules());
}
