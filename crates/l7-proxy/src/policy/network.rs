// SPDX-License-Identifier: Apache-2.0
//! Enforces NetworkPolicies between a waypoint's client and the endpoint that it has picked, as if they were connected
//! directly. The client's ztunnel does not know that endpoint, and one outside the mesh has no ztunnel.

use std::net::SocketAddr;
use std::sync::Arc;

use network_policy::{Direction, Endpoint, Flow, Pod, Protocol};
use proxy_core::network_policies::{check, count_denial, in_family_of, known_source, refresh};

use super::inbound::InboundCaller;
use crate::endpoints::{ResolvedEndpoint, UpstreamTransport};
use crate::failure::Failure;
use crate::local::LocalInfo;
use crate::state::XdsState;

/// The client's flow to `destination`. `None` if the mesh enforces no NetworkPolicy, and at an ingress gateway, which is an
/// ordinary client.
pub(crate) fn flow(
    xds: &XdsState,
    local: &LocalInfo,
    caller: InboundCaller<'_>,
    destination: SocketAddr,
) -> Option<Flow> {
    if !xds.mesh.enforces_network_policy() || xds.listeners.is_some() {
        return None;
    }
    // A pod can connect before its address is published. Its certificate shows which policies might select it.
    let unknown = || Endpoint {
        ip: caller.ip.to_canonical(),
        pod: caller.identity.map(|identity| {
            Arc::new(Pod {
                namespace: identity.namespace().into(),
                is_unknown: true,
                ..Pod::default()
            })
        }),
    };
    let pod = xds.mesh.workload_by_ip(&local.network, destination.ip());
    let address = pod.map_or(destination.ip(), |pod| {
        in_family_of(caller.ip, pod, destination.ip())
    });
    Some(Flow {
        source: known_source(&xds.mesh, &local.network, caller.ip, caller.identity)
            .unwrap_or_else(unknown),
        destination: xds.mesh.policy_endpoint(&local.network, address),
        protocol: Protocol::Tcp,
        port: destination.port(),
    })
}

/// The address that policies see of an endpoint. For another network or cluster, it has the application's port.
pub(crate) fn address_of(endpoint: &ResolvedEndpoint) -> SocketAddr {
    let port = match &endpoint.transport {
        UpstreamTransport::Gateway(_) => endpoint.port,
        UpstreamTransport::Waypoint(waypoint) => waypoint.authority().port(),
        _ => endpoint.address.port(),
    };
    SocketAddr::new(endpoint.address.ip(), port)
}

/// Checks a connection or a request, and makes the tunnel name the client's address.
pub(crate) fn authorize(
    xds: &XdsState,
    local: &LocalInfo,
    caller: InboundCaller<'_>,
    endpoint: &mut ResolvedEndpoint,
) -> Result<(), Failure> {
    let Some(flow) = flow(xds, local, caller, address_of(endpoint)) else {
        return Ok(());
    };
    // Also while no policy needs it, or the first one would close the connections that it allows.
    if let UpstreamTransport::Tunnel { caller_address, .. } = &mut endpoint.transport {
        *caller_address = Some(flow.source.ip);
    }
    denial(xds, &flow).map_or(Ok(()), |reason| Err(Failure::Denied(reason)))
}

/// Why an open connection is denied now, if it is.
pub(crate) fn recheck(xds: &XdsState, local: &LocalInfo, flow: &Flow) -> Option<Arc<str>> {
    let mut flow = flow.clone();
    refresh(&xds.mesh, &local.network, &mut flow);
    denial(xds, &flow)
}

fn denial(xds: &XdsState, flow: &Flow) -> Option<Arc<str>> {
    let denial = check(&xds.mesh, flow, &Direction::BOTH).err()?;
    count_denial(&denial);
    Some(denial.to_string().into())
}
