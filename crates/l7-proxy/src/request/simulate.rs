// SPDX-License-Identifier: Apache-2.0
//! The decisions on a hypothetical request. It passes the phases of a real one, which call [`route`] and [`forward`].

use std::sync::Arc;

use admin_api::cause::ObjectRef;
use admin_api::explain::{Payload, Protocol};
use http::{HeaderMap, Request, StatusCode, header};
use l7_rules::route::{Comparison, LocalAction, Port, RouteAction, RouteRequest, Table};

use super::attempt::Forwarder;
use super::{LocalReply, RequestContext};
use crate::body::{self, Source};
use crate::connect;
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::simulation::{Simulation, call_to};

pub(crate) async fn simulate(
    downstream: &Arc<DownstreamConnection>,
    simulation: &Simulation,
) -> Result<(), Failure> {
    let Payload {
        method,
        path,
        headers,
        ..
    } = &simulation.payload;
    let mut request = Request::builder().method(method.as_str()).uri(path);
    for (name, value) in headers {
        request = request.header(name, value.as_bytes());
    }
    let request = request
        .body(Source::Right(body::empty()))
        .map_err(|error| Failure::ClientHttp(error.to_string().into()))?;

    let request = Box::new(request.into_parts());
    let mut ctx = RequestContext::new(downstream, &request.0);
    ctx.filters.route_seed = Some(simulation.seed);
    let reply = Box::pin(ctx.run(request, Ok(()))).await.err();

    let trace = &mut *simulation.trace();
    trace.decision.request = Some(format!("{method} {path}"));
    let others = other_rules(
        std::mem::take(&mut trace.routes),
        trace.decision.route.as_deref(),
    );
    trace.decision.add_rules(others);
    ctx.record.decision().describe(&mut trace.decision);
    if let Some(reply) = reply.filter(|_| trace.endpoints.is_empty()) {
        reply.describe(&mut trace.decision);
    }
    Ok(())
}

#[cold]
pub(super) fn compare_routes(
    downstream: &DownstreamConnection,
    port: Option<&Port>,
    request: &RouteRequest<'_>,
) -> Vec<Comparison> {
    match port.and_then(|port| port.table(downstream.peer.namespace())) {
        _ if downstream.outside().is_some() => {
            downstream.proxy.state.read().routes.compare(request)
        }
        Some(Table::Http(table)) => table.compare(request),
        _ => Vec::new(),
    }
}

/// Why each rule but the chosen one does not get the request.
fn other_rules(mut all: Vec<Comparison>, chosen: Option<&str>) -> Vec<String> {
    all.retain(|one| Some(&*one.rule) != chosen);
    all.sort();
    all.dedup();
    let describe = |Comparison {
                        unmet_path,
                        unmet_condition,
                        rule,
                    }| match (unmet_path.or(unmet_condition), chosen) {
        (Some(unmet), _) => format!("{rule} does not match: {unmet}"),
        (None, Some(_)) => {
            format!(
                "{rule} matches too, but has lower precedence: Gateway API ranks by hostname, path, method, headers, query and age, a VirtualService by order"
            )
        }
        (None, None) => {
            format!("{rule} matches, but the listener for this host and port does not serve it")
        }
    };
    all.into_iter().map(describe).collect()
}

/// Records the rule, and finds its other results.
#[cold]
pub(super) fn route<'p>(simulation: &Simulation, decide: impl Fn(u64) -> Option<RouteAction<'p>>) {
    simulation.sample_routes(|seed| match decide(seed)? {
        RouteAction::Forward(forward) => Some(Ok(std::ptr::from_ref(forward.destination))),
        RouteAction::Local(LocalAction::Reject { reason, .. }) => Some(Err(reason.to_string())),
        RouteAction::Local(_) => None,
    });

    let action = decide(simulation.seed);
    let Some(rule) = action.as_ref().and_then(RouteAction::rule) else {
        return;
    };
    simulation.trace().decision.route = Some(rule.name.to_string());
    simulation.trace().decision.route_object = Some(route_object(&rule.name));
    if rule.limit.is_some() {
        simulation.note("the route has a rate limit, above which it responds 429");
    }
}

pub(super) fn route_object(name: &l7_rules::route::RuleName) -> ObjectRef {
    ObjectRef {
        rule: name.index(),
        ..ObjectRef::new(&name.kind, &format!("{}/{}", name.namespace, name.route))
    }
}

#[cold]
pub(super) fn cors(simulation: &Simulation, request: &HeaderMap, response: Option<&HeaderMap>) {
    if request.contains_key(header::ORIGIN)
        && !response
            .is_some_and(|headers| headers.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN))
    {
        simulation.note(
            "the route's CORS settings, if any, do not have this exact Origin in allowOrigins",
        );
    }
}

/// Records the request that each endpoint would get. The reply counts only if there is none.
pub(super) async fn forward(
    forwarder: &Forwarder<'_>,
    request: &Request<()>,
    simulation: &Simulation,
) -> LocalReply {
    let destination = &forwarder.target.destination;
    let endpoints = match simulation.sample_endpoints(destination, || forwarder.pick_untried(&[])) {
        Ok(endpoints) => endpoints,
        Err(failure) => return failure.into(),
    };

    for picked in endpoints {
        let call = forwarder.resolve(picked).await.and_then(|mut endpoint| {
            forwarder.authorize_endpoint(&mut endpoint, request)?;
            connect::check_address(forwarder.proxy, destination, &endpoint)?;
            Ok(call_to(
                &forwarder.proxy.local,
                &endpoint,
                payload_of(request),
            ))
        });
        simulation.trace().endpoints.push(call);
    }
    LocalReply::success(StatusCode::OK, HeaderMap::new(), "forwarded")
}

fn payload_of(request: &Request<()>) -> Payload {
    let uri = request.uri();
    let host = uri
        .authority()
        .map(|host| (header::HOST.to_string(), host.to_string()));
    let headers = request.headers().iter().map(|(name, value)| {
        (
            name.to_string(),
            String::from_utf8_lossy(value.as_bytes()).into_owned(),
        )
    });
    Payload {
        protocol: Some(Protocol::Http),
        method: request.method().to_string(),
        path: uri
            .path_and_query()
            .map_or("/", |path| path.as_str())
            .to_owned(),
        headers: host.into_iter().chain(headers).collect(),
    }
}
