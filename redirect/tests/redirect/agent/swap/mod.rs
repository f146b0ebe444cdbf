// SPDX-License-Identifier: Apache-2.0
//! Tests migration from and to Istio's node agent. Istio's rules are written with the real iptables and ipset binaries.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};

use capture::Netns;
use capture::contract::{NAT_TABLE, PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use capture::socket::original_dst;
use redirect::cni::api;
use redirect::rules::model::Family;
use redirect::rules::plan::{Dns, Families, POD_TABLES, PodOptions, Udp, pod_plan};
use redirect::rules::program::ProgramOutcome;
use redirect::rules::{nftables, program};
use serde_json::json;

use crate::lab::{FakeZtunnel, Lab};
use crate::support::{
    FAMILIES, NetnsPair, accept, assert_ping_pong, connect, node_ip, pod_ip, proxy,
};

const BACKENDS: [&str; 2] = ["legacy", "nft"];
const POD_RULES: &str = include_str!("pod.rules");
const HOST_RULES: &str = "*nat
-N ISTIO_POSTRT
-I POSTROUTING 1 -j ISTIO_POSTRT
-A ISTIO_POSTRT -m owner --socket-exists -p tcp -m set --match-set istio-inpod-probes-FAMILY dst -j SNAT --to-source PROBE
COMMIT
";
/// Chains that sort before and after Istio's, jumps between them, and rules without a target.
const OTHER_RULES: &str = "*nat
-N A_FIRST
-N Z_LAST
-A OUTPUT -p udp --dport 7
-A PREROUTING -p udp -j Z_LAST
-A POSTROUTING -p udp -j A_FIRST
-A A_FIRST -p udp --dport 8 -m comment --comment ISTIO_OUTPUT -g Z_LAST
-A Z_LAST -p udp --dport 9
COMMIT
";

fn run(netns: &Netns, program: &str, arguments: &[&str], input: &str) -> String {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let spawned = netns.enter(|| command.spawn()).unwrap();
    let mut child = spawned.unwrap_or_else(|error| panic!("this test needs {program}: {error}"));
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{program}: {input}");
    String::from_utf8(output.stdout).unwrap()
}

fn restore_family(netns: &Netns, backend: &str, family: Family, rules: &str) {
    let (program, name, loopback, probe) = match family {
        Family::V4 => ("iptables", "v4", "127.0.0.1", PROBE_SOURCE_V4.to_string()),
        Family::V6 => ("ip6tables", "v6", "::1", PROBE_SOURCE_V6.to_string()),
    };
    let rules = rules
        .replace("LOOPBACK", loopback)
        .replace("PROBE", &probe)
        .replace("FAMILY", name);
    let program = format!("{program}-{backend}-restore");
    run(netns, &program, &["--noflush", "--wait"], &rules);
}

fn restore(netns: &Netns, backend: &str, rules: &str) {
    for family in FAMILIES {
        restore_family(netns, backend, family, rules);
    }
}

/// User-defined chains and all rules, of both families.
fn saved(netns: &Netns, backend: &str) -> Vec<String> {
    let save = |program| run(netns, &format!("{program}-{backend}-save"), &[], "");
    let text = save("iptables") + &save("ip6tables");
    let lines = text
        .lines()
        .filter(|line| line.starts_with("-A") || line.contains(" - ["));
    lines.map(str::to_owned).collect()
}

fn install_istio_on_host(node: &Netns, backend: &str) {
    let sets =
        "create istio-inpod-probes-v4 hash:ip\ncreate istio-inpod-probes-v6 hash:ip family inet6\n";
    run(node, "ipset", &["restore"], sets);
    restore(node, backend, HOST_RULES);
}

/// Runs `work` while the pod opens connections, each of which must reach ztunnel's port. One per family stays open
/// throughout.
fn under_traffic(pair: &NetnsPair, work: impl FnOnce() + Send) {
    let outbound = proxy(&pair.pod, 15001);
    let open = |family| {
        let target = SocketAddr::new(node_ip(family), 8080);
        let mut client = connect(&pair.pod, target).unwrap();
        let (mut served, _) = accept(&outbound);
        assert_eq!(original_dst(&served).unwrap(), target);
        assert_ping_pong(&mut client, &mut served);
        (client, served)
    };
    let long_lived = FAMILIES.map(open);
    std::thread::scope(|scope| {
        let working = scope.spawn(work);
        while !working.is_finished() {
            drop(FAMILIES.map(open));
        }
    });
    for (mut client, mut served) in long_lived.into_iter().chain(FAMILIES.map(open)) {
        assert_ping_pong(&mut client, &mut served);
    }
}

fn plan() -> redirect::rules::plan::PodPlan {
    pod_plan(&PodOptions::for_pod(
        &[].into(),
        Families::Dual,
        Dns::Untouched,
    ))
}

#[test]
#[ignore = "needs the iptables and ipset programs"]
fn a_takeover_deletes_only_istios_rules_and_fails_no_connection() {
    for backend in BACKENDS {
        let pair = NetnsPair::new();
        restore(&pair.pod, backend, OTHER_RULES);
        let others = saved(&pair.pod, backend);
        restore(&pair.pod, backend, POD_RULES);
        under_traffic(&pair, || {
            assert_eq!(
                program::apply(&pair.pod, &plan()).unwrap(),
                ProgramOutcome::TakenOver
            );
        });
        assert_eq!(saved(&pair.pod, backend), others, "{backend}");
        assert_eq!(
            program::apply(&pair.pod, &plan()).unwrap(),
            ProgramOutcome::Unchanged
        );
    }
}

#[test]
#[ignore = "needs the iptables and ipset programs"]
fn a_release_deletes_the_rules_of_istios_agent_but_not_of_a_sidecar() {
    for backend in BACKENDS {
        let pod = NetnsPair::new().pod;
        restore(&pod, backend, POD_RULES);
        program::remove(&pod).unwrap();
        assert_eq!(saved(&pod, backend), [""; 0]);
        restore(&pod, backend, &POD_RULES.replace("PRERT", "INBOUND"));
        let sidecar = saved(&pod, backend);
        program::remove(&pod).unwrap();
        assert_eq!(saved(&pod, backend), sidecar);
    }
}

#[test]
#[ignore = "needs the iptables and ipset programs"]
fn the_nodes_rules_are_deleted_after_the_last_pods_and_the_annotation_stays() {
    for backend in BACKENDS {
        let mut lab = Lab::new();
        lab.kill_agent();
        restore(&lab.pair.node, backend, OTHER_RULES);
        let others = saved(&lab.pair.node, backend);
        install_istio_on_host(&lab.pair.node, backend);
        restore(&lab.pair.pod, backend, POD_RULES);
        let metadata =
            json!({"uid": "u1", "annotations": {"ambient.istio.io/redirection": "enabled"}});
        let status = json!({"podIPs": FAMILIES.map(|family| json!({"ip": pod_ip(family)}))});
        lab.apply_pod_with("web", metadata, status);
        lab.host_root = lab.dir.path().join("host");
        lab.start_agent();
        assert_ne!(
            saved(&lab.pair.node, backend),
            others,
            "the pod is not found yet"
        );

        lab.add_fake_process(20, "u1", 5, &lab.pair.pod);
        lab.wait_until("the node is taken over", || {
            let metrics = lab.http("/metrics").unwrap();
            metrics.contains("redirect_istio_rules_removed_total{where=\"node\"} 1")
        });
        assert_eq!(saved(&lab.pair.node, backend), others);
        assert_eq!(run(&lab.pair.node, "ipset", &["list", "-n"], ""), "");
        assert_eq!(saved(&lab.pair.pod, backend), [""; 0]);
        assert!(lab.has_rules());
        assert_eq!(lab.annotation(), None, "the agent wrote no other value");
    }
}

/// The error message, if the command exits with 1.
fn cleanup(lab: &Lab) -> Result<(), String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redirect"));
    command
        .env_clear()
        .arg("cleanup")
        .arg("--run-dir")
        .arg(lab.run_dir());
    command.arg("--host-root").arg(lab.dir.path().join("host"));
    let output = lab.pair.node.enter(|| command.output()).unwrap().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(message),
        other => panic!("{other:?}: {message}"),
    }
}

/// A node whose agent has captured a pod and stopped. Its plugin socket responds like that of Istio's agent.
fn stopped_agent() -> Lab {
    let mut lab = Lab::new();
    lab.enrol_pod(&FakeZtunnel::start(lab.dir.path(), ""));
    lab.add_fake_process(20, "u1", 5, &lab.pair.pod);
    assert!(cleanup(&lab).unwrap_err().contains("still runs"));
    lab.kill_agent();
    assert!(cleanup(&lab).unwrap_err().contains("must run on this node"));
    let socket = lab.run_dir().join(api::SOCKET);
    std::fs::remove_file(&socket).unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            assert_ne!(client.read(&mut [0; 1024]).unwrap(), 0);
            client
                .write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
                .unwrap();
        }
    });
    lab
}

fn has_host_table(lab: &Lab) -> bool {
    let found = lab.pair.node.enter(|| nftables::existing(&[NAT_TABLE]));
    !found.unwrap().unwrap().is_empty()
}

#[test]
#[ignore = "needs the iptables and ipset programs"]
fn cleanup_removes_our_rules_once_istio_captures_every_family() {
    for backend in BACKENDS {
        let lab = stopped_agent();
        install_istio_on_host(&lab.pair.node, backend);
        // Nodes in containers can see each other's processes.
        let other_nodes_pod = NetnsPair::new().pod;
        program::apply(&other_nodes_pod, &plan()).unwrap();
        lab.add_fake_process(30, "u2", 5, &other_nodes_pod);
        under_traffic(&lab.pair, || {
            for family in FAMILIES {
                let error = cleanup(&lab).unwrap_err();
                assert!(error.contains("pod shop/web keeps its rules"), "{error}");
                assert!(lab.has_rules() && has_host_table(&lab));
                restore_family(&lab.pair.pod, backend, family, POD_RULES);
            }
            cleanup(&lab).unwrap();
        });
        assert!(!lab.has_rules() && !has_host_table(&lab));
        assert!(!lab.run_dir().join("pods").exists());
        cleanup(&lab).expect("it can be repeated");
        // Only the tables were missing: Istio's rules need the same ip rule and route.
        let routing = lab
            .pair
            .pod
            .spawn_thread_in("routes", || redirect::rules::routes::apply(&plan().routing));
        let routing = routing.unwrap().join().unwrap().unwrap().unwrap();
        assert_eq!(routing, redirect::rules::routes::SyncOutcome::Unchanged);
    }
}

#[test]
fn cleanup_leaves_the_tables_that_istios_native_mode_uses() {
    let lab = stopped_agent();
    let with_udp = pod_plan(&PodOptions {
        udp: Udp::Captured,
        ..PodOptions::for_pod(&[].into(), Families::Dual, Dns::Untouched)
    });
    program::apply(&lab.pair.pod, &with_udp).unwrap();

    cleanup(&lab).unwrap();
    let tables = lab.pair.pod.enter(|| nftables::existing(&POD_TABLES));
    assert_eq!(
        tables.unwrap().unwrap(),
        [
            "istio-ambient-mangle",
            "istio-ambient-nat",
            "istio-ambient-raw"
        ]
    );
    assert!(has_host_table(&lab));
}
