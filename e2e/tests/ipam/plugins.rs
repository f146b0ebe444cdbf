// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin with the reference plugins, routes and masquerading between nodes, and the kubelet's probes.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Result, ensure};
use e2e::handle::STRICT_POLICY;
use serde_json::{Value, json};

use crate::fixture::*;

const DUAL_STACK: &str = "--enable-ipv6=true";
const QUICK_UPDATES: &str = "--ipam-cilium-node-update-rate=100ms";
const MASQUERADE: [&str; 2] = [
    "--enable-ipv4-masquerade=true",
    "--enable-ipv6-masquerade=true",
];

/// Connects to a new listener on `ip` in `to`, and returns the source address that the listener sees.
fn source_seen(from: &Host, to: &Host, ip: IpAddr) -> Result<IpAddr> {
    let listener = to.run(|| Ok(TcpListener::bind(SocketAddr::new(ip, 0))?))?;
    let address = listener.local_addr()?;
    let _client = from.run(|| Ok(TcpStream::connect_timeout(&address, HANG_TIMEOUT)?))?;
    Ok(listener.accept()?.1.ip())
}

/// Waits until `to` sees the connections of `from` with their own source address, in both families.
fn wait_connected(from: &Sandbox, to: &Sandbox) -> Result<()> {
    assert_eq!((from.addresses().len(), to.addresses().len()), (2, 2));
    for (source, target) in from.addresses().into_iter().zip(to.addresses()) {
        wait(&format!("{source} reaches {target}"), || {
            let seen = source_seen(&from.host, &to.host, target)?;
            ensure!(seen == source, "the source was {seen}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Whether a node has an IPv4 route with this network address.
fn has_route(node: &TestNode, network: [u8; 4]) -> Result<bool> {
    let table = node.run(|| Ok(std::fs::read_to_string("/proc/thread-self/net/route")?))?;
    let network = format!("{:08X}", u32::from_ne_bytes(network));
    Ok(table
        .lines()
        .any(|line| line.split('\t').nth(1) == Some(&network)))
}

fn wait_route(node: &TestNode, network: [u8; 4], expected: bool) -> Result<()> {
    wait(
        &format!("{} has a route to {network:?}: {expected}", node.name),
        || {
            ensure!(has_route(node, network)? == expected, "not yet");
            Ok(())
        },
    )
}

/// Starts the agent of a node in the mode `kubernetes`, with 10.244.`index`.0/24.
fn start_agent(cluster: &TestCluster, index: usize, flags: &[&str]) -> Result<Daemon> {
    let cidrs = [
        format!("10.244.{index}.0/24"),
        format!("fd44:{index}::/112"),
    ];
    let spec = json!({"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}});
    cluster
        .api
        .merge(&format!("/api/v1/nodes/node-{index}"), &spec)?;
    let agent = cluster.agent(index, &[&["--ipam=kubernetes", DUAL_STACK], flags].concat())?;
    agent.wait_ready()?;
    Ok(agent)
}

fn add(node: &TestNode, config: &Value, name: &str) -> Result<Sandbox> {
    let mut sandbox = node.sandbox("default", name)?;
    sandbox.result = node.cni("ADD", config, &sandbox)?;
    Ok(sandbox)
}

#[test]
fn pods_of_ptp_bridge_and_the_primary_plugin_reach_each_other() -> Result<()> {
    let cluster = TestCluster::start(3)?;
    let agents = (0..3).map(|index| start_agent(&cluster, index, &[]));
    let _agents = agents.collect::<Result<Vec<_>>>()?;
    let dns = json!({"nameservers": ["10.96.0.10"]});
    let mut pods = Vec::new();
    for (node, kind) in cluster.nodes.iter().zip(["ptp", "bridge", "ipam-cni"]) {
        let mut config = json!({"cniVersion": "1.0.0", "name": "n", "type": kind, "dns": dns});
        match kind {
            "ipam-cni" => config["socket"] = json!(node.socket()),
            _ => config["ipam"] = json!({"type": "ipam-cni", "socket": node.socket()}),
        }
        if kind == "bridge" {
            config["isDefaultGateway"] = true.into();
        }
        for name in ["a", "b"] {
            cluster
                .api
                .pod("default", &format!("{kind}-{name}"), &node.name, &json!({}))?;
            pods.push((
                node,
                config.clone(),
                add(node, &config, &format!("{kind}-{name}"))?,
            ));
        }
    }
    for (index, (node, config, pod)) in pods.iter().enumerate() {
        for (_, _, other) in &pods[index + 1..] {
            wait_connected(pod, other)?;
        }
        for address in pod.addresses() {
            assert_eq!(
                node.allocations()?[&address.to_string()],
                format!("default/{}", pod.name)
            );
            source_seen(node, &pod.host, address)?;
        }
        node.cni("CHECK", config, pod)?;
    }
    for (node, config, pod) in &pods {
        node.cni("DEL", config, pod)?;
        assert!(
            !node
                .allocations()?
                .values()
                .any(|owner| owner.ends_with(&pod.name))
        );
    }
    Ok(())
}

#[test]
fn the_primary_plugin_delegates_to_host_local_and_releases_after_a_failure() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let (node, data) = (&cluster.nodes[0], cluster.dir().join("host-local"));
    let v4 = json!([{"subnet": "10.9.0.0/24", "rangeStart": "10.9.0.2", "rangeEnd": "10.9.0.3"}]);
    let ipam =
        json!({"type": "host-local", "dataDir": data, "ranges": [v4, [{"subnet": "fd09::/120"}]]});
    let config = json!({"cniVersion": "1.0.0", "name": "n", "type": "ipam-cni", "ipam": ipam});
    let template = cluster.dir().join("template.conflist");
    let plugins = json!([{"type": "ipam-cni", "ipam": ipam}]);
    std::fs::write(
        &template,
        json!({"cniVersion": "1.0.0", "name": "n", "plugins": plugins}).to_string(),
    )?;
    let template = format!("--read-cni-conf={}", template.display());
    let mut agent = cluster.agent(0, &["--ipam=delegated-plugin", DUAL_STACK, &template])?;
    agent.wait_ready()?;
    let leases = || -> Result<usize> {
        let names = std::fs::read_dir(data.join("n"))?.map(|entry| entry.unwrap().file_name());
        Ok(names
            .filter(|name| name.to_string_lossy().parse::<IpAddr>().is_ok())
            .count())
    };

    let a = node.add("default", "a")?;
    assert_eq!(
        a.result["ips"][0],
        json!({"address": "10.9.0.2/32", "gateway": "10.9.0.1", "interface": 1})
    );
    assert!(!node.allocations()?.contains_key("10.9.0.2"));
    agent.kill()?;
    let mut too_small = config.clone();
    too_small["mtu"] = 10.into();
    let error = add(node, &too_small, "b").unwrap_err().to_string();
    assert!(error.contains("with MTU 10"), "{error}");
    assert_eq!(leases()?, 2);

    let b = add(node, &config, "b")?;
    wait_connected(&a, &b)?;
    node.cni("CHECK", &config, &b)?;
    let error = add(node, &config, "c").unwrap_err().to_string();
    assert!(
        error.contains("IPAM plugin host-local: failed to allocate"),
        "{error}"
    );
    node.del(&a)?;
    node.cni("DEL", &config, &b)?;
    assert_eq!(leases()?, 0);
    assert!(!has_route(node, [10, 9, 0, 2])?);
    Ok(())
}

#[test]
fn direct_routes_follow_the_cilium_nodes_and_survive_a_restart_without_the_api_server() -> Result<()>
{
    let cluster = TestCluster::start(2)?;
    let (api, node) = (&cluster.api, &cluster.nodes[0]);
    let native = [&MASQUERADE[..], &["--routing-mode=native"]].concat();
    let mut agent = start_agent(&cluster, 0, &native)?;
    let _peer = start_agent(&cluster, 1, &MASQUERADE)?;
    api.pod("default", "a", "node-0", &json!({}))?;
    api.pod("default", "b", "node-1", &json!({}))?;
    let (a, b) = (
        node.add("default", "a")?,
        cluster.nodes[1].add("default", "b")?,
    );
    wait_connected(&a, &b)?;
    assert_eq!(
        source_seen(&a.host, &cluster.nodes[1], cluster.nodes[1].v4.into())?,
        a.host.v4
    );

    let other = |address: &str| {
        let spec = json!({"addresses": [{"type": "InternalIP", "ip": address}], "ipam": {"podCIDRs": ["10.244.9.0/24"]}});
        api.put(&json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNode", "metadata": {"name": "other"}, "spec": spec}))
    };
    other("172.30.0.99")?;
    wait_route(node, [10, 244, 9, 0], true)?;
    other("172.29.0.99")?;
    agent.wait_for_log(
        "adding the route to 10.244.9.0/24 via 172.29.0.99, which must be on a link of this node",
    )?;
    assert!(
        agent
            .metrics()?
            .contains("culvert_ipam_datapath_errors{part=\"routes\"} 1")
    );
    assert!(!has_route(node, [10, 244, 9, 0])?);
    other("172.30.0.99")?;
    wait_route(node, [10, 244, 9, 0], true)?;

    agent.kill()?;
    api.delete(&format!("{CILIUM_NODES}/other"))?;
    cluster.fault_proxy().block();
    agent.restart()?;
    agent.wait_ready()?;
    assert!(has_route(node, [10, 244, 9, 0])?);
    for (source, target) in a.addresses().into_iter().zip(b.addresses()) {
        assert_eq!(source_seen(&a.host, &b.host, target)?, source);
    }
    cluster.fault_proxy().open();
    wait_route(node, [10, 244, 9, 0], false)?;
    wait_connected(&a, &b)
}

#[test]
fn masquerading_spares_annotated_pools_and_optionally_all_but_the_default_pool() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    let pools = ["default", "mars", "routed"];
    for (index, name) in pools.into_iter().enumerate() {
        let annotations = json!({"ipam.cilium.io/skip-masquerade": (name == "routed").to_string()});
        cluster.api.put(&json!({
            "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumPodIPPool",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"ipv4": {"cidrs": [format!("10.{index}.0.0/16")], "maskSize": 27}},
        }))?;
    }
    let _operator = cluster.operator(&["--ipam=multi-pool"])?;
    let flags = ["--ipam=multi-pool", QUICK_UPDATES, MASQUERADE[0]];
    let mut agent = cluster.agent(0, &flags)?;
    agent.wait_ready()?;

    // The client has no route to pods, so only a datagram shows a source that was not masqueraded.
    let receiver = cluster
        .client
        .run(|| Ok(std::net::UdpSocket::bind((cluster.client.v4, 0))?))?;
    receiver.set_read_timeout(Some(HANG_TIMEOUT))?;
    cluster.client.run(|| {
        let disable =
            |name| std::fs::write(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"), "0");
        Ok(["all", "eth0"].into_iter().try_for_each(disable)?)
    })?;
    let check_source = |pod: &Host, is_masqueraded: bool| {
        let sender = pod.run(|| Ok(std::net::UdpSocket::bind("0.0.0.0:0")?))?;
        sender.send_to(b"x", receiver.local_addr()?)?;
        let source = receiver.recv_from(&mut [0])?.1.ip();
        let expected = if is_masqueraded { node.v4 } else { pod.v4 };
        ensure!(source == expected, "{} was seen as {source}", pod.v4);
        Ok(())
    };

    // The rules for a new block apply from its first pod's first packet.
    let mut pods = Vec::new();
    for pool in pools {
        let metadata = json!({"annotations": {"ipam.cilium.io/ip-pool": pool}});
        cluster.api.pod("default", pool, &node.name, &metadata)?;
        let pod = wait("the pool has a block on the node", || {
            node.add("default", pool)
        })?;
        check_source(&pod.host, pool != "routed")?;
        pods.push(pod);
    }
    for (source, target) in [(&pods[0], &pods[2]), (&pods[1], &pods[0])] {
        assert_eq!(
            source_seen(&source.host, &target.host, target.host.v4.into())?,
            source.host.v4
        );
    }

    let wait_masqueraded = |expected: [bool; 3]| {
        wait(&format!("masqueraded pools are {expected:?}"), || {
            pods.iter()
                .zip(expected)
                .try_for_each(|(pod, is_masqueraded)| check_source(&pod.host, is_masqueraded))
        })
    };
    let removed = json!({"metadata": {"annotations": {"ipam.cilium.io/skip-masquerade": null}}});
    cluster
        .api
        .merge("/apis/cilium.io/v2alpha1/ciliumpodippools/routed", &removed)?;
    wait_masqueraded([true, true, true])?;
    agent.restart_with(&[&flags[..], &["--only-masquerade-default-pool=true"]].concat())?;
    wait_masqueraded([true, false, false])
}

#[test]
fn only_the_pods_own_node_reaches_it_in_plaintext_under_strict() -> Result<()> {
    let strict = "{apiVersion: security.istio.io/v1, kind: PeerAuthentication, metadata: {name: strict, namespace: shop}, spec: {mtls: {mode: STRICT}}}";
    let lab = MeshLab::start("cluster-pool", &MASQUERADE, &[], strict)?;
    lab.wait_for_policy("shop/web-b", STRICT_POLICY)?;
    lab.assert_mesh_traffic()?;
    for target in [lab.v4("shop/web-b", 8080)?, lab.v6("shop/web-b", 8080)?] {
        let probe = ["get", &target.to_string(), "/healthz"];
        let report = lab.traffic("node-b", &probe)?;
        ensure!(report.is_done(), "node-b to {target}: {}", report.outcome);
        lab.require_denied("node-a", &probe)?;
    }
    Ok(())
}
