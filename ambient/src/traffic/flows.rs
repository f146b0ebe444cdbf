// SPDX-License-Identifier: Apache-2.0
//! Reconciles the reports of all proxies.
//!
//! Both ztunnels report a direct connection. The client's report counts, because it knows which service was called;
//! the server's adds the denials, and the clients that have no ztunnel. Traffic through a waypoint has three
//! [`Leg`]s, of which a [`View`] takes one.

use std::collections::{BTreeMap, BTreeSet};

use super::sample::{Name, Path, Reporter, Security, Subject};
use super::stats::{Connections, Requests, Stats};
use crate::client::proxies::ProxyKind;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Leg {
    Direct,
    /// From a client to a waypoint.
    ToWaypoint,
    /// From a client to the endpoint, as this waypoint reports it: requests, and connections that are not HTTP.
    Through(Name),
    /// From a waypoint to an endpoint. Many clients share these connections.
    FromWaypoint,
}

/// Which connections of traffic through a waypoint count. If no proxy reports those, the waypoint's own do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    /// Those that clients open.
    Client,
    /// Those that workloads accept.
    Server,
    /// Those whose client and endpoint are both known.
    EndToEnd,
}

#[derive(Default)]
pub(super) struct Flows {
    pub(super) paths: BTreeMap<(Path, Leg), Stats>,
    pub(super) routes: BTreeMap<RouteKey, Stats>,
    /// The waypoints and gateways that have reported, by workload.
    pub(super) proxies: BTreeMap<Name, Reporter>,
}

/// The namespace and rule, and the service.
type RouteKey = (Name, Option<Name>);

pub(super) const DENIED_BEFORE_ROUTING: &str = "(denied before routing)";

/// One proxy's denied requests by service, and how many of them it has counted for a route.
#[derive(Default)]
struct Unrouted(BTreeMap<Option<Name>, (Requests, u64)>);

impl Unrouted {
    fn add(&mut self, subject: &Subject, stats: &Stats) {
        let Some(requests) = stats
            .requests
            .as_ref()
            .filter(|requests| requests.denied > 0)
        else {
            return;
        };
        match subject {
            Subject::Route { service, .. } => {
                self.0.entry(service.clone()).or_default().1 += requests.denied
            }
            Subject::Outbound(path) => {
                let (all, _) = self.0.entry(path.service.clone()).or_default();
                all.total.add(requests.total);
                all.denied += requests.denied;
            }
            Subject::Inbound(_) => {}
        }
    }

    fn into_denials(self) -> impl Iterator<Item = (Option<Name>, Requests)> {
        self.0
            .into_iter()
            .filter_map(|(service, (mut all, routed))| {
                all.denied = all.denied.checked_sub(routed).filter(|left| *left > 0)?;
                all.total.per_second *= all.denied as f64 / all.total.count.max(1) as f64;
                all.total.count = all.denied;
                Some((service, all))
            })
    }
}

/// What both ends of a connection agree on.
type Ends = (Name, Name, Security);

fn ends(path: &Path) -> Ends {
    let (source, destination) = (&path.source.workload, &path.destination.workload);
    (source.clone(), destination.clone(), path.security)
}

impl Flows {
    pub(super) fn new(reports: Vec<(&Reporter, Vec<(&Subject, Stats)>)>) -> Self {
        let mut flows = Self::default();
        let mut inbound: BTreeMap<&Path, Stats> = BTreeMap::new();
        let mut outbound: BTreeMap<Ends, BTreeMap<Path, Stats>> = BTreeMap::new();
        let mut gateway_routes = BTreeSet::new();
        for (reporter, report) in reports {
            if reporter.kind != ProxyKind::Ztunnel {
                flows
                    .proxies
                    .insert(reporter.workload.clone(), reporter.clone());
            }
            let mut unrouted = Unrouted::default();
            for (subject, stats) in report {
                unrouted.add(subject, &stats);
                let sum = match subject {
                    Subject::Route { rule, service } => {
                        let owner = service.as_ref().unwrap_or(&reporter.workload);
                        let key = (Name::new(&owner.namespace, rule), service.clone());
                        gateway_routes.extend(
                            (reporter.kind == ProxyKind::Gateway)
                                .then(|| (&reporter.workload, key.clone())),
                        );
                        flows.routes.entry(key).or_default()
                    }
                    Subject::Inbound(path) => inbound.entry(path).or_default(),
                    Subject::Outbound(path) if reporter.kind == ProxyKind::Waypoint => {
                        let leg = Leg::Through(reporter.workload.clone());
                        flows.paths.entry((path.clone(), leg)).or_default()
                    }
                    Subject::Outbound(path) => {
                        let paths = outbound.entry(ends(path)).or_default();
                        paths.entry(path.clone()).or_default()
                    }
                };
                sum.add(&stats);
            }
            for (service, requests) in unrouted.into_denials() {
                let name = match &service {
                    Some(service) => Name::new(&service.namespace, DENIED_BEFORE_ROUTING),
                    None => Name::new(
                        &reporter.workload.namespace,
                        &format!("{DENIED_BEFORE_ROUTING} at {}", reporter.workload.name),
                    ),
                };
                flows
                    .routes
                    .entry((name, service))
                    .or_default()
                    .add_requests(Some(&requests));
            }
        }
        let direct = merge(outbound, inbound);
        flows.add_direct(direct);
        flows.add_later_denials(gateway_routes);
        flows.merge_detours();
        flows
    }

    /// A waypoint also reports the requests that a gateway has sent straight to a guarded pod. The gateway's report counts, with
    /// the waypoint's denials.
    fn merge_detours(&mut self) {
        let reports = |detour: &Path, (path, leg): &(Path, Leg)| {
            *leg == Leg::Direct
                && path.source.workload == detour.source.workload
                && (path.destination.workload == detour.destination.workload
                    || path.service == detour.service)
        };
        let is_detour = |(path, leg): &&(Path, Leg)| {
            let Leg::Through(waypoint) = leg else {
                return false;
            };
            let is_to_waypoint = |(other, _): &(Path, Leg)| {
                other.source.workload == path.source.workload
                    && other.destination.workload == *waypoint
                    && other.service == path.service
            };
            self.is(ProxyKind::Gateway, &path.source.workload)
                && self.paths.keys().any(|key| reports(path, key))
                && !self.paths.keys().any(is_to_waypoint)
        };
        for key in Vec::from_iter(self.paths.keys().filter(is_detour).cloned()) {
            let requests = self.paths.get_mut(&key).and_then(|it| it.requests.take());
            let mut left = requests.map_or(0, |it| it.denied);
            let of_gateway = self
                .paths
                .iter_mut()
                .filter(|(other, _)| reports(&key.0, other));
            for requests in of_gateway.filter_map(|(_, stats)| stats.requests.as_mut()) {
                mark_as_denied(requests, &mut left);
            }
        }
    }

    /// To a gateway, a waypoint's denial is a backend's 4xx response. The denials for a service go to its routes that have such responses.
    fn add_later_denials(&mut self, gateway_routes: BTreeSet<(&Name, RouteKey)>) {
        let mut denials = BTreeMap::<_, u64>::new();
        for ((path, leg), stats) in &self.paths {
            if let (Leg::Through(_), Some(requests)) = (leg, &stats.requests) {
                *denials
                    .entry((&path.source.workload, path.service.clone()))
                    .or_default() += requests.denied;
            }
        }

        for (gateway, key) in gateway_routes {
            let requests = self
                .routes
                .get_mut(&key)
                .and_then(|stats| stats.requests.as_mut());
            if let Some((requests, left)) = requests.zip(denials.get_mut(&(gateway, key.1))) {
                mark_as_denied(requests, left);
            }
        }
    }

    fn add_direct(&mut self, direct: Vec<(Path, Stats)>) {
        for (path, mut stats) in direct {
            let (source, destination) = (&path.source.workload, &path.destination.workload);
            let leg = if self.is(ProxyKind::Waypoint, destination) {
                // The waypoint counts a gateway's requests again.
                stats.requests = None;
                Leg::ToWaypoint
            } else if self.is(ProxyKind::Waypoint, source) {
                Leg::FromWaypoint
            } else {
                Leg::Direct
            };
            self.paths.entry((path, leg)).or_default().add(&stats);
        }
    }

    fn is(&self, kind: ProxyKind, workload: &Name) -> bool {
        self.proxies
            .get(workload)
            .is_some_and(|proxy| proxy.kind == kind)
    }

    /// The paths with the figures that count in this view.
    pub(super) fn view(&self, view: View) -> Vec<(&Path, &Leg, Stats)> {
        let mut legs = BTreeSet::new();
        for ((path, leg), stats) in &self.paths {
            let (source, destination) = (&path.source.workload, &path.destination.workload);
            if matches!(leg, Leg::ToWaypoint | Leg::FromWaypoint) && stats.tcp.is_some() {
                legs.insert((source, destination));
            }
        }
        let mut counted = Vec::new();
        for ((path, leg), stats) in &self.paths {
            let has_connections = match (leg, view) {
                (Leg::Direct, _) | (Leg::Through(_), View::EndToEnd) => true,
                (Leg::ToWaypoint, view) => view != View::EndToEnd,
                (Leg::FromWaypoint, view) => view == View::Server,
                (Leg::Through(waypoint), View::Client) => {
                    !legs.contains(&(&path.source.workload, waypoint))
                }
                (Leg::Through(waypoint), View::Server) => {
                    !legs.contains(&(waypoint, &path.destination.workload))
                }
            };
            // The client's ztunnel does not know that a later proxy has denied its connection.
            let denials = stats
                .tcp
                .filter(|tcp| view == View::Client && tcp.denied > 0);
            let denials = denials.map(|tcp| Connections {
                denied: tcp.denied,
                ..Connections::default()
            });
            let stats = Stats {
                requests: stats.requests.clone(),
                tcp: stats.tcp.filter(|_| has_connections).or(denials),
            };
            if stats != Stats::default() {
                counted.push((path, leg, stats));
            }
        }
        counted
    }
}

/// Turns up to `left` of a gateway's 4xx responses into denials, and subtracts their number from it.
fn mark_as_denied(requests: &mut Requests, left: &mut u64) {
    let denied = requests.client_errors.min(*left);
    *left -= denied;
    requests.client_errors -= denied;
    requests.denied += denied;
}

/// Merges the reports of the two ends of each connection.
fn merge(
    mut outbound: BTreeMap<Ends, BTreeMap<Path, Stats>>,
    inbound: BTreeMap<&Path, Stats>,
) -> Vec<(Path, Stats)> {
    // A gateway counts requests, but not the connections that carry them.
    let mut has_connections = BTreeSet::new();
    for (ends, paths) in &outbound {
        if paths.values().any(|stats| stats.tcp.is_some()) {
            has_connections.insert(ends.clone());
        }
    }
    let mut merged = Vec::new();
    for (path, stats) in inbound {
        let ends = ends(path);
        // The server's ztunnel infers the service from the port, so it may name another one than the client's.
        let clients = outbound.get_mut(&ends).into_iter().flatten();
        let client = clients.max_by_key(|(client, stats)| {
            let has_failed = stats.tcp.is_some_and(|tcp| tcp.failed > 0);
            (has_failed, client.service == path.service)
        });
        match (client, stats.tcp) {
            (Some((_, client)), Some(server)) if has_connections.contains(&ends) => {
                let tcp = client.tcp.get_or_insert_default();
                tcp.denied = tcp.denied.saturating_add(server.denied);
                tcp.failed = tcp.failed.max(tcp.denied);
                tcp.was_established |= server.was_established;
            }
            (Some((_, client)), _) => client.add(&stats),
            (None, _) => merged.push((path.clone(), stats)),
        }
    }
    merged.extend(outbound.into_values().flatten());
    merged
}
