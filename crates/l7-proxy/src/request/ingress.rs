// SPDX-License-Identifier: Apache-2.0
//! The steps of a request that only an ingress gateway has: describing the client, and routing by listener and host.

use http::{HeaderMap, HeaderValue, StatusCode, header};
use l7_rules::authz::rbac::remote_ip;
use l7_rules::gateway::headers::{EXTERNAL_ADDRESS, FORWARDED_PROTO};
use l7_rules::gateway::{MatchedRoute, Routing};
use l7_rules::route::RouteError;
use l7_rules::validate::split_host;

use super::ClientRequest;
use super::reply::LocalReply;
use super::uri::NormalizedUri;
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;

/// Sets the client's scheme and address, so that policies, ext_authz and routes see them.
pub(super) fn describe_client(
    downstream: &DownstreamConnection,
    headers: &mut HeaderMap,
    trusted_hops: u32,
) {
    let scheme = HeaderValue::from_static(downstream.scheme());
    headers.entry(FORWARDED_PROTO).or_insert(scheme);
    let peer = downstream.client_headers();
    let address = match remote_ip(peer.ip, headers, trusted_hops) {
        Some(ip) if ip != peer.ip => HeaderValue::try_from(ip.to_string()),
        // Rate limits use the header, so a client with an unreadable address must not be without it.
        Some(_) | None => Ok(peer.address.clone()),
    };
    if let Ok(address) = address {
        headers.insert(EXTERNAL_ADDRESS, address);
    }
}

/// Finds the rule for a request to a gateway's listener. `None` for a request to a waypoint.
pub(super) fn find_route(
    downstream: &DownstreamConnection,
    request: &ClientRequest,
) -> Result<Option<MatchedRoute>, LocalReply> {
    let Some(client) = downstream.outside() else {
        return Ok(None);
    };
    let (handshake, attrs) = (client.handshake(), request.route_attrs(downstream));
    let (routing, is_current) = {
        let xds = downstream.proxy.state.read();
        match &xds.listeners {
            Some(listeners) => (
                xds.routes.route(listeners, handshake, &attrs),
                handshake.is_current(listeners),
            ),
            None => (Routing::NoRoute, false),
        }
    };
    if !is_current {
        downstream.retire();
    }
    match routing {
        Routing::Matched(matched) => Ok(Some(matched)),
        Routing::NoRoute => Err(LocalReply::route_error(RouteError::NoRoute)),
        Routing::HttpsRedirect => Err(https_redirect(&request.uri)?),
        Routing::Misdirected => {
            let failure = Failure::Misdirected(client.listener.name.clone());
            let recorder = &downstream.proxy.recorder;
            recorder.push_recent_failure(&downstream.info, &failure);
            Err(failure.into())
        }
    }
}

/// The redirect to the same URL with the https scheme and its default port.
fn https_redirect(uri: &NormalizedUri) -> Result<LocalReply, LocalReply> {
    let host = split_host(&uri.authority).map_or("", |(host, _)| host);
    let target = uri.path_and_query()?;
    let target = if target == "*" { "/" } else { target.as_str() };
    let location = HeaderValue::try_from(format!("https://{host}{target}"));
    let location = location.map_err(|_| LocalReply::malformed("the path is invalid"))?;
    let headers = HeaderMap::from_iter([(header::LOCATION, location)]);
    Ok(LocalReply::success(
        StatusCode::MOVED_PERMANENTLY,
        headers,
        "redirected to HTTPS",
    ))
}
