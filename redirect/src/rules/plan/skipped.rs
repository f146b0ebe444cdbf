// SPDX-License-Identifier: Apache-2.0
//! The TCP connections that Linkerd's skip annotations exempt from capture.

use cluster::kinds::linkerd::annotations::{self, Annotations};
use cluster::kinds::linkerd::{INBOUND_PORT, PortSet};
use ipnet::IpNet;

use super::rule;
use crate::rules::model::{Action, CmpOp, Match, Rule, Transport};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Skipped {
    pub inbound_ports: PortSet,
    pub outbound_ports: PortSet,
    /// Clients whose connections reach the application directly.
    pub sources: Vec<IpNet>,
}

impl Skipped {
    /// Invalid entries are left out; the control plane reports them. `named` resolves the pod's port names.
    pub fn for_pod(
        own: &Annotations,
        namespace: &Annotations,
        named: &dyn Fn(&str) -> Option<u16>,
    ) -> Self {
        let value = |key| own.inherited(namespace, key).unwrap_or_default();
        let sources = annotations::entries(value(annotations::SKIP_SUBNETS));
        Self {
            inbound_ports: PortSet::parse(value(annotations::SKIP_INBOUND_PORTS), named).0,
            outbound_ports: PortSet::parse(value(annotations::SKIP_OUTBOUND_PORTS), named).0,
            sources: sources.filter_map(|entry| entry.parse().ok()).collect(),
        }
    }

    /// Sidecars reach the pod's other ports through [`INBOUND_PORT`], so that port is never skipped.
    pub(super) fn inbound_rules(&self) -> impl Iterator<Item = Rule> {
        let ports = self
            .inbound_ports
            .ranges()
            .iter()
            .cloned()
            .map(|ports| Match::DestinationPorts(Transport::Tcp, ports));
        let sources = self
            .sources
            .iter()
            .map(|range| Match::SourceRange(range.trunc()));
        let is_direct = Match::DestinationPort(Transport::Tcp, CmpOp::Ne, INBOUND_PORT);
        ports
            .chain(sources)
            .map(move |skipped| rule([skipped, is_direct.clone()], Action::Accept))
    }

    pub(super) fn outbound_rules(&self) -> impl Iterator<Item = Rule> {
        let ports = self.outbound_ports.ranges().iter().cloned();
        ports.map(|ports| {
            rule(
                [Match::DestinationPorts(Transport::Tcp, ports)],
                Action::Accept,
            )
        })
    }
}
