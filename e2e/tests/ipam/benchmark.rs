// SPDX-License-Identifier: Apache-2.0
//! The time of a CNI ADD as an IPAM plugin, from the start of its process to its exit, against the reference `host-local`.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cni_plugin::client::call_agent;
use serde_json::{Value, json};

use crate::fixture::*;

const IN_USE: [u32; 2] = [10, 10_000];
const ROUNDS: usize = 101;
/// The most that the median may grow between the two sizes and still count as flat.
const MAX_GROWTH: f64 = 1.25;

struct Plugin {
    program: PathBuf,
    config: String,
    times: Vec<Duration>,
}

impl Plugin {
    fn new(program: PathBuf, ipam: &Value) -> Self {
        let config = json!({"cniVersion": "1.0.0", "name": "n", "type": "ptp", "ipam": ipam});
        Self {
            program,
            config: config.to_string(),
            times: Vec::new(),
        }
    }

    fn call(&self, verb: &str, sandbox: &Sandbox) -> Result<Value> {
        let mut child = Command::new(&self.program)
            .env_clear()
            .envs([
                ("CNI_COMMAND", verb),
                ("CNI_CONTAINERID", &sandbox.container_id),
                ("CNI_IFNAME", "eth0"),
            ])
            .env(
                "CNI_ARGS",
                "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=measured",
            )
            .env("CNI_NETNS", &sandbox.host.path)
            .env("CNI_PATH", bin_dir())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        child
            .stdin
            .take()
            .unwrap()
            .write_all(self.config.as_bytes())?;
        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "{verb}: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    fn percentile(&self, percent: usize) -> Duration {
        let mut times = self.times.clone();
        times.sort();
        times[(times.len() - 1) * percent / 100]
    }
}

/// Gives a node's agent `count` attachments.
fn ours(cluster: &TestCluster, index: usize, count: u32) -> Result<(Daemon, Plugin)> {
    let (node, cidr) = (&cluster.nodes[index], format!("10.{index}.0.0/18"));
    let spec = json!({"spec": {"podCIDR": cidr, "podCIDRs": [cidr]}});
    cluster
        .api
        .merge(&format!("/api/v1/nodes/{}", node.name), &spec)?;
    let agent = cluster.agent(index, &["--ipam=kubernetes"])?;
    agent.wait_ready()?;
    for number in 0..count {
        let key =
            json!({"network": "n", "container-id": format!("{number:064x}"), "interface": "eth0"});
        let request = json!({"key": key, "owner": format!("default/pod-{number}")}).to_string();
        call_agent(
            &node.socket(),
            "POST",
            "/v1/attachments/add",
            request.as_bytes(),
            HANG_TIMEOUT,
        )?;
    }
    let ipam = json!({"type": "ipam-cni", "socket": node.socket()});
    Ok((agent, Plugin::new(bin_dir().join("ipam-cni"), &ipam)))
}

/// Writes `count` leases in `host-local`'s format, because that many of its ADDs take quadratic time.
fn reference(cluster: &TestCluster, count: u32) -> Result<Plugin> {
    let data = cluster.dir().join(format!("host-local-{count}"));
    std::fs::create_dir_all(data.join("n"))?;
    let address =
        |number| Ipv4Addr::from_bits(Ipv4Addr::new(10, 9, 0, 2).to_bits() + number).to_string();
    for number in 0..count {
        std::fs::write(
            data.join("n").join(address(number)),
            format!("{number:064x}\r\neth0"),
        )?;
    }
    std::fs::write(data.join("n/last_reserved_ip.0"), address(count - 1))?;
    let ipam = json!({"type": "host-local", "dataDir": data, "subnet": "10.9.0.0/18"});
    Ok(Plugin::new(reference_plugins().join("host-local"), &ipam))
}

#[test]
#[ignore = "a measurement: `.ci/full ipam` runs it alone"]
fn add_is_no_slower_than_host_local_and_flat() -> Result<()> {
    let cluster = TestCluster::start(2)?;
    let [(_agent_0, few), (_agent_1, many)] =
        [ours(&cluster, 0, IN_USE[0])?, ours(&cluster, 1, IN_USE[1])?];
    let mut plugins = [
        few,
        many,
        reference(&cluster, IN_USE[0])?,
        reference(&cluster, IN_USE[1])?,
    ];
    let mut sandbox = cluster.nodes[0].sandbox("default", "measured")?;
    let mut order = [0, 1, 2, 3];
    let mut random = <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(0);
    cluster.nodes[0].run(|| {
        for round in 0..ROUNDS {
            sandbox.container_id = format!("f{round:063x}");
            // Each plugin leaves the caches in another state for the next.
            rand::seq::SliceRandom::shuffle(&mut order[..], &mut random);
            for index in order {
                let start = Instant::now();
                let result = plugins[index].call("ADD", &sandbox)?;
                plugins[index].times.push(start.elapsed());
                ensure!(result["ips"][0]["address"].is_string(), "{result}");
                plugins[index].call("DEL", &sandbox)?;
            }
        }
        Ok(())
    })?;
    for (node, count) in cluster.nodes.iter().zip(IN_USE) {
        let pods = node
            .allocations()?
            .into_values()
            .filter(|owner| owner.starts_with("default/"));
        assert_eq!(pods.count(), count as usize);
    }

    for (index, plugin) in plugins.iter().enumerate() {
        let (name, [median, p90]) = (
            ["ipam-cni", "host-local"][index / 2],
            [50, 90].map(|p| plugin.percentile(p)),
        );
        println!(
            "{name}, {} addresses in use: median {median:.2?}, p90 {p90:.2?}",
            IN_USE[index % 2]
        );
    }
    let [few, many, reference_few, reference_many] = plugins.map(|plugin| plugin.percentile(50));
    assert!(
        few <= reference_few && many <= reference_many,
        "slower than host-local"
    );
    assert!(many <= few.mul_f64(MAX_GROWTH), "not flat");
    Ok(())
}
