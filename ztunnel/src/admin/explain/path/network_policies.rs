// SPDX-License-Identifier: Apache-2.0
//! The verdict of NetworkPolicies on an explained connection, if the mesh enforces them.

use std::net::SocketAddr;

use admin_api::ztunnel::Hop;
use network_policy::{Direction, Flow, Verdict};

use super::PathTracer;
use crate::admin::explain::apply_network_policies;
use crate::route::Route;
use crate::route::egress::Egress;

impl PathTracer<'_> {
    /// Adds their verdict on the source reaching `to` to the last hop. Proxies check them before other policies.
    pub(super) fn with_network_policies(&self, mut hop: Hop, to: SocketAddr) -> Hop {
        let (store, network) = (self.ctx.store, self.ctx.network);
        // A host name's addresses are not known here.
        if to.ip().is_unspecified() {
            return hop;
        }
        let flow = Flow {
            source: self.source.policy_endpoint(self.source_ip()),
            destination: store.policy_endpoint(network, to.ip()),
            protocol: self.protocol,
            port: to.port(),
        };

        apply_network_policies(self.ctx, &flow, &hop.transport, &mut hop.verdict);
        hop
    }

    pub(super) fn egress(&self) -> Egress<'_> {
        Egress {
            store: self.ctx.store,
            network: self.ctx.network,
            source: self.source.policy_endpoint(self.source_ip()),
            original: self.destination,
        }
    }

    /// What the source's ztunnel decides before it connects to a waypoint or a gateway.
    pub(super) fn check_egress(&self, route: &Route) -> Result<(), String> {
        let store = self.ctx.store;
        match self
            .egress()
            .flow(route)
            .map(|flow| store.network_policies().evaluate(&flow, Direction::Egress))
        {
            Some(Verdict::Denied(denial)) => Err(denial.to_string()),
            _ => Ok(()),
        }
    }
}
