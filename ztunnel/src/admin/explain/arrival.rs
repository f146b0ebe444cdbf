// SPDX-License-Identifier: Apache-2.0
//! What the destination's ztunnel decides on a call that arrives at a pod.

use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::explain::{self as api, Decision};
use admin_api::ztunnel::{HopTarget, PolicyVerdict, Transport};
use mesh::guard::Checks;
use mesh::policy::RulesDigest;
use mesh::workload::TunnelProtocol;
use mesh::{PickContext, Workload};
use network_policy::Protocol;
use proxy_core::explain::ParsedCall;

use super::path::{
    NO_POLICIES_EXCLUDED, NO_POLICIES_OUTSIDE, TunnelHop, address_towards, is_exempt,
};
use super::{ExplainContext, apply_network_policies, judge, no_policy};
use crate::proxy::judge::{Claims, Detour, InboundAttributes, pick_instance};
use crate::proxy::network_policies::Inbound;
use crate::route::{self, InboundRouteError, ProxyPorts};

/// The application that ztunnel would pass a call to.
pub(crate) struct Application {
    pub workload: Arc<Workload>,
    pub address: SocketAddr,
    pub protocol: Protocol,
}

pub(crate) fn arrive(
    ctx: ExplainContext<'_>,
    parsed: &ParsedCall,
) -> (Decision, Option<Application>) {
    let ParsedCall {
        call,
        address,
        identity,
        ..
    } = parsed;
    let Some(workload) = ctx.store.workload_by_ip(ctx.network, address.ip()) else {
        let is_in_mesh = call
            .hop
            .server
            .as_ref()
            .is_some_and(|server| server.in_mesh);
        if is_in_mesh || identity.is_some() {
            return (
                Decision::unknown(format_args!(
                    "the policies of {}, which ztunnel does not know",
                    call.hop.address
                )),
                None,
            );
        }
        return (Decision::allowing(NO_POLICIES_OUTSIDE), None);
    };
    let protocol = match call.payload.protocol {
        Some(api::Protocol::Udp) => Protocol::Udp,
        _ => Protocol::Tcp,
    };
    let destination = match route_inbound(ctx, parsed, workload, protocol) {
        Ok(destination) => destination,
        Err(error) => return (Decision::refusing(error.code(), error), None),
    };

    let peer = call.client().ip();

    let is_excluded = protocol == Protocol::Tcp
        && identity.is_none()
        && is_exempt(workload, peer, destination.port());
    let is_captured = !workload.native_tunnel
        && !is_excluded
        && match protocol {
            Protocol::Udp => workload.udp_tunnel,
            _ => workload.protocol_for(destination.port()) == TunnelProtocol::Hbone,
        };
    let application = Application {
        workload: Arc::clone(workload),
        address: destination,
        protocol,
    };
    let claims = &call.claims;
    let attrs = InboundAttributes {
        claims: Claims {
            caller: parsed.caller.clone(),
            caller_address: claims.caller_address,
            rules: claims.enforced_rules.map(RulesDigest),
            checks: claims.checks.as_deref().map(Checks::decode).map(Arc::new),
        },
        ..InboundAttributes::new(peer, identity.clone(), destination, protocol)
    };
    let (mut verdict, rules, detour) = if is_captured {
        let judged = judge(ctx, workload, &attrs);
        (judged.verdict, judged.rules, judged.detour)
    } else {
        let reason = match protocol {
            Protocol::Udp => "no mesh policy applies: the destination's UDP is not captured",
            _ if is_excluded => NO_POLICIES_EXCLUDED,
            _ => NO_POLICIES_OUTSIDE,
        };
        (no_policy(reason), Vec::new(), None)
    };

    let inbound = Inbound {
        peer,
        identity: identity.as_ref(),
        claimed_caller: call.claims.caller_address,
        destination,
        protocol,
    };
    apply_network_policies(
        ctx,
        &inbound.flow(ctx.store, ctx.network, workload),
        &call.hop.transport,
        &mut verdict,
    );

    let mut decision = Decision::from(verdict);
    decision.add_rules(rules);
    if peer == api::ASSUMED_ADDRESS && !decision.policies.is_empty() {
        decision.depends_on_address("any address rule of the pod's policies");
    }
    if protocol == Protocol::Tcp && workload.sidecar_for(destination.port()).is_some() {
        decision
            .unchecked
            .push("the policy of the destination's Linkerd sidecar".to_owned());
    } else if workload.native_tunnel || workload.application_tunnel.is_some() {
        decision
            .unchecked
            .push("the policy of the destination's own proxy".to_owned());
    }
    if let Some(next) = detour.and_then(|detour| to_waypoint(ctx, &application, &detour, call)) {
        return (decision.followed_by(next), None);
    }
    if protocol == Protocol::Tcp
        && !has_passed_waypoint(ctx, parsed, workload)
        && let Some(service) =
            route::service_behind_waypoint(ctx.store, workload, destination.port())
    {
        decision.notes.push(format!(
            "this call passes no waypoint, although a Service of this pod has one ({})",
            service.hostname
        ));
    }
    (decision, is_captured.then_some(application))
}

/// Also true for a plaintext hop, and for the waypoint of another cluster.
fn has_passed_waypoint(ctx: ExplainContext<'_>, parsed: &ParsedCall, workload: &Workload) -> bool {
    let peer = parsed.call.client().ip();
    let sender = ctx.store.workload_by_ip(ctx.network, peer);
    parsed.call.claims.passed == Some(api::Passed::Waypoint)
        || sender.is_some_and(|sender| {
            route::is_trusted_waypoint(ctx.store, workload, ctx.network, (&sender.identity, peer))
        })
}

/// The address of the application.
fn route_inbound(
    ctx: ExplainContext<'_>,
    parsed: &ParsedCall,
    workload: &Workload,
    protocol: Protocol,
) -> Result<SocketAddr, InboundRouteError> {
    let ParsedCall {
        call,
        address,
        authority,
        identity,
        ..
    } = parsed;
    let ExplainContext { store, network, .. } = ctx;
    if let Some(peer) = identity
        .as_ref()
        .filter(|_| call.hop.transport == Transport::Hbone)
    {
        route::check_destination(store, workload, address.ip(), network, authority)?;
        route::check_exposed(
            store,
            workload,
            network,
            (call.client().ip(), address.ip()),
            peer,
            authority,
        )?;
    }

    let ports = if protocol == Protocol::Udp {
        ProxyPorts::UDP
    } else {
        ctx.proxy_ports
    };
    Ok(route::next_hop(store, workload, address.ip(), network, ports, authority)?.destination)
}

/// The call that the waypoint of a detour gets.
fn to_waypoint(
    ctx: ExplainContext<'_>,
    application: &Application,
    detour: &Detour,
    call: &api::Call,
) -> Option<api::Call> {
    let Application {
        workload, address, ..
    } = application;
    let context = PickContext {
        health: ctx.health,
        tried: &[],
        now: ctx.now,
    };
    let waypoint = pick_instance(ctx.store, &detour.waypoint, workload, context)?.workload;
    let hop = TunnelHop {
        client: &workload.identity,
        server: &waypoint,
        address: SocketAddr::new(address_towards(&waypoint, address.ip())?, hbone::wire::PORT),
        authority: address.to_string(),
        expected: std::slice::from_ref(&waypoint.identity),
    };
    let mut hop = hop.explain(ctx, HopTarget::Waypoint, PolicyVerdict::default());
    hop.on_behalf_of = detour.caller.as_ref().map(ToString::to_string);
    Some(api::Call {
        hop,
        source_ip: Some(address.ip()),
        claims: api::TunnelClaims {
            caller_address: Some(detour.caller_address),
            checks: Some(detour.checks.encode().into()),
            ..api::TunnelClaims::default()
        },
        payload: call.payload.clone(),
        ..api::Call::default()
    })
}
