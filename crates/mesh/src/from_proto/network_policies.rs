// SPDX-License-Identifier: Apache-2.0
//! `culvert.network_policy` → the evaluator's types. An unreadable peer or port is left out, which allows less.

use std::sync::Arc;

use network_policy::{
    Direction, IpBlock, NamedPort, NodeGroup, Peer, Pod, PodGroup, Policy, Ports, Protocol,
    Requirement, Rule, Selector,
};
use proto::network_policy as wire;

pub(crate) fn policy(namespace: &str, wire: wire::Policy) -> Policy {
    let directions = [
        (Direction::Egress, &wire.egress),
        (Direction::Ingress, &wire.ingress),
    ];
    let closed = directions
        .into_iter()
        .filter(|(_, rules)| rules.as_ref().is_some_and(|rules| rules.closed));
    Policy {
        closed: closed.map(|(direction, _)| direction).collect(),
        namespace: namespace.into(),
        name: wire.name.into(),
        selector: selector(wire.selector),
        ingress: wire.ingress.map(rules),
        egress: wire.egress.map(rules),
    }
}

pub(super) fn pod(namespace: &str, wire: wire::Pod) -> Arc<Pod> {
    let ports = wire.ports.into_iter().filter_map(|port| {
        Some(NamedPort {
            protocol: Protocol::parse(&port.protocol)?,
            number: port.number.try_into().ok()?,
            name: port.name,
        })
    });
    Arc::new(Pod {
        namespace: namespace.into(),
        namespace_labels: Arc::new(wire.namespace_labels),
        labels: wire.labels,
        ports: ports.collect(),
        is_unknown: wire.too_large,
    })
}

fn rules(wire: wire::Rules) -> Vec<Rule> {
    let rule = |rule: wire::Rule| Rule {
        peers: rule.peers.into_iter().filter_map(peer).collect(),
        ports: rule.ports.into_iter().filter_map(ports).collect(),
    };
    wire.rules.into_iter().map(rule).collect()
}

fn peer(wire: wire::Peer) -> Option<Peer> {
    Some(match wire.kind? {
        wire::peer::Kind::Any(_) => Peer::Any,
        wire::peer::Kind::Pods(group) => Peer::Pods(PodGroup {
            namespaces: selector(group.namespaces),
            pods: selector(group.pods),
        }),
        wire::peer::Kind::Block(wire) => Peer::Block(block(&wire)?),
        wire::peer::Kind::Outside(wire) => Peer::Outside(block(&wire)?),
        // A proxy treats all groups alike.
        wire::peer::Kind::Nodes(_) => Peer::Nodes(NodeGroup::Others),
    })
}

fn block(wire: &wire::IpBlock) -> Option<IpBlock> {
    let except = wire.except.iter().map(|cidr| cidr.parse().ok());
    Some(IpBlock {
        cidr: wire.cidr.parse().ok()?,
        except: except.collect::<Option<_>>()?,
    })
}

fn ports(wire: wire::Ports) -> Option<Ports> {
    let protocol = Protocol::parse(&wire.protocol)?;
    Some(if wire.all {
        Ports::All
    } else if wire.name.is_empty() {
        Ports::Range(
            protocol,
            wire.first.try_into().ok()?..=wire.last.try_into().ok()?,
        )
    } else {
        Ports::Named(protocol, wire.name)
    })
}

fn selector(wire: Vec<wire::Requirement>) -> Selector {
    let requirement = |wire::Requirement {
                           key,
                           values,
                           negated,
                       }| Requirement {
        key,
        values,
        is_negated: negated,
    };
    Selector(wire.into_iter().map(requirement).collect())
}
