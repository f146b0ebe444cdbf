// SPDX-License-Identifier: Apache-2.0
//! Two announcers and a client on one segment, without a pod network.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::metrics::Metrics;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::segment::{Mac, Segment, mac_of};
use super::{IPS, SERVICES, SHARING_KEY, endpoints, policy, pool, service, wait_for_condition};
use crate::fixture::{Api, Daemon, Host, TestCluster, wait};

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
/// A renewal soon stops counting, but no other node takes over.
const UNCONFIRMED: [&str; 2] = [NEVER_EXPIRING[0], EXPIRING[1]];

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

fn ip(host: &Host, arguments: &str) -> Result<()> {
    let output = host.command("ip").args(arguments.split(' ')).output()?;
    ensure!(output.status.success(), "ip {arguments}: {output:?}");
    Ok(())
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

    /// Waits until the node answers for `web` and its marker, in both families, without a current Lease.
    fn wait_until_unconfirmed(&self, node: usize) -> Result<()> {
        wait("the holder's addresses are unconfirmed", || {
            let metrics = Metrics::parse(&self.agents[node].metrics()?);
            ensure!(metrics.sum("culvert_ipam_l2_unconfirmed_addresses", &[]) == 4.0);
            Ok(())
        })
    }

    /// Waits until the Lease of `web` has been written again, and requires that `holder` answers all the time.
    fn answers_until_renewal(&mut self, holder: usize) -> Result<()> {
        let renewed = self.lease("web")?["renewTime"].take();
        wait("the Lease is renewed", || {
            assert_eq!(self.answering(200, &[0, 1])?, Some(holder));
            ensure!(self.lease("web")?["renewTime"] != renewed);
            Ok(())
        })
    }

    /// Sets the node's loopback device, over which it reaches the API server, `up` or `down`.
    fn set_api_link(&self, node: usize, state: &str) -> Result<()> {
        ip(&self.cluster.nodes[node], &format!("link set lo {state}"))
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
fn the_holder_keeps_its_address_through_an_outage_of_the_api_server() -> Result<()> {
    let mut lab = Announcers::start(EXPIRING)?;
    let holder = lab.holder("web", 200, &[0, 1])?;
    let acquired = lab.lease("web")?["acquireTime"].take();

    lab.cluster.fault_proxy().block();
    wait("the Lease has expired for the other node", || {
        assert_eq!(lab.answering(200, &[0, 1])?, Some(holder));
        let log = lab.agents[1 - holder].log();
        ensure!(
            log.lines()
                .any(|line| line.contains("failed to acquire") && line.contains("default-web"))
        );
        Ok(())
    })?;
    lab.wait_until_unconfirmed(holder)?;
    assert_eq!(lab.answering(200, &[0, 1])?, Some(holder));

    lab.cluster.fault_proxy().open();
    lab.answers_until_renewal(holder)?;
    assert_eq!(lab.lease("web")?["acquireTime"], acquired);
    Ok(())
}

#[test]
fn the_holder_answers_while_the_api_server_is_slower_than_the_renew_deadline() -> Result<()> {
    let mut lab = Announcers::start(UNCONFIRMED)?;
    let holder = lab.holder("web", 200, &[0, 1])?;

    // In each direction.
    lab.cluster.fault_proxy().slow(Duration::from_secs(3));

    (0..3).try_for_each(|_| lab.answers_until_renewal(holder))
}

#[test]
fn a_holder_that_restarts_without_the_api_server_answers_again() -> Result<()> {
    let mut lab = Announcers::start(UNCONFIRMED)?;
    let holder = lab.holder("web", 200, &[0, 1])?;
    lab.cluster.fault_proxy().block();
    lab.wait_until_unconfirmed(holder)?;

    for agent in &mut lab.agents {
        agent.kill()?;
        agent.restart()?;
    }

    lab.wait_until_unconfirmed(holder)?;
    assert_eq!(lab.answering(200, &[0, 1])?, Some(holder));

    // The API server overrules what was restored.
    lab.api.delete(&format!("{SERVICES}/web"))?;
    lab.cluster.fault_proxy().open();
    lab.wait_for_answer(200, None)
}

#[test]
fn a_holder_that_alone_has_lost_the_api_server_yields_to_the_next() -> Result<()> {
    let mut lab = Announcers::start(EXPIRING)?;
    let first = lab.holder("web", 200, &[0, 1])?;
    let second = 1 - first;
    lab.segment = Segment::open(&lab.cluster.client.netns)?;

    lab.set_api_link(first, "down")?;
    for address in addresses(200) {
        lab.segment
            .wait_for_unsolicited(address, lab.macs[second])?;
    }
    assert_eq!(lab.holder("web", 200, &[0, 1])?, second);

    lab.set_api_link(first, "up")?;
    lab.answers_until_renewal(second)
}

#[test]
fn a_holder_that_missed_the_announcements_of_the_next_yields_too() -> Result<()> {
    let mut lab = Announcers::start(EXPIRING)?;
    let first = lab.holder("web", 200, &[0, 1])?;
    let second = 1 - first;
    lab.segment = Segment::open(&lab.cluster.client.netns)?;

    // The node keeps its carrier, but receives nothing.
    let port = format!("link set to-{}", 10 + first);
    ip(&lab.cluster.switch, &format!("{port} nomaster"))?;
    lab.set_api_link(first, "down")?;
    wait("the next holder has sent all its announcements", || {
        let seen = lab.segment.seen().iter();
        let unsolicited = seen.filter(|it| it.to.is_none() && it.mac == lab.macs[second]);
        // Three rounds of two ARP packets and one Neighbor Advertisement.
        ensure!(
            unsolicited
                .filter(|it| addresses(200).contains(&it.address))
                .count()
                >= 9
        );
        Ok(())
    })?;
    let yields = |lab: &Announcers| {
        lab.agents[first]
            .log()
            .matches("no longer answering")
            .count()
    };
    assert_eq!(yields(&lab), 0);

    ip(&lab.cluster.switch, &format!("{port} master link0"))?;
    wait("the first holder has yielded both addresses", || {
        ensure!(yields(&lab) == 2);
        Ok(())
    })?;
    assert_eq!(lab.holder("web", 200, &[0, 1])?, second);
    Ok(())
}
