// SPDX-License-Identifier: Apache-2.0
//! The rules for the TCP connections that a pod's annotations exempt from capture.

use cluster::kinds::exclusions::Exclusions;
use cluster::kinds::linkerd::annotations::{self, Annotations};
use cluster::kinds::linkerd::{INBOUND_PORT, PortSet};

use super::rule;
use crate::rules::model::{Action, CmpOp, Match, Rule, Transport};

/// What Linkerd's skip annotations exempt. Invalid entries are left out; the control plane reports them. `named` resolves the
/// pod's port names.
pub(crate) fn skipped_by_linkerd(
    own: &Annotations,
    namespace: &Annotations,
    named: &dyn Fn(&str) -> Option<u16>,
) -> Exclusions {
    let value = |key| own.inherited(namespace, key).unwrap_or_default();
    let sources = annotations::entries(value(annotations::SKIP_SUBNETS));
    Exclusions {
        inbound_ports: PortSet::parse(value(annotations::SKIP_INBOUND_PORTS), named).0,
        outbound_ports: PortSet::parse(value(annotations::SKIP_OUTBOUND_PORTS), named).0,
        sources: sources.filter_map(|entry| entry.parse().ok()).collect(),
        ..Exclusions::default()
    }
}

/// Linkerd's sidecars reach the pod's other ports through [`INBOUND_PORT`], so that port is never exempt.
pub(super) fn inbound_rules(excluded: &Exclusions) -> impl Iterator<Item = Rule> {
    let sources = excluded
        .sources
        .iter()
        .map(|range| Match::SourceRange(range.trunc()));
    let interfaces = excluded.interfaces.iter().cloned().map(Match::InInterface);
    let is_direct = Match::DestinationPort(Transport::Tcp, CmpOp::Ne, INBOUND_PORT);

    let all = ports(&excluded.inbound_ports)
        .chain(sources)
        .chain(interfaces);
    all.map(move |exempt| rule([exempt, is_direct.clone()], Action::Accept))
}

pub(super) fn outbound_rules(excluded: &Exclusions) -> impl Iterator<Item = Rule> {
    let destinations = excluded
        .destinations
        .iter()
        .copied()
        .map(Match::DestinationRange);
    let interfaces = excluded
        .interfaces
        .iter()
        .map(|name| Match::OutInterface(CmpOp::Eq, name.clone()));

    let all = ports(&excluded.outbound_ports)
        .chain(destinations)
        .chain(interfaces);
    all.map(|exempt| rule([exempt], Action::Accept))
}

fn ports(set: &PortSet) -> impl Iterator<Item = Match> {
    let ranges = set.ranges().iter().cloned();
    ranges.map(|ports| Match::DestinationPorts(Transport::Tcp, ports))
}
