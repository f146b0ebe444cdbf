// SPDX-License-Identifier: Apache-2.0
//! The pod network on hosts and networks that work against it.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::eni::ip;
use crate::fixture::{CILIUM_NODES, Daemon, Host, TestCluster, wait};

const FAST: [&str; 2] = [
    "--health-check-interval=2s",
    "--datapath-resync-interval=300ms",
];

fn shell(host: &Host, script: &str) -> Result<String> {
    let output = host.command("sh").args(["-ec", script]).output()?;
    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Waits for a connection, and returns the client's address as the server sees it.
fn connect(from: &Host, to: &Host) -> Result<IpAddr> {
    wait("a connection succeeds", || {
        let listener = to.run(|| Ok(TcpListener::bind((to.v4, 0))?))?;
        let _client = from.run(|| {
            Ok(TcpStream::connect_timeout(
                &listener.local_addr()?,
                Duration::from_secs(1),
            )?)
        })?;
        Ok(listener.accept()?.1.ip())
    })
}

fn wait_for_text(text: &str, mut read: impl FnMut() -> Result<String>) -> Result<()> {
    wait(text, || {
        let found = read()?;
        ensure!(found.contains(text), "{found}");
        Ok(())
    })
}

/// Two nodes with a pod each.
struct Network {
    _operator: Daemon,
    agents: [Daemon; 2],
    pods: [Host; 2],
}

impl Network {
    fn start(cluster: &TestCluster) -> Result<Self> {
        let add = |node: usize| {
            wait("a pod starts", || {
                Ok(cluster.nodes[node]
                    .add("shop", &format!("pod-{node}"))?
                    .host)
            })
        };
        Ok(Self {
            _operator: cluster.operator(&[])?,
            agents: [cluster.agent(0, &FAST)?, cluster.agent(1, &FAST)?],
            pods: [add(0)?, add(1)?],
        })
    }
}

#[test]
fn the_tunnel_takes_over_once_the_network_drops_pod_addresses() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let mut network = Network::start(&cluster)?;
    let [near, far] = &network.pods;
    let route = || ip(&cluster.nodes[0], &format!("route get {}", far.v4));
    wait_for_text("dev eth0", route)?;

    for node in &cluster.nodes {
        shell(
            node,
            "nft 'table ip cloud { chain c { type filter hook prerouting priority -400; iifname eth0 ip saddr 10.0.0.0/8 drop; }; }'",
        )?;
    }
    assert_eq!(connect(near, far)?, near.v4);
    assert!(route()?.contains("dev culvert_vxlan"));

    network.agents[0].restart()?;
    wait_for_text(r#""reachable":1"#, || {
        Ok(network.agents[0].get("/healthz")?.replace(' ', ""))
    })?;
    assert_eq!(
        network.agents[0].log().matches("using the tunnel").count(),
        1,
        "the restart has tried the direct path again"
    );
    Ok(())
}

#[test]
fn forward_chains_that_drop_pass_the_traffic_of_pods() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let mut network = Network::start(&cluster)?;
    // What kube-proxy does for a NodePort whose pod is on another node.
    let (node, pod) = (&cluster.nodes[1], &network.pods[0]);
    let _listener = pod.run(|| Ok(TcpListener::bind((pod.v4, 80))?))?;
    let nat = "iptables-nft -t nat -p tcp --dport 80 -A";
    shell(
        node,
        &format!(
            "{nat} PREROUTING -j DNAT --to {}; {nat} POSTROUTING -j MASQUERADE",
            pod.v4
        ),
    )?;
    let dial = || {
        cluster.client.run(|| {
            Ok(TcpStream::connect_timeout(
                &(node.v4, 80).into(),
                Duration::from_secs(1),
            )?)
        })
    };

    for (firewall, list) in [
        ("iptables-nft -P FORWARD DROP", "iptables-nft -S FORWARD"),
        (
            "iptables-legacy -N OWN; iptables-legacy -A FORWARD -j OWN; iptables-legacy -P FORWARD DROP",
            "iptables-legacy -S FORWARD",
        ),
        (
            "nft 'table inet own { chain c { type filter hook forward priority 0; policy drop; }; }'",
            "nft list table inet own",
        ),
    ] {
        shell(&cluster.nodes[1], firewall)?;
        connect(&network.pods[0], &network.pods[1])?;
        wait("the NodePort works", dial)?;
        // The owner's tool can still read its chain.
        assert!(shell(&cluster.nodes[1], list)?.contains(" 10.0."), "{list}");
    }

    network.agents[1].restart_with(&["--routing-mode=tunnel", FAST[1]])?;
    wait_for_text("dev culvert_vxlan", || {
        ip(node, &format!("route get {}", pod.v4))
    })?;
    // The agent's rules move behind one that is appended later.
    for program in ["iptables-nft", "iptables-legacy"] {
        shell(node, &format!("{program} -A FORWARD -s 192.0.2.1 -j DROP"))?;
        wait_for_text("culvert", || {
            shell(node, &format!("{program} -S FORWARD | tail -n 1"))
        })?;
    }
    wait("the NodePort works through the tunnel", dial).map(drop)
}

#[test]
fn probes_fail_when_a_firewall_begins_to_refuse_new_connections() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let network = Network::start(&cluster)?;
    let health = || Ok(network.agents[0].get("/healthz")?.replace(' ', ""));
    wait_for_text(r#""reachable":1"#, health)?;

    shell(
        &cluster.nodes[1],
        "nft 'table inet own { chain c { type filter hook forward priority 10; ct state established accept; reject; }; }'",
    )?;
    wait_for_text(r#""node":"node-1""#, health)
}

#[test]
fn a_new_node_of_an_upgraded_cluster_has_no_tunnel_or_masquerade() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    cluster.api.put(&json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumNode", "spec": {},
        "metadata": {"name": "node-0", "annotations": {"culvert.io/ipam-mode": "cluster-pool"}},
    }))?;
    let mut network = Network::start(&cluster)?;
    connect(&network.pods[0], &network.pods[1])?;
    for node in &cluster.nodes {
        assert_eq!(
            shell(node, "nft list tables; ip link show type vxlan")?,
            "table inet culvert-source-check\n"
        );
    }

    // The other node has no tunnel yet.
    network.agents[1].restart_with(&["--routing-mode=tunnel", "--enable-ipv4-masquerade=true"])?;
    assert_eq!(
        connect(&network.pods[1], &cluster.client)?,
        cluster.nodes[1].v4
    );
    assert_eq!(
        connect(&network.pods[1], &network.pods[0])?,
        network.pods[1].v4
    );
    Ok(())
}

#[test]
fn a_route_of_an_earlier_network_is_reported() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let network = Network::start(&cluster)?;
    let other = cluster.api.get(&format!("{CILIUM_NODES}/node-1"))?;
    let block = other["spec"]["ipam"]["podCIDRs"][0].as_str().unwrap();

    ip(
        &cluster.nodes[0],
        &format!("route add {block} via {}", cluster.client.v4),
    )?;
    wait_for_text(block, || network.agents[0].get("/healthz"))
}

#[test]
fn a_pod_is_exempt_from_the_source_check_only_with_its_namespace() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let exemption =
        json!({"annotations": {"config.cilium.io/disable-source-ip-verification": "true"}});
    cluster.api.pod("shop", "pod-0", "node-0", &exemption)?;
    let network = Network::start(&cluster)?;
    let rules = || {
        shell(
            &cluster.nodes[0],
            "nft --stateless list table inet culvert-source-check",
        )
    };
    wait_for_text("its namespace lacks", || network.agents[0].get("/healthz"))?;
    let route = ip(
        &cluster.nodes[0],
        &format!("route show {}", network.pods[0].v4),
    )?;
    let device = route.split(' ').nth(2).unwrap();
    assert!(!rules()?.contains(device));

    let delegation = json!({"metadata": {"annotations": {"config.cilium.io/delegate-source-ip-verification": "true"}}});
    cluster.api.merge("/api/v1/namespaces/shop", &delegation)?;
    wait_for_text(device, rules)
}

#[test]
fn a_node_is_repaired_by_an_agent_that_has_started_without_the_api_server() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let mut network = Network::start(&cluster)?;
    let node = &cluster.nodes[0];
    let peer = cluster.nodes[1].v4.to_string();
    wait_for_text(&peer, || shell(node, "bridge fdb show dev culvert_vxlan"))?;
    connect(&network.pods[0], &network.pods[1])?;

    cluster.fault_proxy().block();
    network.agents[0].restart()?;
    shell(
        node,
        "nft flush ruleset; ip link delete culvert_vxlan; ip route flush proto 203",
    )?;
    wait_for_text(&peer, || shell(node, "nft list table inet culvert-tunnel"))?;
    assert_eq!(connect(&network.pods[0], &cluster.client)?, node.v4);
    assert_eq!(
        connect(&network.pods[0], &network.pods[1])?,
        network.pods[0].v4
    );
    Ok(())
}

#[test]
fn an_agent_starts_again_when_its_node_changes_its_address() -> Result<()> {
    const NEW: &str = "172.30.0.77";
    let cluster = TestCluster::start(2)?;
    let mut network = Network::start(&cluster)?;
    connect(&network.pods[0], &network.pods[1])?;

    shell(
        &cluster.nodes[1],
        &format!("ip -4 address flush dev eth0; ip address add {NEW}/24 dev eth0"),
    )?;
    assert_eq!(network.agents[1].wait_exit()?.code(), Some(1));
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": NEW}]}});
    cluster.api.merge("/api/v1/nodes/node-1/status", &status)?;
    network.agents[1].restart()?;
    connect(&network.pods[0], &network.pods[1]).map(drop)
}
