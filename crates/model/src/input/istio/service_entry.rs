// SPDX-License-Identifier: Apache-2.0
//! Model of a ServiceEntry: one service per host, and its inline endpoints.

pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kinds::parse::check_label;
use proto::workload::AppProtocol;

use crate::input::istio::endpoint;
use crate::input::istio::endpoint::{Endpoint, is_hostname};
use crate::input::kubernetes::pod::{Tunnel, tunnel};
use crate::input::kubernetes::service::{
    Distribution, Explicit, ServicePort, ServiceWaypoint, TargetPort, parse_distribution,
    port_number, to_waypoint_protocol,
};
use crate::input::waypoint::{IngressUse, parse_ingress_use};
use crate::object::{Labels, Parsed, Problem, annotation, created, namespace_of};
use crate::wellknown;

/// Limits of one entry. Istio's CRD allows 256 hosts, addresses and ports, and 4,096 endpoints.
const MAX_HOSTS: usize = 4096;
const MAX_ADDRESSES: usize = 1024;
const MAX_PORTS: usize = 1024;
const MAX_ENDPOINTS: usize = 4096;
/// Every host repeats the addresses and ports, and every endpoint lists the ports of every host.
const MAX_COMBINATIONS: usize = 500_000;

/// A ServiceEntry: services that are not in the Kubernetes registry.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ServiceEntry {
    /// Its labels. Its inline endpoints are selected and named by them.
    pub labels: Labels,
    /// The creation time. If two entries claim a host, the older one owns it.
    pub created: Option<i64>,
    /// Its hosts, lowercased and deduplicated. May include wildcards.
    pub hosts: Vec<Arc<str>>,
    /// Its VIPs and CIDR ranges.
    pub vips: Vec<IpNet>,
    /// Whether its hosts need auto-allocated VIPs.
    pub allocation: Allocation,
    /// The namespaces in `exportTo`. `None` if it is exported to all.
    pub export_to: Option<BTreeSet<String>>,
    /// The auto-allocated VIPs in its status, sorted by host.
    pub allocated: Vec<(Arc<str>, IpAddr)>,
    /// Its ports, in order.
    pub ports: Vec<ServicePort>,
    /// How endpoints are found.
    pub resolution: Resolution,
    /// Its inline endpoints, deduplicated by address.
    pub endpoints: Vec<Endpoint>,
    /// Which pods and WorkloadEntries of its namespace back it; empty selects none.
    pub selector: Labels,
    /// Identities that its endpoints may have besides their own.
    pub subject_alt_names: Vec<String>,
    /// Whether its endpoints use HBONE.
    pub tunnel: Tunnel,
    /// Which endpoints are preferred.
    pub distribution: Distribution,
    /// Whether `distribution` is set explicitly. If not, the namespace's applies.
    pub distribution_explicit: Explicit,
    /// Its waypoint configuration.
    pub waypoint: ServiceWaypoint,
    /// Whether ingress traffic goes through the waypoint, if set.
    pub ingress: Option<IngressUse>,
    /// Its connect strategy. Only waypoints implement the non-default one.
    pub connect_strategy: ConnectStrategy,
}

/// How the endpoints of a ServiceEntry are found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// No resolution: connections go to their original destination.
    Passthrough,
    /// By the endpoints' IP addresses.
    Static,
    /// By resolving the endpoints' hostnames, or the hosts.
    Dns,
    /// By resolving the hostname that the client requests under a wildcard.
    DynamicDns,
}

/// Whether an entry's hosts need auto-allocated VIPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Allocation {
    /// They do.
    Needed,
    /// The entry has addresses, has resolution NONE, or opted out.
    NotNeeded,
}

/// How a waypoint connects to the endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectStrategy {
    /// To one of them.
    Default,
    /// To several at once; the first that connects is used.
    Race,
}

impl ServiceEntry {
    /// Whether each host also acts as its own endpoint.
    pub(crate) fn hosts_are_endpoints(&self) -> bool {
        let by_name = matches!(self.resolution, Resolution::Dns | Resolution::DynamicDns);
        by_name && self.endpoints.is_empty() && self.selector.is_empty()
    }

    /// The hosts that need auto-allocated VIPs.
    pub(crate) fn hosts_needing_vips(&self) -> impl Iterator<Item = &Arc<str>> {
        self.hosts.iter().filter(|host| self.needs_vip(host))
    }

    /// Whether `host` needs auto-allocated VIPs.
    pub(crate) fn needs_vip(&self, host: &str) -> bool {
        self.allocation == Allocation::Needed
            && (self.resolution == Resolution::DynamicDns || !is_wildcard(host))
    }

    /// Whether `exportTo` includes a namespace.
    pub(crate) fn is_exported_to(&self, namespace: &str) -> bool {
        let exports = self.export_to.as_ref();
        exports.is_none_or(|exports| exports.contains(namespace))
    }

    /// Whether a call can end at another address or port than it would without the entry.
    pub(crate) fn changes_destination(&self) -> bool {
        let keeps_port = |port: &ServicePort| port.target == TargetPort::Number(port.port);
        let is_single = |vip: &IpNet| vip.prefix_len() == vip.max_prefix_len();
        let keeps_address = match self.resolution {
            // DNS capture answers with the single addresses.
            Resolution::Passthrough => !self.vips.iter().any(is_single),
            Resolution::Dns | Resolution::DynamicDns => {
                self.vips.is_empty() && self.ports.iter().all(keeps_port)
            }
            Resolution::Static => false,
        };
        !(keeps_address && self.endpoints.is_empty() && self.selector.is_empty())
    }
}

/// Returns the addresses of `host` from a list that is sorted by host.
pub(crate) fn addresses_of<'a>(
    allocated: &'a [(Arc<str>, IpAddr)],
    host: &'a str,
) -> impl Iterator<Item = IpAddr> {
    let rest = &allocated[allocated.partition_point(|(name, _)| **name < *host)..];
    let matching = rest.iter().take_while(move |(name, _)| **name == *host);
    matching.map(|(_, address)| *address)
}

/// Whether a host is a wildcard.
pub(crate) fn is_wildcard(host: &str) -> bool {
    host.starts_with('*')
}

/// Parses a ServiceEntry. After any mistake it keeps its valid hosts and addresses. Otherwise their traffic would skip its
/// waypoint, or go to the entry of another namespace.
pub(crate) fn parse(entry: &kinds::ServiceEntry) -> Parsed<ServiceEntry> {
    let meta = &entry.metadata;
    let mut problems = Vec::from_iter(over_limit(&entry.spec));
    let spec = if problems.is_empty() {
        &entry.spec
    } else {
        &only_claims(&entry.spec)
    };
    let namespace = namespace_of(meta);
    let labels: Labels = meta.labels.clone().unwrap_or_default();
    let vips = addresses(&spec.addresses, &mut problems);
    let resolution = resolution(spec.resolution.as_ref(), &mut problems);
    let opted_out = labels
        .get(wellknown::AUTO_ALLOCATE)
        .is_some_and(|value| value.eq_ignore_ascii_case("false"));
    let allocation = if opted_out || !vips.is_empty() || resolution == Resolution::Passthrough {
        Allocation::NotNeeded
    } else {
        Allocation::Needed
    };
    let selector = spec.workload_selector.as_ref();
    let selector = selector.map(|s| s.labels.clone()).unwrap_or_default();
    let distribution = annotation(meta, wellknown::TRAFFIC_DISTRIBUTION).map(parse_distribution);
    let value = ServiceEntry {
        created: created(meta),
        hosts: hosts(&spec.hosts, &mut problems),
        vips,
        allocation,
        export_to: export_to(
            &effective_export_to(entry, &mut problems),
            namespace,
            &mut problems,
        ),
        allocated: allocated(entry.status.as_ref(), &mut problems),
        ports: ports(&spec.ports, &mut problems),
        resolution,
        endpoints: endpoints(&spec.endpoints, &mut problems),
        selector,
        subject_alt_names: spec.subject_alt_names.clone(),
        tunnel: tunnel(&labels, meta),
        distribution: distribution.unwrap_or(Distribution::Any),
        distribution_explicit: match distribution {
            Some(_) => Explicit::Yes,
            None => Explicit::No,
        },
        waypoint: ServiceWaypoint::parse(meta),
        ingress: parse_ingress_use(&labels),
        connect_strategy: match annotation(meta, wellknown::CONNECT_STRATEGY) {
            Some("RACE_FIRST_TCP_CONNECT") => ConnectStrategy::Race,
            _ => ConnectStrategy::Default,
        },
        labels,
    };
    Parsed { value, problems }
}

/// What stays of an entry over a limit: hosts and addresses without a port.
fn only_claims(spec: &kinds::ServiceEntrySpec) -> kinds::ServiceEntrySpec {
    let hosts = Vec::from_iter(spec.hosts.iter().take(MAX_HOSTS).cloned());
    let max_addresses = MAX_ADDRESSES.min(MAX_COMBINATIONS / hosts.len().max(1));
    kinds::ServiceEntrySpec {
        addresses: spec.addresses.iter().take(max_addresses).cloned().collect(),
        hosts,
        resolution: Some(kinds::Resolution::Static),
        ..kinds::ServiceEntrySpec::default()
    }
}

fn over_limit(spec: &kinds::ServiceEntrySpec) -> Option<Problem> {
    let (hosts, addresses) = (spec.hosts.len(), spec.addresses.len());
    let (ports, endpoints) = (spec.ports.len(), spec.endpoints.len());
    let per_host = ports.max(1).saturating_mul(endpoints + 1);
    let combinations = hosts.saturating_mul(per_host.saturating_add(addresses));
    let limits = [
        ("spec.hosts", "hosts", hosts, MAX_HOSTS),
        ("spec.addresses", "addresses", addresses, MAX_ADDRESSES),
        ("spec.ports", "ports", ports, MAX_PORTS),
        ("spec.endpoints", "endpoints", endpoints, MAX_ENDPOINTS),
        (
            "spec",
            "combinations of a host with an address, port or endpoint port",
            combinations,
            MAX_COMBINATIONS,
        ),
    ];
    let (field, noun, count, limit) = limits.into_iter().find(|(.., n, limit)| n > limit)?;
    let reason = format!(
        "has {count} {noun}, and the limit is {limit}; the entry keeps its first hosts and addresses, and refuses their traffic"
    );
    Some(Problem::new(field, reason))
}

/// An unknown field that holds a list of names may be a misspelt `exportTo`, which must not widen the entry.
fn effective_export_to(entry: &kinds::ServiceEntry, problems: &mut Vec<Problem>) -> Vec<String> {
    let is_list = |defect: &&kinds::Defect| matches!(&defect.loss, kinds::Loss::Field { value, .. } if value[0].is_string());
    match entry.defects.iter().find(is_list) {
        Some(defect) if entry.spec.export_to.is_empty() => {
            let effect = "may be a misspelt exportTo: only this namespace sees the entry";
            problems.push(Problem::new(&defect.field, effect));
            vec![".".to_owned()]
        }
        _ => entry.spec.export_to.clone(),
    }
}

/// An invalid value must not hide the entry, whose clients would then skip its waypoint, nor export it to all namespaces. It
/// counts as the entry's own namespace and as those that it seems to name.
fn export_to(
    texts: &[String],
    own_namespace: &str,
    problems: &mut Vec<Problem>,
) -> Option<BTreeSet<String>> {
    let is_valid = |text: &str| ["*", "~", "."].contains(&text) || check_label(text).is_ok();
    let mut values = BTreeSet::new();
    for (position, text) in texts.iter().enumerate() {
        if is_valid(text) {
            values.insert(text.clone());
            continue;
        }
        let lower_case = text.to_ascii_lowercase();
        let items = lower_case
            .split([',', ' '])
            .filter_map(|item| item.split('/').next());
        let meant = BTreeSet::from_iter(items.filter(|item| is_valid(item)).chain(["."]));
        problems.push(Problem::new(
            format!("spec.exportTo[{position}]"),
            format!(
                "{text:?} is not a namespace, \".\", \"*\" or \"~\"; it counts as {:?}",
                Vec::from_iter(&meant)
            ),
        ));
        values.extend(meant.into_iter().map(str::to_owned));
    }

    values.remove("~");
    if values.remove(".") {
        values.insert(own_namespace.to_owned());
    }
    (!texts.is_empty() && !values.contains("*")).then_some(values)
}

fn hosts(texts: &[String], problems: &mut Vec<Problem>) -> Vec<Arc<str>> {
    let mut seen = BTreeSet::new();
    let mut hosts: Vec<Arc<str>> = Vec::new();
    for (position, text) in texts.iter().enumerate() {
        let host = text.to_ascii_lowercase();
        if !is_hostname(host.strip_prefix("*.").unwrap_or(&host)) {
            problems.push(Problem::new(
                format!("spec.hosts[{position}]"),
                format!("{text:?} is not a hostname; it is left out"),
            ));
        } else if seen.insert(host.clone()) {
            hosts.push(host.into());
        }
    }
    if texts.is_empty() {
        problems.push(Problem::new(
            "spec.hosts",
            "names no host: there is no service",
        ));
    }
    hosts
}

fn addresses(texts: &[String], problems: &mut Vec<Problem>) -> Vec<IpNet> {
    let mut addresses = Vec::new();
    for (position, text) in texts.iter().enumerate() {
        let single = text.parse::<IpAddr>().map(IpNet::from);
        match single.ok().or_else(|| text.parse().ok()) {
            Some(address) => addresses.push(address.trunc()),
            None => problems.push(Problem::new(
                format!("spec.addresses[{position}]"),
                format!("{text:?} is neither an IP address nor a range; it is left out"),
            )),
        }
    }
    addresses
}

fn resolution(configured: Option<&kinds::Resolution>, problems: &mut Vec<Problem>) -> Resolution {
    match configured {
        None | Some(kinds::Resolution::None) => Resolution::Passthrough,
        Some(kinds::Resolution::Static) => Resolution::Static,
        Some(kinds::Resolution::Dns | kinds::Resolution::DnsRoundRobin) => Resolution::Dns,
        Some(kinds::Resolution::DynamicDns) => Resolution::DynamicDns,
        Some(kinds::Resolution::Unknown(text)) => {
            problems.push(Problem::new(
                "spec.resolution",
                format!("{text:?} is not known; only endpoints with addresses are used"),
            ));
            Resolution::Static
        }
    }
}

fn allocated(
    status: Option<&kinds::ServiceEntryStatus>,
    problems: &mut Vec<Problem>,
) -> Vec<(Arc<str>, IpAddr)> {
    let listed = status.map(|s| s.addresses.as_slice()).unwrap_or_default();
    let mut allocated: Vec<(Arc<str>, IpAddr)> = Vec::new();
    for (position, address) in listed.iter().enumerate() {
        match address.value.parse() {
            Ok(ip) => allocated.push((address.host.to_ascii_lowercase().into(), ip)),
            Err(_) => problems.push(Problem::new(
                format!("status.addresses[{position}].value"),
                format!("{:?} is not an IP address; it is left out", address.value),
            )),
        }
    }
    allocated.sort_by(|(a, _), (b, _)| a.cmp(b));
    allocated
}

fn ports(ports: &[kinds::Port], problems: &mut Vec<Problem>) -> Vec<ServicePort> {
    let mut parsed: Vec<ServicePort> = Vec::new();
    for (position, port) in ports.iter().enumerate() {
        let mut report_invalid = |field: &str, value: u32, reason: &str| {
            problems.push(Problem::new(
                format!("spec.ports[{position}].{field}"),
                format!("{value} {reason}; the port is left out"),
            ));
        };
        let Some(service_port) = port_number(port.number) else {
            report_invalid("number", port.number, "is not a port number");
            continue;
        };
        let target = match port.target_port {
            None | Some(0) => Some(service_port),
            Some(target) => port_number(target),
        };
        let Some(target) = target else {
            let value = port.target_port.unwrap_or_default();
            report_invalid("targetPort", value, "is not a port number");
            continue;
        };
        if parsed.iter().any(|existing| existing.port == service_port) {
            report_invalid("number", port.number, "is a duplicate");
            continue;
        }
        parsed.push(ServicePort {
            name: port.name.clone(),
            port: service_port,
            target: TargetPort::Number(target),
            protocol: app_protocol(&port.protocol),
            waypoint_protocol: match port.protocol.to_ascii_uppercase().as_str() {
                "UDP" => None,
                _ => Some(to_waypoint_protocol(app_protocol(&port.protocol))),
            },
        });
    }
    parsed
}

fn app_protocol(text: &str) -> AppProtocol {
    match text.to_ascii_uppercase().as_str() {
        "HTTP" => AppProtocol::Http11,
        "HTTP2" => AppProtocol::Http2,
        "GRPC" => AppProtocol::Grpc,
        "TLS" | "HTTPS" => AppProtocol::Tls,
        "TCP" => AppProtocol::Tcp,
        _ => AppProtocol::Unknown,
    }
}

/// Workloads are named after their address, so only the first endpoint with each address is kept.
fn endpoints(specs: &[kinds::WorkloadEntrySpec], problems: &mut Vec<Problem>) -> Vec<Endpoint> {
    let mut seen = BTreeMap::new();
    let mut endpoints = Vec::new();
    for (position, spec) in specs.iter().enumerate() {
        let path = format!("spec.endpoints[{position}]");
        let Some(endpoint) = endpoint::parse(spec, &path, problems) else {
            continue;
        };
        if let Some(first) = seen.insert(endpoint.address.clone(), position) {
            problems.push(Problem::new(
                format!("{path}.address"),
                format!("duplicates that of spec.endpoints[{first}]; this one is left out"),
            ));
            seen.insert(endpoint.address, first);
        } else {
            endpoints.push(endpoint);
        }
    }
    endpoints
}

#[cfg(test)]
mod tests;
