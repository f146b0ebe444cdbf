// SPDX-License-Identifier: Apache-2.0
//! Tests the capture rules against the kernel, with real sockets in fresh network namespaces.

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};

use crate::support::{
    FAMILIES, HANG_TIMEOUT, NetnsPair, accept, application, assert_no_connection, assert_ping_pong,
    connect, connect_from_port, connect_marked, loopback, node_ip, options, pod_ip, proxy,
};
use capture::Netns;
use capture::contract::{NAT_TABLE, PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use capture::socket::original_dst;
use redirect::rules::model::{Action, BaseChain, Chain, ChainKind, Family, Hook, Rule, Table};
use redirect::rules::nftables::ApplyOutcome;
use redirect::rules::plan::{
    Dns, Families, HostOptions, Inbound, POD_TABLES, PodOptions, PodPlan, ProbedPod, ProbedPods,
    Skipped, TAG_TABLE, Udp, pod_plan,
};
use redirect::rules::probes::{ProbeKey, ProbeOptions, ProbeSources};
use redirect::rules::program::ProgramOutcome;
use redirect::rules::{nftables, program};

fn plan() -> PodPlan {
    pod_plan(&options())
}

fn captured_pod() -> NetnsPair {
    let pair = NetnsPair::new();
    assert_eq!(
        program::apply(&pair.pod, &plan()).unwrap(),
        ProgramOutcome::Installed
    );
    pair
}

fn addr(ip: IpAddr, port: u16) -> SocketAddr {
    SocketAddr::new(ip, port)
}

fn probe_source(family: Family) -> IpAddr {
    match family {
        Family::V4 => PROBE_SOURCE_V4.into(),
        Family::V6 => PROBE_SOURCE_V6.into(),
    }
}

#[test]
fn outbound_connections_reach_ztunnel_with_their_destination() {
    let pair = captured_pod();
    let outbound = proxy(&pair.pod, 15001);
    for family in FAMILIES {
        let target = addr(node_ip(family), 8080);
        let mut client = connect(&pair.pod, target).unwrap();
        let (mut served, peer) = accept(&outbound);
        assert_eq!(original_dst(&served).unwrap(), target);
        assert_eq!(peer.ip(), pod_ip(family));
        assert_ping_pong(&mut client, &mut served);
    }
}

#[test]
fn marked_sockets_are_not_captured() {
    let pair = captured_pod();
    let outbound = proxy(&pair.pod, 15001);
    let server = application(&pair.node, 8080);
    for family in FAMILIES {
        let mut client = connect_marked(&pair.pod, addr(node_ip(family), 8080), None);
        let (mut served, peer) = accept(&server);
        assert_eq!(peer.ip(), pod_ip(family));
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&outbound);
}

#[test]
fn inbound_connections_reach_ztunnel_with_their_destination() {
    let pair = captured_pod();
    let plaintext = proxy(&pair.pod, 15006);
    let server = application(&pair.pod, 8080);
    for family in FAMILIES {
        let target = addr(pod_ip(family), 8080);
        let mut client = connect(&pair.node, target).unwrap();
        let (mut served, peer) = accept(&plaintext);
        assert_eq!(original_dst(&served).unwrap(), target);
        assert_eq!(peer.ip(), node_ip(family));
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&server);
}

#[test]
fn hbone_reaches_its_listener_without_a_redirect() {
    let pair = captured_pod();
    let plaintext = proxy(&pair.pod, 15006);
    let hbone = proxy(&pair.pod, 15008);
    for family in FAMILIES {
        let mut client = connect(&pair.node, addr(pod_ip(family), 15008)).unwrap();
        let (mut served, _) = accept(&hbone);
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&plaintext);
}

#[test]
fn ztunnel_reaches_the_application_from_the_peers_address() {
    let pair = captured_pod();
    let outbound = proxy(&pair.pod, 15001);
    let server = application(&pair.pod, 8080);
    for family in FAMILIES {
        // The reply to a foreign address only returns through the mark, the ip rule and routing table 100.
        let mut client =
            connect_marked(&pair.pod, addr(pod_ip(family), 8080), Some(node_ip(family)));
        let (mut served, peer) = accept(&server);
        assert_eq!(peer.ip(), node_ip(family));
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&outbound);
}

#[test]
fn traffic_from_a_virtual_interface_is_captured_as_outbound_on_any_port() {
    let pair = NetnsPair::new();
    let nested = PodOptions {
        outbound_interfaces: vec!["eth0".into()],
        ..options()
    };
    program::apply(&pair.pod, &pod_plan(&nested)).unwrap();
    let outbound = proxy(&pair.pod, 15001);
    for family in FAMILIES {
        for port in [8080, 15008] {
            let target = addr(pod_ip(family), port);
            let mut client = connect(&pair.node, target).unwrap();
            let (mut served, _) = accept(&outbound);
            assert_eq!(original_dst(&served).unwrap(), target);
            assert_ping_pong(&mut client, &mut served);
        }
    }
}

/// Ephemeral ports are chosen per destination, so a peer may use one source port for several.
#[test]
fn one_port_of_a_peer_reaches_several_ports_of_a_pod() {
    let pair = captured_pod();
    let plaintext = proxy(&pair.pod, 15006);
    for (family, port) in FAMILIES.into_iter().zip([40_001, 40_002]) {
        let mut open = Vec::new();
        for target in [8080, 8081, 9090] {
            let target = addr(pod_ip(family), target);
            let client = connect_from_port(&pair.node, port, target)
                .unwrap_or_else(|error| panic!("{target}: {error}"));
            let (served, peer) = accept(&plaintext);
            assert_eq!(original_dst(&served).unwrap(), target);
            assert_eq!(peer.ip(), node_ip(family));
            open.push((client, served));
        }
        for (client, served) in &mut open {
            assert_ping_pong(client, served);
        }
    }
}

/// The outbound case: a pod uses one source port for several servers.
#[test]
fn one_port_of_a_pod_reaches_several_servers() {
    let pair = captured_pod();
    let outbound = proxy(&pair.pod, 15001);
    for (family, port) in FAMILIES.into_iter().zip([40_003, 40_004]) {
        let mut open = Vec::new();
        for target in [8080, 8081, 9090] {
            let target = addr(node_ip(family), target);
            let client = connect_from_port(&pair.pod, port, target)
                .unwrap_or_else(|error| panic!("{target}: {error}"));
            let (served, _) = accept(&outbound);
            assert_eq!(original_dst(&served).unwrap(), target);
            open.push((client, served));
        }
        for (client, served) in &mut open {
            assert_ping_pong(client, served);
        }
    }
}

#[test]
fn a_peer_may_use_the_source_port_of_a_connection_that_ztunnel_spoofs() {
    let pair = captured_pod();
    let plaintext = proxy(&pair.pod, 15006);
    let server = application(&pair.pod, 8080);
    for family in FAMILIES {
        let target = addr(pod_ip(family), 8080);
        let mut spoofed = connect_marked(&pair.pod, target, Some(node_ip(family)));
        let (mut spoofed_server, peer) = accept(&server);
        let mut client = connect_from_port(&pair.node, peer.port(), target).unwrap();
        let (mut served, client_peer) = accept(&plaintext);
        assert_eq!(client_peer, peer, "same source address and port");
        assert_eq!(original_dst(&served).unwrap(), target);
        assert_ping_pong(&mut client, &mut served);
        assert_ping_pong(&mut spoofed, &mut spoofed_server);
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&server);
}

#[test]
fn probes_reach_the_application() {
    let pair = captured_pod();
    let plaintext = proxy(&pair.pod, 15006);
    let server = application(&pair.pod, 8080);
    for family in FAMILIES {
        let source = probe_source(family);
        pair.add_node_address(source);
        let mut client = connect_marked(&pair.node, addr(pod_ip(family), 8080), Some(source));
        let (mut served, peer) = accept(&server);
        assert_eq!(peer.ip(), source);
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&plaintext);
}

#[test]
fn loopback_and_own_address_are_not_captured() {
    let pair = captured_pod();
    let (outbound, plaintext) = (proxy(&pair.pod, 15001), proxy(&pair.pod, 15006));
    let server = application(&pair.pod, 8080);
    for local in FAMILIES
        .into_iter()
        .flat_map(|family| [loopback(family), pod_ip(family)])
    {
        let mut client = connect(&pair.pod, addr(local, 8080)).unwrap();
        let (mut served, _) = accept(&server);
        assert_ping_pong(&mut client, &mut served);
    }
    assert_no_connection(&outbound);
    assert_no_connection(&plaintext);
}

#[test]
fn an_ingress_gateway_receives_plaintext_traffic_directly() {
    let pair = NetnsPair::new();
    program::apply(
        &pair.pod,
        &pod_plan(&PodOptions {
            inbound: Inbound::Bypassed,
            ..options()
        }),
    )
    .unwrap();
    let outbound = proxy(&pair.pod, 15001);
    let server = application(&pair.pod, 8080);
    for family in FAMILIES {
        let mut client = connect(&pair.node, addr(pod_ip(family), 8080)).unwrap();
        let (mut served, _) = accept(&server);
        assert_ping_pong(&mut client, &mut served);
        connect(&pair.pod, addr(node_ip(family), 8080)).unwrap();
        accept(&outbound);
    }
}

#[test]
fn skipped_ports_and_sources_are_not_captured_except_for_linkerds_port() {
    let pair = NetnsPair::new();
    let apply = |skipped| {
        let plan = pod_plan(&PodOptions {
            skipped,
            ..options()
        });
        program::apply(&pair.pod, &plan).unwrap();
        assert_eq!(
            program::apply(&pair.pod, &plan).unwrap(),
            ProgramOutcome::Unchanged
        );
    };
    let (plaintext, outbound) = (proxy(&pair.pod, 15006), proxy(&pair.pod, 15001));
    let check_inbound = |family, port, is_skipped| {
        let server = application(&pair.pod, port);
        let _client = connect(&pair.node, addr(pod_ip(family), port)).unwrap();
        accept(if is_skipped { &server } else { &plaintext });
    };
    // The bounds differ in both bytes, so that a wrong byte order fails.
    apply(Skipped {
        inbound_ports: (4000..=4400).into(),
        outbound_ports: (8080..=8080).into(),
        ..Skipped::default()
    });
    for family in FAMILIES {
        for port in [3999, 4000, 4143, 4200, 4400, 4401] {
            check_inbound(family, port, [4000, 4200, 4400].contains(&port));
        }
        for port in [8079, 8080, 8081] {
            let server = application(&pair.node, port);
            let _client = connect(&pair.pod, addr(node_ip(family), port)).unwrap();
            accept(if port == 8080 { &server } else { &outbound });
        }
    }
    apply(Skipped {
        sources: vec![node_ip(Family::V4).into()],
        ..Skipped::default()
    });
    check_inbound(Family::V4, 80, true);
    check_inbound(Family::V4, 4143, false);
    check_inbound(Family::V6, 81, false);
}

#[test]
fn dns_is_captured_when_enabled() {
    let pair = NetnsPair::new();
    program::apply(
        &pair.pod,
        &pod_plan(&PodOptions {
            dns: Dns::Captured,
            ..options()
        }),
    )
    .unwrap();
    let resolver = pair
        .pod
        .enter(|| UdpSocket::bind("[::]:15053"))
        .unwrap()
        .unwrap();
    resolver.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    let over_tcp = proxy(&pair.pod, 15053);
    for family in FAMILIES {
        let client = pair
            .pod
            .enter(|| UdpSocket::bind(addr(pod_ip(family), 0)))
            .unwrap()
            .unwrap();
        client.send_to(b"query", addr(node_ip(family), 53)).unwrap();
        let mut bytes = [0; 16];
        let (length, _) = resolver.recv_from(&mut bytes).unwrap();
        assert_eq!(&bytes[..length], b"query");
        connect(&pair.pod, addr(node_ip(family), 53)).unwrap();
        accept(&over_tcp);
    }
}

#[test]
fn dns_capture_is_recognized_in_a_pods_rules() {
    let pair = NetnsPair::new();
    assert!(!program::captures_dns(&pair.pod).unwrap());
    for dns in [Dns::Captured, Dns::Untouched] {
        program::apply(&pair.pod, &pod_plan(&PodOptions { dns, ..options() })).unwrap();
        assert_eq!(
            program::captures_dns(&pair.pod).unwrap(),
            dns == Dns::Captured
        );
    }
}

#[test]
fn a_dns_listener_is_detected_by_its_udp_and_tcp_sockets() {
    let listens = |pair: &NetnsPair| program::has_dns_listener(&pair.pod).unwrap();
    let bind_udp = |pair: &NetnsPair, address: &str| {
        let address = address.to_owned();
        pair.pod
            .enter(|| UdpSocket::bind(address))
            .unwrap()
            .unwrap()
    };
    let pair = NetnsPair::new();
    assert!(!listens(&pair));
    let udp = bind_udp(&pair, "127.0.0.1:15053");
    assert!(!listens(&pair), "over UDP alone");
    let tcp = pair
        .pod
        .enter(|| TcpListener::bind("127.0.0.1:15053"))
        .unwrap()
        .unwrap();
    assert!(listens(&pair));
    // A terminating process connects its socket to itself, so that it receives no new queries.
    udp.connect(udp.local_addr().unwrap()).unwrap();
    assert!(!listens(&pair));
    let _next = bind_udp(&pair, "[::1]:15053");
    assert!(listens(&pair));
    drop(tcp);
    assert!(!listens(&pair));
}

#[test]
fn apply_is_idempotent() {
    let pair = captured_pod();
    for _ in 0..3 {
        assert_eq!(
            program::apply(&pair.pod, &plan()).unwrap(),
            ProgramOutcome::Unchanged
        );
    }
    let drift = pair
        .pod
        .enter(|| nftables::inspect(&plan().tables, &POD_TABLES))
        .unwrap()
        .unwrap();
    assert_eq!(drift, []);
}

#[test]
fn remove_deletes_all_our_tables_and_routing() {
    let pair = captured_pod();
    program::remove(&pair.pod).unwrap();
    program::remove(&pair.pod).unwrap();
    let drift = pair
        .pod
        .enter(|| nftables::inspect(&[], &POD_TABLES))
        .unwrap()
        .unwrap();
    assert_eq!(drift, []);
    // The routing was removed too, so restoring it counts as a repair.
    assert_eq!(
        program::apply(
            &pair.pod,
            &PodPlan {
                tables: Vec::new(),
                ..plan()
            }
        )
        .unwrap(),
        { ProgramOutcome::Repaired(vec!["the routing of marked replies was missing".into()]) }
    );
    let server = application(&pair.node, 8080);
    for family in FAMILIES {
        connect(&pair.pod, addr(node_ip(family), 8080)).unwrap();
        accept(&server);
    }
}

#[test]
fn changed_options_replace_the_rules() {
    let pair = NetnsPair::new();
    let variants = [
        options(),
        PodOptions {
            dns: Dns::Captured,
            ..options()
        },
        PodOptions {
            families: Families::V4,
            ..options()
        },
        PodOptions {
            inbound: Inbound::Bypassed,
            outbound_interfaces: vec!["vm0".into()],
            ..options()
        },
        options(),
    ];
    for options in variants {
        let plan = pod_plan(&options);
        assert_ne!(
            program::apply(&pair.pod, &plan).unwrap(),
            ProgramOutcome::Unchanged,
            "{options:?}"
        );
        assert_eq!(
            program::apply(&pair.pod, &plan).unwrap(),
            ProgramOutcome::Unchanged,
            "{options:?}"
        );
    }
}

/// Damages the rules of a captured pod, and expects the drift to be detected and repaired.
fn check_repair(damage: impl FnOnce(&mut Vec<Table>), expected: &str) {
    let pair = captured_pod();
    let mut damaged = plan().tables;
    damage(&mut damaged);
    pair.pod
        .enter(|| nftables::apply(&damaged, &POD_TABLES))
        .unwrap()
        .unwrap();
    match program::apply(&pair.pod, &plan()).unwrap() {
        ProgramOutcome::Repaired(drift) => {
            assert!(drift.iter().any(|drift| drift == expected), "{drift:?}")
        }
        other => panic!("{expected}: {other:?}"),
    }
    assert_eq!(
        program::apply(&pair.pod, &plan()).unwrap(),
        ProgramOutcome::Unchanged,
        "{expected}"
    );
    let outbound = proxy(&pair.pod, 15001);
    connect(&pair.pod, addr(node_ip(Family::V4), 8080)).unwrap();
    accept(&outbound);
}

fn chain<'a>(tables: &'a mut [Table], table: &str, chain: &str) -> &'a mut Chain {
    let table = tables.iter_mut().find(|found| found.name == table).unwrap();
    table
        .chains
        .iter_mut()
        .find(|found| found.name == chain)
        .unwrap()
}

#[test]
fn drift_of_any_kind_is_repaired() {
    check_repair(
        |tables| tables.truncate(1),
        "table istio-ambient-nat is missing",
    );
    check_repair(
        |tables| _ = chain(tables, NAT_TABLE, "istio-output").rules.pop(),
        "chain istio-output of table istio-ambient-nat has 6 rules instead of 7",
    );
    check_repair(
        |tables| chain(tables, NAT_TABLE, "istio-output").rules[6].action = Action::Redirect(15002),
        "rule 7 in chain istio-output of table istio-ambient-nat differs from the plan",
    );
    check_repair(
        |tables| {
            chain(tables, NAT_TABLE, "output")
                .base
                .as_mut()
                .unwrap()
                .priority = -90
        },
        "chain output of table istio-ambient-nat has another hook or policy",
    );
    check_repair(
        |tables| {
            let base = BaseChain {
                kind: ChainKind::Filter,
                hook: Hook::Output,
                priority: 0,
            };
            tables[0].chains.push(Chain {
                name: "intruder",
                base: Some(base),
                rules: Vec::new(),
            });
        },
        "chain intruder of table istio-ambient-mangle should not be there",
    );
    check_repair(
        |tables| {
            tables[0]
                .chains
                .retain(|chain| !chain.name.ends_with("output"))
        },
        "chain istio-output of table istio-ambient-mangle is missing",
    );
}

#[test]
fn a_rejected_rule_is_named_in_the_error_and_changes_nothing() {
    let pair = captured_pod();
    let mut broken = plan().tables;
    chain(&mut broken, NAT_TABLE, "istio-output").rules[2] = Rule {
        matches: Vec::new(),
        action: Action::Jump("nowhere"),
    };
    let error = pair
        .pod
        .enter(|| nftables::apply(&broken, &POD_TABLES))
        .unwrap()
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(
            "adding rule 3 to chain istio-output of table istio-ambient-nat: jump nowhere"
        ),
        "{error}"
    );
    assert_eq!(
        program::apply(&pair.pod, &plan()).unwrap(),
        ProgramOutcome::Unchanged
    );
}

#[test]
fn a_pod_without_ipv6_is_captured_by_ipv4() {
    let pair = NetnsPair::new();
    let off = || std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1");
    pair.pod
        .spawn_thread_in("off", off)
        .unwrap()
        .join()
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(
        program::apply(&pair.pod, &plan()).unwrap(),
        ProgramOutcome::Installed
    );
    let outbound = proxy(&pair.pod, 15001);
    connect(&pair.pod, addr(node_ip(Family::V4), 8080)).unwrap();
    accept(&outbound);
}

#[test]
fn each_family_is_routed_on_its_own() {
    let pair = NetnsPair::new();
    let only = |family| PodPlan {
        routing: plan()
            .routing
            .into_iter()
            .filter(|routing| routing.family == family)
            .collect(),
        ..plan()
    };
    assert_ne!(
        program::apply(&pair.pod, &only(Family::V4)).unwrap(),
        ProgramOutcome::Unchanged
    );
    assert_ne!(
        program::apply(&pair.pod, &plan()).unwrap(),
        ProgramOutcome::Unchanged
    );
    assert_eq!(
        program::apply(&pair.pod, &only(Family::V6)).unwrap(),
        ProgramOutcome::Unchanged
    );
}

/// A pod with a probe on port 8080.
fn probed(uid: &str) -> ProbedPod {
    ProbedPod {
        uid: uid.to_owned(),
        ports: [8080].into(),
    }
}

#[test]
fn the_kubelets_user_is_captured_on_a_port_without_a_probe() {
    for (host, probes) in [tagging(), Default::default()] {
        let (pair, members) = probed_pod(probes, "uid-1");
        program::apply_host(&pair.node, &host, &members).unwrap();
        let database = application(&pair.pod, 5432);
        let plaintext = proxy(&pair.pod, 15006);

        for family in FAMILIES {
            connect(&pair.node, addr(pod_ip(family), 5432)).unwrap();
            let (_, peer) = accept(&plaintext);
            assert_eq!(peer.ip(), node_ip(family));
        }
        assert_no_connection(&database);
    }
}

#[test]
fn probes_from_the_node_reach_a_captured_application_with_the_probe_address() {
    let pair = captured_pod();
    let host = HostOptions::default();
    let members: ProbedPods = FAMILIES
        .map(|family| (pod_ip(family), probed("uid-1")))
        .into();
    let applied = program::apply_host(&pair.node, &host, &members).unwrap();
    assert_eq!(applied, ApplyOutcome::Installed);
    let server = application(&pair.pod, 8080);
    let plaintext = proxy(&pair.pod, 15006);
    for family in FAMILIES {
        let mut client = connect(&pair.node, addr(pod_ip(family), 8080)).unwrap();
        let (mut served, peer) = accept(&server);
        assert_eq!(peer.ip(), probe_source(family));
        assert_ping_pong(&mut client, &mut served);
    }
    // Once the pod is removed, probes are no longer SNATed.
    program::apply_host(&pair.node, &host, &ProbedPods::new()).unwrap();
    for family in FAMILIES {
        connect(&pair.node, addr(pod_ip(family), 8080)).unwrap();
        let (_, peer) = accept(&plaintext);
        assert_eq!(peer.ip(), node_ip(family));
    }
}

/// A captured pod with these probe options, and its entries for the node's rules under `uid`.
fn probed_pod(probes: ProbeOptions, uid: &str) -> (NetnsPair, ProbedPods) {
    let pair = NetnsPair::new();
    program::apply(
        &pair.pod,
        &pod_plan(&PodOptions {
            probes,
            ..options()
        }),
    )
    .unwrap();
    (
        pair,
        FAMILIES.map(|family| (pod_ip(family), probed(uid))).into(),
    )
}

/// Asserts that the node's connections to the pod's port 8080 reach `listener` from `source`.
fn assert_probes_reach(
    pair: &NetnsPair,
    listener: &TcpListener,
    source: impl Fn(Family) -> IpAddr,
) {
    for family in FAMILIES {
        let mut client = connect(&pair.node, addr(pod_ip(family), 8080)).unwrap();
        let (mut served, peer) = accept(listener);
        assert_eq!(peer.ip(), source(family));
        assert_ping_pong(&mut client, &mut served);
    }
}

fn tagging() -> (HostOptions, ProbeOptions) {
    let key = ProbeKey::new(&[7; 32]);
    let probes = ProbeOptions {
        tag: Some(key.tag("uid-1")),
        ..ProbeOptions::default()
    };
    let host = HostOptions {
        probe_key: Some(key),
        ..HostOptions::default()
    };
    (host, probes)
}

#[test]
fn tagged_probes_keep_the_nodes_address_and_are_rewritten_without_their_tag() {
    let (host, probes) = tagging();
    let (pair, mut members) = probed_pod(probes, "uid-1");
    // More pods than a kubelet runs.
    members.extend((0..1000).map(|n| {
        (
            IpAddr::from([0xfd01, 0, 0, 0, 0, 0, 0, n]),
            probed(&n.to_string()),
        )
    }));
    let server = application(&pair.pod, 8080);
    let apply = |host| program::apply_host(&pair.node, host, &members).unwrap();
    let tags = || {
        pair.node
            .enter(|| nftables::existing(&[TAG_TABLE]))
            .unwrap()
            .unwrap()
            .len()
    };
    assert_eq!(apply(&host), ApplyOutcome::Installed);
    assert_eq!(apply(&host), ApplyOutcome::Unchanged);
    assert_probes_reach(&pair, &server, node_ip);

    pair.node
        .enter(|| nftables::remove(&[TAG_TABLE]))
        .unwrap()
        .unwrap();
    assert_probes_reach(&pair, &server, probe_source);
    apply(&host);
    assert_probes_reach(&pair, &server, node_ip);

    let rewriting = HostOptions::default();
    apply(&rewriting);
    assert_eq!(tags(), 0);
    assert_probes_reach(&pair, &server, probe_source);
    apply(&host);
    program::remove_host(&pair.node).unwrap();
    assert_eq!(tags(), 0);
}

#[test]
fn neither_another_pods_tag_nor_another_user_of_the_node_passes_as_a_probe() {
    for (uid, kubelet_uid) in [("uid-2", 0), ("uid-1", 1000)] {
        let (host, probes) = tagging();
        let (pair, members) = probed_pod(probes, uid);
        program::apply_host(
            &pair.node,
            &HostOptions {
                kubelet_uid,
                ..host
            },
            &members,
        )
        .unwrap();
        let server = application(&pair.pod, 8080);
        assert_probes_reach(&pair, &proxy(&pair.pod, 15006), node_ip);
        assert_no_connection(&server);
    }
}

#[test]
fn a_socket_in_the_cgroup_of_pods_does_not_pass_as_a_probe() {
    let mounts = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(std::fs::metadata);
    let root = mounts.into_iter().flatten().next().unwrap();
    let own = std::os::unix::fs::MetadataExt::ino(&root);
    for id in [own, u64::MAX] {
        let (mut host, probes) = tagging();
        host.pods_cgroup = Some(redirect::rules::pods_cgroup::PodsCgroup {
            id,
            namespace: None,
        });
        let (pair, members) = probed_pod(probes, "uid-1");
        let apply = || program::apply_host(&pair.node, &host, &members).unwrap();
        assert_eq!(
            [apply(), apply()],
            [ApplyOutcome::Installed, ApplyOutcome::Unchanged]
        );

        let (server, proxy) = (application(&pair.pod, 8080), proxy(&pair.pod, 15006));
        assert_probes_reach(&pair, if id == own { &proxy } else { &server }, node_ip);
    }
}

#[test]
fn probes_pass_from_configured_source_addresses() {
    let sources = ProbeSources {
        v4: "169.254.9.9".parse().unwrap(),
        v6: "fd99::9".parse().unwrap(),
    };
    let (pair, members) = probed_pod(ProbeOptions { sources, tag: None }, "uid-1");
    let host = HostOptions {
        probe_sources: sources,
        ..HostOptions::default()
    };
    program::apply_host(&pair.node, &host, &members).unwrap();
    assert_probes_reach(&pair, &application(&pair.pod, 8080), |family| {
        sources.for_family(family)
    });
}

#[test]
fn the_nodes_rules_follow_its_pods_and_can_be_removed() {
    let pair = NetnsPair::new();
    let member = |n: u16| (IpAddr::from([0xfd01, 0, 0, 0, 0, 0, 0, n]), probed("uid-1"));
    let rules_for = |count| {
        let pods = (0..count).map(member).collect();
        program::apply_host(&pair.node, &HostOptions::default(), &pods).unwrap();
        let rules = pair
            .node
            .enter(|| nftables::chain_length(NAT_TABLE, "pods"));
        rules.unwrap().unwrap()
    };
    assert_eq!(rules_for(1000), Some(1000));
    assert_eq!(rules_for(3), Some(3));

    program::remove_host(&pair.node).unwrap();
    let tables = pair.node.enter(|| nftables::existing(&[NAT_TABLE]));
    assert_eq!(tables.unwrap().unwrap(), [""; 0]);
}

#[test]
fn a_netns_lists_its_addresses() {
    let pair = NetnsPair::new();
    let found = pair.pod.addresses().unwrap();
    for family in FAMILIES {
        assert!(found.contains(&pod_ip(family)));
        assert!(found.contains(&loopback(family)));
        assert!(!found.contains(&node_ip(family)));
    }
}

#[test]
fn a_pod_whose_udp_is_blocked_receives_only_replies() {
    let pair = NetnsPair::new();
    let blocked = PodOptions {
        udp: Udp::Blocked,
        ..options()
    };
    program::apply(&pair.pod, &pod_plan(&blocked)).unwrap();

    for family in FAMILIES {
        let bind = |netns: &Netns, ip| {
            let socket = netns.enter(|| UdpSocket::bind((ip, 0))).unwrap().unwrap();
            socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
            socket
        };
        let application = bind(&pair.pod, pod_ip(family));
        let server = bind(&pair.node, node_ip(family));
        let stranger = bind(&pair.node, node_ip(family));

        application
            .send_to(b"?", server.local_addr().unwrap())
            .unwrap();
        let (_, client) = server.recv_from(&mut [0]).unwrap();
        stranger.send_to(b"x", client).unwrap();
        server.send_to(b"!", client).unwrap();

        let (_, first) = application.recv_from(&mut [0]).unwrap();
        assert_eq!(first, server.local_addr().unwrap());
    }
}
