// SPDX-License-Identifier: Apache-2.0
//! Simulates a node that constantly reuses pod names, service accounts and addresses, while xDS and ZDS lag by any
//! number of steps. No connection is ever made or accepted as another pod, even one that differs only in its UID. If
//! the control plane sends no UIDs, no connection uses another identity.
//!
//! The store, the pod state machine and the decisions are the real ones. The cluster (the source of truth) and the xDS
//! and ZDS queues are simulated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use mesh::{EndpointHealth, PickContext, PodUid, Store, Workload};
use proptest::prelude::*;

use super::state::{Action, Pod, Pods};
use crate::binding::EnrolledPod;
use crate::binding::tests::{pod, workload};
use crate::config::Socks5;
use crate::route::{self, Route, RouteInput};

const NAMES: usize = 3;
const ADDRESSES: usize = 3;
const ACCOUNTS: usize = 3;

/// One step of the simulation.
#[derive(Debug, Clone)]
enum Event {
    /// A pod starts, if the name and address are free.
    Create {
        name: usize,
        address: usize,
        account: usize,
    },
    Delete {
        name: usize,
    },
    /// The next xDS update arrives.
    Xds,
    /// The next ZDS message arrives.
    Zds,
    /// The node agent reconnects and sends a snapshot.
    Snapshot,
    /// The pod with this name connects to an address.
    Connect {
        from: usize,
        to: usize,
    },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        4 => (0..NAMES, 0..ADDRESSES, 0..ACCOUNTS)
            .prop_map(|(name, address, account)| Event::Create { name, address, account }),
        3 => (0..NAMES).prop_map(|name| Event::Delete { name }),
        5 => Just(Event::Xds),
        5 => Just(Event::Zds),
        1 => Just(Event::Snapshot),
        8 => (0..NAMES, 0..ADDRESSES).prop_map(|(from, to)| Event::Connect { from, to }),
    ];
    prop::collection::vec(event, 1..120)
}

/// A pod's actual state in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ClusterPod {
    uid: PodUid,
    name: usize,
    address: usize,
    account: usize,
    netns: u32,
}

/// Whether the control plane sends pod UIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UidMode {
    Sent,
    /// Like istiod.
    Omitted,
}

impl ClusterPod {
    fn workload(&self, uids: UidMode) -> Workload {
        let (name, account) = (name_of(self.name), account_of(self.account));
        let address = address_of(self.address).to_string();
        Workload {
            protocol: mesh::workload::TunnelProtocol::Hbone,
            pod_uid: (uids == UidMode::Sent).then(|| Box::new(self.uid.clone())),
            ..workload("c", &name, &account, &[&address])
        }
    }

    fn zds_pod(&self) -> Pod<u32> {
        Pod {
            uid: self.uid.clone(),
            info: pod(&name_of(self.name), &account_of(self.account)),
            netns: self.netns,
            holds_syns: false,
        }
    }
}

/// Every second UID has the format of a static pod's.
fn uid_of(number: usize) -> PodUid {
    let text = match number % 2 {
        0 => format!("{number:08x}-0000-4000-8000-000000000000"),
        _ => format!("{number:032x}"),
    };
    PodUid::from(&*text)
}

fn name_of(name: usize) -> String {
    format!("pod-{name}")
}

fn account_of(account: usize) -> String {
    format!("account-{account}")
}

fn address_of(address: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(address).unwrap() + 1).into()
}

enum XdsUpdate {
    Upsert(Box<Workload>),
    Remove(Arc<str>),
}

enum ZdsMessage {
    Add(Pod<u32>),
    Delete(PodUid),
}

struct Simulation {
    rng: rand::rngs::StdRng,
    uids: UidMode,
    live: BTreeMap<usize, ClusterPod>,
    /// Every pod ever created, indexed by network namespace. Namespaces are never reused.
    namespaces: Vec<ClusterPod>,
    xds_queue: VecDeque<XdsUpdate>,
    zds_queue: VecDeque<ZdsMessage>,
    store: Store,
    pods: Pods<u32>,
    /// The running proxies, as the ZDS client would track them.
    proxies: BTreeMap<PodUid, Pod<u32>>,
    connections: usize,
    /// Pods that differ only in their UID from the previous pod of the same name.
    twins: usize,
}

impl Simulation {
    fn new(uids: UidMode) -> Self {
        let mut pods = Pods::new();
        pods.connected();
        pods.snapshot_sent().unwrap();
        Self {
            rng: rand::SeedableRng::seed_from_u64(1),
            uids,
            live: BTreeMap::new(),
            namespaces: Vec::new(),
            xds_queue: VecDeque::new(),
            zds_queue: VecDeque::new(),
            store: Store::new(Some("n1")),
            pods,
            proxies: BTreeMap::new(),
            connections: 0,
            twins: 0,
        }
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Create {
                name,
                address,
                account,
            } => self.create(name, address, account),
            Event::Delete { name } => self.delete(name),
            Event::Xds => self.deliver_xds(),
            Event::Zds => self.deliver_zds(),
            Event::Snapshot => self.snapshot(),
            Event::Connect { from, to } => self.connect(from, to),
        }
        // Also checks deleted pods whose proxy is still running.
        let served: Vec<_> = self.proxies.values().map(|pod| pod.netns).collect();
        for netns in served {
            let address = address_of(self.namespaces[netns as usize].address);
            self.bind(netns, address);
        }
    }

    fn create(&mut self, name: usize, address: usize, account: usize) {
        let taken = self.live.contains_key(&name)
            || self.live.values().any(|other| other.address == address);
        if taken {
            return;
        }
        let number = self.namespaces.len();
        let actual = ClusterPod {
            uid: uid_of(number),
            name,
            address,
            account,
            netns: u32::try_from(number).unwrap(),
        };
        let same = |other: &ClusterPod| (other.address, other.account) == (address, account);
        let mut before = self.namespaces.iter().rev();
        let last = before.find(|other| other.name == name);
        self.twins += usize::from(last.is_some_and(same));
        let update = XdsUpdate::Upsert(Box::new(actual.workload(self.uids)));
        self.xds_queue.push_back(update);
        self.zds_queue.push_back(ZdsMessage::Add(actual.zds_pod()));
        self.namespaces.push(actual.clone());
        self.live.insert(name, actual);
    }

    fn delete(&mut self, name: usize) {
        if let Some(deleted) = self.live.remove(&name) {
            self.xds_queue
                .push_back(XdsUpdate::Remove(deleted.workload(self.uids).uid));
            self.zds_queue.push_back(ZdsMessage::Delete(deleted.uid));
        }
    }

    fn deliver_xds(&mut self) {
        match self.xds_queue.pop_front() {
            Some(XdsUpdate::Upsert(workload)) => drop(self.store.upsert_workload(*workload)),
            Some(XdsUpdate::Remove(uid)) => drop(self.store.remove(&uid)),
            None => {}
        }
    }

    fn deliver_zds(&mut self) {
        match self.zds_queue.pop_front() {
            Some(ZdsMessage::Add(pod)) => {
                let actions = self.pods.add(pod).actions;
                self.execute(actions);
            }
            Some(ZdsMessage::Delete(uid)) => {
                let actions = self.pods.delete(&uid);
                self.execute(actions);
            }
            None => {}
        }
    }

    fn snapshot(&mut self) {
        self.zds_queue.clear();
        self.pods.disconnected();
        self.pods.connected();
        let live: Vec<_> = self.live.values().map(ClusterPod::zds_pod).collect();
        for pod in live {
            let actions = self.pods.add(pod).actions;
            self.execute(actions);
        }
        let actions = self.pods.snapshot_sent().unwrap();
        self.execute(actions);
    }

    fn execute(&mut self, actions: Vec<Action<u32>>) {
        for action in actions {
            match action {
                Action::Stop(uid) => drop(self.proxies.remove(&uid)),
                Action::Stay(uid) => assert!(self.proxies.contains_key(&uid)),
                Action::Start(pod) => {
                    self.pods.started(pod.clone());
                    self.proxies.insert(pod.uid.clone(), pod);
                }
            }
        }
        let namespaces: BTreeSet<_> = self.proxies.values().map(|pod| pod.netns).collect();
        assert_eq!(
            namespaces.len(),
            self.proxies.len(),
            "one pod per network namespace"
        );
    }

    /// Binds the proxy in `netns` at `address`, and returns its workload along with the actual pod.
    fn bind(&self, netns: u32, address: IpAddr) -> Option<(Arc<Workload>, &ClusterPod)> {
        let proxy = self.proxies.values().find(|pod| pod.netns == netns)?;
        let actual = &self.namespaces[netns as usize];
        let enrolled = EnrolledPod {
            uid: &proxy.uid,
            info: &proxy.info,
            addresses: &[
                IpAddr::from(Ipv4Addr::LOCALHOST),
                address_of(actual.address),
            ]
            .into(),
        };
        let plaintext = enrolled.workload_for_plaintext(&self.store, address).ok();
        let workload = enrolled.workload_for_address(&self.store, address).ok();
        if let Some(plaintext) = plaintext {
            self.check(&plaintext, actual);
        }
        let workload = workload?;
        self.check(&workload, actual);
        Some((workload, actual))
    }

    #[track_caller]
    fn check(&self, used: &Workload, actual: &ClusterPod) {
        assert_eq!(*used, actual.workload(self.uids), "used for {actual:?}");
    }

    /// Mirrors the steps of the outbound and inbound proxies.
    fn connect(&mut self, from: usize, to: usize) {
        let destination = address_of(to);
        let Some(client) = self.live.get(&from) else {
            return;
        };
        let Some((source, _)) = self.bind(client.netns, address_of(client.address)) else {
            return;
        };
        let (health, tried) = (EndpointHealth::default(), []);
        let connection = RouteInput {
            source: &source,
            source_ip: address_of(client.address),
            destination: (destination, 80).into(),
            network: "",
            proxy_ports: route::ProxyPorts::new(Socks5::Off),
            pick_context: PickContext {
                health: &health,
                tried: &tried,
                now: Instant::now(),
            },
        };
        let route = route::route(&self.store, connection, &mut self.rng);
        let Route::Hbone { expected, .. } = route else {
            return;
        };
        // The network delivers to the pod that currently has the address.
        let Some(server) = self.live.values().find(|pod| pod.address == to) else {
            return;
        };
        let Some((presented, actual)) = self.bind(server.netns, destination) else {
            return;
        };
        if expected.contains(&presented.identity) {
            self.check(&presented, actual);
            self.connections += 1;
        }
    }

    /// Delivers all queued updates and checks that the state converged.
    fn settle(&mut self) {
        while !self.xds_queue.is_empty() {
            self.deliver_xds();
        }
        while !self.zds_queue.is_empty() {
            self.deliver_zds();
        }
        let retries = self.pods.retry();
        self.execute(retries);
        assert!(self.pods.is_ready());
        let served: BTreeSet<_> = self.proxies.keys().collect();
        let live: BTreeSet<_> = self.live.values().map(|pod| &pod.uid).collect();
        assert_eq!(served, live);
        for pod in self.live.values() {
            let bound = self.bind(pod.netns, address_of(pod.address));
            assert!(bound.is_some(), "{pod:?} is bound");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn an_identity_is_only_ever_used_by_its_own_pod(
        events in events(),
        uids in prop_oneof![3 => Just(UidMode::Sent), 1 => Just(UidMode::Omitted)],
    ) {
        let mut sim = Simulation::new(uids);
        for event in events {
            sim.step(event);
        }
        sim.settle();
    }

    /// Even if the agent mixes up network namespaces, an identity is used only at its workload's addresses.
    #[test]
    fn a_wrong_network_namespace_grants_no_identity(
        workloads in prop::collection::vec((0..NAMES, 0..ACCOUNTS, 0..ADDRESSES), 1..6),
        added in (0..NAMES, 0..ACCOUNTS, 0..ADDRESSES),
        at in 0..ADDRESSES,
    ) {
        let mut store = Store::new(Some("n1"));
        for (name, account, address) in workloads {
            let address = address_of(address).to_string();
            store.upsert_workload(workload("c", &name_of(name), &account_of(account), &[&address]));
        }
        let (name, account, address) = added;
        let (configured, at) = (address_of(address), address_of(at));
        let info = pod(&name_of(name), &account_of(account));
        let enrolled = EnrolledPod { uid: &"u1".into(), info: &info, addresses: &[configured].into() };
        let uses = [enrolled.workload_for_address(&store, at), enrolled.workload_for_plaintext(&store, at)];
        for used in uses.into_iter().flatten() {
            prop_assert_eq!(configured, at);
            prop_assert!(used.addresses.contains(&at));
            prop_assert_eq!(&*used.name, &*info.name);
            prop_assert_eq!(used.identity.service_account(), &*info.service_account);
        }
    }
}

/// One long run, so that leaked state would be encountered again.
#[test]
fn five_thousand_reuses_in_one_node_make_no_connection_under_a_wrong_identity() {
    use rand::SeedableRng as _;
    let mut rng = rand::rngs::StdRng::seed_from_u64(7);
    let mut sim = Simulation::new(UidMode::Sent);
    while sim.namespaces.len() < 5_000 {
        let name = rng.random_range(0..NAMES);
        let address = rng.random_range(0..ADDRESSES);
        sim.step(match rng.random_range(0..10) {
            0 | 1 => Event::Create {
                name,
                address,
                account: rng.random_range(0..ACCOUNTS),
            },
            2 => Event::Delete { name },
            3 | 4 => Event::Xds,
            5 | 6 => Event::Zds,
            7 if rng.random_range(0..50) == 0 => Event::Snapshot,
            _ => Event::Connect {
                from: name,
                to: address,
            },
        });
    }
    sim.settle();
    assert!(sim.connections > 1_000, "{} connections", sim.connections);
    assert!(sim.twins > 300, "{} twins", sim.twins);
}
