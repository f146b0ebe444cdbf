// SPDX-License-Identifier: Apache-2.0
//! A NetworkPolicy and its parts, each with what it matches.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;

use crate::{Direction, Endpoint, Flow, Labels, Pod, Protocol};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    /// The pods of its namespace that it isolates.
    pub selector: Selector,
    /// `None` if it does not isolate in this direction.
    pub ingress: Option<Vec<Rule>>,
    pub egress: Option<Vec<Rule>>,
    /// Of the directions in which it isolates, those in which no other policy allows anything either.
    pub closed: Vec<Direction>,
}

impl Policy {
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Egress => self.egress.as_deref(),
            Direction::Ingress => self.ingress.as_deref(),
        }
    }

    /// Its rules, if it isolates the pod in this direction.
    pub fn rules_for(&self, pod: &Pod, direction: Direction) -> Option<&[Rule]> {
        let rules = self
            .rules(direction)
            .filter(|_| self.namespace == pod.namespace)?;
        if pod.is_unknown {
            return Some(&[]);
        }
        self.selector.matches(&pod.labels).then_some(rules)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Allows each of its peers on each of its ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub peers: Vec<Peer>,
    pub ports: Vec<Ports>,
}

impl Rule {
    pub(crate) fn allows(&self, flow: &Flow, direction: Direction) -> bool {
        self.has_port(flow.protocol, flow.port, flow.destination.pod.as_deref())
            && self
                .peers
                .iter()
                .any(|peer| peer.contains(flow.peer(direction)))
    }

    /// Whether it lists a port. A name stands for the destination's port, in both directions.
    pub fn has_port(&self, protocol: Protocol, port: u16, destination: Option<&Pod>) -> bool {
        self.ports.iter().any(|ports| match ports {
            Ports::All => true,
            Ports::Range(listed, range) => *listed == protocol && range.contains(&port),
            Ports::Named(listed, name) => {
                *listed == protocol
                    && destination.is_some_and(|pod| pod.port_named(protocol, name) == Some(port))
            }
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ports {
    /// Of every protocol.
    All,
    Range(Protocol, RangeInclusive<u16>),
    Named(Protocol, String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peer {
    Any,
    Pods(PodGroup),
    /// It matches the addresses of pods too.
    Block(IpBlock),
    /// Like a block, without pods. The node's packet filter leaves out the nodes too.
    Outside(IpBlock),
    /// Only the node's packet filter knows their addresses. Here it matches whatever that filter decides.
    Nodes(NodeGroup),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeGroup {
    /// The node of the isolated pod.
    Own,
    Others,
    ApiServers,
}

impl Peer {
    pub fn contains(&self, endpoint: &Endpoint) -> bool {
        match self {
            Self::Any => true,
            Self::Pods(group) => endpoint.pod.as_ref().is_some_and(|pod| group.contains(pod)),
            Self::Block(block) => block.contains(endpoint.ip),
            Self::Outside(block) => endpoint.pod.is_none() && block.contains(endpoint.ip),
            Self::Nodes(_) => endpoint.pod.is_none() && !endpoint.is_in_mesh,
        }
    }
}

/// Selected pods of selected namespaces. A policy's own namespace is selected by its name label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodGroup {
    pub namespaces: Selector,
    pub pods: Selector,
}

impl PodGroup {
    pub fn contains(&self, pod: &Pod) -> bool {
        !pod.is_unknown
            && self.pods.matches(&pod.labels)
            && self.namespaces.matches(&pod.namespace_labels)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IpBlock {
    pub cidr: IpNet,
    pub except: Vec<IpNet>,
}

impl IpBlock {
    fn contains(&self, ip: IpAddr) -> bool {
        self.cidr.contains(&ip) && !self.except.iter().any(|range| range.contains(&ip))
    }
}

/// A label selector that has been validated. Without requirements it selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Selector(pub Vec<Requirement>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Requirement {
    pub key: String,
    /// Empty for `Exists` and `DoesNotExist`.
    pub values: Vec<String>,
    /// Set for `NotIn` and `DoesNotExist`.
    pub is_negated: bool,
}

impl Selector {
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(
            |Requirement {
                 key,
                 values,
                 is_negated,
             }| {
                let has_label = labels
                    .get(key)
                    .is_some_and(|value| values.is_empty() || values.contains(value));
                has_label != *is_negated
            },
        )
    }
}
