// SPDX-License-Identifier: Apache-2.0
//! Applies a route table to a request, and describes the result in attributes.

use std::sync::Arc;

use http::request::Parts;
use l7_rules::attributes::Route;
use l7_rules::gateway::MatchedRoute;
use l7_rules::route::{Arrival, DownstreamInfo, Port, RouteAction, RouteRequest, Table};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng as _};
use serde_json::{Map, Value};

use super::uri::NormalizedUri;
use super::{ingress, now};
use crate::downstream::DownstreamConnection;

/// What routes match on. Without `arrival`, headers with variables are omitted.
pub(super) fn route_request<'r>(
    downstream: &'r DownstreamConnection,
    head: &'r Parts,
    uri: &'r NormalizedUri,
    claims: Option<&'r Map<String, Value>>,
    arrival: Option<Arrival>,
) -> RouteRequest<'r> {
    let https_port = ingress::forwarded_https_port(downstream, &head.headers, &uri.authority);
    RouteRequest {
        method: &head.method,
        scheme: https_port.map_or(downstream.scheme(), |_| "https"),
        authority: &uri.authority,
        port: https_port.unwrap_or(downstream.destination.port_number()),
        path: &uri.path,
        query: uri.query.as_deref(),
        headers: &head.headers,
        claims,
        downstream: arrival.map(|arrival| DownstreamInfo {
            connection: downstream,
            arrival,
            version: head.version,
        }),
    }
}

/// The action of a gateway's matched rule, or of a service port's table. `None` if the destination has no routes.
pub(super) fn decide<'p>(
    downstream: &DownstreamConnection,
    port: Option<&'p Port>,
    matched: Option<&'p MatchedRoute>,
    request: &RouteRequest<'_>,
    seed: Option<u64>,
) -> Option<RouteAction<'p>> {
    let mut rng: &mut dyn Rng = match seed {
        Some(seed) => &mut SmallRng::seed_from_u64(seed),
        None => &mut rand::rng(),
    };
    if let Some(matched) = matched {
        return Some(matched.get().decide(request, now(), &mut rng));
    }
    match port?.table(downstream.peer.namespace())? {
        Table::Http(table) => Some(table.route(request, now(), &mut rng)),
        _ => None,
    }
}

/// The result of [`decide`]. `None` if no rule matches.
pub(super) fn describe(
    downstream: &DownstreamConnection,
    action: Option<&RouteAction<'_>>,
    authority: &str,
) -> Option<Arc<Route>> {
    let xds = downstream.proxy.state.read();
    let port = downstream.destination.port_number();
    let rule = match action {
        Some(action) => Some(action.rule()?.name.clone()),
        None => None,
    };

    let backend = match action {
        Some(RouteAction::Forward(forward)) => {
            let to = forward.destination;
            let service = xds.mesh.service(&to.namespace, &to.hostname);
            service
                .map(|service| xds.backend_attributes(service, to.port, to.policy.subset.as_ref()))
        }
        Some(RouteAction::Local(_)) => None,
        None => downstream
            .destination
            .service()
            .map(|service| xds.backend_attributes(service, port, None)),
    };
    let virtual_host = match downstream.outside() {
        Some(client) => xds.routes.virtual_host(
            xds.listeners.as_ref()?.port(client.listener.target_port)?,
            authority,
        ),
        None => Some(format!("inbound|http|{port}")),
    };
    Some(Arc::new(Route {
        rule,
        virtual_host,
        backend,
    }))
}

/// The route that a request would get now, without any effect on it.
#[cfg(feature = "wasm")]
pub(super) fn preview(
    downstream: &DownstreamConnection,
    request: &RouteRequest<'_>,
    seed: u64,
) -> Option<Arc<Route>> {
    let xds = downstream.proxy.state.read();
    let config = downstream
        .destination
        .service()
        .and_then(|service| xds.served.get(&service.key()))
        .cloned();
    let matched = match downstream.outside() {
        Some(client) => match xds
            .routes
            .route(xds.listeners.as_ref()?, client.handshake(), request)
        {
            l7_rules::gateway::Routing::Matched(matched) => Some(matched),
            _ => return None,
        },
        None => None,
    };
    drop(xds);

    let port = config
        .as_ref()
        .and_then(|config| config.port(downstream.destination.port_number()));
    let action = decide(downstream, port, matched.as_ref(), request, Some(seed));
    describe(downstream, action.as_ref(), request.authority)
}
