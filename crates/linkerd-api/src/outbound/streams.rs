// SPDX-License-Identifier: Apache-2.0
//! Outbound routes for connections: TCPRoutes and TLSRoutes.

use linkerd2_proxy_api::opaque_route::{Forbidden, Invalid};
use linkerd2_proxy_api::outbound::{OpaqueRoute, TlsRoute, opaque_route, tls_route};
use linkerd2_proxy_api::tls_route::{SniMatch, sni_match};
use proto::waypoint::gateway_route::Route;
use proto::waypoint::{TcpBackend, tcp_backend};

use super::backend::{self, distribution};
use super::{Parent, reference};
use crate::rules::reverse_labels;

/// The only rule of a route of this module. Without `backends`, it is the parent's default rule.
macro_rules! rule {
    ($module:ident, $parent:expr, $backends:expr) => {{
        let (parent, backends): (&Parent<'_>, &[TcpBackend]) = ($parent, $backends);
        let filter = |kind| $module::Filter { kind: Some(kind) };
        let forbidden = (backends.is_empty() && parent.denies())
            .then_some($module::filter::Kind::Forbidden(Forbidden {}));
        let backends = backends.iter().map(|of| {
            let (backend, error) = backend::resolve(parent, target(of));
            let invalid = error.map(|message| $module::filter::Kind::Invalid(Invalid { message }));
            let filters = invalid.map(filter).into_iter().collect();
            (
                of.weight,
                $module::RouteBackend {
                    backend: Some(backend),
                    filters,
                },
            )
        });
        vec![$module::Rule {
            backends: distribution!($module, parent, backends),
            filters: forbidden.map(filter).into_iter().collect(),
        }]
    }};
}

fn target(backend: &TcpBackend) -> Result<&proto::waypoint::Destination, &str> {
    match &backend.target {
        Some(tcp_backend::Target::Destination(destination)) => Ok(destination),
        Some(tcp_backend::Target::Invalid(reason)) => Err(reason),
        None => Err("the backend has no target"),
    }
}

/// The oldest TCPRoute, or the default route. A sidecar accepts only one.
pub(super) fn opaque_route(parent: &Parent<'_>) -> Option<OpaqueRoute> {
    let attached = parent.routes.iter().find_map(|route| match &route.route {
        Route::Tcp(tcp) => Some((reference(&route.id, 0), tcp.backends.as_slice())),
        _ => None,
    });
    let (metadata, backends) =
        attached.or_else(|| Some((parent.default_route("tcp", 0)?, &[][..])))?;
    Some(OpaqueRoute {
        metadata: Some(metadata),
        rules: rule!(opaque_route, parent, backends),
    })
}

pub(super) fn tls_routes(parent: &Parent<'_>) -> Vec<TlsRoute> {
    let sni = |name: &String| SniMatch {
        r#match: Some(match reverse_labels(name) {
            Some(reverse_labels) => sni_match::Match::Suffix(sni_match::Suffix { reverse_labels }),
            None => sni_match::Match::Exact(name.clone()),
        }),
    };
    let route = |metadata, hostnames: &[String], backends: &[TcpBackend]| TlsRoute {
        metadata: Some(metadata),
        snis: hostnames.iter().map(sni).collect(),
        rules: rule!(tls_route, parent, backends),
    };
    let attached = parent.routes.iter().filter_map(|of| match &of.route {
        Route::Tls(tls) => Some(route(reference(&of.id, 0), &tls.hostnames, &tls.backends)),
        _ => None,
    });
    let mut routes: Vec<_> = attached.collect();
    routes.extend(
        parent
            .default_route("tls", routes.len())
            .map(|metadata| route(metadata, &[], &[])),
    );
    routes
}
