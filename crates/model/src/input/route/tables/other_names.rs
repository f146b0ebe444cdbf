// SPDX-License-Identifier: Apache-2.0
//! Where a connection to a service goes if no TLS route has its server name.
//!
//! Istio's waypoint does not read the SNI. So its users rely on a route for the service's full name to take clients that
//! dial a short name or the address, and on other routes to leave those clients alone.

use proto::waypoint as wire;

use super::{Resolver, ServedService};
use crate::input::route::ParentKey;

/// Gives a table with TLS routes one for any name. Its TCP routes are used up by that.
pub(super) fn add_default(
    table: &mut wire::RouteTable,
    service: &ServedService<'_>,
    port: u16,
    protocol: wire::Protocol,
    resolver: &impl Resolver,
) {
    if table.tls.is_empty() {
        return;
    }
    let tcp = std::mem::take(&mut table.tcp).into_iter().next();

    // Here the client chooses the server, and the routes say which ones it may reach.
    let mut parents = service.routes.iter().flat_map(|attached| &attached.parents);
    let is_open_ended = service.hostname.starts_with('*')
        || parents.any(|parent| matches!(parent.object, ParentKey::EgressNetwork(_)));
    let lists =
        |route: &wire::TlsRoute, name: &str| route.hostnames.iter().any(|listed| listed == name);
    if is_open_ended || table.tls.iter().any(|route| lists(route, "*")) {
        return;
    }

    if let Some(route) = table
        .tls
        .iter_mut()
        .find(|route| lists(route, service.hostname))
    {
        route.hostnames.push("*".to_owned());
        return;
    }

    let route = tcp.unwrap_or_else(|| {
        let destination = wire::Destination {
            namespace: service.namespace.to_owned(),
            hostname: service.hostname.to_owned(),
            port: port.into(),
            protocol: protocol.into(),
            // An error blocks the whole port.
            traffic_policy: resolver.policy(service, port).unwrap_or_default(),
        };
        wire::TcpRoute {
            namespace: service.namespace.to_owned(),
            name: "default".to_owned(),
            created: 0,
            backends: vec![wire::TcpBackend {
                weight: 1,
                target: Some(wire::tcp_backend::Target::Destination(destination)),
            }],
        }
    });
    table.tls.push(wire::TlsRoute {
        namespace: route.namespace,
        name: route.name,
        created: route.created,
        hostnames: vec!["*".to_owned()],
        backends: route.backends,
    });
}
