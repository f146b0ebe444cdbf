// SPDX-License-Identifier: Apache-2.0
//! Probes ejected clusters and gateways in the background, so that no client has to wait for one.
//!
//! A connection that could have used an ejected domain starts the probe, with its pod's network and identity.

use std::sync::Arc;
use std::time::Instant;

use mesh::failover::REMOTE_TIMEOUT;
use tokio::time::timeout;

use super::OutboundContext;
use super::hop::Hop;
use crate::endpoints::domain_of;
use crate::failure::Failure;
use crate::route;

/// Starts a probe, if one is due for a domain that serves this connection's destination.
pub(super) fn start_if_due(ctx: &OutboundContext<'_>) {
    let shared = &ctx.pod.shared;
    let Some(view) = shared.endpoints.health().probe_view(Instant::now()) else {
        return;
    };
    let input = ctx.route_input(&view, &[]);
    let route = route::route(&shared.mesh.read(), input, &mut rand::rng());
    let (Some(domain), Ok(hop)) = (domain_of(&route, ctx.source), Hop::from_route(route)) else {
        return;
    };
    let is_avoided = view.domains.is_avoided(Some(&domain), Instant::now());
    if is_avoided || !shared.endpoints.start_probe(&domain) {
        return;
    }
    let (to, probe) = (hop.to, hop.probe(ctx));
    let endpoints = Arc::clone(&shared.endpoints);
    tokio::spawn(async move {
        let limit = REMOTE_TIMEOUT;
        let result = timeout(limit, probe).await;
        let result = result.unwrap_or(Err(Failure::ConnectTimeout { to, limit }));
        endpoints.record_probe(&domain, result);
    });
}
