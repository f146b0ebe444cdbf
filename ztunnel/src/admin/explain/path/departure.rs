// SPDX-License-Identifier: Apache-2.0
//! What the client's side decides: the first hop, to each workload that load balancing picks from.

use std::sync::Arc;

use admin_api::explain::{Call, Decision, Report};
use mesh::{Service, Workload};
use network_policy::Protocol;
use proxy_core::explain::{ENDPOINT_SAMPLES, are_replicas, other_cluster};

use super::PathTracer;
use crate::route::Route;

pub(super) fn report(tracer: PathTracer<'_>, addressed: Option<&Arc<Service>>) -> Report {
    let mut servers: Vec<Arc<Workload>> = Vec::new();
    let mut decisions = Vec::new();
    for seed in 0..addressed.map_or(1, |_| ENDPOINT_SAMPLES) {
        let (decision, server) = depart(PathTracer { seed, ..tracer }, addressed);
        let is_known = match &server {
            Some(server) => servers.iter().any(|known| are_replicas(known, server)),
            None => decisions.contains(&decision),
        };
        if !is_known {
            servers.extend(server);
            decisions.push(decision);
        }
    }
    Report {
        cluster: tracer.ctx.cluster.to_owned(),
        decisions,
        ..Report::default()
    }
}

/// One decision, and the workload that it has picked.
fn depart(
    tracer: PathTracer<'_>,
    addressed: Option<&Arc<Service>>,
) -> (Decision, Option<Arc<Workload>>) {
    let ctx = tracer.ctx;
    let mut hops = Vec::new();
    let error = tracer.trace(addressed, &mut hops).err();
    let Some(hop) = hops.into_iter().next() else {
        return (error.unwrap_or_default().into(), None);
    };

    let mut call = Call {
        hop,
        source_ip: Some(tracer.source_ip()),
        ..Call::default()
    };
    let mut server = call
        .address()
        .and_then(|address| ctx.store.workload_by_ip(ctx.network, address.ip()))
        .cloned();
    if tracer.is_captured() && tracer.protocol == Protocol::Tcp {
        let route = match tracer.route() {
            Route::Unresolved(unresolved) => unresolved.route().clone(),
            route => match tracer.check_egress(&route) {
                Ok(()) => route,
                Err(denial) => return (denial.into(), server),
            },
        };
        match route {
            Route::Gateway { workload, .. } => {
                call.claims.endpoint = workload.remote_name.as_deref().map(str::to_owned);
                server = Some(workload);
            }
            Route::Hbone { workload, .. }
            | Route::Waypoint {
                waypoint: workload, ..
            } => server = Some(workload),
            _ => {}
        }
    }
    call.cluster = server
        .as_ref()
        .and_then(|server| other_cluster(server, ctx.cluster));
    let mut decision = Decision::allowing("").followed_by(call);
    decision.notes.extend(tracer.notes());
    (decision, server)
}
