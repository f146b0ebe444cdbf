// SPDX-License-Identifier: Apache-2.0
//! The agent's binary in a node of its own: a directory of manifests, the CNI plugin, a scripted ztunnel, real pods.
#![allow(
    clippy::unwrap_used,
    reason = "a test that can't go on should stop there"
)]

mod lab;
mod support;
mod swap;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use capture::Netns;
use capture::contract::NAT_TABLE;
use lab::{LETTING_GO, Lab, NAMESPACE, PLAIN_NAMESPACE, Ztunnel, add_of};
use redirect::nftables;
use redirect::rules::Family;
use serde_json::{Value, json};
use support::{
    FAMILIES, HANG_TIMEOUT, Pair, accept, application, assert_talk, connect, node_ip, pod_ip, proxy,
};

#[test]
fn the_plugin_is_installed_before_all_others_and_outlives_its_agent() {
    let mut lab = Lab::new();
    let is_ours = |list: &Value, version: &str| {
        let plugins = list["plugins"].as_array().unwrap();
        plugins.len() == 2 && plugins[0]["version"] == version && plugins[1]["type"] == "istio-cni"
    };
    assert!(is_ours(&lab.conflist(), "first"), "{}", lab.conflist());
    lab.write_primary("second");
    lab.until("it follows the primary", || {
        is_ours(&lab.conflist(), "second")
    });
    lab.until("it counts that", || {
        let metrics = lab.http("/metrics").unwrap();
        metrics.contains("redirect_cni_repaired_total 1")
    });
    // A node that starts anew, on which no agent runs yet and the primary has just written its file.
    lab.kill_agent();
    lab.write_primary("third");
    let refused = lab.plugin("ADD", "u1").unwrap_err();
    assert!(
        refused.contains("shop/web") && refused.contains("no agent at"),
        "{refused}"
    );
    lab.plugin("DEL", "u1").expect("a pod may always go");
    lab.start_agent();
    lab.until("it catches up", || is_ours(&lab.conflist(), "third"));
}

#[test]
fn a_pod_starts_once_it_is_captured_and_served_and_is_released_when_its_label_goes() {
    let lab = Lab::new();
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    lab.enrol_pod(&ztunnel);
    assert!(lab.rules());
    assert!(lab.node_set_holds_the_pod());
    lab.until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.plugin("CHECK", "u1").unwrap();
    let outbound = proxy(&lab.pair.pod, 15001);
    connect(&lab.pair.pod, SocketAddr::new(node_ip(Family::V4), 8080)).unwrap();
    accept(&outbound);

    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    ztunnel.expect("del u1");
    lab.until("not annotated", || lab.annotation().is_none());
    lab.until("released", || !lab.rules());
    let server = application(&lab.pair.node, 8080);
    connect(&lab.pair.pod, SocketAddr::new(node_ip(Family::V4), 8080)).unwrap();
    accept(&server);

    lab.apply("namespace.yaml", NAMESPACE);
    ztunnel.expect(&add_of(&lab, "u1"));
    lab.until("annotated again", || {
        lab.annotation().as_deref() == Some("enabled")
    });

    std::fs::remove_file(lab.manifests().join("pod-web.json")).unwrap();
    ztunnel.expect("del u1");
    lab.until("forgotten", || !lab.run_dir().join("pods/u1.json").exists());
}

#[test]
fn a_pod_that_leaves_keeps_what_is_open_while_it_drains() {
    let lab = Lab::new();
    let ztunnel = Ztunnel::gentle(lab.folder.path());
    lab.enrol_pod(&ztunnel);
    lab.until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    let outbound = proxy(&lab.pair.pod, 15001);
    let to = SocketAddr::new(node_ip(Family::V4), 8080);
    let mut client = connect(&lab.pair.pod, to).unwrap();
    let (mut served, _) = accept(&outbound);
    let server = application(&lab.pair.node, 8080);

    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    ztunnel.expect("release u1");
    lab.until("not annotated", || lab.annotation().is_none());
    ztunnel.expect("release u1");
    let mut free = connect(&lab.pair.pod, to).unwrap();
    assert_talk(&mut free, &mut accept(&server).0);
    assert_talk(&mut client, &mut served);
    assert!(lab.rules(), "they keep what is open where it is");
}

#[test]
fn a_pod_that_leaves_drains_until_the_deadline_and_is_cleaned_up_then() {
    let lab = Lab::with(&[("RELEASE_DEADLINE", "1")]);
    let ztunnel = Ztunnel::gentle(lab.folder.path());
    lab.enrol_pod(&ztunnel);
    let begun = Instant::now();
    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    loop {
        assert!(begun.elapsed() < HANG_TIMEOUT, "{}", lab.log());
        let heard = ztunnel.said.recv_timeout(HANG_TIMEOUT).unwrap();
        match heard.as_str() {
            "release u1" => {}
            "del u1" => break,
            other => panic!("{other}"),
        }
    }
    assert!(begun.elapsed() >= Duration::from_secs(1));
    lab.until("released", || !lab.rules());
}

#[test]
fn a_pod_outside_the_mesh_starts_untouched() {
    let lab = Lab::new();
    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    lab.apply_pod("u1");
    lab.plugin("ADD", "u1").unwrap();
    assert!(!lab.rules());
    assert_eq!(lab.annotation(), None);
    lab.plugin("CHECK", "u1").unwrap();
    lab.plugin("DEL", "u1").unwrap();
}

#[test]
fn without_ztunnel_a_pod_is_refused_and_pending_and_the_next_ztunnel_gets_it() {
    let mut lab = Lab::new();
    lab.apply_pod("u1");
    lab.restart_agent();
    let error = lab.add_until_timeout("u1");
    assert!(error.contains("ztunnel has not acknowledged"), "{error}");
    assert!(!lab.rules(), "nobody listens where they would lead");
    lab.until("pending", || lab.annotation().as_deref() == Some("pending"));
    assert!(lab.plugin("CHECK", "u1").is_err());
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    ztunnel.expect(&add_of(&lab, "u1"));
    ztunnel.expect("snapshot");
    lab.until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
}

#[test]
fn a_pod_that_ztunnel_refuses_does_not_start_and_says_why() {
    let lab = Lab::new();
    let _ztunnel = Ztunnel::start(lab.folder.path(), "port 15001 is taken");
    lab.apply_pod("u1");
    let error = lab.plugin("ADD", "u1").unwrap_err();
    assert!(
        error.contains("port 15001 is taken") && error.contains("shop/web"),
        "{error}"
    );
    lab.until("pending", || lab.annotation().as_deref() == Some("pending"));
}

#[test]
fn a_pod_that_the_cluster_does_not_know_is_refused() {
    let mut lab = Lab::new();
    let error = lab.add_until_timeout("u1");
    assert!(
        error.contains("no pod shop/web with UID u1 is known on node a"),
        "{error}"
    );
    // Another pod of this name is not this pod.
    lab.apply_pod("u2");
    lab.restart_agent();
    assert!(lab.add_until_timeout("u1").contains("UID u1"));
}

#[test]
fn a_namespace_that_lacks_the_pods_address_is_refused() {
    let mut lab = Lab::new();
    lab.apply_pod("u1");
    // The runtime names another pod's namespace.
    let other = Pair::new();
    lab.pair.pod = other.node.clone();
    let error = lab.plugin("ADD", "u1").unwrap_err();
    let missing: IpAddr = pod_ip(Family::V4);
    assert!(
        error.contains(&format!("has no address {missing}")),
        "{error}"
    );
    assert!(!lab.rules());
}

#[test]
fn a_namespace_is_never_taken_for_two_pods() {
    let lab = Lab::new();
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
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
fn a_static_pod_is_known_by_the_uid_that_the_kubelet_has_for_it() {
    let lab = Lab::new();
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    ztunnel.expect("snapshot");
    let annotations =
        json!({"kubernetes.io/config.mirror": "c0ffee", "kubernetes.io/config.hash": "c0ffee"});
    lab.apply_pod_with(
        "web",
        json!({"uid": "u1", "annotations": annotations}),
        json!({}),
    );
    lab.plugin("ADD", "c0ffee").unwrap();
    ztunnel.expect(&add_of(&lab, "u1"));
    assert!(lab.add_until_timeout("c0ffe").contains("UID c0ffe"));
}

#[test]
fn an_agent_that_lost_its_memory_finds_its_pods_among_the_nodes_processes() {
    let mut lab = Lab::new();
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    lab.enrol_pod(&ztunnel);
    lab.until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.kill_agent();
    std::fs::remove_dir_all(lab.run_dir()).unwrap();
    std::fs::create_dir(lab.run_dir()).unwrap();
    lab.host_root = lab.folder.path().join("host");
    // The oldest process of the pod has made a namespace of its own; another one claims the node's.
    let stranger = Netns::create().unwrap();
    lab.show_process(20, "u1", 5, &stranger);
    lab.show_process(21, "u1", 6, &lab.pair.node);
    lab.show_process(22, "u2", 1, &lab.pair.pod);
    let status = json!({"podIPs": FAMILIES.map(|family| json!({"ip": pod_ip(family)}))});
    lab.apply_pod_with("web", json!({"uid": "u1"}), status);
    lab.start_agent();
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    // Whoever serves it shall go on: it is not known where it is.
    ztunnel.expect("keep u1");
    ztunnel.expect("snapshot");
    let refused = |why: &str| lab.log().contains(why);
    lab.until("the wrong ones are refused", || {
        refused("is the node's own") && refused("has no address 10.77.0.2")
    });

    lab.show_process(23, "u1", 7, &lab.pair.pod);
    ztunnel.expect(&add_of(&lab, "u1"));
    let metrics = lab.http("/metrics").unwrap();
    assert!(
        metrics.contains("redirect_sandboxes_found_total 1"),
        "{metrics}"
    );
    // The agent programs the pod and the node after it has sent the pod to ztunnel.
    lab.until("the rules hold", || {
        lab.rules() && lab.node_set_holds_the_pod()
    });
    assert_eq!(lab.annotation().as_deref(), Some("enabled"));
    // And it is remembered from now on.
    assert!(lab.run_dir().join("pods/u1.json").exists());
}

#[test]
fn an_agent_that_restarts_knows_its_pods_and_disturbs_nothing() {
    let mut lab = Lab::new();
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    lab.enrol_pod(&ztunnel);
    lab.until("annotated", || {
        lab.annotation().as_deref() == Some("enabled")
    });
    lab.kill_agent();
    assert!(lab.rules());
    lab.start_agent();
    assert!(lab.node_set_holds_the_pod());
    assert_eq!(
        lab.annotation().as_deref(),
        Some("enabled"),
        "ztunnel has served the pod all along"
    );
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    ztunnel.expect(&add_of(&lab, "u1"));
    ztunnel.expect("snapshot");
    lab.plugin("CHECK", "u1").unwrap();
}

#[test]
fn an_agent_that_restarts_takes_back_nothing_that_another_nodes_agent_says() {
    let mut lab = Lab::new();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "far", "namespace": "shop", "uid": "u9"},
        "spec": {"nodeName": "b", "containers": [{"name": "far", "image": "far"}]},
    });
    lab.apply("pod-far.json", &pod.to_string());
    let said = json!({"uid": "u9", "metadata": {"annotations": {"ambient.istio.io/redirection": "enabled"}}});
    let of = |name: &str| {
        let folder = lab.manifests().join(".status/Pod/shop").join(name);
        std::fs::create_dir_all(&folder).unwrap();
        folder.join("redirect.json")
    };
    let (far, gone) = (of("far"), of("gone"));
    std::fs::write(&far, said.to_string()).unwrap();
    std::fs::write(&gone, said.to_string()).unwrap();
    lab.restart_agent();
    lab.until("what is said of a pod that is gone is taken back", || {
        !gone.exists()
    });
    assert_eq!(std::fs::read_to_string(&far).unwrap(), said.to_string());
}

/// A pod in the mesh whose NAT table has just been removed.
fn drifted(rule_check_interval: &'static str) -> (Lab, Ztunnel) {
    let lab = Lab::with(&[("RULE_CHECK_INTERVAL", rule_check_interval)]);
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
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
    lab.until("counted", || {
        let metrics = lab.http("/metrics").unwrap();
        metrics.contains("redirect_drift_repaired_total{where=\"pod\"} 1")
    });
    lab.plugin("CHECK", "u1").unwrap();
}

#[test]
fn an_agent_without_a_cluster_leaves_the_node_untouched_and_says_why_once() {
    let mut lab = Lab::new();
    lab.kill_agent();
    let tables = || {
        let inspected = lab.pair.node.enter(|| nftables::inspect(&[], &[NAT_TABLE]));
        inspected.unwrap().unwrap().len()
    };
    assert_eq!(tables(), 1, "what a living agent leaves to the next one");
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
fn what_is_wrong_with_the_cluster_is_logged_once_for_as_long_as_it_lasts() {
    let lab = Lab::new();
    let logged = |file: &str| {
        lab.log()
            .matches(&format!("{file}:1: not valid YAML"))
            .count()
    };
    for file in ["first.yaml", "second.yaml", "third.yaml"] {
        lab.apply(file, "{");
        lab.until("logged", || logged(file) == 1);
    }
    assert_eq!(logged("first.yaml"), 1);
    std::fs::remove_file(lab.manifests().join("first.yaml")).unwrap();
    lab.apply("fourth.yaml", "{");
    lab.until("logged", || logged("fourth.yaml") == 1);
    lab.apply("first.yaml", "{");
    lab.until("logged again", || logged("first.yaml") == 2);
}

#[test]
fn a_sandbox_that_is_taken_down_is_served_no_more() {
    let lab = Lab::with(&[("RUST_LOG", "info,redirect::agent::departures=debug")]);
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    lab.enrol_pod(&ztunnel);
    let asked = Instant::now();
    lab.plugin("DEL", "u1").unwrap();
    assert!(
        asked.elapsed() >= LETTING_GO,
        "the runtime took the network away before ztunnel had let go"
    );
    ztunnel.expect("del u1");
    lab.until("not annotated", || lab.annotation().is_none());
    // Nobody serves it any more, so there is nobody to wait for.
    lab.plugin("DEL", "u1").unwrap();
    // The log is written in order: once this problem is in it, so is all that came before.
    lab.apply("marker.yaml", "{");
    lab.until("logged", || lab.log().contains("marker.yaml"));
    let log = lab.log();
    assert!(!log.contains("ztunnel has not let go in time"), "{log}");
}

#[test]
fn a_sandbox_can_be_taken_down_although_ztunnel_is_gone() {
    // The agent waits for most of this before it answers.
    let lab = Lab::with(&[("CNI_DEL_TIMEOUT_MS", "2000")]);
    let ztunnel = Ztunnel::start(lab.folder.path(), "");
    lab.enrol_pod(&ztunnel);
    drop(ztunnel);
    lab.plugin("DEL", "u1").unwrap();
    lab.until("not annotated", || lab.annotation().is_none());
}

#[test]
fn only_a_mesh_pod_needs_a_namespace_that_the_agent_can_open() {
    let mut lab = Lab::new();
    lab.host_root = lab.folder.path().join("host");
    lab.apply_pod("u1");
    lab.restart_agent();
    let refused = lab.plugin("ADD", "u1").unwrap_err();
    assert!(refused.contains("network namespace"), "{refused}");
    lab.apply("namespace.yaml", PLAIN_NAMESPACE);
    lab.restart_agent();
    lab.plugin("ADD", "u1").unwrap();
    assert!(!lab.rules());
}

#[test]
fn a_namespace_that_is_not_mounted_is_opened_through_the_nodes_first_process() {
    let mut lab = Lab::new();
    lab.host_root = lab.folder.path().join("host");
    std::fs::create_dir_all(lab.host_root.join("proc/1")).unwrap();
    std::os::unix::fs::symlink("/", lab.host_root.join("proc/1/root")).unwrap();
    lab.restart_agent();
    lab.enrol_pod(&Ztunnel::start(lab.folder.path(), ""));
    assert!(lab.rules());
}
