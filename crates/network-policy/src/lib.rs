// SPDX-License-Identifier: Apache-2.0
//! The evaluator for Kubernetes' NetworkPolicy. No I/O.
//!
//! Proxies call [`evaluate`] for each flow. The IPAM agent builds its packet filter from the same selectors and ports.
//!
//! Unlike in the API, an empty list here matches nothing, and "everything" is a value. Leaving out an invalid entry
//! therefore never widens a rule.

mod policy;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

pub use policy::{IpBlock, NodeGroup, Peer, PodGroup, Policy, Ports, Requirement, Rule, Selector};

/// The label that every namespace has, with its name.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// With the value `true`, marks a policy that only opens the tunnel's port at another CNI. Proxies ignore it, so applications gain nothing by it.
pub const TUNNEL_POLICY_LABEL: &str = "culvert.io/opens-tunnel-port";

/// Starts the name of a policy that is translated from a CiliumNetworkPolicy. No NetworkPolicy can have such a name.
pub const CILIUM_PREFIX: &str = "cilium:";

/// The port of HBONE.
pub const TUNNEL_PORT: u16 = 15008;

/// How many policies the text of a denial names.
const MAX_NAMED_POLICIES: usize = 3;

pub type Labels = BTreeMap<String, String>;

/// From the view of the pod that a policy selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    Egress,
    Ingress,
}

impl Direction {
    /// In the order in which a flow meets them.
    pub const BOTH: [Self; 2] = [Self::Egress, Self::Ingress];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Egress => "egress",
            Self::Ingress => "ingress",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Reads a `protocol` field of the Kubernetes API, where TCP is the default.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "" | "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

/// What policies can match of a pod. Replicas have the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Pod {
    pub namespace: Arc<str>,
    pub namespace_labels: Arc<Labels>,
    pub labels: Labels,
    pub ports: Vec<NamedPort>,
    /// Its labels are not known. Every policy of its namespace then isolates it without a rule, and no peer selects it.
    pub is_unknown: bool,
}

/// A container's port that has a name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub number: u16,
}

impl Pod {
    /// If several containers use the name, the first counts, as for a Service's `targetPort`.
    pub fn port_named(&self, protocol: Protocol, name: &str) -> Option<u16> {
        let mut ports = self.ports.iter();
        ports
            .find(|port| port.protocol == protocol && port.name == name)
            .map(|port| port.number)
    }
}

/// One end of a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub ip: IpAddr,
    /// `None` unless the address is that of a pod of this cluster with a network namespace of its own.
    pub pod: Option<Arc<Pod>>,
    /// Whether it is an end of tunnels, which the node's packet filter may let pass.
    pub is_in_mesh: bool,
}

impl Endpoint {
    /// An address of which nothing else is known.
    pub fn unknown(ip: IpAddr) -> Self {
        Self {
            ip,
            pod: None,
            is_in_mesh: false,
        }
    }
}

/// A connection, or the datagrams between two ports, after a Service's address is replaced with its endpoint's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow {
    pub source: Endpoint,
    pub destination: Endpoint,
    pub protocol: Protocol,
    /// The destination's.
    pub port: u16,
}

impl Flow {
    /// The end whose policies apply in a direction.
    pub fn subject(&self, direction: Direction) -> &Endpoint {
        match direction {
            Direction::Egress => &self.source,
            Direction::Ingress => &self.destination,
        }
    }

    /// The end that rules of a direction match.
    pub fn peer(&self, direction: Direction) -> &Endpoint {
        match direction {
            Direction::Egress => &self.destination,
            Direction::Ingress => &self.source,
        }
    }
}

/// A call through a waypoint, as the flows that policies must allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaypointCall {
    /// As if the client were connected to the endpoint. The waypoint needs no rule.
    Direct(Flow),
    /// The two connections that a CNI sees: from the client to the waypoint's tunnel port, and from the waypoint to the host. No
    /// policy can select an outside host, so those of the waypoint decide who reaches it.
    ToOutsideHost([Flow; 2]),
}

impl WaypointCall {
    /// `call` leads from the client to the endpoint, which is an outside host unless it is a pod or takes a tunnel.
    pub fn new(call: Flow, last_hop: LastHop, waypoint: impl FnOnce() -> Endpoint) -> Self {
        if call.destination.pod.is_some() || last_hop == LastHop::Tunnel {
            return Self::Direct(call);
        }
        let waypoint = waypoint();
        let to_waypoint = Flow {
            source: call.source,
            destination: waypoint.clone(),
            protocol: Protocol::Tcp,
            port: TUNNEL_PORT,
        };
        Self::ToOutsideHost([
            to_waypoint,
            Flow {
                source: waypoint,
                ..call
            },
        ])
    }

    pub fn flows(&self) -> &[Flow] {
        match self {
            Self::Direct(flow) => std::slice::from_ref(flow),
            Self::ToOutsideHost(flows) => flows,
        }
    }
}

/// How a waypoint reaches an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastHop {
    Tunnel,
    Plain,
}

/// The result for one direction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<'p> {
    /// No policy selects the pod for this direction, or the pod is its own peer.
    NotIsolated,
    Allowed(&'p Policy),
    Denied(Denial),
}

/// The policies that isolate a pod, of which none allows a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    pub direction: Direction,
    /// The first few, as `namespace/name`. Not empty.
    pub policies: Vec<String>,
    /// How many others there are.
    pub others: usize,
}

impl Denial {
    /// `None` if no policy isolates the pod.
    pub fn new(direction: Direction, isolating: &[&Policy]) -> Option<Self> {
        let named = isolating.iter().take(MAX_NAMED_POLICIES);
        (!isolating.is_empty()).then(|| Self {
            direction,
            policies: named.map(ToString::to_string).collect(),
            others: isolating.len().saturating_sub(MAX_NAMED_POLICIES),
        })
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = self.direction.as_str();
        write!(f, "not allowed by the {direction} rules of")?;
        let mut previous_kind = None;
        for Origin { kind, key } in self.policies.iter().map(|key| Origin::of(key)) {
            match previous_kind.replace(kind) {
                None => write!(f, " {kind} {key}")?,
                Some(previous) if previous == kind => write!(f, ", {key}")?,
                Some(_) => write!(f, ", {kind} {key}")?,
            }
        }
        if self.others > 0 {
            write!(f, " and {} more", self.others)?;
        }
        Ok(())
    }
}

/// The object that a policy is translated from.
pub struct Origin {
    pub kind: &'static str,
    /// NAMESPACE/NAME.
    pub key: String,
}

impl Origin {
    /// `key` is NAMESPACE/NAME of a [`Policy`].
    pub fn of(key: &str) -> Self {
        let Some((namespace, name)) = key.split_once(CILIUM_PREFIX) else {
            return Self {
                kind: "NetworkPolicy",
                key: key.to_owned(),
            };
        };
        // An entry of `specs` has its index after the name.
        let name = name.split(':').next().unwrap_or(name);
        Self {
            kind: "CiliumNetworkPolicy",
            key: format!("{namespace}{name}"),
        }
    }
}

/// Decides one direction of a flow. A flow needs both.
pub fn evaluate<'p>(
    policies: impl IntoIterator<Item = &'p Policy>,
    flow: &Flow,
    direction: Direction,
) -> Verdict<'p> {
    let Some(subject) = &flow.subject(direction).pod else {
        return Verdict::NotIsolated;
    };
    // Kubernetes lets no pod block access to itself.
    if flow.source.ip == flow.destination.ip {
        return Verdict::NotIsolated;
    }

    let mut isolating = Vec::new();
    let mut allowing = None;
    for policy in policies {
        let closes = policy.closed.contains(&direction);
        if allowing.is_some() && !closes {
            continue;
        }
        let Some(rules) = policy.rules_for(subject, direction) else {
            continue;
        };
        if closes {
            (isolating, allowing) = (vec![policy], None);
            break;
        }
        if rules.iter().any(|rule| rule.allows(flow, direction)) {
            allowing = Some(policy);
        } else {
            isolating.push(policy);
        }
    }

    if let Some(policy) = allowing {
        return Verdict::Allowed(policy);
    }
    Denial::new(direction, &isolating).map_or(Verdict::NotIsolated, Verdict::Denied)
}
