// SPDX-License-Identifier: Apache-2.0
//! Selects the backend of an opaque connection. No I/O.

use std::sync::Arc;

use l7_rules::route::{self, RouteError, Table};
use mesh::Service;
use rand::Rng;

use crate::destination::{Destination, ListenerClient};
use crate::downstream::DownstreamConnection;
use crate::endpoints::ClientTarget;
use crate::failure::Failure;
use crate::policy::cross_namespace::CrossNamespaceBackend;
use crate::state::XdsState;

pub(super) struct Routed<'d> {
    pub destination: Destination,
    /// The backend, if the route is cross-namespace.
    pub cross_namespace: Option<&'d route::Destination>,
}

/// The backend of the route that applies to this client, or else the original destination.
pub(super) fn route<'d>(
    downstream: &'d DownstreamConnection,
    server_name: Option<&str>,
    rng: &mut impl Rng,
) -> Result<Routed<'d>, Failure> {
    let DownstreamConnection {
        proxy,
        peer,
        destination: original,
        ..
    } = downstream;
    let own = |destination| Routed {
        destination,
        cross_namespace: None,
    };
    if let Some(client) = downstream.outside() {
        // Unlike a request, a connection cannot count its passes, so a loop would never end.
        if proxy.is_replica(peer.addr.ip()) {
            return Err(Failure::no_route(
                "a route has led back to a TCP or TLS listener of this gateway",
            ));
        }
        return listener_backend(&proxy.state.read(), client, rng).map(own);
    }

    let (selected, namespace) = match original
        .port()
        .and_then(|port| port.table(peer.namespace()))
    {
        Some(Table::Tcp(table)) => (table.select(Some(downstream), rng), Some(table.namespace())),
        Some(Table::Tls(table)) => (
            table.select(server_name, Some(downstream), rng),
            table.namespace(server_name),
        ),
        Some(Table::Http(_)) | None => return Ok(own(original.clone())),
    };
    let to = selected.map_err(Failure::no_route)?;
    let is_cross_namespace = namespace
        .is_none_or(|namespace| downstream.is_cross_namespace(namespace, std::iter::once(to)));

    let xds = proxy.state.read();
    let service = backend_service(&xds, to)?;
    let mut caller = None;
    if is_cross_namespace {
        downstream.check_ingress(to).map_err(Failure::Denied)?;
        let backend = CrossNamespaceBackend::lookup(&xds, downstream.tracked.attrs(), to)
            .map_err(Failure::Denied)?;
        backend.check_connection().map_err(Failure::Denied)?;
        caller = backend.caller;
    }
    Ok(Routed {
        destination: Destination::Routed {
            service,
            port: to.port,
            policy: Arc::clone(&to.policy),
            caller,
            consumer: namespace.and_then(|namespace| downstream.consumer(namespace, to)),
        },
        cross_namespace: is_cross_namespace.then_some(to),
    })
}

/// What the client has asked for. A gateway's listener has read the server name itself.
pub(super) fn requested<'d>(
    downstream: &'d DownstreamConnection,
    server_name: Option<&'d str>,
) -> ClientTarget<'d> {
    downstream.peer.requested(
        downstream
            .outside()
            .map_or(server_name, |client| client.server_name.as_deref()),
    )
}

/// The backend of the route for a connection to a gateway's TLS or TCP listener.
fn listener_backend(
    xds: &XdsState,
    client: &ListenerClient,
    rng: &mut impl Rng,
) -> Result<Destination, Failure> {
    let listeners = xds.listeners.as_ref().ok_or(RouteError::NoRoute);
    let selected =
        listeners.and_then(|listeners| xds.routes.select(listeners, client.handshake(), rng));
    let name = &client.listener.name;
    let to =
        selected.map_err(|reason| Failure::no_route(format_args!("listener {name}: {reason}")))?;
    Ok(Destination::Routed {
        service: backend_service(xds, to)?,
        port: to.port,
        policy: Arc::clone(&to.policy),
        caller: None,
        consumer: None,
    })
}

pub(crate) fn backend_service(
    xds: &XdsState,
    to: &route::Destination,
) -> Result<Arc<Service>, Failure> {
    let (namespace, hostname) = (&to.namespace, &to.hostname);
    let service = xds.mesh.service(namespace, hostname).cloned();
    service.ok_or_else(|| Failure::no_route(format_args!("unknown service {namespace}/{hostname}")))
}
