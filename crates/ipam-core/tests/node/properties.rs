// SPDX-License-Identifier: Apache-2.0
//! No address has two owners and none leaks, under random calls, failed writes and crashes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ipam_core::Family;
use ipam_core::resource::Block;
use proptest::prelude::*;

use super::*;

const PODS: usize = 12;
const BLOCKS: [&str; 6] = [
    "10.0.0.0/29",
    "10.0.0.8/30",
    "10.0.0.12/32",
    "fd00::/125",
    "fd00::8/126",
    "fd00::c/127",
];

#[derive(Clone, Debug)]
enum Call {
    Add { pod: usize, expires: bool },
    Confirm(usize),
    Delete(usize),
    Collect(BTreeSet<usize>),
    Wait(u64),
    List(Vec<&'static str>),
    Compact,
    Restart,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    WriteFails,
    CrashAfterWrite,
}

fn call() -> impl Strategy<Value = (Call, Fault)> {
    let call = prop_oneof![
        10 => (0..PODS, any::<bool>()).prop_map(|(pod, expires)| Call::Add { pod, expires }),
        3 => (0..PODS).prop_map(Call::Confirm),
        4 => (0..PODS).prop_map(Call::Delete),
        1 => prop::collection::btree_set(0..PODS, 0..PODS).prop_map(Call::Collect),
        2 => (0..500u64).prop_map(Call::Wait),
        1 => prop::sample::subsequence(&BLOCKS[..], 2..=6).prop_map(Call::List),
        1 => Just(Call::Compact),
        1 => Just(Call::Restart),
    ];
    (
        call,
        prop_oneof![8 => Just(Fault::None), 1 => Just(Fault::WriteFails), 1 => Just(Fault::CrashAfterWrite)],
    )
}

/// What the runtime knows of a pod: its addresses, and until when it must confirm them.
type Pods = BTreeMap<usize, (Vec<IpAddr>, Option<Duration>)>;

fn usable(blocks: &[&str]) -> BTreeSet<IpAddr> {
    let addresses = |block: Block| {
        block
            .range()
            .map(move |number| ipam_core::from_number(block.family(), number))
    };
    cidrs(blocks)
        .into_iter()
        .map(Block::new)
        .flat_map(addresses)
        .collect()
}

/// Makes a call, and changes the model only if the allocator accepted it.
fn apply(
    node: &mut Node,
    call: Call,
    pods: &mut Pods,
    listed: &mut BTreeSet<IpAddr>,
) -> Result<(), Error> {
    match call {
        Call::Add { pod, expires } => {
            let free = |family| {
                listed.iter().any(|&ip| {
                    Family::of(ip) == family && !pods.values().any(|(ips, _)| ips.contains(&ip))
                })
            };
            let result = node.allocate(Request {
                expires,
                ..node.request(pod, "")
            });
            if matches!(result, Err(Error::Exhausted { .. })) {
                assert!(
                    !pods.contains_key(&pod) && !Family::ALL.into_iter().all(free),
                    "a free address was not found"
                );
                return Ok(());
            }
            let ips: Vec<_> = result?.iter().map(|allocation| allocation.ip).collect();
            let deadline = expires.then(|| node.now + node.config.expiry);
            if let Some((previous, timer)) = pods.get_mut(&pod) {
                assert_eq!(*previous, ips);
                *timer = timer.and(deadline);
            } else {
                assert!(
                    ips.len() == 2 && ips.iter().all(|ip| listed.contains(ip)),
                    "{ips:?} are not the node's"
                );
                pods.insert(pod, (ips, deadline));
            }
        }
        Call::Confirm(pod) => match (
            node.allocator.confirm(&attachment(pod), &mut node.disk),
            pods.get_mut(&pod),
        ) {
            (Err(Error::UnknownAttachment(_)), None) => {}
            (result, known) => result.map(|_| known.unwrap().1 = None)?,
        },
        Call::Delete(pod) => node
            .allocator
            .detach(&attachment(pod), &mut node.disk)
            .map(|_| _ = pods.remove(&pod))?,
        Call::Collect(valid) => {
            assert_eq!(node.allocator.collect("other", &[], &mut node.disk)?, []);
            node.allocator.collect(
                "pods",
                &valid.iter().map(|&pod| attachment(pod)).collect::<Vec<_>>(),
                &mut node.disk,
            )?;
            pods.retain(|pod, _| valid.contains(pod));
        }
        Call::Wait(seconds) => {
            node.now += Duration::from_secs(seconds);
            node.allocator.expire(node.now, &mut node.disk)?;
            pods.retain(|_, (_, timer)| timer.is_none_or(|deadline| deadline > node.now));
        }
        Call::List(blocks) => {
            node.allocator.set_capacity(
                Capacity::from_cidrs("default", &cidrs(&blocks)),
                &mut node.disk,
            )?;
            *listed = usable(&blocks);
        }
        Call::Compact => node.compact(),
        Call::Restart => node.restart(),
    }
    Ok(())
}

/// A node in the mode `multi-pool`, with its CiliumNode in the API server.
struct Member {
    node: Node,
    stored: Version,
    seen: Version,
    /// Versions that the watch has yet to deliver.
    events: VecDeque<Version>,
    /// Writes that the API server has yet to process. They outlive a crash, and their responses are lost.
    writes: VecDeque<Version>,
}

#[derive(Clone, Default, PartialEq)]
struct Version {
    number: u64,
    needed: u64,
    blocks: Vec<IpNet>,
    draining: BTreeSet<IpNet>,
}

#[derive(Clone, Debug)]
enum Step {
    Add(usize),
    Delete(usize),
    Send,
    Process,
    Operate,
    /// The operator marks this many of the listed blocks as draining, and no others.
    Drain(usize),
    Deliver,
    Restart,
}

impl Member {
    fn new() -> Self {
        let config = Config {
            pre_allocation: [("default".into(), 1)].into(),
            ..Config::new(Mode::MultiPool)
        };
        Self {
            node: Node::new(config),
            stored: Version::default(),
            seen: Version::default(),
            events: VecDeque::new(),
            writes: VecDeque::new(),
        }
    }

    fn store(&mut self, version: Version) {
        if version != self.stored {
            self.stored = Version {
                number: self.stored.number + 1,
                ..version
            };
            self.events.push_back(self.stored.clone());
        }
    }

    fn step(&mut self, step: &Step, other: &Self) {
        let node = &mut self.node;
        match *step {
            Step::Add(pod) => {
                let is_new = node.allocator.attachment(&attachment(pod)).is_empty();
                if let (true, Ok(ip)) = (is_new, node.add(pod)) {
                    assert!(!self.seen.draining.iter().any(|block| block.contains(&ip)));
                }
            }
            Step::Delete(pod) => node.delete(pod),
            Step::Send => {
                node.allocator.release_free_blocks(&mut node.disk).unwrap();
                let blocks = node
                    .allocator
                    .allocated()
                    .into_iter()
                    .flat_map(|pool| pool.cidrs)
                    .collect();
                self.writes.push_back(Version {
                    needed: node.allocator.requested()[0].needed.ipv4_addrs,
                    blocks,
                    ..self.seen.clone()
                });
            }
            Step::Process => {
                while let Some(write) = self.writes.pop_front() {
                    if write.number == self.stored.number {
                        self.store(write);
                    }
                }
            }
            Step::Operate => {
                let mut version = self.stored.clone();
                for block in cidrs(&["10.0.0.0/27"])[0].subnets(30).unwrap() {
                    let is_free =
                        !version.blocks.contains(&block) && !other.stored.blocks.contains(&block);
                    if is_free && (version.blocks.len() as u64) * 2 < version.needed {
                        version.blocks.push(block);
                    }
                }
                self.store(version);
            }
            Step::Drain(count) => self.store(Version {
                draining: self.stored.blocks.iter().copied().take(count).collect(),
                ..self.stored.clone()
            }),
            Step::Deliver => {
                if let Some(version) = self.events.pop_front() {
                    node.allocator
                        .set_capacity(
                            Capacity::from_cidrs("default", &version.blocks)
                                .draining(&version.draining),
                            &mut node.disk,
                        )
                        .unwrap();
                    self.seen = version;
                }
            }
            Step::Restart => node.restart(),
        }
    }
}

fn step() -> impl Strategy<Value = (bool, Step)> {
    let step = prop_oneof![
        3 => (0..4usize).prop_map(Step::Add),
        3 => (0..4usize).prop_map(Step::Delete),
        3 => Just(Step::Send),
        2 => Just(Step::Process),
        3 => Just(Step::Operate),
        1 => (0..3usize).prop_map(Step::Drain),
        4 => Just(Step::Deliver),
        1 => Just(Step::Restart),
    ];
    (any::<bool>(), step)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_node_has_exactly_the_addresses_of_its_pods(calls in prop::collection::vec(call(), 0..120)) {
        let mut node = Node::with(dual_stack(Mode::ClusterPool), &BLOCKS);
        let (mut pods, mut listed) = (Pods::new(), usable(&BLOCKS));
        for (call, fault) in calls {
            node.disk.is_full = fault == Fault::WriteFails;
            if let Err(error) = apply(&mut node, call, &mut pods, &mut listed) {
                prop_assert!(node.disk.is_full && matches!(error, Error::Journal(_)), "{error}");
            }
            if fault == Fault::CrashAfterWrite {
                node.restart();
            }
            let mut expected = BTreeMap::new();
            for (pod, (ips, timer)) in &pods {
                for ip in ips {
                    prop_assert!(expected.insert(*ip, (format!("shop/pod-{pod}"), *timer)).is_none(), "{ip} has two owners");
                }
            }
            let describe = |held: &Allocation| (held.ip, (held.owner.clone(), held.expiry.as_ref().map(|timer| timer.deadline)));
            prop_assert_eq!(&node.allocator.allocations().map(describe).collect::<BTreeMap<_, _>>(), &expected);
            let available: u64 = node.allocator.usage().iter().map(|usage| usage.available).sum();
            prop_assert_eq!(available as usize, listed.iter().filter(|ip| !expected.contains_key(ip)).count());
        }
    }

    #[test]
    fn two_nodes_never_share_a_block_and_return_what_they_do_not_need(steps in prop::collection::vec(step(), 100..400)) {
        let (mut a, mut b) = (Member::new(), Member::new());
        for (is_a, step) in steps {
            let (member, other) = if is_a { (&mut a, &b) } else { (&mut b, &a) };
            member.step(&step, other);
            for allocation in member.node.allocator.allocations() {
                prop_assert!(member.stored.blocks.contains(&allocation.block), "{} is in a released block", allocation.ip);
            }
            prop_assert!(!member.stored.blocks.iter().any(|block| other.stored.blocks.contains(block)));
        }
        (0..4).for_each(|pod| a.node.delete(pod));
        a.node.advance(300);
        a.step(&Step::Drain(0), &b);
        for _ in 0..3 {
            for step in [Step::Process, Step::Operate] {
                a.step(&step, &b);
            }
            while !a.events.is_empty() {
                a.step(&Step::Deliver, &b);
            }
            a.step(&Step::Send, &b);
        }
        prop_assert_eq!((a.stored.needed, a.stored.blocks.len(), a.node.allocator.usage()[0].available), (1, 1, 2));
    }
}
