// SPDX-License-Identifier: Apache-2.0
//! Who calls whom: an edge goes from a client to the workload that served it, with a waypoint as a hop between them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::filter::Filter;
use super::flows::{Flows, Leg, View};
use super::sample::{Name, Path, Peer, Reporter, Security};
use super::stats::{Connections, Stats};
use crate::client::proxies::ProxyKind;
use crate::json::extended;

#[derive(Debug)]
pub(crate) struct Edge {
    pub(crate) path: Path,
    pub(crate) waypoint: Option<Reporter>,
    /// Of the source and the destination, if they are waypoints or gateways.
    pub(crate) kinds: [Option<ProxyKind>; 2],
    pub(crate) stats: Stats,
}

impl Edge {
    /// None if no connection was established.
    pub(crate) fn security(&self) -> Option<Security> {
        let Stats { requests, tcp } = &self.stats;
        (requests.is_some() || tcp.is_some_and(|tcp| tcp.was_established))
            .then_some(self.path.security)
    }

    pub(crate) fn json(&self) -> Value {
        let peer = |peer: &Peer, kind: Option<ProxyKind>| {
            json!({
                "kind": kind.map_or("workload", ProxyKind::as_str),
                "namespace": peer.workload.namespace,
                "workload": peer.workload.name,
                "identity": peer.identity,
            })
        };
        let service =
            |service: &Name| json!({"namespace": service.namespace, "name": service.name});
        let hop = |hop: &Reporter| json!({"kind": hop.kind.as_str(), "namespace": hop.workload.namespace, "name": hop.gateway});
        let security = self.security().map(|security| match security {
            Security::MutualTls => "mutual_tls",
            Security::SameNode => "same_node",
            Security::Plaintext => "plaintext",
        });

        let edge = json!({
            "source": peer(&self.path.source, self.kinds[0]),
            "destination": peer(&self.path.destination, self.kinds[1]),
            "service": self.path.service.as_ref().map(service),
            "hops": Vec::from_iter(self.waypoint.iter().map(hop)),
            "mutualTls": self.security() == Some(Security::MutualTls),
            "security": security,
            "active": self.stats.is_active(),
        });
        extended(edge, self.stats.json())
    }
}

pub(super) fn edges(flows: &Flows, filter: &Filter) -> Vec<Edge> {
    let mut selected = flows.view(View::EndToEnd);
    let mut relayed = BTreeSet::new();
    let mut denied = BTreeMap::<_, u64>::new();
    for &(path, leg, ref stats) in &selected {
        if let Leg::Through(waypoint) = leg {
            *denied
                .entry((&path.source.workload, waypoint, &path.service))
                .or_default() += stats.tcp.map_or(0, |tcp| tcp.denied);
            relayed.insert((&path.source.workload, waypoint));
            relayed.insert((waypoint, &path.destination.workload));
        }
    }
    // A waypoint is the end of an edge only for what its own report lacks: failed connections, and peers such as
    // mirrors and ext_authz servers.
    for ((path, leg), stats) in &flows.paths {
        let (Leg::ToWaypoint | Leg::FromWaypoint, Some(mut tcp)) = (leg, stats.tcp) else {
            continue;
        };
        if relayed.contains(&(&path.source.workload, &path.destination.workload)) {
            let reported = denied.remove(&(
                &path.source.workload,
                &path.destination.workload,
                &path.service,
            ));
            tcp.failed = tcp
                .failed
                .saturating_sub(reported.unwrap_or_default())
                .max(tcp.denied);
            if tcp.failed == 0 {
                continue;
            }
            tcp = Connections {
                opened: tcp.failed,
                failed: tcp.failed,
                was_established: tcp.was_established,
                denied: tcp.denied,
                ..Connections::default()
            };
        }
        let (requests, tcp) = (None, Some(tcp));
        selected.push((path, leg, Stats { requests, tcp }));
    }
    selected.retain(|(path, ..)| {
        let mut ends = [&path.source, &path.destination].into_iter();
        filter.has_ends(path) && ends.any(|end| filter.has_namespace(&end.workload.namespace))
    });
    selected.sort_by_key(|&(path, leg, _)| (path, leg));
    let kind = |peer: &Peer| flows.proxies.get(&peer.workload).map(|proxy| proxy.kind);
    let edges = selected.into_iter().map(|(path, leg, stats)| Edge {
        path: path.clone(),
        waypoint: match leg {
            Leg::Through(waypoint) => flows.proxies.get(waypoint).cloned(),
            _ => None,
        },
        kinds: [&path.source, &path.destination].map(kind),
        stats,
    });
    edges.collect()
}
