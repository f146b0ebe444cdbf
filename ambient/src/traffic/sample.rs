// SPDX-License-Identifier: Apache-2.0
//! One proxy's traffic counters at one time, and their increase since an earlier sample.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::{Duration, Instant};

use super::exposition::{self, Line};
use super::stats::{Connections, Increase, Requests, Stats};
use crate::client::proxies::ProxyKind;

const UNKNOWN: &str = "unknown";
/// Stands for the label sets beyond a proxy's limit of series.
const OVERFLOW: &str = "(overflow)";
/// Stands for the server of traffic that a proxy sent to no workload, as when a waypoint responds itself.
pub(crate) const NO_ENDPOINT: &str = "(no endpoint)";
/// The codes that Linkerd counts as failures: UNKNOWN, DEADLINE_EXCEEDED, PERMISSION_DENIED, INTERNAL, UNAVAILABLE and
/// DATA_LOSS.
pub(crate) const GRPC_FAILURES: [&str; 6] = ["2", "4", "7", "13", "14", "15"];

/// Whether a policy or its external authorizer denied the traffic, or a request's JWT was rejected.
pub(crate) fn is_denial(flags: &str, status: Option<u16>) -> bool {
    matches!(
        (flags, status),
        ("DENY" | "UAEX", _) | ("IDENTITY_ERROR", Some(401 | 403))
    )
}

/// A workload or a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Name {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Name {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }
}

/// The proxy that a sample is from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reporter {
    pub(crate) kind: ProxyKind,
    /// Its name in the labels of other proxies.
    pub(crate) workload: Name,
    /// The name of its Gateway.
    pub(crate) gateway: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Security {
    MutualTls,
    /// Both identities are authenticated, and the bytes do not leave their common ztunnel.
    SameNode,
    Plaintext,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Peer {
    pub(crate) workload: Name,
    pub(crate) identity: Option<String>,
}

/// The two ends of some traffic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    pub(crate) source: Peer,
    pub(crate) destination: Peer,
    pub(crate) service: Option<Name>,
    pub(crate) security: Security,
}

/// What a series counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// As the destination's ztunnel reports it.
    Inbound(Path),
    /// As any other proxy reports it.
    Outbound(Path),
    Route {
        rule: String,
        service: Option<Name>,
    },
}

#[derive(Debug, Clone, Copy)]
enum Measure {
    Requests { is_failure: bool, is_4xx: bool },
    Latency { bound: f64 },
    Opened,
    Closed { is_failure: bool },
    Failed,
    Read,
    Written,
}

struct Series {
    subject: usize,
    measure: Measure,
    is_denial: bool,
    is_udp: bool,
    value: f64,
}

/// The closed connections of a subject.
#[derive(Clone, Copy, Default)]
struct Closed {
    ever: u64,
    ever_failed: u64,
    ever_udp: u64,
    /// In the window.
    failed: u64,
}

pub(crate) struct Sample {
    pub(super) reporter: Reporter,
    at: Instant,
    process_start: Option<f64>,
    /// Without a counter of failed connections, those that closed with a response flag are the failed ones.
    counts_failures: bool,
    subjects: BTreeMap<Subject, usize>,
    /// By the hash of the name and labels, whose text is most of a page.
    series: HashMap<u64, Series>,
}

impl Sample {
    /// Skips other metrics and malformed lines. `at` is when the page was read.
    pub(crate) fn parse(text: &str, reporter: Reporter, at: Instant) -> Self {
        let mut sample = Self {
            reporter,
            at,
            process_start: None,
            counts_failures: false,
            subjects: BTreeMap::new(),
            series: HashMap::new(),
        };
        for text in text.lines() {
            let line = || Line::parse(text);
            match exposition::name(text) {
                "process_start_time_seconds" => sample.process_start = line().map(|l| l.value),
                "istio_tcp_sockets_open" => sample.counts_failures = true,
                "istio_request_bytes_bucket" | "istio_response_bytes_bucket" => {}
                name if name.starts_with("istio_") || name.starts_with("culvert_route_") => {
                    line().and_then(|line| sample.insert(&line));
                }
                _ => {}
            }
        }
        sample
    }

    fn insert(&mut self, line: &Line<'_>) -> Option<()> {
        let flags = line.label("response_flags").unwrap_or("-");
        let measure = match line.name {
            "istio_requests_total" | "culvert_route_request_duration_milliseconds_count" => {
                Measure::Requests {
                    is_failure: is_failed_request(line),
                    is_4xx: response_code(line).is_some_and(|code| code.starts_with('4')),
                }
            }
            "istio_request_duration_milliseconds_bucket"
            | "culvert_route_request_duration_milliseconds_bucket" => Measure::Latency {
                bound: line.label("le")?.parse().ok()?,
            },
            "istio_tcp_connections_opened_total" => Measure::Opened,
            "istio_tcp_connections_closed_total" => Measure::Closed {
                is_failure: flags != "-",
            },
            "istio_tcp_connections_failed_total" => Measure::Failed,
            "istio_tcp_received_bytes_total" => Measure::Read,
            "istio_tcp_sent_bytes_total" => Measure::Written,
            _ => return None,
        };
        self.counts_failures |= matches!(measure, Measure::Failed);
        let next = self.subjects.len();
        let subject = subject(line, self.reporter.kind);
        let series = Series {
            subject: *self.subjects.entry(subject).or_insert(next),
            measure,
            is_denial: is_denial(
                flags,
                line.label("response_code")
                    .and_then(|code| code.parse().ok()),
            ),
            is_udp: line.label("request_protocol") == Some("udp"),
            value: line.value,
        };
        let mut hasher = DefaultHasher::new();
        line.series.hash(&mut hasher);
        self.series.insert(hasher.finish(), series);
        Some(())
    }

    pub(crate) fn elapsed_since(&self, earlier: &Self) -> Duration {
        self.at.saturating_duration_since(earlier.at)
    }

    pub(super) fn is_same_process(&self, earlier: &Self) -> bool {
        self.process_start == earlier.process_start
    }

    /// A series that is new, has decreased, or is from a new process has started at 0 within the window.
    pub(super) fn since(&self, earlier: &Self) -> Vec<(&Subject, Stats)> {
        let seconds = self.elapsed_since(earlier).as_secs_f64();
        let is_same_process = self.is_same_process(earlier);
        let mut totals = vec![(Stats::default(), Closed::default()); self.subjects.len()];
        for (id, series) in &self.series {
            let before = earlier.series.get(id).map(|series| series.value);
            let before = before.filter(|before| is_same_process && *before <= series.value);
            let count = (series.value - before.unwrap_or_default()) as u64;
            let per_second = if seconds > 0.0 {
                count as f64 / seconds
            } else {
                0.0
            };
            let increase = Increase { count, per_second };
            let count_if = |condition: bool| if condition { count } else { 0 };
            let (stats, closed) = &mut totals[series.subject];
            let mut tcp = Connections::default();
            let mut has_failed = false;
            match series.measure {
                Measure::Requests { is_failure, is_4xx } => {
                    stats.add_requests(Some(&Requests {
                        total: increase,
                        failures: count_if(is_failure && !series.is_denial),
                        denied: count_if(series.is_denial),
                        client_errors: count_if(is_4xx && !series.is_denial),
                        ..Default::default()
                    }));
                    continue;
                }
                Measure::Latency { bound } => {
                    stats
                        .requests
                        .get_or_insert_default()
                        .latency
                        .add(bound, count);
                    continue;
                }
                Measure::Opened => {
                    tcp.opened = count;
                    tcp.open = series.value as u64;
                    tcp.udp_flows = if series.is_udp { tcp.open } else { 0 };
                }
                Measure::Closed { is_failure } => {
                    closed.ever = closed.ever.saturating_add(series.value as u64);
                    if series.is_udp {
                        closed.ever_udp = closed.ever_udp.saturating_add(series.value as u64);
                    }
                    if is_failure {
                        closed.failed = closed.failed.saturating_add(count);
                        closed.ever_failed = closed.ever_failed.saturating_add(series.value as u64);
                    }
                    has_failed = is_failure && !self.counts_failures;
                }
                Measure::Failed => has_failed = true,
                Measure::Read => tcp.read = increase,
                Measure::Written => tcp.written = increase,
            }
            let has_bytes = matches!(series.measure, Measure::Read | Measure::Written);
            tcp.was_established = series.value > 0.0 && (has_bytes || series.is_denial);
            tcp.failed = count_if(has_failed);
            tcp.denied = count_if(has_failed && series.is_denial);
            stats.add_connections(Some(&tcp));
        }
        let subjects = self.subjects.iter().map(|(subject, index)| {
            let (mut stats, closed) = std::mem::take(&mut totals[*index]);
            if let Some(tcp) = &mut stats.tcp {
                tcp.was_established |= tcp.open > closed.ever_failed;
                tcp.udp_flows = tcp.udp_flows.saturating_sub(closed.ever_udp);
                tcp.open = tcp
                    .open
                    .saturating_sub(closed.ever)
                    .saturating_sub(tcp.udp_flows);
                // A ztunnel counts a connection that it rejects at once only as failed.
                let rejected = tcp.failed.saturating_sub(closed.failed);
                tcp.opened = tcp.opened.saturating_add(rejected);
            }
            (subject, stats)
        });
        subjects.collect()
    }
}

fn response_code<'l>(line: &'l Line<'_>) -> Option<&'l str> {
    line.label("response_code")
        .or(line.label("response_code_class"))
}

/// A 5xx status, no response at all, or one of [`GRPC_FAILURES`].
fn is_failed_request(line: &Line<'_>) -> bool {
    let code = response_code(line);
    let grpc = line.label("grpc_response_status");
    code.is_some_and(|code| code.starts_with(['5', '0']))
        || grpc.is_some_and(|status| GRPC_FAILURES.contains(&status))
}

fn subject(line: &Line<'_>, kind: ProxyKind) -> Subject {
    let known = |label| {
        line.label(label)
            .filter(|value| !["", UNKNOWN].contains(value))
    };
    let missing = line.label("overflow").map_or(UNKNOWN, |_| OVERFLOW);
    let service_namespace = known("destination_service_namespace");
    let service = known("destination_service_name")
        .or(known("destination_service"))
        .or(line.label("overflow").and(Some(OVERFLOW)))
        .map(|name| Name::new(service_namespace.unwrap_or(missing), name));
    if line.name.starts_with("culvert_route_") {
        let rule = known("route").unwrap_or(missing).to_owned();
        return Subject::Route { rule, service };
    }
    let is_ztunnel = kind == ProxyKind::Ztunnel;
    let security = match line.label("connection_security_policy") {
        // A waypoint reports its hop to the endpoint. A client without an identity has come in plaintext, on a detour.
        _ if kind == ProxyKind::Waypoint && known("source_principal").is_none() => {
            Security::Plaintext
        }
        Some("mutual_tls") => Security::MutualTls,
        Some("none") if is_ztunnel => Security::SameNode,
        // A gateway does not report the policy, and names a principal only if it has verified it.
        _ if kind == ProxyKind::Gateway && known("destination_principal").is_some() => {
            Security::MutualTls
        }
        _ => Security::Plaintext,
    };
    // A ztunnel also labels plaintext with the identities that the workloads would have.
    let is_authenticated = security != Security::Plaintext || kind == ProxyKind::Waypoint;
    let peer = |namespace: Option<&str>, workload, principal| Peer {
        workload: Name::new(
            namespace.unwrap_or(missing),
            known(workload).unwrap_or(missing),
        ),
        identity: known(principal)
            .filter(|_| is_authenticated)
            .map(str::to_owned),
    };
    let source_namespace = known("source_workload_namespace");
    let namespace = known("destination_workload_namespace").or(service_namespace);
    // A gateway's own response has no service.
    let namespace = namespace.or(source_namespace.filter(|_| kind == ProxyKind::Gateway));
    let mut path = Path {
        source: peer(source_namespace, "source_workload", "source_principal"),
        destination: peer(namespace, "destination_workload", "destination_principal"),
        service,
        security,
    };
    // Without a service, a ztunnel's unknown destination is an address outside the mesh.
    if line.label("destination_workload") == Some(UNKNOWN)
        && (!is_ztunnel || path.service.is_some())
    {
        NO_ENDPOINT.clone_into(&mut path.destination.workload.name);
    }
    match is_ztunnel && line.label("reporter") == Some("destination") {
        true => Subject::Inbound(path),
        false => Subject::Outbound(path),
    }
}
