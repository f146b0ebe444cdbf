// SPDX-License-Identifier: Apache-2.0
//! The decisions on a hypothetical connection.

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::{SniUse, declared_payload, routing, scanned, sni_use};
use crate::connect::{self, Pick};
use crate::downstream::DownstreamConnection;
use crate::failure::{Denial, Failure};
use crate::policy::inbound::{self, InboundCaller};
use crate::policy::{EffectivePolicies, Payload, listener_policies};
use crate::simulation::{Simulation, call_to};

pub(crate) async fn simulate(
    downstream: &DownstreamConnection,
    simulation: &Simulation,
) -> Result<(), Failure> {
    let DownstreamConnection { proxy, peer, .. } = downstream;
    let attrs = downstream.tracked.attrs();
    let mut server_name = None;
    let sni_use = sni_use(downstream)?;
    let is_http = simulation.payload.protocol == Some(admin_api::explain::Protocol::Http);
    if sni_use != SniUse::Unused {
        if is_http {
            return Err(Failure::ClientTls("the port needs TLS".into()));
        }
        server_name = attrs
            .server_name
            .get_or_init(|| simulation.payload.server_name().map(Into::into))
            .as_deref();
    }
    authorize(
        downstream,
        simulation,
        declared_payload(downstream, sni_use),
    )?;
    if is_http && attrs.payload() == Some(Payload::Scanned) {
        return Err(Failure::Denied(Denial::other(scanned::DENIAL)));
    }
    crate::request::ask_authorizers(downstream).await?;

    let route = |seed| {
        routing::route(downstream, server_name, &mut SmallRng::seed_from_u64(seed))
            .map(|routed| routed.destination)
    };
    simulation.sample_routes(|seed| {
        let to = route(seed).ok()?;
        Some((
            to.service()?.key(),
            to.port_number(),
            to.policy().subset_name().cloned(),
        ))
    });
    let destination = &route(simulation.seed)?;

    let from = Pick {
        destination,
        dest_state: &proxy.endpoints.destination_state(destination),
        target: routing::requested(downstream, server_name),
        tried: &[],
    };
    for picked in simulation.sample_endpoints(destination, || connect::pick(proxy, peer, from))? {
        let call = connect::resolve(proxy, peer, destination, picked)
            .await
            .and_then(|mut endpoint| {
                connect::authorize(
                    proxy,
                    peer,
                    downstream.connection_checks().as_ref(),
                    &mut endpoint,
                )?;
                connect::check_address(proxy, destination, &endpoint)?;
                let xds = proxy.state.read();
                InboundCaller::from(attrs).check::<()>(
                    &xds,
                    &inbound::target(&xds, &endpoint),
                    None,
                )?;
                Ok(call_to(&proxy.local, &endpoint, simulation.payload.clone()))
            });
        simulation.trace().endpoints.push(call);
    }
    Ok(())
}

pub(crate) fn authorize(
    downstream: &DownstreamConnection,
    simulation: &Simulation,
    payload: Payload,
) -> Result<(), Failure> {
    let attrs = downstream.tracked.attrs();
    let xds = downstream.proxy.state.read();
    if let Some(policies) = listener_policies(&xds, attrs) {
        simulation.compare_address(policies, Some(attrs.source_ip));
    }
    if let Ok(policies) = EffectivePolicies::lookup(&xds, attrs.service.as_ref()) {
        simulation.compare_policies(policies.policies(), &policies.tcp_context(attrs));
    }
    drop(xds);

    super::authorize(downstream, payload)?.describe(&mut simulation.trace().decision);
    Ok(())
}
