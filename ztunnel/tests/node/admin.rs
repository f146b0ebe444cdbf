// SPDX-License-Identifier: Apache-2.0
//! The admin API: config dump, log level, profiles, metrics and drain.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::time::Instant;

use ops::pprof::Profile;
use prost::Message as _;
use serde_json::Value;

use crate::harness::{HANG_TIMEOUT, Node, deny_client, echoes};

/// Splits an HTTP response into head and body.
fn split_response(response: &[u8]) -> (String, &[u8]) {
    let end = response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .expect("the response has no complete head");
    let head = String::from_utf8_lossy(&response[..end]).into_owned();
    (head, &response[end + 4..])
}

fn post(node: &Node, path: &str) -> String {
    let response = node.request(15000, &format!("POST {path}"), "Content-Length: 0\r\n");
    String::from_utf8_lossy(&response).into_owned()
}

fn dump(node: &Node) -> Value {
    let response = node.get(15000, "/config_dump");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[track_caller]
fn assert_keys(object: &Value, keys: &[&str]) {
    let actual: BTreeSet<&str> = object
        .as_object()
        .unwrap_or_else(|| panic!("{object} is not an object"))
        .keys()
        .map(String::as_str)
        .collect();
    assert_eq!(actual, keys.iter().copied().collect(), "{object}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dump_has_the_shape_that_istioctl_reads() {
    let (node, _agent) = Node::start(vec![deny_client("stays-out")]).await;
    node.wait_for_policy("stays-out").await;
    node.assert_all_reset();
    let all = dump(&node);
    assert_keys(
        &all,
        &[
            "workloads",
            "services",
            "policies",
            "stagedServices",
            "staticConfig",
            "version",
            "config",
            "certificates",
            "workloadState",
            // Not in Istio's ztunnel.
            "dnsUpstreams",
            "refusals",
            "predecessors",
            "ejectedEndpoints",
            "enforcesNetworkPolicy",
            "supportsEgressModes",
            "limits",
        ],
    );
    assert_keys(
        &all["version"],
        &[
            "version",
            "gitRevision",
            "rustVersion",
            "buildProfile",
            "buildStatus",
            "istioVersion",
            "cryptoProvider",
        ],
    );
    let rust = all["version"]["rustVersion"].as_str().unwrap();
    assert!(rust.starts_with("rustc "), "{rust}");
    assert_keys(&all["staticConfig"], &["workloads", "policies", "services"]);
    let certificate = &all["certificates"][0];
    assert_keys(
        certificate,
        &["identity", "state", "certChain", "rootCerts"],
    );
    assert_keys(
        &certificate["certChain"][0],
        &["pem", "serialNumber", "validFrom", "expirationTime"],
    );
    let serial = certificate["certChain"][0]["serialNumber"]
        .as_str()
        .unwrap();
    assert!(serial.chars().all(|c| c.is_ascii_digit()), "{serial}");
    assert_eq!(all["policies"][0]["action"], "Deny");
    let pod = &all["workloadState"]["uid-server"];
    assert_keys(pod, &["state", "info", "connections"]);
    assert_keys(&pod["info"], &["name", "namespace", "serviceAccount"]);
    assert_keys(&pod["connections"], &["inbound", "outbound"]);
    let refusal = &all["refusals"][0];
    assert_eq!(refusal["direction"], "inbound", "{all}");
    let reason = refusal["reason"].as_str().unwrap();
    assert!(reason.contains("default/stays-out rule[0]"), "{reason}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dump_shows_the_current_local_config() {
    let node = Node::start_from_file(
        "workloads: [{uid: c, name: client, namespace: default, workloadIps: [10.77.0.1], services: {}}]",
    )
    .await;
    node.eventually("the admin port responds", |node| {
        !node.get(15000, "/config_dump").is_empty()
    })
    .await;
    let all = dump(&node);
    assert_eq!(all["staticConfig"]["workloads"], all["workloads"]);
    assert_eq!(all["staticConfig"]["workloads"][0]["uid"], "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_level_of_one_target_changes_at_run_time() {
    let (node, _agent) = Node::start(vec![]).await;
    let round_trip = || echoes(&mut node.connect().unwrap(), b"x").unwrap();
    round_trip();
    node.wait_for_log(&["connection complete", "direction=\"outbound\""])
        .await;
    assert!(!node.log().contains("connection opened"));
    let response = post(&node, "/logging?level=access=debug");
    assert!(
        response.ends_with("current log level is info,ztunnel=debug,access=debug\n"),
        "{response}"
    );
    round_trip();
    node.wait_for_log(&["connection opened", "direction=\"outbound\""])
        .await;
    let response = post(&node, "/logging?level=access=off");
    assert!(
        response.ends_with("info,ztunnel=debug,access=off\n"),
        "{response}"
    );
    let rejected = post(&node, "/logging?level=access&reset");
    assert!(rejected.starts_with("HTTP/1.1 400 "), "{rejected}");
    assert!(rejected.contains("does not end in a level"), "{rejected}");
    let response = post(&node, "/logging");
    assert!(
        response.ends_with("access=off\n"),
        "nothing was reset: {response}"
    );
    let response = post(&node, "/logging?reset=1&level=access=warn");
    assert!(
        response.ends_with("info,ztunnel=debug,access=warn\n"),
        "{response}"
    );
    let get = node.get(15000, "/logging");
    assert!(
        get.starts_with("HTTP/1.1 405 ") && get.contains("usage: "),
        "{get}"
    );
}

/// Whether a profile contains a worker thread and tunnel code.
fn has_tunnel_frames(response: &[u8]) -> bool {
    let (_, body) = split_response(response);
    let Ok(profile) = Profile::decode(body) else {
        return false;
    };
    let has_symbol = |part: &str| profile.string_table.iter().any(|text| text.contains(part));
    has_symbol("proxy-") && (has_symbol("hbone::") || has_symbol("rustls::") || has_symbol("h2::"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cpu_profile_contains_worker_and_tunnel_symbols() {
    let (node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let response = std::thread::scope(|scope| {
        scope.spawn(|| {
            let block = vec![7; 256 << 10];
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                echoes(&mut socket, &block).unwrap();
            }
        });
        let path = "GET /debug/pprof/profile?seconds=1&frequency=1000";
        // On a busy machine, a one-second profile may contain too few samples.
        let mut response = node.request(15000, path, "");
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !has_tunnel_frames(&response) && Instant::now() < deadline {
            response = node.request(15000, path, "");
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        response
    });
    let (head, body) = split_response(&response);
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    let profile = Profile::decode(body).unwrap();
    assert!(profile.duration_nanos >= 1_000_000_000);
    assert!(!profile.sample.is_empty());
    assert!(has_tunnel_frames(&response), "{:?}", profile.string_table);
    let bad = node.get(15000, "/debug/pprof/profile?seconds=301");
    assert!(bad.starts_with("HTTP/1.1 400 "), "{bad}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heap_profile_is_served_once_activated_or_its_absence_is_explained() {
    let (node, _agent) = Node::start(vec![]).await;
    let first = node.get(15000, "/debug/pprof/heap");
    assert!(first.starts_with("HTTP/1.1 500 "), "{first}");
    if !cfg!(feature = "jemalloc") {
        assert!(first.contains("--features jemalloc"), "{first}");
        return;
    }
    let on = node.get(15000, "/debug/pprof/heap/profiling?activate=true");
    assert!(on.ends_with("heap profiling is active\n"), "{on}");
    for _ in 0..20 {
        echoes(&mut node.connect().unwrap(), &vec![1; 1 << 20]).unwrap();
    }
    let response = node.request(15000, "GET /debug/pprof/heap", "");
    let (head, body) = split_response(&response);
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    let mut profile = Vec::new();
    flate2::read::GzDecoder::new(body)
        .read_to_end(&mut profile)
        .unwrap();
    assert!(!Profile::decode(&*profile).unwrap().sample.is_empty());
    let bad = node.get(15000, "/debug/pprof/heap/profiling?activate=perhaps");
    assert!(bad.starts_with("HTTP/1.1 400 "), "{bad}");
    let off = node.get(15000, "/debug/pprof/heap/profiling?activate=false");
    assert!(off.ends_with("heap profiling is inactive\n"), "{off}");
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_support_gzip_and_mark_unstable_families() {
    let (node, _agent) = Node::start(vec![]).await;
    echoes(&mut node.connect().unwrap(), b"x").unwrap();
    let response = node.request(15020, "GET /metrics", "Accept-Encoding: zstd, gzip\r\n");
    let (head, body) = split_response(&response);
    assert!(head.contains("content-encoding: gzip"), "{head}");
    let mut page = String::new();
    flate2::read::GzDecoder::new(body)
        .read_to_string(&mut page)
        .unwrap();
    assert!(page.ends_with("# EOF\n"), "{page}");
    for sample in [
        "tokio_num_workers 2",
        "tokio_num_alive_tasks ",
        "tokio_global_queue_depth ",
        "tokio_worker_total_busy_duration_seconds_total{worker=\"1\"} ",
        "tokio_worker_park_count_total{worker=\"0\"} ",
        "tokio_worker_park_unpark_count_total{worker=\"0\"} ",
        "workload_manager_active_proxy_count 2",
        "istio_build{component=\"ztunnel\",tag=\"unknown\"} 1",
        "process_open_fds ",
    ] {
        assert!(
            page.lines().any(|line| line.starts_with(sample)),
            "{sample} in {page}"
        );
    }
    let stable = [
        "istio_build",
        "istio_tcp_connections_opened",
        "istio_tcp_connections_closed",
        "istio_tcp_received_bytes",
        "istio_tcp_sent_bytes",
    ];
    for line in page.lines() {
        let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|l| l.split_once(' '))
        else {
            continue;
        };
        let may_change =
            !stable.contains(&name) && !name.starts_with("tokio_") && !name.starts_with("process_");
        assert_eq!(help.contains("unstable"), may_change, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_can_be_started_and_monitored() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    let state = |response: String| -> Value {
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    };
    let before = state(node.get(15000, "/debug/drain"));
    assert_eq!(before["draining"], false);
    assert_eq!(before["openByPod"]["default/client"], 1);
    assert_eq!(state(post(&node, "/debug/drain"))["draining"], true);
    node.eventually("not ready", |node| {
        node.get(15021, "/healthz/ready").contains("pending: drain")
    })
    .await;
    echoes(&mut socket, b"still served").unwrap();
    drop(socket);
    assert!(node.exited().await.success());
}
