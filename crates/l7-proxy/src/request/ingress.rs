// SPDX-License-Identifier: Apache-2.0
//! The steps of a request that only an ingress gateway has: describing the client, and routing by listener and host.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use l7_rules::authz::rbac::remote_ip;
use l7_rules::gateway::headers::{EXTERNAL_ADDRESS, FORWARDED_PROTO};
use l7_rules::gateway::{Handshake, Listeners, MatchedRoute, Routing};
use l7_rules::route::{Protocol, RouteError};
use l7_rules::validate::split_host;

use super::ClientRequest;
use super::reply::LocalReply;
use super::uri::NormalizedUri;
use crate::downstream::DownstreamConnection;
use crate::failure::{Failure, Flag};
use crate::policy::EffectivePolicies;
use crate::state::XdsState;

/// Counts how often a gateway has routed a request to its own pods.
pub(super) const REENTRIES: HeaderName = HeaderName::from_static("x-culvert-reentries");

/// Low, because retries and mirrors multiply with each.
const MAX_REENTRIES: u8 = 2;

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

/// Takes the count of a request that one of the gateway's own pods has sent.
///
/// # Errors
/// If its routes form a loop.
pub(super) fn count_reentries(
    downstream: &DownstreamConnection,
    headers: &mut HeaderMap,
) -> Result<u8, LocalReply> {
    let earlier = headers.remove(REENTRIES);
    if !downstream.outside().is_some_and(|client| client.is_own_pod) {
        return Ok(0);
    }

    let earlier = earlier.and_then(|count| count.to_str().ok()?.parse().ok());
    match earlier.unwrap_or(0) {
        count @ ..MAX_REENTRIES => Ok(count + 1),
        _ => {
            let reason =
                format!("routes have led back to this gateway more than {MAX_REENTRIES} times");
            Err(LocalReply::new(
                StatusCode::LOOP_DETECTED,
                Flag::NoRoute,
                reason,
            ))
        }
    }
}

/// The port that the client has connected to, if a trusted proxy has terminated its TLS. Redirects keep scheme and port.
pub(super) fn forwarded_https_port(
    downstream: &DownstreamConnection,
    headers: &HeaderMap,
    authority: &str,
) -> Option<u16> {
    downstream.outside()?;
    let scheme = headers.get(FORWARDED_PROTO)?;
    if downstream.scheme() == "https" || !scheme.as_bytes().eq_ignore_ascii_case(b"https") {
        return None;
    }
    let (_, port) = split_host(authority)?;
    Some(port.unwrap_or(443))
}

/// The protocol for a backend's port that is declared as TCP. Browsers negotiate HTTP/2 whatever the backend supports, so
/// only a gRPC call shows that it does.
pub(super) fn upstream_protocol(declared: Protocol, headers: &HeaderMap) -> Protocol {
    if declared != Protocol::Tcp {
        return declared;
    }
    let content_type = headers.get(header::CONTENT_TYPE);
    match content_type.and_then(|value| value.as_bytes().strip_prefix(b"application/grpc")) {
        Some([] | [b'+' | b';', ..]) => Protocol::Grpc,
        _ => Protocol::Http1,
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
                if evades_sni_policy(&xds, listeners, handshake, attrs.authority) {
                    Routing::Misdirected
                } else {
                    xds.routes.route(listeners, handshake, &attrs)
                },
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
        Routing::SearchLimit => Err(LocalReply::route_error(RouteError::SearchLimit)),
        Routing::HttpsRedirect => Err(https_redirect(&request.uri)?),
        Routing::Misdirected => Err(Failure::Misdirected(client.listener.name.clone()).into()),
    }
}

/// Whether a request reaches its host through another listener, under a server name that policies treat differently.
fn evades_sni_policy(
    xds: &XdsState,
    listeners: &Listeners,
    handshake: Handshake<'_>,
    authority: &str,
) -> bool {
    let host = split_host(authority).map_or("", |(host, _)| host);
    handshake.is_for_other_listener(listeners, host)
        && EffectivePolicies::lookup(xds, None)
            .is_ok_and(|policies| policies.distinguishes(handshake.server_name, host))
}

/// The redirect to the same URL with the https scheme and its default port.
fn https_redirect(uri: &NormalizedUri) -> Result<LocalReply, LocalReply> {
    let host = split_host(&uri.authority).map_or("", |(host, _)| host);
    let target = uri.path_and_query()?;
    let target = if target == "*" { "/" } else { target.as_str() };
    let location = HeaderValue::try_from(format!("https://{host}{target}").into_bytes());
    let location = location.map_err(|_| LocalReply::malformed("the path is invalid"))?;
    let headers = HeaderMap::from_iter([(header::LOCATION, location)]);
    Ok(LocalReply::success(
        StatusCode::MOVED_PERMANENTLY,
        headers,
        "redirected to HTTPS",
    ))
}
