// SPDX-License-Identifier: Apache-2.0
//! The verdict of NetworkPolicies on an explained connection, if the mesh enforces them.

use std::net::SocketAddr;

use admin_api::ztunnel::Hop;
use mesh::Workload;
use network_policy::{Direction, Flow, LastHop, Verdict, WaypointCall};

use super::PathTracer;
use crate::admin::explain::{Refusal, apply_network_policies};
use crate::route::Route;
use crate::route::egress::Egress;

impl PathTracer<'_> {
    /// Adds their verdict on the source reaching `to` to the last hop. Proxies check them before other policies.
    pub(super) fn with_network_policies(&self, mut hop: Hop, to: SocketAddr) -> Hop {
        self.apply(&self.flow_to(to), &mut hop);
        hop
    }

    /// The same for a waypoint's hop to an endpoint that takes no tunnel.
    pub(super) fn with_network_policies_via(
        &self,
        waypoint: &Workload,
        mut hop: Hop,
        to: SocketAddr,
    ) -> Hop {
        let address =
            super::address_towards(waypoint, self.source_ip()).unwrap_or(super::UNRESOLVED_IP);
        let call = WaypointCall::new(self.flow_to(to), LastHop::Plain, || {
            waypoint.policy_endpoint(address)
        });

        // The reason that is set last is shown, and the waypoint reports the first.
        for flow in call.flows().iter().rev() {
            self.apply(flow, &mut hop);
        }
        hop
    }

    fn flow_to(&self, to: SocketAddr) -> Flow {
        Flow {
            source: self.source.policy_endpoint(self.source_ip()),
            destination: self.ctx.store.policy_endpoint(self.ctx.network, to.ip()),
            protocol: self.protocol,
            port: to.port(),
        }
    }

    fn apply(&self, flow: &Flow, hop: &mut Hop) {
        // A host name's addresses are not known here.
        if !flow.destination.ip.is_unspecified() {
            apply_network_policies(self.ctx, flow, &hop.transport, &mut hop.verdict);
        }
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
    pub(super) fn check_egress(&self, route: &Route) -> Result<(), Refusal> {
        let store = self.ctx.store;
        match self
            .egress()
            .flow(route)
            .map(|flow| store.network_policies().evaluate(&flow, Direction::Egress))
        {
            Some(Verdict::Denied(denial)) => {
                Err(Refusal::new(mesh::network_policy_cause(&denial), denial))
            }
            _ => Ok(()),
        }
    }
}
