// SPDX-License-Identifier: Apache-2.0
//! Model of a non-Kubernetes workload: a WorkloadEntry, or an inline endpoint of a ServiceEntry.

use std::net::IpAddr;

use crate::input::kubernetes::namespace::Locality;
use crate::object::{Labels, Problem, is_service_account};

/// A workload that is not a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub address: EndpointAddress,
    /// Its port numbers, by service port name or target port name.
    pub ports: Vec<(String, u16)>,
    pub labels: Labels,
    /// Its network; `None` means the cluster's.
    pub network: Option<String>,
    pub locality: Option<Locality>,
    /// Its load balancing weight, if set.
    pub capacity: Option<u32>,
    /// The service account that it runs as, or empty.
    pub service_account: String,
}

/// The address of a workload.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndpointAddress {
    Ip(IpAddr),
    /// A hostname that clients resolve.
    Hostname(String),
    /// No address: reachable only through its network's gateway.
    Gateway,
}

impl std::fmt::Display for EndpointAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Hostname(host) => f.write_str(host),
            Self::Gateway => Ok(()),
        }
    }
}

impl Endpoint {
    /// An endpoint that has only a hostname.
    pub(crate) fn from_hostname(host: &str) -> Self {
        Self {
            address: EndpointAddress::Hostname(host.to_owned()),
            ports: Vec::new(),
            labels: Labels::new(),
            network: None,
            locality: None,
            capacity: None,
            service_account: String::new(),
        }
    }

    /// Its IP address, if it has one.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        match self.address {
            EndpointAddress::Ip(ip) => Some(ip),
            EndpointAddress::Hostname(_) | EndpointAddress::Gateway => None,
        }
    }

    /// Looks up a port by name.
    pub(crate) fn port(&self, name: &str) -> Option<u16> {
        let found = self.ports.iter().find(|(port_name, _)| port_name == name);
        found.map(|(_, number)| *number)
    }
}

/// Parses the spec of a WorkloadEntry or inline endpoint at the field path `path`. Returns `None` if the address or
/// service account is invalid.
pub(crate) fn parse(
    spec: &kinds::WorkloadEntrySpec,
    path: &str,
    problems: &mut Vec<Problem>,
) -> Option<Endpoint> {
    let network = Some(spec.network.clone()).filter(|network| !network.is_empty());
    let address = match parse_address(&spec.address, network.as_deref()) {
        Ok(address) => address,
        Err(reason) => {
            problems.push(Problem::new(
                format!("{path}.address"),
                format!("{:?} {reason}; the workload is left out", spec.address),
            ));
            return None;
        }
    };
    let account = &spec.service_account;
    let field = format!("{path}.serviceAccount");
    if !account.is_empty() && !is_service_account(account, &field, "the workload", problems) {
        return None;
    }
    let mut ports = Vec::new();
    for (name, number) in &spec.ports {
        match u16::try_from(*number).ok().filter(|number| *number != 0) {
            Some(number) => ports.push((name.clone(), number)),
            None => problems.push(Problem::new(
                format!("{path}.ports[{name}]"),
                format!("{number} is not a port number; the port is left out"),
            )),
        }
    }
    Some(Endpoint {
        address,
        ports,
        labels: spec.labels.clone(),
        network,
        locality: parse_locality(&spec.locality),
        capacity: Some(spec.weight).filter(|weight| *weight > 0),
        service_account: spec.service_account.clone(),
    })
}

fn parse_address(text: &str, network: Option<&str>) -> Result<EndpointAddress, &'static str> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        let ip = ip.to_canonical();
        return if ip.is_unspecified() || ip.is_multicast() {
            Err("is an unspecified or multicast address")
        } else {
            Ok(EndpointAddress::Ip(ip))
        };
    }
    match (text, network) {
        ("", Some(_)) => Ok(EndpointAddress::Gateway),
        ("", None) => Err("is required, unless a network is named"),
        (host, _) if is_hostname(host) => Ok(EndpointAddress::Hostname(host.to_ascii_lowercase())),
        _ => Err("is neither an IP address nor a host name"),
    }
}

/// Whether `text` is a valid DNS name (RFC 1035, plus underscores, which occur in practice).
pub(crate) fn is_hostname(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

/// Whether `text` is a valid TLS server name. Uses the same parser as the waypoint.
pub(crate) fn is_server_name(text: &str) -> bool {
    is_hostname(text) && rustls::pki_types::ServerName::try_from(text).is_ok()
}

/// Parses `region/zone/subzone`. Trailing parts are optional.
fn parse_locality(text: &str) -> Option<Locality> {
    let mut parts = text.splitn(3, '/').map(str::to_owned);
    let mut next = || parts.next().unwrap_or_default();
    let locality = Locality {
        region: next(),
        zone: next(),
        subzone: next(),
    };
    (locality != Locality::default()).then_some(locality)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(spec: serde_json::Value, address: Option<EndpointAddress>, fields: &[&str]) {
        let spec: kinds::WorkloadEntrySpec = serde_json::from_value(spec).expect("a spec");
        let mut problems = Vec::new();
        let parsed = parse(&spec, "spec", &mut problems);
        assert_eq!(parsed.map(|endpoint| endpoint.address), address, "{spec:?}");
        let reported: Vec<_> = problems.iter().map(|p| p.field.as_str()).collect();
        assert_eq!(reported, fields, "{spec:?}");
    }

    #[test]
    fn an_address_is_an_ip_a_name_or_a_network_with_a_gateway() {
        let ip = |text: &str| Some(EndpointAddress::Ip(text.parse().expect("an address")));
        let host = |text: &str| Some(EndpointAddress::Hostname(text.into()));
        check(
            serde_json::json!({"address": "192.0.2.1"}),
            ip("192.0.2.1"),
            &[],
        );
        check(
            serde_json::json!({"address": "2001:db8::1"}),
            ip("2001:db8::1"),
            &[],
        );
        check(
            serde_json::json!({"address": "DB.example.com"}),
            host("db.example.com"),
            &[],
        );
        check(
            serde_json::json!({"address": "", "network": "n2"}),
            Some(EndpointAddress::Gateway),
            &[],
        );
        for bad in ["", "unix:///run/db.sock", "a b", "0.0.0.0", ".", "a..b"] {
            check(
                serde_json::json!({ "address": bad }),
                None,
                &["spec.address"],
            );
        }
    }

    #[test]
    fn workload_with_invalid_service_account_is_skipped() {
        for (account, fields) in [
            ("", &[][..]),
            ("db.v1", &[]),
            ("a/b", &["spec.serviceAccount"]),
        ] {
            let spec = serde_json::json!({"address": "192.0.2.1", "serviceAccount": account});
            let ip = EndpointAddress::Ip("192.0.2.1".parse().expect("an address"));
            check(spec, fields.is_empty().then_some(ip), fields);
        }
    }

    #[test]
    fn invalid_port_is_skipped_and_reported() {
        let spec =
            serde_json::json!({"address": "192.0.2.1", "ports": {"a": 0, "b": 80, "c": 65536}});
        check(
            spec,
            Some(EndpointAddress::Ip(
                "192.0.2.1".parse().expect("an address"),
            )),
            &["spec.ports[a]", "spec.ports[c]"],
        );
    }

    #[test]
    fn trailing_locality_parts_are_optional() {
        let text = |locality: Option<Locality>| {
            locality.map(|l| format!("{}|{}|{}", l.region, l.zone, l.subzone))
        };
        assert_eq!(text(parse_locality("")), None);
        assert_eq!(text(parse_locality("r")), Some("r||".into()));
        assert_eq!(text(parse_locality("r/z")), Some("r|z|".into()));
        assert_eq!(text(parse_locality("r/z/s/t")), Some("r|z|s/t".into()));
    }
}
