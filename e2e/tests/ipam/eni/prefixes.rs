// SPDX-License-Identifier: Apache-2.0
//! Cilium's lab for prefix delegation: Helm installs its values, and the daemons run with the variables of the installed
//! workloads. moto has no prefixes, so a proxy in front of it keeps them.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Context as _, Result, ensure};
use e2e::harness::clients::Client::Helm;
use ipnet::Ipv4Net;
use serde_json::{Value, json};

use super::aws::{Aws, MOTO, endpoints, texts};
use super::{RESERVED, Vpc, expect, interfaces};
use crate::fixture::{Host, TestCluster, blocks, wait};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");
const PROXY: &str = "127.0.0.1:5002";

const VALUES: [&str; 15] = [
    "eni.enabled=true",
    "eni.awsEnablePrefixDelegation=true",
    "eni.awsReleaseExcessIPs=true",
    "eni.iamRole=arn:aws:iam::123456789012:role/cilium-operator",
    "eni.eniTags.team=platform",
    "eni.gcInterval=5m",
    "eni.nodeSpec.firstInterfaceIndex=1",
    "eni.nodeSpec.subnetTags={pod-subnet=true}",
    "eni.nodeSpec.securityGroupTags={cilium-pod-sg=true}",
    "eni.nodeSpec.excludeInterfaceTags={no-cilium=true}",
    "eni.nodeSpec.deleteOnTermination=true",
    "ipam.nodeSpec.ipamMinAllocate=16",
    "ipam.nodeSpec.ipamPreAllocate=8",
    "ipam.operator.externalAPILimitQPS=8",
    "ipam.operator.externalAPILimitBurstSize=40",
];

/// The prefixes of each interface.
#[derive(Default)]
struct Prefixes(BTreeMap<String, Vec<Ipv4Net>>);

impl Prefixes {
    /// The lowest addresses of the subnet are left to moto.
    fn assign(&mut self, interface: &str, count: usize) -> Vec<Ipv4Net> {
        let all = (2..16).map(|n| Ipv4Net::new(Ipv4Addr::new(10, 50, 0, n * 16), 28).unwrap());
        let free = all.filter(|prefix| !self.0.values().flatten().any(|used| used == prefix));
        let new: Vec<_> = free.take(count).collect();
        self.0.entry(interface.to_owned()).or_default().extend(&new);
        new
    }

    /// The status and body of the response to a call. `moto` passes the call on.
    fn respond(
        &mut self,
        body: &str,
        moto: impl FnOnce() -> Result<(String, String)>,
    ) -> Result<(String, String)> {
        let parameters: BTreeMap<_, _> = form_urlencoded::parse(body.as_bytes()).collect();
        let get = |name: &str| parameters.get(name).map_or("", |value| &**value);
        let (interface, count) = (
            get("NetworkInterfaceId"),
            get("Ipv4PrefixCount").parse().ok(),
        );
        let ok =
            |content: String| Ok(("200".to_owned(), format!("<Response>{content}</Response>")));

        match (get("Action"), count) {
            ("AssignPrivateIpAddresses", Some(count)) => {
                ok(set("assignedIpv4PrefixSet", &self.assign(interface, count)))
            }
            ("UnassignPrivateIpAddresses", _) if !get("Ipv4Prefix.1").is_empty() => {
                let own = self.0.entry(interface.to_owned()).or_default();
                own.retain(|prefix| {
                    parameters
                        .values()
                        .all(|value| *value != prefix.to_string())
                });
                ok(String::new())
            }
            (_, count) => {
                let (status, mut xml) = moto()?;
                if let Some((count, created)) = count.zip(texts(&xml, "networkInterfaceId").first())
                {
                    self.assign(created, count);
                }
                for (id, prefixes) in &self.0 {
                    let element = format!("<networkInterfaceId>{id}</networkInterfaceId>");
                    xml = xml.replace(
                        &element,
                        &(element.clone() + &set("ipv4PrefixSet", prefixes)),
                    );
                }
                Ok((status, xml))
            }
        }
    }

    /// Answers one request. It reaches moto unchanged, so its signature stays valid.
    fn serve(&mut self, host: &Host, mut client: TcpStream) -> Result<()> {
        let (mut reader, mut head) = (BufReader::new(&client), String::new());
        while !head.ends_with("\r\n\r\n") {
            ensure!(reader.read_line(&mut head)? > 0, "the client has closed");
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = String::new();
        reader
            .take(length.context("no length")?.parse()?)
            .read_to_string(&mut body)?;

        let (status, xml) = self.respond(&body, || {
            let mut moto = host.run(|| Ok(TcpStream::connect(MOTO)?))?;
            moto.write_all((head.replacen("HTTP/1.1", "HTTP/1.0", 1) + &body).as_bytes())?;
            let mut response = String::new();
            moto.read_to_string(&mut response)?;
            let (head, xml) = response.split_once("\r\n\r\n").context("no head")?;
            Ok((
                head.split(' ').nth(1).context("no status")?.to_owned(),
                xml.to_owned(),
            ))
        })?;
        let length = xml.len();
        Ok(write!(
            client,
            "HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{xml}"
        )?)
    }
}

fn set(name: &str, prefixes: &[Ipv4Net]) -> String {
    let items = prefixes
        .iter()
        .map(|prefix| format!("<item><ipv4Prefix>{prefix}</ipv4Prefix></item>"));
    format!("<{name}>{}</{name}>", items.collect::<String>())
}

/// The settings in the environment of an installed workload, without the paths and ports that the fixture chooses.
fn installed_settings(cluster: &TestCluster, workload: &str) -> Result<Vec<(String, String)>> {
    const OWN: [&str; 4] = [
        "CNI_BIN_DIR",
        "PROCFS",
        "PROMETHEUS_SERVE_ADDR",
        "WRITE_CNI_CONF_WHEN_READY",
    ];

    let object = cluster
        .api
        .get(&format!("/apis/apps/v1/namespaces/istio-system/{workload}"))?;
    let variables = object["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
    let settings = variables
        .context("no variables")?
        .iter()
        .filter_map(|variable| {
            let (name, value) = variable["name"].as_str().zip(variable["value"].as_str())?;
            (!OWN.contains(&name.strip_prefix("CILIUM_")?))
                .then(|| (name.to_owned(), value.to_owned()))
        });
    Ok(settings.collect())
}

fn with_endpoints(settings: &[(String, String)]) -> Vec<(&str, &str)> {
    let own = settings.iter().map(|(name, value)| (&**name, &**value));
    endpoints().into_iter().chain(own).collect()
}

fn prefix_count(cluster: &TestCluster) -> Result<usize> {
    let second = interfaces(cluster)?.remove(&1).unwrap_or_default();
    Ok(second["prefixes"].as_array().map_or(0, Vec::len))
}

#[test]
fn the_labs_helm_values_give_a_node_prefixes_and_release_the_excess() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let (aws, mut vpc, node) = (
        Aws::start(&cluster)?,
        Vpc::start(&cluster)?,
        &cluster.nodes[0],
    );
    let (host, listener) = (
        cluster.control.clone(),
        cluster.control.run(|| Ok(TcpListener::bind(PROXY)?))?,
    );
    std::thread::spawn(move || {
        let mut prefixes = Prefixes::default();
        for client in listener.incoming().flatten() {
            // The operator logs the failed call.
            let _ = prefixes.serve(&host, client);
        }
    });

    let group = aws.ec2(
        "CreateSecurityGroup",
        &[
            ("GroupName", "pods"),
            ("GroupDescription", "pods"),
            ("VpcId", &aws.vpc),
        ],
    )?;
    let group = texts(&group, "groupId")[0];
    for (resource, key) in [(&*aws.subnet, "pod-subnet"), (group, "cilium-pod-sg")] {
        aws.ec2(
            "CreateTags",
            &[
                ("ResourceId.1", resource),
                ("Tag.1.Key", key),
                ("Tag.1.Value", "true"),
            ],
        )?;
    }

    // The fixture has already applied the rights of `deploy/ipam`.
    let kubeconfig = cluster
        .api
        .kubeconfig()
        .to_str()
        .context("the path is not UTF-8")?;
    let mut arguments = vec!["upgrade", "--install", "cilium", CHART, "--take-ownership"];
    arguments.extend(["--namespace", "istio-system", "--kubeconfig", kubeconfig]);
    arguments.extend(VALUES.iter().flat_map(|value| ["--set", value]));
    Helm.run(cluster.dir(), &arguments)?;
    let account = cluster
        .api
        .get("/api/v1/namespaces/istio-system/serviceaccounts/ipam-operator")?;
    assert_eq!(
        account["metadata"]["annotations"]["eks.amazonaws.com/role-arn"],
        "arn:aws:iam::123456789012:role/cilium-operator"
    );

    // A key stands in for the token that EKS would project for that role.
    let (id, secret) = aws.access_key()?;
    let mut settings = installed_settings(&cluster, "deployments/ipam-operator")?;
    let access = [
        ("AWS_ACCESS_KEY_ID", id),
        ("AWS_SECRET_ACCESS_KEY", secret),
        ("CILIUM_EC2_API_ENDPOINT", format!("http://{PROXY}")),
    ];
    settings.extend(access.map(|(name, value)| (name.to_owned(), value)));
    let shorter = ["--excess-ip-release-delay=2s", "--eni-resync-interval=5s"];
    let operator = cluster.operator_with_env(&shorter, &with_endpoints(&settings))?;
    let settings = installed_settings(&cluster, "daemonsets/ipam-agent")?;
    let agent = cluster.agent_with_env(
        0,
        &["--ipam-cilium-node-update-rate=200ms"],
        &with_endpoints(&settings),
    )?;
    agent.wait_ready()?;

    let second = &interfaces(&cluster)?[&1];
    assert!(
        second["description"]
            .as_str()
            .is_some_and(|text| text.starts_with("Cilium-CNI")),
        "{second}"
    );
    assert_eq!(
        (&second["tags"]["team"], &second["security-groups"]),
        (&Value::from("platform"), &json!([group]))
    );
    assert_eq!(prefix_count(&cluster)?, 1);

    let pods: Vec<_> = (0..20)
        .map(|number| vpc.start_pod(number))
        .collect::<Result<_>>()?;
    let offered = blocks(&cluster.api.cilium_node("node-0")?)
        .into_values()
        .flatten();
    let offered = Vec::from_iter(offered.map(|block| block.prefix_len()));
    assert!(
        offered.len() >= 2 && offered.iter().all(|length| *length == 28),
        "{offered:?}"
    );
    wait(
        "more addresses are available than are used and pre-allocated",
        || {
            let metrics = operator.metrics()?;
            let line = metrics.lines().find_map(|line| {
                line.strip_prefix("cilium_operator_ipam_available_ips{target_node=\"node-0\"} ")
            });
            ensure!(
                line.context("no metric")?.parse::<usize>()? >= RESERVED + pods.len() + 8,
                "{metrics}"
            );
            Ok(())
        },
    )?;

    for pod in &pods[1..] {
        node.del(pod)?;
    }
    expect(
        "the prefixes of the interface, which stays attached",
        1,
        || prefix_count(&cluster),
    )?;
    vpc.assert_connects(&pods[0])
}
