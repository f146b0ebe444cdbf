// SPDX-License-Identifier: Apache-2.0
//! Applies a pod's egress modes to its TCP connections, and refuses plaintext where a DestinationRule asks for TLS: when they open,
//! and periodically after that.

use std::net::IpAddr;

use mesh::egress::{Call, NextHop, Outside, Violation};
use mesh::workload::EgressMode;
use mesh::{Store, Workload};
use ops::metrics::Metrics;
use tracing::info;

use super::connections::{ConnectionView, DOUBLE_HBONE, HBONE, RequestedDestination, TCP};
use super::context::PodContext;
use crate::failure::Failure;
use crate::route::{RouteError, required_keys};

const VIOLATIONS: &str = "culvert_egress_violations_total";

pub(crate) fn describe_metrics(metrics: &Metrics) {
    metrics.describe(
        VIOLATIONS,
        "Connections that an egress mode denied, or would deny",
    );
}

/// A connection that leaves the cluster.
pub(crate) struct OutsideCall {
    pub destination: Outside,
    pub violation: Option<Violation>,
}

impl OutsideCall {
    pub(crate) fn denial(&self) -> Option<&Violation> {
        let violation = self.violation.as_ref();
        violation.filter(|violation| violation.mode == EgressMode::Deny)
    }
}

/// `None` if the connection cannot leave the cluster. Without an egress mode, those to a waypoint are not examined either.
fn call_of(source: &Workload, view: &ConnectionView) -> Option<Call> {
    match (view.protocol, view.direct_to, &view.original_dst) {
        (TCP, original, _) => Some(Call {
            original: original.unwrap_or(view.actual_dst),
            next_hop: NextHop::Plain(view.actual_dst),
        }),
        (HBONE | DOUBLE_HBONE, None, Some(RequestedDestination::Address(original))) => {
            source.egress.is_some().then_some(Call {
                original: *original,
                next_hop: NextHop::Waypoint,
            })
        }
        _ => None,
    }
}

/// Decides from the current state. `None` if the connection stays in the cluster.
pub(crate) fn inspect(
    pod: &PodContext,
    source: &Workload,
    view: &ConnectionView,
) -> Option<OutsideCall> {
    let call = call_of(source, view)?;
    let names = || pod.names.of_used(call.original.ip());
    let destination = call.outside(&pod.shared.mesh.read(), source, names)?;
    let policy = source.egress.as_ref();
    Some(OutsideCall {
        violation: policy.and_then(|policy| policy.check(&source.namespace, &destination)),
        destination,
    })
}

fn check_tls(pod: &PodContext, source: &Workload, view: &ConnectionView) -> Result<(), RouteError> {
    let missing = call_of(source, view).and_then(|call| {
        let name = || pod.names.of(call.original.ip()).into_iter().next();
        call.missing_tls(&pod.shared.mesh.read(), source, name)
    });
    missing.map_or(Ok(()), |missing| Err(missing.into()))
}

/// Like [`inspect`]. With on-demand xDS, it fetches what might allow the connection before it reports a violation.
async fn decide(
    pod: &PodContext,
    source: &Workload,
    view: &ConnectionView,
) -> Result<Option<OutsideCall>, Failure> {
    let outside = inspect(pod, source, view);
    let is_violation = outside.as_ref().is_some_and(|it| it.violation.is_some());
    let Some(on_demand) = pod.shared.on_demand.as_ref().filter(|_| is_violation) else {
        return Ok(outside);
    };

    let original = call_of(source, view).map_or(view.actual_dst, |call| call.original);
    let addresses: [IpAddr; 2] = [original.ip(), view.actual_dst.ip()];
    let names = pod.names.of(original.ip());
    let required = |store: &Store| required_keys::egress(store, source, addresses, &names);
    Box::pin(on_demand.fetch(&pod.shared.mesh, required)).await?;
    Ok(inspect(pod, source, view))
}

/// Decides a new connection, and reports a violation. The caller ends the connection if that is a denial.
pub(super) async fn admit(
    pod: &PodContext,
    source: &Workload,
    view: &ConnectionView,
) -> Result<Option<OutsideCall>, Failure> {
    check_tls(pod, source, view)?;
    let outside = decide(pod, source, view).await?;
    if let Some(violation) = outside.as_ref().and_then(|it| it.violation.as_ref()) {
        // A denial is in the access log.
        let mode = if violation.mode == EgressMode::Deny {
            "deny"
        } else {
            info!(pod = %pod.info, src = %view.src, dst = %view.actual_dst, "{violation}");
            "audit"
        };
        let namespace = source.namespace.to_string();
        metrics::counter!(VIOLATIONS, "mode" => mode, "namespace" => namespace).increment(1);
    }
    Ok(outside)
}

/// Closes the pod's connections that are denied now. It also keeps the names of the others.
pub(crate) async fn recheck(pod: &PodContext) {
    let Ok(source) = pod.workload() else {
        return;
    };

    for view in pod.connections.distinct_outbound() {
        if let Err(missing) = check_tls(pod, &source, &view) {
            pod.connections
                .stop_outbound(&view, &missing.to_string().into());
        }
        // A failed lookup closes nothing. Neither does a replaced process, which has dropped the ServiceEntries.
        if let Ok(Some(outside)) = decide(pod, &source, &view).await
            && let Some(denial) = outside.denial()
            && !pod.shared.mesh.is_reduced()
        {
            pod.connections
                .stop_outbound(&view, &denial.to_string().into());
        }
    }
}
