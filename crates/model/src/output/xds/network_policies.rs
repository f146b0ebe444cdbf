// SPDX-License-Identifier: Apache-2.0
//! Translates NetworkPolicies, and what they can match of a pod, into messages for proxies.

use network_policy::{Direction, IpBlock, Peer, Policy, Ports, Protocol, Rule, Selector};
use proto::network_policy as wire;
use proto::security::{Action, Authorization, Scope};

use crate::input::kubernetes::pod::Pod;
use crate::object::Labels;

/// The resource that carries a policy. No AuthorizationPolicy can have its name.
pub(crate) fn authorization(policy: &Policy) -> Authorization {
    let carried = wire::Policy {
        name: policy.name.to_string(),
        selector: selector(&policy.selector),
        ingress: rules(policy, Direction::Ingress),
        egress: rules(policy, Direction::Egress),
    };
    Authorization {
        name: format!("networkpolicy:{}", policy.name),
        namespace: policy.namespace.to_string(),
        scope: Scope::WorkloadSelector.into(),
        action: Action::Deny.into(),
        network_policy: Some(Box::new(carried)),
        ..Authorization::default()
    }
}

pub(crate) fn pod(pod: &Pod, namespace_labels: Labels) -> wire::Pod {
    let port = |name: &str, protocol: Protocol, number: u16| wire::NamedPort {
        name: name.to_owned(),
        protocol: protocol.as_str().to_owned(),
        number: number.into(),
    };
    let tcp = pod
        .ports
        .iter()
        .map(|(name, number)| port(name, Protocol::Tcp, *number));
    let others = pod
        .other_ports
        .iter()
        .map(|other| port(&other.name, other.protocol, other.number));
    wire::Pod {
        labels: Labels::clone(&pod.labels),
        namespace_labels,
        ports: tcp
            .chain(others)
            .filter(|port| !port.name.is_empty())
            .collect(),
        too_large: false,
    }
}

fn rules(policy: &Policy, direction: Direction) -> Option<wire::Rules> {
    let rule = |rule: &Rule| wire::Rule {
        peers: rule.peers.iter().map(peer).collect(),
        ports: rule.ports.iter().map(ports).collect(),
    };
    Some(wire::Rules {
        rules: policy.rules(direction)?.iter().map(rule).collect(),
        closed: policy.closed.contains(&direction),
    })
}

fn peer(peer: &Peer) -> wire::Peer {
    let kind = match peer {
        Peer::Any => wire::peer::Kind::Any(true),
        Peer::Pods(group) => wire::peer::Kind::Pods(wire::PodGroup {
            namespaces: selector(&group.namespaces),
            pods: selector(&group.pods),
        }),
        Peer::Block(cidrs) => wire::peer::Kind::Block(block(cidrs)),
        Peer::Outside(cidrs) => wire::peer::Kind::Outside(block(cidrs)),
        Peer::Nodes(_) => wire::peer::Kind::Nodes(true),
    };
    wire::Peer { kind: Some(kind) }
}

fn block(block: &IpBlock) -> wire::IpBlock {
    wire::IpBlock {
        cidr: block.cidr.to_string(),
        except: block.except.iter().map(ToString::to_string).collect(),
    }
}

fn ports(ports: &Ports) -> wire::Ports {
    match ports {
        Ports::All => wire::Ports {
            all: true,
            ..wire::Ports::default()
        },
        Ports::Range(protocol, range) => wire::Ports {
            protocol: protocol.as_str().to_owned(),
            first: (*range.start()).into(),
            last: (*range.end()).into(),
            ..wire::Ports::default()
        },
        Ports::Named(protocol, name) => wire::Ports {
            protocol: protocol.as_str().to_owned(),
            name: name.clone(),
            ..wire::Ports::default()
        },
    }
}

fn selector(selector: &Selector) -> Vec<wire::Requirement> {
    let requirements = selector.0.iter().map(|requirement| wire::Requirement {
        key: requirement.key.clone(),
        values: requirement.values.clone(),
        negated: requirement.is_negated,
    });
    requirements.collect()
}
