// SPDX-License-Identifier: Apache-2.0
//! Two announcers and a client on one segment, without a pod network.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::metrics::Metrics;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::segment::{Mac, Segment, mac_of};
use super::{IPS, SERVICES, SHARING_KEY, endpoints, policy, pool, service, wait_for_condition};
use crate::fixture::{Api, Daemon, TestCluster, wait};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const POLICY: &str = "/apis/cilium.io/v2alpha1/ciliuml2announcementpolicies/main";
const FLAGS: [&str; 3] = [
    "--ipam=none",
    "--enable-l2-announcements=true",
    "--l2-announcements-retry-period=300ms",
];
const NEVER_EXPIRING: [&str; 2] = [
    "--l2-announcements-lease-duration=1h",
    "--l2-announcements-renew-deadline=30m",
];
const EXPIRING: [&str; 2] = [
    "--l2-announcements-lease-duration=6s",
    "--l2-announcements-renew-deadline=5s",
];

/// The IPv4 and the IPv6 address with this host number.
fn addresses(host: u8) -> [IpAddr; 2] {
    [format!("172.30.0.{host}"), format!("fd30::{host}")].map(|text| text.parse().unwrap())
}

/// The host number of an address that only this node announces.
fn marker(node: usize) -> u8 {
    [240, 241][node]
}

fn requesting(host: u8) -> Value {
    let [v4, v6] = addresses(host);
    json!({IPS: format!("{v4},{v6}"), SHARING_KEY: "k"})
}

/// The Service `web` has the addresses 200.
struct Announcers {
    agents: Vec<Daemon>,
    _operator: Daemon,
    macs: Vec<Mac>,
    segment: Segment,
    api: Api,
    cluster: TestCluster,
}

impl Announcers {
    fn start(times: [&str; 2]) -> Result<Self> {
        let cluster = TestCluster::start(2)?;
        let api = cluster.api.clone();
        let segment = Segment::open(&cluster.client.netns)?;
        pool(
            &api,
            "main",
            json!({"blocks": [{"cidr": "172.30.0.200/29"}, {"cidr": "fd30::200/120"}]}),
        )?;
        policy(
            &api,
            "main",
            json!({"loadBalancerIPs": true, "interfaces": [r"^eth\d+$"]}),
        )?;
        service(&api, "web", requesting(200), json!({}))?;
        for (index, node) in cluster.nodes.iter().enumerate() {
            let name = &node.name;
            let labels = json!({"name": name});
            api.merge(
                &format!("/api/v1/nodes/{name}"),
                &json!({"metadata": {"labels": labels}}),
            )?;
            service(
                &api,
                name,
                json!({}),
                json!({"type": "ClusterIP", "externalIPs": addresses(marker(index))}),
            )?;
            let services = json!({"matchLabels": {"io.kubernetes.service.name": name}});
            policy(
                &api,
                name,
                json!({"externalIPs": true, "nodeSelector": {"matchLabels": labels}, "serviceSelector": services}),
            )?;
        }
        let flags = [&FLAGS[..], &times].concat();
        Ok(Self {
            agents: vec![cluster.agent(0, &flags)?, cluster.agent(1, &flags)?],
            _operator: cluster.operator(&["--ipam=none", "--enable-ipv6=true"])?,
            macs: cluster
                .nodes
                .iter()
                .map(|node| mac_of(&node.netns))
                .collect::<Result<_>>()?,
            segment,
            api,
            cluster,
        })
    }

    fn lease(&self, service: &str) -> Result<Value> {
        Ok(self
            .api
            .get(&format!("{LEASES}/cilium-l2announce-default-{service}"))?["spec"]
            .take())
    }

    /// The node that answers for both addresses, among those that are `running`. Two answers to one request panic.
    fn answering(&mut self, host: u8, running: &[usize]) -> Result<Option<usize>> {
        let markers: Vec<IpAddr> = running
            .iter()
            .flat_map(|node| addresses(marker(*node)))
            .collect();
        let [v4, v6] = addresses(host).map(|address| self.segment.answers(address, &markers));
        let (v4, v6) = (v4?, v6?);
        assert!(
            v4.len() <= 1 && v6.len() <= 1,
            "two nodes answer: {v4:?} {v6:?}"
        );
        ensure!(v4 == v6, "ARP is answered by {v4:?}, and NDP by {v6:?}");
        let node = |mac| {
            self.macs
                .iter()
                .position(|known| known == mac)
                .context("an unknown MAC address")
        };
        v4.first().map(node).transpose()
    }

    /// Waits until the holder of the Service's Lease answers and has advertised the addresses, and returns it.
    fn holder(&mut self, service: &str, host: u8, running: &[usize]) -> Result<usize> {
        let node = wait(&format!("the holder of {service} answers"), || {
            let node = self.answering(host, running)?.context("no node answers")?;
            let lease = self.lease(service)?;
            ensure!(
                lease["holderIdentity"] == self.cluster.nodes[node].name,
                "{lease}"
            );
            Ok(node)
        })?;
        for address in addresses(host) {
            self.segment
                .wait_for_unsolicited(address, self.macs[node])?;
        }
        Ok(node)
    }

    fn wait_for_answer(&mut self, host: u8, expected: Option<usize>) -> Result<()> {
        wait(&format!("{expected:?} answers for {host}"), || {
            let node = self.answering(host, &[0, 1])?;
            ensure!(node == expected, "{node:?} does");
            Ok(())
        })
    }

    /// Whether the node is in the solicited-node group of fd30::200.
    fn is_member(&self, node: usize) -> Result<bool> {
        let groups = self.cluster.nodes[node]
            .run(|| Ok(std::fs::read_to_string("/proc/thread-self/net/igmp6")?))?;
        Ok(groups.contains("ff0200000000000000000001ff000200"))
    }
}

#[test]
fn one_node_answers_as_policies_services_and_endpoints_say() -> Result<()> {
    let mut lab = Announcers::start(NEVER_EXPIRING)?;
    let api = lab.api.clone();
    let first = lab.holder("web", 200, &[0, 1])?;
    let second = 1 - first;
    assert_eq!(
        [lab.is_member(first)?, lab.is_member(second)?],
        [true, false]
    );
    assert_eq!(lab.answering(207, &[0, 1])?, None);

    // A Service that shares the address gets no Lease of its own.
    service(
        &api,
        "web-dns",
        requesting(200),
        json!({"ports": [{"port": 53}]}),
    )?;
    super::wait_for_status(&api, "web-dns", "172.30.0.200 fd30::200 satisfied")?;
    service(
        &api,
        "local",
        requesting(201),
        json!({"externalTrafficPolicy": "Local"}),
    )?;
    endpoints(&api, "local", &[("node-0", false), ("node-1", true)])?;
    assert_eq!(lab.holder("local", 201, &[0, 1])?, 1);
    assert!(lab.lease("web-dns").is_err());
    endpoints(&api, "local", &[("node-0", true)])?;
    lab.wait_for_answer(201, Some(0))?;
    endpoints(&api, "local", &[("node-0", false)])?;
    lab.wait_for_answer(201, None)?;

    // A restart moves no address.
    let acquired = lab.lease("web")?["acquireTime"].take();
    assert!(lab.agents[first].terminate()?.success());
    lab.agents[first].restart()?;
    assert_eq!(lab.holder("web", 200, &[0, 1])?, first);
    assert_eq!(lab.lease("web")?["acquireTime"], acquired);

    // The holder releases a Lease that it no longer wants, long before it expires.
    let selector = json!({"matchLabels": {"name": lab.cluster.nodes[second].name}});
    api.merge(POLICY, &json!({"spec": {"nodeSelector": selector}}))?;
    lab.wait_for_answer(200, Some(second))?;
    assert_eq!(lab.holder("web", 200, &[0, 1])?, second);
    assert_eq!(
        [lab.is_member(first)?, lab.is_member(second)?],
        [false, true]
    );

    api.merge(POLICY, &json!({"spec": {"interfaces": ["("]}}))?;
    wait_for_condition(
        &api,
        POLICY,
        "io.cilium/bad-interface-regex",
        "True error spec.interfaces[0]",
    )?;
    assert_eq!(lab.answering(200, &[0, 1])?, Some(second));
    api.merge(POLICY, &json!({"spec": {"interfaces": ["^bond"]}}))?;
    wait_for_condition(&api, POLICY, "io.cilium/bad-interface-regex", "False")?;
    lab.wait_for_answer(200, None)
}

#[test]
fn the_other_node_takes_over_from_one_that_is_suspended_or_killed() -> Result<()> {
    let mut lab = Announcers::start(EXPIRING)?;
    service(&lab.api, "deleted", requesting(202), json!({}))?;
    lab.holder("deleted", 202, &[0, 1])?;
    lab.api.delete(&format!("{SERVICES}/deleted"))?;
    let first = lab.holder("web", 200, &[0, 1])?;
    let second = 1 - first;

    lab.agents[first].signal(Signal::SIGSTOP)?;
    assert_eq!(lab.holder("web", 200, &[second])?, second);
    // These requests wait in the suspended agent's socket.
    let queued = addresses(200).map(|address| lab.segment.ask(address).unwrap());
    lab.agents[first].signal(Signal::SIGCONT)?;
    let holder = lab.holder("web", 200, &[0, 1])?;
    for request in queued {
        assert!(!lab.segment.answers_to(request).contains(&lab.macs[first]));
    }

    lab.segment = Segment::open(&lab.cluster.client.netns)?;
    lab.agents[holder].kill()?;
    assert_eq!(lab.holder("web", 200, &[1 - holder])?, 1 - holder);

    wait("the deleted Service's Lease is deleted", || {
        let lease = lab
            .api
            .find(&format!("{LEASES}/cilium-l2announce-default-deleted"))?;
        ensure!(lease.is_none(), "{lease:?}");
        Ok(())
    })
}

#[test]
fn a_holder_without_the_api_server_is_silent_before_its_lease_expires() -> Result<()> {
    let mut lab = Announcers::start([NEVER_EXPIRING[0], EXPIRING[1]])?;
    let holder = lab.holder("web", 200, &[0, 1])?;
    lab.cluster.fault_proxy().block();
    wait("the holder announces nothing", || {
        let metrics = Metrics::parse(&lab.agents[holder].metrics()?);
        ensure!(metrics.sum("culvert_ipam_l2_addresses", &[]) == 0.0);
        Ok(())
    })?;
    let unanswered = addresses(200).map(|address| lab.segment.ask(address).unwrap());
    lab.cluster.fault_proxy().open();
    assert_eq!(lab.holder("web", 200, &[0, 1])?, holder);
    assert!(
        unanswered
            .iter()
            .all(|request| lab.segment.answers_to(*request).is_empty())
    );
    Ok(())
}
