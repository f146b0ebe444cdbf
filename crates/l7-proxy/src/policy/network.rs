// SPDX-License-Identifier: Apache-2.0
//! Enforces NetworkPolicies on a call through a waypoint, once it has picked the endpoint. The client's ztunnel does not know that
//! endpoint, and one outside the mesh has no ztunnel.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh::Workload;
use mesh::workload::TunnelProtocol;
use network_policy::{Direction, Endpoint, Flow, LastHop, Pod, Protocol, WaypointCall};
use proxy_core::network_policies::{check, count_denial, in_family_of, known_source, refresh};

use super::inbound::InboundCaller;
use crate::endpoints::{ResolvedEndpoint, UpstreamTransport};
use crate::failure::{Denial, Failure};
use crate::local::LocalInfo;
use crate::state::XdsState;

/// The client's call to `destination`, an address of `endpoint`. `None` if the mesh enforces no NetworkPolicy, and at an ingress gateway, which is an
/// ordinary client.
pub(crate) fn call(
    xds: &XdsState,
    local: &LocalInfo,
    caller: InboundCaller<'_>,
    endpoint: &Workload,
    destination: SocketAddr,
) -> Option<WaypointCall> {
    if !xds.mesh.enforces_network_policy() || xds.listeners.is_some() {
        return None;
    }
    let as_dialled = |ip| {
        let pod = xds.mesh.workload_by_ip(&local.network, ip);
        pod.map_or(ip, |pod| in_family_of(caller.ip, pod, ip))
    };
    let flow = Flow {
        source: source(xds, local, caller),
        destination: xds
            .mesh
            .policy_endpoint(&local.network, as_dialled(destination.ip())),
        protocol: Protocol::Tcp,
        port: destination.port(),
    };
    let last_hop = match endpoint.protocol {
        TunnelProtocol::Hbone => LastHop::Tunnel,
        TunnelProtocol::None => LastHop::Plain,
    };
    Some(WaypointCall::new(flow, last_hop, || {
        let waypoint = InboundCaller {
            identity: Some(&local.identity),
            ip: as_dialled(local.address),
        };
        source(xds, local, waypoint)
    }))
}

fn source(xds: &XdsState, local: &LocalInfo, caller: InboundCaller<'_>) -> Endpoint {
    // A pod can connect before its address is published. Its certificate shows which policies might select it.
    let unknown = || Endpoint {
        ip: caller.ip.to_canonical(),
        is_in_mesh: caller.identity.is_some(),
        pod: caller.identity.map(|identity| {
            Arc::new(Pod {
                namespace: identity.namespace().into(),
                is_unknown: true,
                ..Pod::default()
            })
        }),
    };
    known_source(&xds.mesh, &local.network, caller.ip, caller.identity).unwrap_or_else(unknown)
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
    let Some(call) = call(xds, local, caller, &endpoint.workload, address_of(endpoint)) else {
        return Ok(());
    };
    // Also while no policy needs it, or the first one would close the connections that it allows.
    if let UpstreamTransport::Tunnel { caller_address, .. } = &mut endpoint.transport {
        *caller_address = Some(caller.ip.to_canonical());
    }
    let denial = call.flows().iter().find_map(|flow| denial(xds, flow));
    denial.map_or(Ok(()), |reason| Err(Failure::Denied(reason)))
}

/// Why an open connection is denied now, if it is.
pub(crate) fn recheck(xds: &XdsState, local: &LocalInfo, call: &WaypointCall) -> Option<Denial> {
    call.flows().iter().cloned().find_map(|mut flow| {
        refresh(&xds.mesh, &local.network, &mut flow);
        denial(xds, &flow)
    })
}

fn denial(xds: &XdsState, flow: &Flow) -> Option<Denial> {
    let denial = check(&xds.mesh, flow, &Direction::BOTH).err()?;
    count_denial(&denial);
    Some(Denial::new(mesh::network_policy_cause(&denial), denial))
}
