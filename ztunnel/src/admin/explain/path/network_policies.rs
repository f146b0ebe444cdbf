// SPDX-License-Identifier: Apache-2.0
//! The verdict of NetworkPolicies on an explained connection, if the mesh enforces them.

use std::net::SocketAddr;

use admin_api::ztunnel::{Hop, Transport};
use network_policy::{Direction, Flow, Verdict};

use super::{PathTracer, is_in_mesh};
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

        for direction in Direction::BOTH {
            match store.network_policies().evaluate(&flow, direction) {
                Verdict::NotIsolated => {}
                Verdict::Allowed(policy) => {
                    hop.verdict.policies.push(format!("NetworkPolicy {policy}"))
                }
                Verdict::Denied(denial) => {
                    let subject = store.workload_by_ip(network, flow.subject(direction).ip);
                    let is_captured = subject.is_some_and(|pod| {
                        is_in_mesh(pod)
                            && (pod.udp_tunnel || self.protocol == network_policy::Protocol::Tcp)
                    });
                    hop.verdict.allowed = false;
                    hop.verdict.reason = denial.to_string();
                    if hop.transport == Transport::Plain && !is_captured {
                        hop.verdict.reason += ", if the CNI enforces it";
                    }
                    break;
                }
            }
        }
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
