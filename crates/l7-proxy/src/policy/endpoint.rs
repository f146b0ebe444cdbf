// SPDX-License-Identifier: Apache-2.0
//! What a waypoint tells an endpoint's ztunnel about a call, and how that ztunnel then sees it. No I/O.

use std::net::SocketAddr;
use std::sync::Arc;

use l7_rules::authz::rbac::{self, AccessContext};
use mesh::guard::{self, CheckedPort, Checks};
use mesh::policy::CallerNeed;
use mesh::workload::TunnelProtocol;
use mesh::{Caller, Connection, Decision, DenyReason, Endpoint};
use spiffe::SpiffeId;

use super::inbound::InboundCaller;
use super::{ConnectionAttrs, DetourAttrs, EffectivePolicies};
use crate::destination::{Detour, serves};
use crate::endpoints::{ResolvedEndpoint, UpstreamTransport};
use crate::local::LocalInfo;
use crate::state::{XdsState, own_workload};

/// How policies have allowed a call.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Admission {
    /// An ALLOW rule names its source.
    pub is_allowed_by_source: bool,
    /// The waypoint's own policies would allow it without those of the Service.
    pub is_by_waypoint: bool,
}

impl Admission {
    /// `matched` is the rule that has allowed it, if that is known.
    pub(crate) fn of(
        policies: &EffectivePolicies,
        access: &AccessContext<'_>,
        matched: Option<rbac::RuleRef<'_>>,
    ) -> Self {
        Self {
            is_allowed_by_source: rbac::allows_by_source(policies.policies(), access, matched),
            is_by_waypoint: !policies.has_own_allow(),
        }
    }
}

/// What has been checked of a call on this connection.
pub(crate) fn checks(
    local: &LocalInfo,
    attrs: &ConnectionAttrs,
    detour: Option<&Detour>,
    admission: Admission,
) -> Checks {
    let is_plaintext = attrs.identity.is_none();
    if let Some(Detour { checks, .. }) = detour {
        return Checks {
            is_return: true,
            is_plaintext,
            is_allowed_by_source: checks.is_allowed_by_source,
            needs_allow_rule: checks.needs_allow_rule,
            ..Checks::default()
        };
    }

    let waypoint = admission
        .is_by_waypoint
        .then(|| format!("{}/{}", local.namespace, local.gateway));
    Checks {
        waypoint: waypoint.unwrap_or_default().into(),
        ports: vec![CheckedPort {
            service: attrs.service.clone(),
            port: attrs.destination.port(),
        }],
        is_plaintext,
        is_allowed_by_source: admission.is_allowed_by_source,
        ..Checks::default()
    }
}

/// The connection `to_pod` as the guards of a detour see it: the first one's view, with those of the others.
pub(crate) fn detour_views(to_pod: &ConnectionAttrs, detour: &Detour) -> ConnectionAttrs {
    let ports = detour.checks.views().zip(&detour.services);
    let mut views = ports.map(|(checked, service)| {
        let mut view = to_pod.clone();
        let is_for_tokens = detour.checks.tokens_of.as_ref() == Some(checked);
        view.detour = Some(Box::new(DetourAttrs {
            selecting: is_for_tokens.then(Vec::new),
            ..DetourAttrs::default()
        }));
        view.service.clone_from(&checked.service);
        view.destination.set_port(checked.port);
        if let Some(service) = service.as_ref().filter(|service| !service.vips.is_empty()) {
            view.destination_ips = service.vips.iter().map(|vip| vip.address).collect();
            view.destination.set_ip(view.destination_ips[0]);
        }
        view
    });

    let mut first = views.next().expect("broken invariant: a detour has a port");
    let mut further = Vec::from_iter(views);
    if !detour.checks.selecting.is_empty() {
        further.push(ConnectionAttrs {
            detour: Some(Box::new(DetourAttrs {
                selecting: Some(detour.checks.selecting.clone()),
                ..DetourAttrs::default()
            })),
            ..to_pod.clone()
        });
    }
    let attrs = first.detour.get_or_insert_default();
    attrs.further = further;
    attrs.pod = Some(to_pod.destination.ip());
    first
}

/// Whether a detour has a view that no longer guards its pod, or is no longer served here.
pub(crate) fn is_outdated(xds: &XdsState, local: &LocalInfo, detour: &ConnectionAttrs) -> bool {
    let ip = detour.detour.as_ref().and_then(|it| it.pod);
    let pod = ip.and_then(|ip| xds.mesh.workload_by_ip(&local.network, ip));
    let is_guard = |view: &ConnectionAttrs| {
        let mut guards = pod.into_iter().flat_map(|pod| xds.mesh.guards(pod));
        view.detour
            .as_ref()
            .is_some_and(|it| it.selecting.is_some())
            || guards.any(|(_, guard)| guard.service == view.service)
    };
    let mut views = detour.views();
    !views.all(|view| is_guard(view) && EffectivePolicies::of(xds, view).is_ok())
}

/// What the endpoint's policies need to know of a request's caller.
pub(crate) fn caller_need(
    xds: &XdsState,
    local: &LocalInfo,
    checks: Option<&Checks>,
    endpoint: &ResolvedEndpoint,
) -> CallerNeed {
    let (workload, port) = (&endpoint.workload, endpoint.address.port());
    match checks {
        Some(checks) => guard::caller_need(&xds.mesh, workload, port, &local.identity, checks),
        // An ingress gateway is believed only where it is named as a waypoint, and only for its mesh clients.
        None => xds
            .mesh
            .caller_need(workload, &local.identity)
            .min(CallerNeed::Identity),
    }
}

/// Puts the checks, and as much of the caller as is needed, into the endpoint's tunnel.
pub(crate) fn report(
    xds: &XdsState,
    local: &LocalInfo,
    client: InboundCaller<'_>,
    made: Option<&Arc<Checks>>,
    need: CallerNeed,
    endpoint: &mut ResolvedEndpoint,
) {
    // The policies of another cluster are not known here, so they may need anything.
    let cluster = &endpoint.workload.cluster_id;
    let is_remote = !cluster.is_empty() && *cluster != local.cluster_id
        || matches!(endpoint.transport, UpstreamTransport::Gateway(_));
    let remote = made.filter(|_| is_remote);
    let remote = remote.map(|made| Arc::new(made.for_other_cluster(&xds.mesh)));
    let need = if remote.is_some() {
        CallerNeed::Address
    } else {
        need
    };
    if let UpstreamTransport::Gateway(gateway) = &mut endpoint.transport
        && remote.is_some()
    {
        let gateway = Arc::make_mut(gateway);
        gateway.caller = client.identity.cloned();
        gateway.checks = remote;
        return;
    }

    let UpstreamTransport::Tunnel {
        caller,
        caller_address,
        checks,
        ..
    } = &mut endpoint.transport
    else {
        return;
    };
    *checks = remote.or_else(|| made.cloned());
    if need == CallerNeed::Nothing && caller_address.is_none() {
        return;
    }

    *caller = client.identity.cloned();
    // A plaintext caller is known only by its address.
    if made.is_some() && (need == CallerNeed::Address || caller.is_none()) {
        *caller_address = Some(client.ip.to_canonical());
    }
}

/// For a plaintext caller: the identity of the workload that has its address.
pub(crate) fn address_owner<'x>(
    xds: &'x XdsState,
    local: &LocalInfo,
    caller: InboundCaller<'_>,
) -> Option<&'x SpiffeId> {
    if caller.identity.is_some() {
        return None;
    }
    let owner = xds
        .mesh
        .workload_by_ip(&local.network, caller.ip.to_canonical())?;
    Some(&owner.identity)
}

/// The call as if the caller had connected to `destination` itself.
pub(crate) fn as_direct<'c>(
    xds: &'c XdsState,
    local: &LocalInfo,
    caller: InboundCaller<'c>,
    destination: SocketAddr,
) -> Connection<'c> {
    Connection {
        source_ip: caller.ip,
        identity: caller.identity,
        caller: address_owner(xds, local, caller).map(|owner| Caller {
            address_owner: Some(owner),
            ..Caller::default()
        }),
        destination,
    }
}

/// The call as a ztunnel sees it that trusts this waypoint.
pub(crate) fn as_forwarded<'c>(
    xds: &'c XdsState,
    local: &'c LocalInfo,
    caller: InboundCaller<'c>,
    checks: Option<&Checks>,
    destination: SocketAddr,
) -> Connection<'c> {
    Connection {
        source_ip: local.address,
        identity: Some(&local.identity),
        caller: Some(Caller {
            identity: caller.identity,
            address_owner: address_owner(xds, local, caller),
            ip: Some(caller.ip),
            is_allowed_by_source: checks.is_some_and(|checks| checks.is_allowed_by_source),
        }),
        destination,
    }
}

/// Why the policies that select the endpoint now deny a running request. Its ztunnel cannot end that request, if the connection
/// was opened for several callers.
pub(crate) fn denial(
    xds: &XdsState,
    local: &LocalInfo,
    caller: InboundCaller<'_>,
    checks: &Checks,
    endpoint: &Endpoint,
) -> Option<DenyReason> {
    let mesh = &xds.mesh;
    let workload = mesh.workload(&endpoint.workload)?;
    if xds.listeners.is_some()
        || workload.protocol_for(endpoint.port) != TunnelProtocol::Hbone
        || mesh.caller_need(workload, &local.identity) == CallerNeed::Nothing
    {
        return None;
    }
    let is_trusted = *workload.namespace == *local.namespace
        || serves(mesh, workload, own_workload(mesh, local).ok()?);
    let ip = workload
        .addresses
        .iter()
        .min_by_key(|ip| ip.is_ipv4() != local.address.is_ipv4())?;

    let connection = as_forwarded(
        xds,
        local,
        caller,
        Some(checks),
        (*ip, endpoint.port).into(),
    );
    match mesh::authorize(
        &mesh.policies_for(workload).without_request_rules(),
        &connection,
    ) {
        Decision::Deny { reason }
            if is_trusted && !matches!(reason, DenyReason::Missing { .. }) =>
        {
            Some(reason)
        }
        _ => None,
    }
}
