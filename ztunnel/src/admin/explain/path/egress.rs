// SPDX-License-Identifier: Apache-2.0
//! What the source's egress modes decide of an explained connection.

use mesh::egress::{Call, MissingTls, NextHop, Outside, Violation};
use mesh::workload::EgressMode;
use network_policy::Protocol;

use super::PathTracer;
use crate::route::Route;

pub(super) fn violation(tracer: &PathTracer<'_>) -> Option<Violation> {
    let policy = tracer.source.egress.as_ref()?;
    policy.check(&tracer.source.namespace, &outside(tracer)?)
}

/// What the modes decide of an outside call that they let pass.
pub(super) fn note(tracer: &PathTracer<'_>) -> Option<String> {
    let policy = tracer.source.egress.as_ref()?;
    let outside = outside(tracer)?;
    match policy.check(&tracer.source.namespace, &outside) {
        Some(violation) => (violation.mode == EgressMode::Audit).then(|| violation.to_string()),
        None => Some(format!(
            "the egress mode allows {} port {}",
            outside.host, outside.port
        )),
    }
}

pub(super) fn missing_tls(tracer: &PathTracer<'_>) -> Option<MissingTls> {
    let PathTracer { ctx, source, .. } = tracer;
    let resolved = || {
        (ctx.resolved_names)(source, tracer.destination.ip())
            .into_iter()
            .next()
    };
    let name = || tracer.outside_host.map(str::to_owned).or_else(resolved);
    call(tracer)?.missing_tls(ctx.store, source, name)
}

fn call(tracer: &PathTracer<'_>) -> Option<Call> {
    if tracer.protocol != Protocol::Tcp || !tracer.is_captured() {
        return None;
    }
    Some(Call {
        original: tracer.destination,
        next_hop: next_hop(&tracer.route())?,
    })
}

fn outside(tracer: &PathTracer<'_>) -> Option<Outside> {
    let PathTracer { ctx, source, .. } = tracer;
    let call = call(tracer)?;
    let names_of = |address| (ctx.resolved_names)(source, address);
    let names = || match tracer.outside_host {
        // Another name of the same address may allow the call.
        Some(host) => {
            let addresses = (ctx.resolved_addresses)(source, host).into_iter();
            let others = addresses.flat_map(names_of);
            std::iter::once(host.to_owned()).chain(others).collect()
        }
        None => names_of(call.original.ip()),
    };
    call.outside(ctx.store, source, names)
}

/// `None` if the route ends in the mesh, or nowhere.
fn next_hop(route: &Route) -> Option<NextHop> {
    match route {
        Route::Passthrough { destination } => Some(NextHop::Plain(*destination)),
        Route::Direct {
            destination,
            workload,
            ..
        } => {
            let is_plain = workload.sidecar_for(destination.port()).is_none();
            is_plain.then_some(NextHop::Plain(*destination))
        }
        // The endpoint on another network may be a waypoint.
        Route::Waypoint { .. } | Route::Gateway { .. } => Some(NextHop::Waypoint),
        Route::Unresolved(unresolved) => next_hop(unresolved.route()),
        Route::Hbone { .. } | Route::Rejected { .. } => None,
    }
}
