// SPDX-License-Identifier: Apache-2.0
//! Adds up the flows by namespace, workload, service or route. A row has the traffic that it receives; with
//! [`Filter::to`], a namespace or workload has the traffic that it sends.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::filter::{Filter, Grouping};
use super::flows::{Flows, Leg, View};
use super::inventory::{Inventory, Meshed};
use super::sample::Name;
use super::stats::Stats;
use crate::json::extended;

#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) name: Name,
    /// For a route: the service that it sent the requests to.
    pub(crate) service: Option<Name>,
    pub(crate) meshed: Option<Meshed>,
    pub(crate) stats: Stats,
}

impl Row {
    pub(crate) fn json(&self) -> Value {
        let meshed = |pods: Meshed| json!({"meshed": pods.meshed, "total": pods.total});
        let row = json!({
            "namespace": self.name.namespace,
            "name": self.name.name,
            "service": self.service.as_ref().map(|service| &service.name),
            "meshed": self.meshed.map(meshed),
        });
        extended(row, self.stats.json())
    }
}

pub(super) fn rows(
    flows: &Flows,
    grouping: Grouping,
    filter: &Filter,
    inventory: &Inventory,
) -> Vec<Row> {
    let Some(known) = inventory.of(grouping) else {
        return routes(flows, filter);
    };
    let mut sums: BTreeMap<Name, Stats> = BTreeMap::new();
    if filter.from.is_none() && filter.to.is_none() {
        sums.extend(known.keys().map(|name| (name.clone(), Stats::default())));
    }
    let view = view(grouping, filter);
    for (path, leg, stats) in flows.view(view) {
        let mut path = path.clone();
        // A waypoint may be in another namespace than its services.
        if let (Leg::ToWaypoint, View::Client, Some(service)) = (leg, view, &path.service) {
            path.destination
                .workload
                .namespace
                .clone_from(&service.namespace);
        }
        if !filter.has_ends(&path) {
            continue;
        }
        let workload = match filter.to {
            Some(_) => path.source.workload,
            None => path.destination.workload,
        };
        let name = match grouping {
            Grouping::Namespaces => Some(Name::new(&workload.namespace, &workload.namespace)),
            Grouping::Workloads => Some(workload),
            Grouping::Services | Grouping::Routes => path.service,
        };
        if let Some(name) = name {
            sums.entry(name).or_default().add(&stats);
        }
    }
    for tcp in sums.values_mut().filter_map(|stats| stats.tcp.as_mut()) {
        tcp.failed = tcp.failed.max(tcp.denied);
    }
    sums.retain(|key, _| {
        filter.has_namespace(&key.namespace)
            && filter.name.as_ref().is_none_or(|name| *name == key.name)
    });
    let rows = sums.into_iter().map(|(name, stats)| Row {
        meshed: known.get(&name).copied(),
        service: None,
        name,
        stats,
    });
    rows.collect()
}

fn view(grouping: Grouping, filter: &Filter) -> View {
    let needs_endpoint = match &filter.to {
        Some(to) => to.kind == Grouping::Workloads,
        None => grouping == Grouping::Workloads,
    };
    match (needs_endpoint, filter.from.is_some() || filter.to.is_some()) {
        (true, true) => View::EndToEnd,
        (true, false) => View::Server,
        (false, _) => View::Client,
    }
}

fn routes(flows: &Flows, filter: &Filter) -> Vec<Row> {
    let selected = flows.routes.iter().filter(|((rule, service), _)| {
        // A rule reads "HTTPRoute shop/web rule #0".
        let object = rule.name.split(' ').find_map(|word| word.split_once('/'));
        let names = [
            object.map(|(_, name)| name),
            service.as_ref().map(|service| &*service.name),
        ];
        // A gateway does not know for which route or namespace such a request was.
        if service.is_none() && rule.name.starts_with(super::flows::DENIED_BEFORE_ROUTING) {
            return true;
        }
        filter.has_namespace(&rule.namespace)
            && (filter.name.as_deref()).is_none_or(|name| names.contains(&Some(name)))
            && (filter.to.as_ref()).is_none_or(|to| service.iter().any(|name| to.matches(name)))
    });
    let rows = selected.map(|((rule, service), stats)| Row {
        name: rule.clone(),
        service: service.clone(),
        meshed: None,
        stats: stats.clone(),
    });
    rows.collect()
}
