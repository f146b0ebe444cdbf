// SPDX-License-Identifier: Apache-2.0
//! Admin and monitoring HTTP endpoints: readiness, metrics, config dump, xDS connections and configuration problems.

mod policy;

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::cause::ObjectRef;
use admin_api::istiod::resources::Entry;
use admin_api::istiod::{AffectedTraffic, BlockingPolicies, Finding, Problems};
use cluster::{Diagnostic, Severity};
use http::StatusCode;
use model::finding::{self, ProblemKind};
use model::index::Index;
use model::output::xds::{ResourceType, describe};
use ops::admin::{AdminRequest, AdminResponse, Routes, json, text};
use ops::health::Readiness;
use ops::metrics::Metrics;
use serde_json::{Value, json as object};

use crate::certificates::MeshCa;
use crate::indexer::{SharedState, remote};
use crate::xds::connections::Connections;
use crate::xds::{istioctl, pilot_metrics};

/// The monitoring routes, which expose no cluster data to the network.
pub(crate) fn monitoring(state: &SharedState, readiness: Readiness, metrics: Metrics) -> Routes {
    let ready = readiness.clone();
    let (index, cache) = (Arc::clone(&state.index), Arc::clone(&state.xds_cache));
    let connections = Arc::clone(&state.connections);
    Arc::clone(&state.unknown_inputs).register_metrics(&metrics);
    pilot_metrics::register(&metrics, Arc::clone(&cache));
    Routes::new()
        .readiness(readiness)
        .metrics(metrics)
        .get("/build", |_| {
            text(StatusCode::OK, ops::version::full(build_info::version!()))
        })
        .get("/version", |_| text(StatusCode::OK, istioctl::VERSION))
        // Kiali reads it from this port, through `kubectl port-forward`.
        .get("/debug/syncz", move |request| {
            if !request.is_local {
                return text(
                    StatusCode::FORBIDDEN,
                    "this page is served only to localhost\n",
                );
            }
            json(&Vec::from_iter(
                connections.reports().values().map(istioctl::sync_status),
            ))
        })
        .get("/ready", move |_| match ready.report() {
            Ok(body) => text(StatusCode::OK, body),
            Err(body) => text(StatusCode::SERVICE_UNAVAILABLE, body),
        })
        // Blocks while either lock is held for writing, so that a deadlock fails the liveness probe.
        .get("/live", move |_| {
            drop(index.read());
            drop(cache.read());
            text(StatusCode::OK, "alive\n")
        })
}

/// The monitoring routes plus the debug routes, which expose workloads and policies.
pub(crate) fn debug(
    monitoring: Routes,
    state: SharedState,
    ca: MeshCa,
    connections: Arc<Connections>,
) -> Routes {
    let (dump_state, policy_state) = (state.clone(), state.clone());
    let cluster_state = state.clone();
    let index = Arc::clone(&state.index);
    let routes = match state.linkerd.clone() {
        Some(linkerd) => monitoring.get("/debug/linkerd", move |_| json(&linkerd.report())),
        None => monitoring,
    };
    routes
        .get("/debug/clusterz", move |_| {
            json(&remote::statuses(&cluster_state))
        })
        .get("/debug/config_dump", move |request| {
            config_dump(&dump_state, &request)
        })
        .get("/debug/connections", move |_| json(&connections.reports()))
        .get("/debug/ca", move |_| json(&ca.report()))
        .post("/debug/policy", move |request| {
            policy::handle(&policy_state, &request)
        })
        .get("/debug/network_policy", move |request| {
            blocking_policies(&index.read(), &request)
        })
        .get("/debug/problems", move |_| json(&problems(&state)))
}

/// All xDS resources with their versions, or those whose name contains `?name=`.
fn config_dump(state: &SharedState, request: &AdminRequest) -> AdminResponse {
    let filter = request.query_value("name").unwrap_or_default();
    let resources: Vec<_> = {
        let tables = state.xds_cache.read();
        let shared = ResourceType::ALL.into_iter().flat_map(|kind| {
            let entries = tables.table(kind).iter();
            entries.map(move |(name, entry)| (kind, name.to_string(), entry))
        });
        let per_waypoint = ResourceType::ALL.into_iter().flat_map(|kind| {
            let by_waypoint = tables.waypoints(kind);
            by_waypoint.flat_map(move |(waypoint, table)| {
                table.iter().map(move |(name, entry)| {
                    let name = format!("{name} for {waypoint}");
                    (kind, name, entry)
                })
            })
        });
        shared
            .chain(per_waypoint)
            .filter(|(_, name, _)| name.contains(filter))
            .map(|(kind, name, entry)| (kind, name, entry.clone()))
            .collect()
    };
    let mut dump: BTreeMap<&str, BTreeMap<String, Entry<Value>>> = BTreeMap::new();
    for (kind, name, entry) in resources {
        let resource = describe::resource(kind, entry.body())
            .unwrap_or_else(|error| object!({ "undecodable": error.to_string() }));
        let version = entry.version.public(kind, entry.body());
        dump.entry(kind.label())
            .or_default()
            .insert(name, Entry { version, resource });
    }
    json(&dump)
}

fn blocking_policies(index: &Index, request: &AdminRequest) -> AdminResponse {
    let source = request.query_value("source").map(str::parse);
    let destination = request.query_value("destination").map(str::parse);
    let (Some(Ok(source)), Some(Ok(destination))) = (source, destination) else {
        return text(
            StatusCode::BAD_REQUEST,
            "usage: /debug/network_policy?source=IP&destination=IP:PORT\n",
        );
    };

    let blocking = index
        .blocking_network_policies(source, destination)
        .map(|denial| BlockingPolicies {
            direction: denial.direction.as_str().to_owned(),
            policies: denial
                .policies
                .iter()
                .map(|key| ObjectRef::new("NetworkPolicy", key))
                .collect(),
        });
    json(&blocking.unwrap_or_default())
}

/// The problems found in manifest files, objects and remote clusters, and the xDS clients that are not served.
fn problems(state: &SharedState) -> Problems {
    let mut source_problems = state.source_problems.read().clone();
    source_problems.extend(remote::problems(state));
    let not_stored = state.storage_problems.read().clone().into_iter();
    source_problems.extend(not_stored.map(|reason| Diagnostic::new(Severity::Error, "", reason)));
    // A kind that the cluster lacks is a note, not an error. Other `Info` problems name a file.
    let is_note = |problem: &&Diagnostic| {
        problem.severity == Severity::Info && problem.file.as_os_str().is_empty()
    };
    let (notes, source): (Vec<_>, Vec<_>) = source_problems.iter().partition(is_note);
    let [notes, mut source] =
        [notes, source].map(|list| list.iter().map(ToString::to_string).collect::<Vec<_>>());
    let mut findings = Vec::new();
    let mut affects = BTreeMap::new();
    {
        let index = state.index.read();
        source.extend(index.unsettled());
        for (object, found) in index.findings_from(finding::Severity::Info) {
            findings.extend(found.iter().map(|one| {
                Finding {
                    object: object.to_string(),
                    field: one.field.clone(),
                    message: one.reason.clone(),
                    code: one.code.name().to_owned(),
                    severity: one.code.severity().as_str().to_owned(),
                    fix: one.fix().to_owned(),
                    node: (one.kind == ProblemKind::NodeFault)
                        .then(|| index.pod(object.namespace.as_deref()?, &object.name))
                        .flatten()
                        .map(|pod| pod.node.to_string()),
                }
            }));

            let affected = index.affected_by(&object);
            let affected = AffectedTraffic {
                hosts: affected.hosts,
                namespace: affected.namespace,
                clients: affected.clients,
            };
            affects.insert(object.to_string(), affected);
        }
    }
    let clients = state.connections.unserved.list();
    Problems {
        source,
        notes,
        findings,
        affects,
        clients,
        unknown: state.unknown_inputs.report(),
    }
}

#[cfg(test)]
mod tests;
