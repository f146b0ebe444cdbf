// SPDX-License-Identifier: Apache-2.0
//! Builds the nftables table for the node's isolated pods. No I/O.
//!
//! Each direction has its own base chains, so that `accept` ends only that direction. They run after a Service's address is
//! translated and before masquerading, also under IPVS, whose packets skip the forward hook. Only the first packets of a
//! connection get past the first rule.
//!
//! A pod's policies are merged by port, and each port has one set of peers. So a lookup's cost does not depend on the number of
//! policies or of pods, and a pod that comes or goes changes only elements.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use capture::contract::INBOUND_HBONE_PORT;
use ipam_core::PerFamily;
use ipnet::IpNet;
use network_policy::{
    Denial, Direction, Endpoint, IpBlock, NodeGroup, Peer, Pod, PodGroup, Policy, Ports, Protocol,
};
use nftables::fib::HostAddresses;
use nftables::generated::{GeneratedTable, digest};
use nftables::model::{
    Action, BaseChain, Chain, ChainId, ChainKind, CmpOp, Family, Hook, Match, Rule, SetId,
    Transport,
};

/// A pod with more ports than this gets a chain for each such number of them.
const PORTS_PER_CHAIN: usize = 32;

/// The pods' dispatch rules are in this many chains, so that a pod that comes or goes replaces only one of them.
const DISPATCH_CHAINS: u64 = 16;

/// For the pods that share their policies, in each direction.
const LOGGED_PER_SECOND: u32 = 100;

/// What one namespace may take of a node, in set elements. Rules past it are left out, which allows less.
const NAMESPACE_BUDGET: usize = 1_000_000;

/// What a pair of a peer and a port, or an exception, takes of that.
const ENTRY_COST: usize = 20;

#[derive(Default)]
pub(super) struct Cluster {
    /// By namespace.
    pub policies: BTreeMap<String, Vec<Arc<Policy>>>,
    pub pods: BTreeMap<IpAddr, Member>,
    /// Empty unless Cilium's policies are enforced.
    pub nodes: NodeAddresses,
}

pub(super) type NodeAddresses = BTreeMap<NodeGroup, BTreeSet<IpAddr>>;

pub(super) struct Member {
    pub pod: Arc<Pod>,
    /// Whether it is in the mesh, or is a waypoint or a gateway.
    pub has_tunnel: bool,
    pub local: Option<LocalPod>,
}

pub(super) struct LocalPod {
    /// As `namespace/name`.
    pub name: String,
    /// The node's end of its veth pair.
    pub interface: Option<String>,
}

impl Cluster {
    /// A policy that closes the direction stands alone, because the others then allow nothing.
    fn isolating(&self, pod: &Pod, direction: Direction) -> Vec<&Policy> {
        let policies = self.policies.get(&*pod.namespace).into_iter().flatten();
        let isolating = policies
            .map(Arc::as_ref)
            .filter(|policy| policy.rules_for(pod, direction).is_some());
        let mut closing = isolating
            .clone()
            .filter(|it| it.closed.contains(&direction));
        closing
            .next()
            .map_or_else(|| isolating.collect(), |it| vec![it])
    }

    pub(super) fn isolates_a_local_pod(&self) -> bool {
        let mut local = self.pods.values().filter(|member| member.local.is_some());
        local.any(|member| {
            Direction::BOTH
                .iter()
                .any(|direction| !self.isolating(&member.pod, *direction).is_empty())
        })
    }
}

#[derive(Clone, Copy)]
pub(super) struct Options {
    pub families: PerFamily<bool>,
    pub log_group: Option<u16>,
    /// Whether the mesh decides the traffic inside its tunnels.
    pub passes_tunnels: bool,
}

#[derive(Default)]
pub(super) struct Plan {
    pub table: GeneratedTable,
    pub isolated: BTreeMap<(IpAddr, Direction), IsolatedPod>,
    pub problems: Vec<String>,
}

pub(super) struct IsolatedPod {
    pub name: String,
    pub denial: Denial,
}

pub(super) fn plan(cluster: &Cluster, options: Options, node: Option<HostAddresses>) -> Plan {
    let mut planner = Planner {
        cluster,
        options,
        by_namespace: BTreeMap::new(),
        chains: BTreeMap::new(),
        spent: BTreeMap::new(),
        plan: Plan::default(),
    };
    planner.plan.table.host_addresses = node;
    for (ip, member) in &cluster.pods {
        if !member.pod.is_unknown {
            planner
                .by_namespace
                .entry(&member.pod.namespace)
                .or_default()
                .push((*ip, &member.pod));
        }
    }

    let [egress, ingress] = Direction::BOTH.map(|direction| planner.dispatch(direction));
    let mut plan = planner.plan;
    plan.table.base_chains = vec![
        base_chain("egress", Hook::Postrouting, 90, egress),
        base_chain("ingress", Hook::Postrouting, 91, ingress),
        // After IPVS has taken the packets for Services.
        base_chain("egress-to-node", Hook::Input, 110, egress),
    ];
    for (namespace, _) in planner
        .spent
        .iter()
        .filter(|(_, spent)| **spent > NAMESPACE_BUDGET)
    {
        plan.problems.push(format!("the NetworkPolicies of namespace {namespace} expand to too many rules on this node, so some of them allow nothing"));
    }
    plan
}

pub(super) fn log_rule(group: u16, direction: Direction) -> Rule {
    let prefix = direction.as_str();
    Rule::new(
        [Match::Rate(LOGGED_PER_SECOND)],
        Action::Log { group, prefix },
    )
}

fn base_chain(name: &'static str, hook: Hook, priority: i32, dispatch: ChainId) -> Chain {
    Chain {
        name,
        base: Some(BaseChain {
            kind: ChainKind::Filter,
            hook,
            priority,
        }),
        rules: vec![
            Rule::new([Match::KnownConnection], Action::Accept),
            Rule::new([], Action::JumpToGenerated(dispatch)),
        ],
    }
}

/// The ports of one protocol, from the first to the last.
type PortRange = (Protocol, u16, u16);

/// The peers that are allowed on some ports.
#[derive(Default)]
struct Grant<'c> {
    any: bool,
    groups: BTreeSet<&'c PodGroup>,
    blocks: BTreeSet<&'c IpBlock>,
    /// The blocks that leave out pods and nodes.
    outside: BTreeSet<&'c IpBlock>,
    /// Nodes, and the destinations at which a named port has this number.
    addresses: BTreeSet<IpAddr>,
}

struct Planner<'c> {
    cluster: &'c Cluster,
    options: Options,
    by_namespace: BTreeMap<&'c str, Vec<(IpAddr, &'c Pod)>>,
    /// By a digest of the inputs, so that replicas are planned and charged once.
    chains: BTreeMap<u64, ChainId>,
    /// By namespace.
    spent: BTreeMap<&'c str, usize>,
    plan: Plan,
}

impl<'c> Planner<'c> {
    /// The chain that sends the packets of each isolated pod to its rules.
    fn dispatch(&mut self, direction: Direction) -> ChainId {
        let mut by_address = BTreeMap::<u64, Vec<Rule>>::new();
        let mut by_interface = BTreeMap::<u64, BTreeMap<String, Action>>::new();
        for (ip, member) in &self.cluster.pods {
            let Some(local) = &member.local else { continue };
            let isolating = self.cluster.isolating(&member.pod, direction);
            let Some(denial) = Denial::new(direction, &isolating) else {
                continue;
            };
            self.plan.isolated.insert(
                (*ip, direction),
                IsolatedPod {
                    name: local.name.clone(),
                    denial,
                },
            );

            let jump = Action::JumpToGenerated(self.pod_chain(member, &isolating, direction));
            let [from, to] = [Match::Source, Match::Destination].map(|end| end(CmpOp::Eq, *ip));
            let share = digest(&local.name) % DISPATCH_CHAINS;
            let rules = by_address.entry(share).or_default();
            // A Service may lead a pod back to itself, which Kubernetes always allows.
            rules.push(Rule::new([from.clone(), to.clone()], Action::Accept));
            match direction {
                Direction::Ingress => rules.push(Rule::new([to], jump)),
                Direction::Egress => {
                    if let Some(name) = local.interface.clone() {
                        by_interface
                            .entry(share)
                            .or_default()
                            .insert(name, jump.clone());
                    }
                    rules.push(Rule::new([from], jump));
                }
            }
        }

        // A pod can also send from its link-local address, or from any if it is exempt from the source check.
        let by_interface = by_interface.into_values().map(|jumps| {
            let rule = |(name, jump)| Rule::new([Match::InInterface(name)], jump);
            jumps.into_iter().map(rule).collect()
        });

        let table = &mut self.plan.table;
        let chains = by_address.into_values().chain(by_interface);
        let jumps =
            chains.map(|rules| Rule::new([], Action::JumpToGenerated(table.add_chain(rules))));
        let jumps = jumps.collect();
        table.add_chain(jumps)
    }

    fn pod_chain(
        &mut self,
        member: &'c Member,
        isolating: &[&'c Policy],
        direction: Direction,
    ) -> ChainId {
        let pod = &*member.pod;
        let names = Vec::from_iter(isolating.iter().map(|policy| &policy.name));
        let inputs = digest((
            direction,
            &pod.namespace,
            names,
            &pod.ports,
            pod.is_unknown,
            member.has_tunnel,
        ));
        if let Some(chain) = self.chains.get(&inputs) {
            return *chain;
        }

        let mut rules = Vec::new();
        if self.options.passes_tunnels && member.has_tunnel {
            rules = self.tunnel_rules(direction);
        }

        let mut by_ports = Vec::new();
        for (ports, grant) in self.grants(pod, isolating, direction) {
            let mut allowing = self.grant_rules(&pod.namespace, grant, (inputs, ports), direction);
            match ports {
                None => rules.append(&mut allowing),
                Some(_) if allowing.is_empty() => {}
                Some(ports) => by_ports.push((ports, allowing)),
            }
        }
        rules.extend(self.port_rules(&by_ports));

        // The node reaches its own pods, as the kubelet's probes need.
        rules.extend(
            [Match::LocalSource, Match::UntrackedIcmpv6]
                .map(|exempt| Rule::new([exempt], Action::Accept)),
        );
        rules.extend(
            self.options
                .log_group
                .map(|group| log_rule(group, direction)),
        );
        rules.push(Rule::new([], Action::Drop));

        let chain = self.plan.table.add_chain(rules);
        self.chains.insert(inputs, chain);
        chain
    }

    /// Any client may open a tunnel, which is authenticated. A pod may open one only to a proxy, which checks its egress.
    fn tunnel_rules(&mut self, direction: Direction) -> Vec<Rule> {
        let port = Match::DestinationPort(Transport::Tcp, CmpOp::Eq, INBOUND_HBONE_PORT);
        if direction == Direction::Ingress {
            return vec![Rule::new([port], Action::Accept)];
        }
        let servers = self.sets("tunnels", |planner| {
            let pods = planner.cluster.pods.iter();
            pods.filter(|(_, member)| member.has_tunnel)
                .map(|(ip, _)| *ip)
                .collect()
        });
        servers
            .into_iter()
            .map(|set| Rule::new([port.clone(), peer_in(set, direction)], Action::Accept))
            .collect()
    }

    /// Merges a pod's rules by port. `None` stands for all ports of all protocols.
    fn grants(
        &mut self,
        pod: &'c Pod,
        isolating: &[&'c Policy],
        direction: Direction,
    ) -> BTreeMap<Option<PortRange>, Grant<'c>> {
        let mut grants = BTreeMap::<_, Grant<'_>>::new();
        let rules = isolating
            .iter()
            .filter_map(|policy| policy.rules_for(pod, direction))
            .flatten();
        for (rule, ports) in
            rules.flat_map(|rule| rule.ports.iter().map(move |ports| (rule, ports)))
        {
            let entries = rule.peers.iter().map(|peer| match peer {
                Peer::Block(block) | Peer::Outside(block) => 1 + block.except.len(),
                Peer::Any | Peer::Pods(_) | Peer::Nodes(_) => 1,
            });
            if !self.charge(&pod.namespace, entries.sum::<usize>() * ENTRY_COST) {
                break;
            }

            let range = match (ports, direction) {
                (Ports::All, _) => None,
                (Ports::Range(protocol, range), _) => {
                    Some((*protocol, *range.start(), *range.end()))
                }
                (Ports::Named(protocol, name), Direction::Ingress) => {
                    match pod.port_named(*protocol, name) {
                        Some(port) => Some((*protocol, port, port)),
                        None => continue,
                    }
                }
                (Ports::Named(protocol, name), Direction::Egress) => {
                    let destinations = self.named_ports(&rule.peers, *protocol, name);
                    self.charge(&pod.namespace, destinations.len());
                    for (ip, port) in destinations {
                        grants
                            .entry(Some((*protocol, port, port)))
                            .or_default()
                            .addresses
                            .insert(ip);
                    }
                    continue;
                }
            };
            let grant = grants.entry(range).or_default();
            for peer in &rule.peers {
                match peer {
                    Peer::Any => grant.any = true,
                    Peer::Pods(group) => _ = grant.groups.insert(group),
                    Peer::Block(block) => _ = grant.blocks.insert(block),
                    Peer::Outside(block) => _ = grant.outside.insert(block),
                    Peer::Nodes(group) => {
                        let nodes = self.cluster.nodes.get(group);
                        self.charge(&pod.namespace, nodes.map_or(0, BTreeSet::len));
                        grant.addresses.extend(nodes.into_iter().flatten());
                    }
                }
            }
        }
        grants
    }

    /// The peers that have a port of this name, each with its number there.
    fn named_ports(&self, peers: &[Peer], protocol: Protocol, name: &str) -> Vec<(IpAddr, u16)> {
        let found = self.cluster.pods.iter().filter_map(|(ip, member)| {
            let port = member.pod.port_named(protocol, name)?;
            let endpoint = Endpoint {
                is_in_mesh: false,
                ip: *ip,
                pod: Some(Arc::clone(&member.pod)),
            };
            peers
                .iter()
                .any(|peer| peer.contains(&endpoint))
                .then_some((*ip, port))
        });
        found.collect()
    }

    /// The rules that accept a grant's peers. `name` distinguishes it from all other grants.
    fn grant_rules(
        &mut self,
        namespace: &'c str,
        grant: Grant<'c>,
        name: impl Hash,
        direction: Direction,
    ) -> Vec<Rule> {
        if grant.any {
            return vec![Rule::new([], Action::Accept)];
        }

        let mut sets = Vec::new();
        if !grant.groups.is_empty() {
            // Another namespace must not get a set that is empty because this one is over its budget.
            let is_within_budget = self.charge(namespace, 0);
            sets = self.sets((&grant.groups, is_within_budget), |planner| {
                let members = if is_within_budget {
                    planner.members(&grant.groups)
                } else {
                    BTreeSet::new()
                };
                planner.charge(namespace, members.len());
                members
            });
        }
        if !grant.addresses.is_empty() {
            sets.extend(self.sets(name, |_| grant.addresses));
        }
        let mut rules = Vec::from_iter(
            sets.into_iter()
                .map(|set| Rule::new([peer_in(set, direction)], Action::Accept)),
        );

        rules.extend(self.block_rules(&grant.blocks, direction));
        if !grant.outside.is_empty() {
            let inside = self.sets("cluster", |planner| {
                let Cluster { pods, nodes, .. } = planner.cluster;
                let nodes = nodes
                    .iter()
                    .filter(|(group, _)| **group != NodeGroup::ApiServers);
                let nodes = nodes.flat_map(|(_, addresses)| addresses);
                pods.keys().chain(nodes).copied().collect()
            });
            let skipped = inside
                .into_iter()
                .map(|set| Rule::new([peer_in(set, direction)], Action::Return));
            let outside = skipped.chain(self.block_rules(&grant.outside, direction));
            let chain = self.plan.table.add_chain(outside.collect());
            rules.push(Rule::new([], Action::JumpToGenerated(chain)));
        }
        rules
    }

    fn block_rules(&mut self, blocks: &BTreeSet<&IpBlock>, direction: Direction) -> Vec<Rule> {
        let mut rules = Vec::new();
        for IpBlock { cidr, except } in blocks {
            let mut action = Action::Accept;
            if !except.is_empty() {
                let skipped = except
                    .iter()
                    .map(|range| Rule::new([peer_within(*range, direction)], Action::Return));
                action = Action::JumpToGenerated(
                    self.plan
                        .table
                        .add_chain(skipped.chain([Rule::new([], action)]).collect()),
                );
            }
            rules.push(Rule::new([peer_within(*cidr, direction)], action));
        }
        rules
    }

    fn members(&self, groups: &BTreeSet<&PodGroup>) -> BTreeSet<IpAddr> {
        let mut members = BTreeSet::new();
        for pods in self.by_namespace.values() {
            let here = Vec::from_iter(
                groups
                    .iter()
                    .filter(|group| group.namespaces.matches(&pods[0].1.namespace_labels)),
            );
            if !here.is_empty() {
                members.extend(
                    pods.iter()
                        .filter(|(_, pod)| here.iter().any(|group| group.pods.matches(&pod.labels)))
                        .map(|(ip, _)| ip),
                );
            }
        }
        members
    }

    /// Restricts each list of rules to its ports.
    fn port_rules(&mut self, by_ports: &[(PortRange, Vec<Rule>)]) -> Vec<Rule> {
        let mut all = Vec::new();
        let by_protocol = by_ports.chunk_by(|(left, _), (right, _)| left.0 == right.0);
        for chunk in by_protocol.flat_map(|same| same.chunks(PORTS_PER_CHAIN)) {
            let mut covered = chunk[0].0;
            let mut rules = Vec::new();
            for (ports, allowing) in chunk {
                covered.2 = covered.2.max(ports.2);
                for mut rule in allowing.iter().cloned() {
                    rule.matches.insert(0, port_match(*ports));
                    rules.push(rule);
                }
            }

            if by_ports.len() <= PORTS_PER_CHAIN {
                all.append(&mut rules);
            } else {
                all.push(Rule::new(
                    [port_match(covered)],
                    Action::JumpToGenerated(self.plan.table.add_chain(rules)),
                ));
            }
        }
        all
    }

    /// The sets of this name, one for each enabled family. `members` runs only if they are new.
    fn sets(
        &mut self,
        name: impl Hash,
        members: impl FnOnce(&mut Self) -> BTreeSet<IpAddr>,
    ) -> Vec<SetId> {
        let name = digest(name);
        let enabled = self.options.families;
        let families = [
            enabled.ipv4.then_some(Family::V4),
            enabled.ipv6.then_some(Family::V6),
        ];
        let ids = Vec::from_iter(
            families
                .into_iter()
                .flatten()
                .map(|family| SetId(name, family)),
        );
        if !ids.iter().all(|id| self.plan.table.sets.contains_key(id)) {
            let members = members(self);
            for id in &ids {
                self.plan.table.sets.insert(
                    *id,
                    members
                        .iter()
                        .copied()
                        .filter(|ip| Family::of(*ip) == id.1)
                        .collect(),
                );
            }
        }
        ids
    }

    /// Returns whether the namespace is still within its budget.
    fn charge(&mut self, namespace: &'c str, cost: usize) -> bool {
        let spent = self.spent.entry(namespace).or_default();
        *spent += cost;
        *spent <= NAMESPACE_BUDGET
    }
}

fn port_match((protocol, first, last): PortRange) -> Match {
    let transport = match protocol {
        Protocol::Tcp => Transport::Tcp,
        Protocol::Udp => Transport::Udp,
        Protocol::Sctp => Transport::Sctp,
    };
    Match::DestinationPorts(transport, first..=last)
}

fn peer_in(set: SetId, direction: Direction) -> Match {
    match direction {
        Direction::Egress => Match::DestinationInGenerated(set),
        Direction::Ingress => Match::SourceInGenerated(set),
    }
}

fn peer_within(range: IpNet, direction: Direction) -> Match {
    match direction {
        Direction::Egress => Match::DestinationRange(range),
        Direction::Ingress => Match::SourceRange(range),
    }
}
