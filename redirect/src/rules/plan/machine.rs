// SPDX-License-Identifier: Apache-2.0
//! The capture plan of a machine outside the cluster: a pod's plan, with exclusions and without kubelet probes.

use capture::contract::{NAT_TABLE, OUTBOUND_PORT};
use ipnet::IpNet;

use super::{
    Dns, Families, Inbound, OUTPUT, PREROUTING, PodOptions, PodPlan, Skipped, pod_plan, rule,
};
use crate::rules::model::{Action, CmpOp, Match, Rule, Transport};
use crate::rules::probes::ProbeOptions;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineOptions {
    pub families: Families,
    pub dns: Dns,
    pub inbound: Exclusions,
    pub outbound: Exclusions,
}

/// TCP connections that are not captured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// By destination port.
    pub ports: Vec<u16>,
    /// By the peer's address.
    pub ranges: Vec<IpNet>,
}

impl Exclusions {
    fn rules(&self, peer_in: fn(IpNet) -> Match) -> impl Iterator<Item = Rule> {
        let port = |port: &u16| Match::DestinationPort(Transport::Tcp, CmpOp::Eq, *port);
        let ranges = self.ranges.iter().copied().map(peer_in);
        let conditions = self.ports.iter().map(port).chain(ranges);
        conditions.map(|condition| rule([condition], Action::Accept))
    }
}

pub fn machine_plan(options: &MachineOptions) -> PodPlan {
    let mut plan = pod_plan(&PodOptions {
        families: options.families,
        inbound: Inbound::Captured,
        dns: options.dns,
        outbound_interfaces: Vec::new(),
        probes: ProbeOptions::default(),
        skipped: Skipped::default(),
    });
    let nat = plan
        .tables
        .iter_mut()
        .filter(|table| table.name == NAT_TABLE);
    for chain in nat.flat_map(|table| &mut table.chains) {
        let rules = &mut chain.rules;
        rules.retain(|rule| !exempts_probes(rule));
        match chain.name {
            PREROUTING => drop(rules.splice(..0, options.inbound.rules(Match::SourceRange))),
            OUTPUT => {
                // After the DNS rules, because the DNS server may be in an excluded range.
                let redirects = |rule: &Rule| rule.action == Action::Redirect(OUTBOUND_PORT);
                let at = rules.iter().position(redirects).unwrap_or(rules.len());
                rules.splice(at..at, options.outbound.rules(Match::DestinationRange));
            }
            _ => {}
        }
    }
    plan
}

/// No node protects the source address of kubelet probes here, so any neighbour could use it to bypass policy.
fn exempts_probes(rule: &Rule) -> bool {
    matches!(
        rule.matches.first(),
        Some(Match::Source(CmpOp::Eq, _) | Match::Destination(CmpOp::Eq, _) | Match::Syn(_))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusions_precede_the_redirects_except_those_of_dns() {
        let exclusions = |port, range: &str| Exclusions {
            ports: vec![port],
            ranges: vec![range.parse().unwrap()],
        };
        let plan = machine_plan(&MachineOptions {
            families: Families::Dual,
            dns: Dns::Captured,
            inbound: exclusions(22, "192.0.2.0/24"),
            outbound: exclusions(2049, "2001:db8::/32"),
        });
        let text = plan.to_string();
        let mut rest = text.as_str();
        for part in [
            "tcp dport 22 counter accept",
            "ip saddr 192.0.2.0/24 counter accept",
            "redirect to :15006",
            "redirect to :15053",
            "tcp dport 2049 counter accept",
            "ip6 daddr 2001:db8::/32 counter accept",
            "redirect to :15001",
        ] {
            rest = rest
                .split_once(part)
                .unwrap_or_else(|| panic!("{part} in {text}"))
                .1;
        }
        assert!(
            !text.contains("169.254") && !text.contains("fd16:"),
            "{text}"
        );
    }
}
