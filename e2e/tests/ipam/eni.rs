// SPDX-License-Identifier: Apache-2.0
//! The mode `eni` against moto. Each interface is a veth pair from the node to a namespace that acts as the VPC, whose
//! strict reverse path filter drops packets from the wrong interface, as AWS does.

mod aws;
mod prefixes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, TcpListener, TcpStream};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use self::aws::{Aws, INSTANCE_TYPE, endpoints, texts};
use crate::fixture::{CILIUM_NODES, HANG_TIMEOUT, Host, Sandbox, TestCluster, wait};

const GATEWAY: &str = "10.50.0.1";
/// A server outside the VPC's CIDR.
const SERVER: &str = "192.0.2.1";
const PRE_ALLOCATE: usize = 8;
/// The router and health addresses.
const RESERVED: usize = 2;

pub(crate) fn ip(host: &Host, arguments: &str) -> Result<String> {
    let output = host.command("ip").args(arguments.split(' ')).output()?;
    ensure!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// The node's interfaces by device index.
fn interfaces(cluster: &TestCluster) -> Result<BTreeMap<u64, Value>> {
    let node = cluster.api.cilium_node("node-0")?;
    let enis = node["status"]["eni"]["enis"]
        .as_object()
        .into_iter()
        .flatten();
    Ok(enis
        .map(|(_, eni)| (eni["number"].as_u64().unwrap_or(0), eni.clone()))
        .collect())
}

fn addresses(eni: &Value) -> Vec<IpAddr> {
    serde_json::from_value(eni["addresses"].clone()).unwrap_or_default()
}

fn offered(cluster: &TestCluster) -> Result<Vec<usize>> {
    Ok(interfaces(cluster)?
        .values()
        .map(|eni| addresses(eni).len())
        .collect())
}

fn expect<T: PartialEq + std::fmt::Debug>(
    what: &str,
    expected: T,
    mut read: impl FnMut() -> Result<T>,
) -> Result<()> {
    wait(what, || {
        let found = read()?;
        ensure!(found == expected, "found {found:?}, expected {expected:?}");
        Ok(())
    })
}

/// The hypervisor and the VPC's router.
struct Vpc<'a> {
    cluster: &'a TestCluster,
    server: TcpListener,
    plugged: BTreeSet<u64>,
}

impl<'a> Vpc<'a> {
    fn start(cluster: &'a TestCluster) -> Result<Self> {
        for address in [GATEWAY, SERVER] {
            ip(&cluster.client, &format!("address add {address}/32 dev lo"))?;
        }
        let server = cluster
            .client
            .run(|| Ok(TcpListener::bind((SERVER, 80))?))?;
        Ok(Self {
            cluster,
            server,
            plugged: BTreeSet::new(),
        })
    }

    /// Gives the node a device for each new interface. Only the primary one is configured, as by the operating system.
    fn plug(&mut self) -> Result<()> {
        let (node, vpc) = (&self.cluster.nodes[0], &self.cluster.client);
        for (n, eni) in interfaces(self.cluster)?
            .into_iter()
            .filter(|(n, _)| self.plugged.insert(*n))
        {
            let (mac, primary) = (eni["mac"].as_str().unwrap(), eni["ip"].as_str().unwrap());
            ip(
                node,
                &format!(
                    "link add ens{n} address {mac} type veth peer name eni{n} netns {}",
                    vpc.path.display()
                ),
            )?;
            vpc.run(|| {
                Ok(std::fs::write(
                    format!("/proc/sys/net/ipv4/conf/eni{n}/rp_filter"),
                    "1",
                )?)
            })?;
            ip(vpc, &format!("link set eni{n} up"))?;
            ip(vpc, &format!("route add {primary} dev eni{n}"))?;
            if n == 0 {
                ip(node, "link set ens0 mtu 1400 up")?;
                ip(node, &format!("address add {primary}/24 dev ens0"))?;
                ip(node, &format!("route add {SERVER} via {GATEWAY}"))?;
            }
        }
        Ok(())
    }

    fn interface_of(&self, address: IpAddr) -> Result<(u64, Value)> {
        let mut all = interfaces(self.cluster)?.into_iter();
        all.find(|(_, eni)| addresses(eni).contains(&address))
            .with_context(|| format!("no interface has {address}"))
    }

    /// Retries ADD, as the kubelet does.
    fn start_pod(&mut self, number: usize) -> Result<Sandbox> {
        let pod = wait("a pod starts", || {
            self.plug()?;
            self.cluster.nodes[0].add("shop", &format!("pod-{number}"))
        })?;
        let (n, eni) = self.interface_of(pod.host.v4.into())?;
        ip(
            &self.cluster.client,
            &format!(
                "route replace {} via {} dev eni{n} onlink",
                pod.host.v4,
                eni["ip"].as_str().unwrap()
            ),
        )?;
        self.assert_connects(&pod)?;
        Ok(pod)
    }

    fn assert_connects(&self, pod: &Sandbox) -> Result<()> {
        let server = self.server.local_addr()?;
        let _stream = pod
            .host
            .run(|| Ok(TcpStream::connect_timeout(&server, HANG_TIMEOUT)?))?;
        assert_eq!(self.server.accept()?.1.ip(), pod.host.v4);
        Ok(())
    }

    /// Waits until the node has the rules of exactly its allocated addresses.
    fn expect_rules(&self, count: usize) -> Result<()> {
        let node = &self.cluster.nodes[0];
        expect("the number of allocations", count, || {
            Ok(node.allocations()?.len())
        })?;
        let mut expected = BTreeSet::new();
        for address in node.allocations()?.keys() {
            let table = 10 + self.interface_of(address.parse()?)?.0;
            expected.insert(format!("20:\tfrom all to {address} lookup main"));
            expected.insert(format!("111:\tfrom {address} lookup {table}"));
        }
        expect("the routing rules", expected, || {
            let rules = ip(node, "rule")?;
            Ok(rules
                .lines()
                .filter(|line| line.contains(" 10.50."))
                .map(|line| line.trim().to_owned())
                .collect())
        })
    }
}

#[test]
fn node_grows_and_shrinks_and_pods_leave_through_their_own_interfaces() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let (aws, mut vpc, node) = (
        Aws::start(&cluster)?,
        Vpc::start(&cluster)?,
        &cluster.nodes[0],
    );
    let detached = |cluster_name: &str| {
        let created = aws.ec2(
            "CreateNetworkInterface",
            &[
                ("SubnetId", &aws.subnet),
                ("TagSpecification.1.ResourceType", "network-interface"),
                ("TagSpecification.1.Tag.1.Key", "io.cilium/cilium-managed"),
                ("TagSpecification.1.Tag.1.Value", "true"),
                ("TagSpecification.1.Tag.2.Key", "io.cilium/cluster-name"),
                ("TagSpecification.1.Tag.2.Value", cluster_name),
            ],
        )?;
        anyhow::Ok(texts(&created, "networkInterfaceId")[0].to_owned())
    };
    let (_orphan, foreign) = (detached("lab")?, detached("other")?);
    let (id, secret) = aws.access_key()?;
    let environment = [
        endpoints(),
        vec![
            ("AWS_ACCESS_KEY_ID", &*id),
            ("AWS_SECRET_ACCESS_KEY", &*secret),
        ],
    ]
    .concat();
    let flags = [
        "--ipam=eni",
        "--cluster-name=lab",
        "--eni-tags=team=a&b",
        "--aws-release-excess-ips=true",
        "--excess-ip-release-delay=2s",
        "--eni-gc-interval=3s",
        "--eni-resync-interval=10s",
    ];
    let operator = cluster.operator_with_env(&flags, &environment)?;
    let mut agent = cluster.agent_with_env(
        0,
        &["--ipam=eni", "--ipam-cilium-node-update-rate=200ms"],
        &endpoints(),
    )?;
    agent.wait_ready()?;
    let spec = cluster.api.cilium_node("node-0")?["spec"].take();
    assert_eq!(spec["instance-id"], aws.instance);
    let eni = json!({"instance-type": INSTANCE_TYPE, "vpc-id": aws.vpc, "node-subnet-id": aws.subnet, "availability-zone": "us-east-1a"});
    assert_eq!(spec["eni"], eni);

    // The node has its addresses in use and 8 more, up to 3 interfaces with 9 each.
    let mut pods = Vec::new();
    for (count, expected) in [(0, vec![9, 1]), (11, vec![9, 9, 3]), (25, vec![9, 9, 9])] {
        for number in pods.len()..count {
            pods.push(vpc.start_pod(number)?);
        }
        expect("the addresses of each interface", expected, || {
            offered(&cluster)
        })?;
    }
    vpc.expect_rules(RESERVED + 25)?;
    assert!(ip(node, "link show ens2")?.contains("mtu 1400"));
    let second = &interfaces(&cluster)?[&1];
    assert_eq!(
        (&second["tags"]["team"], &second["vpc"]["primary-cidr"]),
        (&json!("a&b"), &json!("10.50.0.0/16"))
    );
    // moto accepts this call, but does not store the attribute.
    assert!(
        operator
            .metrics()?
            .contains("operation=\"ModifyNetworkInterfaceAttribute\",response_code=\"OK\"")
    );
    let details = node
        .add("shop", "one-too-many")
        .err()
        .context("the instance is full")?
        .to_string();
    assert!(
        details.contains("allocation will be retried once Cilium Operator allocates more IPs"),
        "{details}"
    );
    operator.wait_for_log("m5.large takes no further interface")?;

    // A restart repairs rules and tables, and applies the DEL that the agent has missed.
    agent.kill()?;
    node.del(&pods.remove(0))?;
    ip(
        node,
        &format!("rule del priority 111 from {}", pods[23].host.v4),
    )?;
    ip(node, "route flush table 11")?;
    ip(
        node,
        "rule add priority 111 from 10.60.0.1 lookup 11 protocol bird",
    )?;
    agent.restart()?;
    agent.wait_ready()?;
    vpc.expect_rules(RESERVED + 24)?;
    assert!(
        ip(node, "rule")?.contains("10.60.0.1"),
        "another program's rule is gone"
    );
    pods.iter().try_for_each(|pod| vpc.assert_connects(pod))?;

    // The remaining pods are spread over all interfaces.
    let kept: Vec<_> = pods.iter().step_by(6).collect();
    for pod in pods
        .iter()
        .filter(|pod| kept.iter().all(|kept| kept.name != pod.name))
    {
        node.del(pod)?;
    }
    vpc.expect_rules(RESERVED + kept.len())?;
    let attached = [
        ("Filter.1.Name", "attachment.instance-id"),
        ("Filter.1.Value.1", &aws.instance),
    ];
    let assigned = || {
        let xml = aws.ec2("DescribeNetworkInterfaces", &attached)?;
        anyhow::Ok(
            texts(&xml, "privateIpAddress")
                .into_iter()
                .map(str::to_owned)
                .collect::<BTreeSet<_>>(),
        )
    };
    expect(
        "EC2 has 3 primary addresses and what the node needs",
        3 + RESERVED + kept.len() + PRE_ALLOCATE,
        || Ok(assigned()?.len()),
    )?;
    assert!(assigned()?.is_superset(&node.allocations()?.into_keys().collect()));
    kept.iter().try_for_each(|pod| vpc.assert_connects(pod))?;

    expect(
        "only the other cluster's interface is detached",
        vec![foreign],
        || {
            let xml = aws.ec2(
                "DescribeNetworkInterfaces",
                &[
                    ("Filter.1.Name", "status"),
                    ("Filter.1.Value.1", "available"),
                ],
            )?;
            Ok(texts(&xml, "networkInterfaceId")
                .into_iter()
                .map(str::to_owned)
                .collect())
        },
    )?;
    let subnet = format!("{{subnet_id=\"{}\"}}", aws.subnet);
    for line in [
        format!("cilium_operator_ipam_interface_creation_ops{subnet} 2"),
        format!("cilium_operator_ipam_ip_allocation_ops{subnet} 27"),
        format!("cilium_operator_ipam_ip_release_ops{subnet} 13"),
        "cilium_operator_ipam_available_ips{target_node=\"node-0\"} 27".to_owned(),
        "cilium_operator_ipam_used_ips{target_node=\"node-0\"} 6".to_owned(),
        "cilium_operator_ec2_api_duration_seconds_count{operation=\"DeleteNetworkInterface\",response_code=\"OK\"} 1".to_owned(),
    ] {
        wait(&line, || {
            let metrics = operator.metrics()?;
            ensure!(metrics.lines().any(|found| found == line), "{metrics}");
            Ok(())
        })?;
    }
    assert!(
        !operator.log().contains("an EC2 call for a node failed"),
        "{}",
        operator.log()
    );

    // A new CiliumNode gets the same addresses back.
    let before = node.allocations()?;
    cluster.api.delete(&format!("{CILIUM_NODES}/node-0"))?;
    let pod = vpc.start_pod(100)?;
    assert!(!before.contains_key(&pod.host.v4.to_string()));
    vpc.expect_rules(before.len() + 1)?;
    kept.iter().try_for_each(|pod| vpc.assert_connects(pod))
}

#[test]
fn moto_accepts_a_web_identity_and_rejects_a_wrong_secret() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let aws = Aws::start(&cluster)?;
    let group = aws.ec2(
        "CreateSecurityGroup",
        &[
            ("GroupName", "pods"),
            ("GroupDescription", "pods"),
            ("VpcId", &aws.vpc),
            ("TagSpecification.1.ResourceType", "security-group"),
            ("TagSpecification.1.Tag.1.Key", "for"),
            ("TagSpecification.1.Tag.1.Value", "pods"),
        ],
    )?;
    let eni = json!({"instance-type": INSTANCE_TYPE, "first-interface-index": 1, "security-group-tags": {"for": "pods"}, "ena-express": "enabled"});
    cluster.api.put(&json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumNode", "metadata": {"name": "node-0"},
        "spec": {"instance-id": aws.instance, "eni": eni},
    }))?;
    let expect_error = |text: &str| {
        wait(text, || {
            let status = cluster.api.cilium_node("node-0")?["status"].take();
            ensure!(
                status["ipam"]["operator-status"]["error"]
                    .as_str()
                    .is_some_and(|error| error.starts_with(text)),
                "{status}"
            );
            Ok(())
        })
    };
    let ((id, _), role) = (aws.access_key()?, aws.role()?);
    let flags = ["--ipam=eni", "--log=trace"];

    let token = cluster.dir().join("token");
    std::fs::write(&token, "the-web-identity-token")?;
    // moto would demand a signature from STS's client too.
    aws.verify_requests_after("1")?;
    let identity = vec![
        ("AWS_ROLE_ARN", &*role),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.to_str().unwrap()),
    ];
    let mut operator = cluster.operator_with_env(&flags, &[endpoints(), identity].concat())?;
    expect(
        "the second interface has 8 addresses",
        vec![0, PRE_ALLOCATE],
        || offered(&cluster),
    )?;
    assert_eq!(
        interfaces(&cluster)?[&1]["security-groups"],
        json!(texts(&group, "groupId"))
    );
    expect_error("spec.eni.ena-express is not supported")?;
    assert!(!operator.log().contains("the-web-identity-token"));
    operator.terminate()?;

    let wrong_key = vec![
        ("AWS_ACCESS_KEY_ID", &*id),
        ("AWS_SECRET_ACCESS_KEY", "wrong-secret"),
    ];
    let operator = cluster.operator_with_env(&flags, &[endpoints(), wrong_key].concat())?;
    expect_error("failed to list EC2: DescribeNetworkInterfaces: AuthFailure")?;
    assert!(!operator.log().contains("wrong-secret") && !operator.log().contains(&id));
    Ok(())
}

/// moto has no prefixes, so this test writes the status in the operator's place.
#[test]
fn prefixes_of_both_families_are_routed_and_masquerading_spares_the_vpc() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let (_aws, mut vpc, node) = (
        Aws::start(&cluster)?,
        Vpc::start(&cluster)?,
        &cluster.nodes[0],
    );
    let flags = [
        "--ipam=eni",
        "--enable-ipv6=true",
        "--eni-first-interface-index=1",
    ];
    let mut agent = cluster.agent_with_env(0, &flags, &endpoints())?;
    wait("the agent creates its CiliumNode", || {
        cluster.api.cilium_node("node-0")
    })?;
    let eni = |n: u8| {
        json!({
            "id": format!("eni-{n}"), "number": n, "ip": format!("10.50.0.1{n}"), "mac": format!("02:00:00:00:00:1{n}"),
            "subnet": {"cidr": "10.50.0.0/24"}, "vpc": {"primary-cidr": "10.50.0.0/16"},
        })
    };
    let mut second = eni(1);
    second["prefixes"] = json!(["10.50.0.32/28"]);
    second["addresses"] = (32..48).map(|n| format!("10.50.0.{n}")).collect();
    second["ipv6-prefixes"] = json!(["2001:db8:0:0:1::/80"]);
    let status = json!({"status": {"eni": {"enis": {"eni-0": eni(0), "eni-1": second}}}});
    cluster
        .api
        .merge(&format!("{CILIUM_NODES}/node-0/status"), &status)?;
    agent.wait_ready()?;
    let error = node
        .add("shop", "early")
        .err()
        .context("the interface is missing")?
        .to_string();
    assert!(error.contains("eni-1 is not attached yet"), "{error}");

    let pod = vpc.start_pod(0)?;
    ip(node, "address add fe80::2/64 dev ens1 nodad")?;
    ip(&cluster.client, "address add fe80:ec2::1/64 dev eni1 nodad")?;
    ip(&cluster.client, "address add 2001:db8:1::1/128 dev lo")?;
    ip(
        &cluster.client,
        "route add 2001:db8:0:0:1::/80 via fe80::2 dev eni1",
    )?;
    let server = cluster
        .client
        .run(|| Ok(TcpListener::bind("[2001:db8:1::1]:80")?))?;
    let address = server.local_addr()?;
    let _stream = wait("the pod connects over IPv6", || {
        pod.host.run(|| Ok(TcpStream::connect(address)?))
    })?;
    assert_eq!(server.accept()?.1.ip(), pod.host.v6);

    // As if a DHCP client had configured the interface.
    ip(node, "route append 10.50.0.0/24 dev ens1")?;
    agent.restart_with(&[&flags[..], &["--enable-ipv4-masquerade=true"]].concat())?;
    agent.wait_ready()?;
    let expected = format!("111:\tfrom {} to 10.50.0.0/16 lookup 11", pod.host.v4);
    expect("the pod's rule is only for the VPC", expected, || {
        Ok(ip(node, &format!("rule show from {}", pod.host.v4))?
            .trim()
            .to_owned())
    })?;
    assert!(!ip(node, "route")?.contains("ens1"));
    let inside = cluster
        .client
        .run(|| Ok(TcpListener::bind((GATEWAY, 80))?))?;
    for (server, source) in [
        (&inside, pod.host.v4),
        (&vpc.server, [10, 50, 0, 10].into()),
    ] {
        let address = server.local_addr()?;
        expect("the source address", IpAddr::V4(source), || {
            let _stream = pod
                .host
                .run(|| Ok(TcpStream::connect_timeout(&address, HANG_TIMEOUT)?))?;
            Ok(server.accept()?.1.ip())
        })?;
    }
    Ok(())
}
