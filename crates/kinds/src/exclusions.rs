// SPDX-License-Identifier: Apache-2.0
//! The pod annotations that exempt TCP connections from capture. The node agent and the control plane read them alike.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::linkerd::PortSet;
use crate::linkerd::annotations::{MAX_ENTRIES, entries};

const INBOUND_PORTS: &str = "traffic.sidecar.istio.io/excludeInboundPorts";
const OUTBOUND_PORTS: &str = "traffic.sidecar.istio.io/excludeOutboundPorts";
/// Istio has no annotation for this.
const INBOUND_RANGES: &str = "culvert.io/exclude-inbound-ip-ranges";
const OUTBOUND_RANGES: &str = "traffic.sidecar.istio.io/excludeOutboundIPRanges";
const INTERFACES: &str = "traffic.sidecar.istio.io/excludeInterfaces";

pub const ANNOTATIONS: [&str; 5] = [
    INBOUND_PORTS,
    OUTBOUND_PORTS,
    INBOUND_RANGES,
    OUTBOUND_RANGES,
    INTERFACES,
];

/// The connections of a pod that bypass ztunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclusions {
    pub inbound_ports: PortSet,
    pub outbound_ports: PortSet,
    /// Clients whose plaintext reaches the application directly.
    pub sources: Vec<IpNet>,
    pub destinations: Vec<IpNet>,
    /// In both directions.
    pub interfaces: Vec<String>,
}

/// An entry of a list that is left out, so that its traffic stays captured.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidEntry<'a> {
    pub annotation: &'static str,
    pub entry: &'a str,
    pub reason: &'static str,
}

impl Exclusions {
    /// `named` resolves the pod's port names.
    pub fn parse<'a>(
        annotations: &'a BTreeMap<String, String>,
        named: &dyn Fn(&str) -> Option<u16>,
    ) -> (Self, Vec<InvalidEntry<'a>>) {
        let mut reader = ListReader {
            annotations,
            invalid: Vec::new(),
        };
        let exclusions = Self {
            inbound_ports: reader.ports(INBOUND_PORTS, named),
            // The pod's port names say nothing about a server's ports.
            outbound_ports: reader.ports(OUTBOUND_PORTS, &|_| None),
            sources: reader.list(INBOUND_RANGES, "is not a CIDR", parse_range),
            destinations: reader.list(OUTBOUND_RANGES, "is not a CIDR", parse_range),
            interfaces: reader.list(INTERFACES, "is not the name of an interface", |name| {
                is_interface_name(name).then(|| name.to_owned())
            }),
        };
        (exclusions, reader.invalid)
    }

    /// Adds the connections of `other`.
    pub fn extend(&mut self, other: Self) {
        let union =
            |a: &PortSet, b: &PortSet| a.ranges().iter().chain(b.ranges()).cloned().collect();
        self.inbound_ports = union(&self.inbound_ports, &other.inbound_ports);
        self.outbound_ports = union(&self.outbound_ports, &other.outbound_ports);
        self.sources.extend(other.sources);
        self.destinations.extend(other.destinations);
        self.interfaces.extend(other.interfaces);
    }
}

struct ListReader<'a> {
    annotations: &'a BTreeMap<String, String>,
    invalid: Vec<InvalidEntry<'a>>,
}

impl ListReader<'_> {
    fn list<T>(
        &mut self,
        annotation: &'static str,
        reason: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Vec<T> {
        let text = self.annotations.get(annotation).map_or("", String::as_str);
        let mut values = Vec::new();
        for entry in entries(text) {
            match parse(entry) {
                Some(value) => values.push(value),
                None => self.invalid.push(InvalidEntry {
                    annotation,
                    entry,
                    reason,
                }),
            }
        }

        let mut excess = text.split(',').skip(MAX_ENTRIES).map(str::trim);
        if let Some(entry) = excess.find(|entry| !entry.is_empty()) {
            let reason = "is beyond the limit of 256 entries, like all later ones";
            self.invalid.push(InvalidEntry {
                annotation,
                entry,
                reason,
            });
        }
        values
    }

    fn ports(&mut self, annotation: &'static str, named: &dyn Fn(&str) -> Option<u16>) -> PortSet {
        let parse = |entry: &str| PortSet::parse(entry, named).0.ranges().first().cloned();
        self.list(annotation, "is not a port or a range of ports", parse)
            .into_iter()
            .collect()
    }
}

fn parse_range(text: &str) -> Option<IpNet> {
    let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
    text.parse::<IpNet>()
        .ok()
        .or_else(address)
        .map(|range| range.trunc())
}

/// The kernel's rules for interface names (IFNAMSIZ includes the trailing NUL).
pub fn is_interface_name(name: &str) -> bool {
    (1..16).contains(&name.len())
        && !name.contains(|c: char| c.is_whitespace() || c.is_control() || "/:\"".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annotated(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn invalid_entries_are_left_out_and_the_others_apply() {
        let annotations = annotated(&[
            (INBOUND_PORTS, "metrics, 80-81,*,"),
            (OUTBOUND_PORTS, "5432,metrics"),
            (INBOUND_RANGES, "fd00::1"),
            (OUTBOUND_RANGES, "10.1.2.3/8, db.example.com"),
            (INTERFACES, "net1,a/b"),
        ]);
        let (parsed, invalid) =
            Exclusions::parse(&annotations, &|name| (name == "metrics").then_some(9090));

        let expected = Exclusions {
            inbound_ports: [80..=81, 9090..=9090].into_iter().collect(),
            outbound_ports: (5432..=5432).into(),
            sources: vec!["fd00::1/128".parse().unwrap()],
            destinations: vec!["10.0.0.0/8".parse().unwrap()],
            interfaces: vec!["net1".to_owned()],
        };
        assert_eq!(parsed, expected);
        let invalid = Vec::from_iter(invalid.iter().map(|invalid| invalid.entry));
        assert_eq!(invalid, ["*", "metrics", "db.example.com", "a/b"]);
    }

    #[test]
    fn entries_beyond_the_limit_are_reported_once() {
        let ports = Vec::from_iter((1..=300).map(|port| port.to_string())).join(",");
        let annotations = annotated(&[(OUTBOUND_PORTS, &ports)]);
        let (parsed, invalid) = Exclusions::parse(&annotations, &|_| None);

        assert_eq!(parsed.outbound_ports, (1..=256).into());
        assert!(matches!(invalid[..], [InvalidEntry { entry: "257", .. }]));
    }
}
