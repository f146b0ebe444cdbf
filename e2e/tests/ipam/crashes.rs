// SPDX-License-Identifier: Apache-2.0
//! Agents and the operator are killed during 1,000 allocations and deletions, and a node loses power.
//!
//! Workers call the CNI plugin on both nodes of the lab, with real sandboxes but without processes in them. Their number
//! rises and falls, and the pools are small, so that blocks move between the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use anyhow::{Context as _, Result, ensure};
use e2e::topology::Node;
use ipnet::IpNet;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::fixture::{CILIUM_NODES, MeshLab, Sandbox, TestNode, blocks, wait};

const ALLOCATIONS: usize = 1000;
const ALLOCATIONS_PER_KILL: usize = 40;
const WORKERS: usize = 4;
/// The most sandboxes that a worker has at a time.
const SLOTS: usize = 24;
const VICTIMS: [&str; 3] = ["ipam-agent-a", "ipam-operator", "ipam-agent-b"];
/// Each has 16 blocks of 14 addresses.
const POOLS: [(&str, u8); 2] = [("mars", 20), ("venus", 30)];

/// What the threads of a run share.
#[derive(Default)]
struct Run {
    /// The node, container ID and pod of each address, from the return of its ADD until the start of its DEL.
    live: Mutex<BTreeMap<IpAddr, (String, String, String)>>,
    /// Allocations that a worker has begun, and those that have succeeded.
    begun: AtomicUsize,
    allocated: AtomicUsize,
    failed_adds: AtomicUsize,
    /// Deletions while the agent was down.
    deferred: AtomicUsize,
    kills: AtomicUsize,
    /// A thread has ended with an error, or all workers are done.
    stop: AtomicBool,
}

impl Run {
    fn add(&self, node: &TestNode, pod: &str) -> Result<Sandbox> {
        let sandbox = wait(&format!("ADD for {pod} succeeds"), || {
            node.add("churn", pod)
                .inspect_err(|_| _ = self.failed_adds.fetch_add(1, SeqCst))
        })?;
        ensure!(sandbox.addresses().len() == 2, "{sandbox:?}");
        for address in sandbox.addresses() {
            let owner = (
                node.name.clone(),
                sandbox.container_id.clone(),
                format!("churn/{pod}"),
            );
            let other = self.live.lock().insert(address, owner);
            ensure!(
                other.is_none(),
                "{address} has two owners: {sandbox:?} and {other:?}"
            );
        }
        self.allocated.fetch_add(1, SeqCst);
        Ok(sandbox)
    }

    fn del(&self, node: &TestNode, sandbox: &Sandbox) -> Result<()> {
        self.live
            .lock()
            .retain(|_, (_, id, _)| *id != sandbox.container_id);
        node.del(sandbox)?;
        self.deferred
            .fetch_add(node.rest("GET", "/v1/config").is_err().into(), SeqCst);
        Ok(())
    }

    /// Returns the sandboxes that remain.
    fn work(&self, worker: usize, node: &TestNode) -> Result<Vec<Sandbox>> {
        let mut random = StdRng::seed_from_u64(worker as u64);
        let mut free: Vec<String> = (0..SLOTS).map(|slot| pod_name(worker, slot)).collect();
        let mut sandboxes: Vec<Sandbox> = Vec::new();
        let mut is_growing = true;
        while !self.stop.load(SeqCst) {
            is_growing = !free.is_empty() && (is_growing || sandboxes.is_empty());
            let adds = random.random_bool(if is_growing { 0.8 } else { 0.2 });
            if sandboxes.is_empty() || adds && !free.is_empty() {
                let number = self.begun.fetch_add(1, SeqCst);
                if number >= ALLOCATIONS {
                    break;
                }
                // Workers run at most one interval ahead of the kills, however slow a restart is.
                wait("the next kill", || {
                    let is_in_step = number / ALLOCATIONS_PER_KILL <= self.kills.load(SeqCst) + 1;
                    ensure!(is_in_step || self.stop.load(SeqCst), "it has not happened");
                    Ok(())
                })?;
                let pod = free.swap_remove(random.random_range(0..free.len()));
                sandboxes.push(self.add(node, &pod)?);
            } else {
                let sandbox = sandboxes.swap_remove(random.random_range(0..sandboxes.len()));
                self.del(node, &sandbox)?;
                free.push(sandbox.name);
            }
        }
        Ok(sandboxes)
    }

    fn kill(&self, lab: &MeshLab) -> Result<()> {
        for (index, victim) in (1..ALLOCATIONS / ALLOCATIONS_PER_KILL).zip(VICTIMS.iter().cycle()) {
            wait("more allocations", || {
                let is_due = self.allocated.load(SeqCst) >= index * ALLOCATIONS_PER_KILL;
                ensure!(
                    is_due || self.stop.load(SeqCst),
                    "there are {:?}",
                    self.allocated
                );
                Ok(())
            })?;
            wait(&format!("{victim} runs"), || lab.kill(victim))?;
            self.kills.fetch_add(1, SeqCst);
        }
        Ok(())
    }

    /// Requires that no block has two nodes, and that each live address is in a block of its node. Returns the node of
    /// each block.
    fn check_blocks(&self, lab: &MeshLab) -> Result<BTreeMap<IpNet, String>> {
        let before = self.live.lock().clone();
        let objects = lab.api.list(CILIUM_NODES)?;
        let after = self.live.lock().clone();
        let mut owners = BTreeMap::new();
        for object in &objects {
            let node = object["metadata"]["name"].as_str().unwrap();
            for block in blocks(object).into_values().flatten() {
                let other = owners.insert(block, node.to_owned());
                ensure!(other.is_none(), "{block} belongs to {node} and {other:?}");
            }
        }
        for (address, owner) in before
            .iter()
            .filter(|(address, owner)| after.get(address) == Some(owner))
        {
            let found = owners.iter().find(|(block, _)| block.contains(address));
            ensure!(
                found.is_some_and(|(_, node)| *node == owner.0),
                "{address} of {owner:?} is in {found:?}"
            );
        }
        Ok(owners)
    }

    /// Checks the blocks until the run ends. Returns how often a block has moved to the other node.
    fn observe(&self, lab: &MeshLab) -> Result<usize> {
        let (mut last, mut moves) = (BTreeMap::new(), 0);
        while !self.stop.load(SeqCst) {
            for (block, node) in self.check_blocks(lab)? {
                moves += usize::from(
                    last.insert(block, node.clone())
                        .is_some_and(|old| old != node),
                );
            }
            std::thread::park_timeout(std::time::Duration::from_millis(50));
        }
        Ok(moves)
    }

    /// Ends the other threads if `result` is an error.
    fn stop_on_error<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|_| self.stop.store(true, SeqCst))
    }
}

fn pod_name(worker: usize, slot: usize) -> String {
    format!("pod-{worker}-{slot}")
}

/// The owner of each address of the nodes, without the pool and the mark of a restored one.
fn owners(nodes: &[TestNode]) -> Result<BTreeMap<IpAddr, String>> {
    let mut owners = BTreeMap::new();
    for node in nodes {
        for (label, owner) in node.allocations()? {
            let address = label.rsplit('/').next().unwrap().parse()?;
            let other = owners.insert(address, owner.replace(" [restored]", ""));
            assert_eq!(other, None, "{address} also belongs to {owner}");
        }
    }
    Ok(owners)
}

fn wait_for_owners(nodes: &[TestNode], expected: &BTreeMap<IpAddr, String>) -> Result<()> {
    wait("the agents list exactly the live addresses", || {
        let found = owners(nodes)?;
        let (found, expected) = (BTreeSet::from_iter(&found), BTreeSet::from_iter(expected));
        ensure!(
            found == expected,
            "leaked: {:?}; lost: {:?}",
            &found - &expected,
            &expected - &found
        );
        Ok(())
    })
}

fn devices(node: &TestNode) -> Result<usize> {
    node.run(|| Ok(nix::net::if_::if_nameindex()?.iter().count()))
}

#[test]
fn no_address_is_shared_or_leaked_while_agents_and_the_operator_are_killed() -> Result<()> {
    let lease = [
        "--leader-election-lease-duration=9s",
        "--leader-election-renew-deadline=8s",
        "--leader-election-retry-period=2s",
    ];
    let lab = MeshLab::start(
        "multi-pool",
        &["--ipam-cilium-node-update-rate=100ms"],
        &lease,
        "",
    )?;
    for (name, number) in POOLS {
        lab.api.put(&json!({
            "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumPodIPPool", "metadata": {"name": name},
            "spec": {
                "ipv4": {"cidrs": [format!("10.{number}.0.0/24")], "maskSize": 28},
                "ipv6": {"cidrs": [format!("fd00:{number}::/120")], "maskSize": 124},
            },
        }))?;
    }
    for (worker, slot) in (0..WORKERS).flat_map(|worker| (0..SLOTS).map(move |slot| (worker, slot)))
    {
        let pool = ["default", POOLS[0].0, POOLS[1].0][slot % 3];
        // No kubelet runs the pods of this node.
        lab.api.pod(
            "churn",
            &pod_name(worker, slot),
            "elsewhere",
            &json!({"annotations": {"ipam.cilium.io/ip-pool": pool}}),
        )?;
    }
    let nodes = [lab.node(Node::A)?, lab.node(Node::B)?];
    let (baseline, baseline_devices) =
        (owners(&nodes)?, [devices(&nodes[0])?, devices(&nodes[1])?]);
    let load = lab.start_load()?;

    let (run, lab, nodes) = (&Run::default(), &lab, &nodes);
    let (remaining, killed, moves) = std::thread::scope(|scope| {
        let observer = scope.spawn(|| run.stop_on_error(run.observe(lab)));
        let killer = scope.spawn(|| run.stop_on_error(run.kill(lab)));
        let start =
            |worker| scope.spawn(move || run.stop_on_error(run.work(worker, &nodes[worker % 2])));
        let workers: Vec<_> = (0..WORKERS).map(start).collect();
        let remaining: Vec<_> = workers.into_iter().map(|worker| worker.join()).collect();
        run.stop.store(true, SeqCst);
        (remaining, killer.join(), observer.join())
    });
    let moves = moves.unwrap()?;
    let remaining = remaining
        .into_iter()
        .map(Result::unwrap)
        .collect::<Result<Vec<_>>>()?;
    killed.unwrap()?;
    assert_eq!(run.allocated.load(SeqCst), ALLOCATIONS);

    let mut expected = baseline.clone();
    for (address, (.., pod)) in run.live.lock().iter() {
        assert_eq!(
            expected.insert(*address, pod.clone()),
            None,
            "{address} also belongs to {pod}"
        );
    }
    wait_for_owners(nodes, &expected)?;
    run.check_blocks(lab)?;
    for (worker, sandboxes) in remaining.iter().enumerate() {
        sandboxes
            .iter()
            .try_for_each(|sandbox| run.del(&nodes[worker % 2], sandbox))?;
    }
    wait_for_owners(nodes, &baseline)?;
    assert_eq!([devices(&nodes[0])?, devices(&nodes[1])?], baseline_devices);
    // Without pods and pre-allocation, a node keeps no block of a pool. A failed ADD counts as demand until the pod
    // has an address, which every pod has got.
    wait("the nodes release their blocks", || {
        for object in lab.api.list(CILIUM_NODES)? {
            let mut pools = blocks(&object);
            pools.retain(|pool, blocks| pool != "default" && !blocks.is_empty());
            ensure!(pools.is_empty(), "{}", object["spec"]["ipam"]);
        }
        Ok(())
    })?;
    let Run {
        kills,
        failed_adds,
        deferred,
        ..
    } = run;
    println!(
        "{ALLOCATIONS} allocations, {kills:?} kills, {failed_adds:?} failed ADDs, {deferred:?} DELs without an agent, {moves} blocks moved"
    );
    assert!(failed_adds.load(SeqCst) > 0);
    lab.assert_undisturbed(load)
}

#[test]
fn a_rebooted_node_keeps_only_the_addresses_of_its_new_sandboxes() -> Result<()> {
    let lab = MeshLab::start("cluster-pool", &[], &[], "")?;
    let agent = lab.process("ipam-agent-b")?;
    lab.reboot(Node::B)?;
    ensure!(!agent.is_running());
    let node = lab.node(Node::B)?;
    wait("the agent lists the addresses of the new sandboxes", || {
        let mut expected = BTreeMap::new();
        for pod in lab
            .state()
            .pods()?
            .iter()
            .filter(|pod| pod.node == Node::B && !pod.host_network)
        {
            let addresses = pod
                .addresses
                .with_context(|| format!("{}: {:?}", pod.pod, pod.message))?;
            expected.extend(
                addresses
                    .both()
                    .map(|address| (address, pod.pod.to_string())),
            );
        }
        let mut found = owners(std::slice::from_ref(&node))?;
        found.retain(|_, owner| !["router", "health"].contains(&owner.as_str()));
        ensure!(found == expected, "{found:?}, not {expected:?}");
        Ok(())
    })?;
    lab.assert_mesh_traffic()
}
