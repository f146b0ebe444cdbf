// SPDX-License-Identifier: Apache-2.0
//! The one hop of a UDP flow.

use std::net::SocketAddr;

use admin_api::ztunnel::{Hop, HopTarget};
use capture::contract::INBOUND_HBONE_PORT;
use mesh::balance::server_identities;

use super::{PathTracer, TunnelHop, external_hop};
use crate::admin::explain::{Refusal, evaluate, no_policy, summarize};
use crate::route::udp::UdpInput;

impl PathTracer<'_> {
    pub(super) fn udp_hop(&self) -> Result<Hop, Refusal> {
        let store = self.ctx.store;
        let input = UdpInput {
            source: self.source,
            client: SocketAddr::new(self.source_ip(), self.seed as u16),
            destination: self.destination,
            endpoint: None,
            was_tunnelled: &|_| false,
        };
        let route = input
            .route(store)
            .map_err(|error| Refusal::new(error.code(), error))?;

        if let Some((to, server)) = route
            .endpoint
            .zip(route.workload.as_ref())
            .filter(|_| self.source.udp_tunnel)
        {
            let hop = TunnelHop {
                client: &self.source.identity,
                server,
                address: SocketAddr::new(to.ip(), INBOUND_HBONE_PORT),
                authority: to.to_string(),
                expected: &server_identities(server, route.service.as_deref()),
            };
            let verdict = evaluate(server, &store.policies_for(server), &self.authenticated(to));
            return Ok(
                self.with_network_policies(hop.explain(self.ctx, HopTarget::Endpoint, verdict), to)
            );
        }

        // The node picks a service's endpoint.
        let endpoints = route.service.iter().flat_map(|service| {
            mesh::udp::endpoints(store, service, self.source, self.destination)
        });
        let picked = endpoints
            .filter(|endpoint| endpoint.is_eligible)
            .map(|endpoint| endpoint.address)
            .next();
        let to = route.relay_to.or(picked).unwrap_or(self.destination);
        let hop = match store.workload_by_ip(self.ctx.network, to.ip()) {
            Some(server) if server.udp_tunnel => self.plaintext_hop(server, to),
            Some(server) => Hop {
                server: Some(summarize(self.ctx, server)),
                to: HopTarget::Endpoint,
                verdict: no_policy("no mesh policy applies: the destination's UDP is not captured"),
                ..external_hop(to)
            },
            None => external_hop(to),
        };
        Ok(self.with_network_policies(hop, to))
    }
}
