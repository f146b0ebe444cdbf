// SPDX-License-Identifier: Apache-2.0
//! Traces the path of a connection hop by hop, up to the first hop that denies it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh::balance::{self, PortRule};
use mesh::workload::TunnelProtocol;
use mesh::{PickContext, Service, Upstream, Workload};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use spiffe::SpiffeId;

use super::{ExplainContext, ExplainedHop, Explanation, PolicyVerdict, WorkloadSummary};
use crate::route::{self, Route, RouteInput};

const NO_POLICIES_OUTSIDE: &str = "no mesh policy applies: the destination is outside the mesh";

/// Whether the workload's connections are captured.
pub(super) fn is_in_mesh(workload: &Workload) -> bool {
    workload.protocol == TunnelProtocol::Hbone
}

pub(super) fn trace(
    ctx: ExplainContext<'_>,
    source: &Arc<Workload>,
    destination: SocketAddr,
) -> Explanation {
    let tracer = PathTracer {
        ctx,
        source,
        destination,
    };
    let addressed =
        ctx.store
            .service_by_vip(ctx.network, destination.ip(), Some(&source.namespace));
    let traced = match is_in_mesh(source) {
        true => tracer.mesh_path(),
        false => tracer.uncaptured_path(addressed),
    };
    let (hops, route_error) = match traced {
        Ok(hops) => (hops, None),
        Err(reason) => (Vec::new(), Some(reason)),
    };
    let denied = hops.iter().find(|hop| !hop.verdict.allowed);
    let deciding = denied.or(hops.last()).map(|hop| hop.verdict.reason.clone());
    Explanation {
        source: WorkloadSummary::new(ctx, source),
        service: addressed.map(|service| service.key().to_string()),
        destination,
        allowed: route_error.is_none() && denied.is_none(),
        reason: route_error.or(deciding).unwrap_or_default(),
        hops,
    }
}

struct PathTracer<'a> {
    ctx: ExplainContext<'a>,
    source: &'a Arc<Workload>,
    destination: SocketAddr,
}

impl PathTracer<'_> {
    fn source_ip(&self) -> IpAddr {
        address_towards(self.source, self.destination.ip()).unwrap_or(IpAddr::from([0, 0, 0, 0]))
    }

    fn pick_context(&self) -> PickContext<'_> {
        PickContext {
            health: self.ctx.health,
            tried: &[],
            now: self.ctx.now,
        }
    }

    /// Picks an endpoint for `client`, with a fixed seed so that an explanation is repeatable.
    fn pick(&self, service: &Arc<Service>, client: &Workload) -> Result<Upstream, String> {
        let (store, context) = (self.ctx.store, self.pick_context());
        let (port, rule) = (self.destination.port(), PortRule::Defined);
        let mut rng = StdRng::seed_from_u64(0);
        balance::pick(store, service, client, port, rule, context, &mut rng)
            .map_err(|reason| format!("service {}: {reason}", service.key()))
    }

    /// A tunneled connection from the source, as policies see it.
    fn authenticated(&self, destination: SocketAddr) -> mesh::Connection<'_> {
        mesh::Connection {
            source_ip: self.source_ip(),
            identity: Some(&self.source.identity),
            caller: None,
            destination,
        }
    }

    /// The path of an uncaptured client: it bypasses waypoints, and the cluster picks any endpoint of a service.
    fn uncaptured_path(
        &self,
        addressed: Option<&Arc<Service>>,
    ) -> Result<Vec<ExplainedHop>, String> {
        let store = self.ctx.store;
        let (workload, to) = match addressed {
            Some(service) => {
                let picked = self.pick(service, self.source)?;
                let ip = picked.workload.addresses.first().copied();
                let ip = ip.ok_or_else(|| format!("{} has no address", picked.workload.uid))?;
                (Some(picked.workload), SocketAddr::new(ip, picked.port))
            }
            None => {
                let ip = self.destination.ip();
                let found = store.workload_by_ip(self.ctx.network, ip);
                (found.cloned(), self.destination)
            }
        };
        Ok(vec![match workload {
            Some(workload) => self.plaintext_hop(&workload, to),
            None => external_hop(to),
        }])
    }

    /// A plaintext hop to a workload. If the workload is in the mesh, its node enforces policy.
    fn plaintext_hop(&self, workload: &Arc<Workload>, to: SocketAddr) -> ExplainedHop {
        let connection = mesh::Connection {
            identity: None,
            ..self.authenticated(to)
        };
        ExplainedHop {
            server: Some(WorkloadSummary::new(self.ctx, workload)),
            to: "endpoint",
            verdict: match is_in_mesh(workload) {
                true => {
                    PolicyVerdict::evaluate(&self.ctx.store.policies_for(workload), &connection)
                }
                false => PolicyVerdict::no_policy(NO_POLICIES_OUTSIDE),
            },
            ..external_hop(to)
        }
    }

    fn mesh_path(&self) -> Result<Vec<ExplainedHop>, String> {
        let connection = RouteInput {
            source: self.source,
            source_ip: self.source_ip(),
            destination: self.destination,
            network: self.ctx.network,
            proxy_ports: self.ctx.proxy_ports,
            pick_context: self.pick_context(),
        };
        let mut rng = StdRng::seed_from_u64(0);
        match route::route(self.ctx.store, connection, &mut rng) {
            Route::Passthrough { destination } => Ok(vec![external_hop(destination)]),
            // A destination outside the mesh enforces no policy.
            Route::Direct {
                destination,
                workload,
                ..
            } => Ok(vec![self.plaintext_hop(&workload, destination)]),
            Route::Hbone {
                tunnel,
                authority,
                expected,
                workload,
                ..
            } => {
                let connection = self.authenticated(SocketAddr::new(tunnel.ip(), authority.port()));
                let policies = self.ctx.store.policies_for(&workload);
                let hop = TunnelHop {
                    client: &self.source.identity,
                    server: &workload,
                    address: tunnel,
                    authority: authority.to_string(),
                    expected: &expected,
                };
                let verdict = PolicyVerdict::evaluate(&policies, &connection);
                Ok(vec![hop.explain(self.ctx, "endpoint", verdict)])
            }
            Route::Waypoint {
                tunnel,
                authority,
                expected,
                waypoint,
                service,
            } => {
                let policies = self.ctx.store.policies_referenced_by(&waypoint);
                let connection = self.authenticated(self.destination);
                let hop = TunnelHop {
                    client: &self.source.identity,
                    server: &waypoint,
                    address: tunnel,
                    authority: authority.to_string(),
                    expected: &expected,
                };
                let verdict = PolicyVerdict::evaluate(&policies, &connection);
                let allowed = verdict.allowed;
                let mut hops = vec![hop.explain(self.ctx, "waypoint", verdict)];
                if allowed {
                    hops.push(self.hop_after_waypoint(&waypoint, service.as_ref())?);
                }
                Ok(hops)
            }
            Route::Gateway {
                tunnel,
                expected,
                gateway,
                service,
                port,
                ..
            } => {
                let hop = TunnelHop {
                    client: &self.source.identity,
                    server: &gateway,
                    address: tunnel,
                    authority: format!("{}:{port}", service.hostname),
                    expected: &expected,
                };
                let verdict = PolicyVerdict::no_policy(
                    "policy is enforced by the proxies of the other network; query them",
                );
                Ok(vec![hop.explain(self.ctx, "gateway", verdict)])
            }
            Route::Unresolved(unresolved) => Err(format!(
                "the endpoint address requires DNS resolution: {}",
                unresolved.host()
            )),
            Route::Rejected { reason, .. } => Err(reason.to_string()),
        }
    }

    /// The hop from the waypoint to the endpoint, assuming that no L7 route selects another backend.
    fn hop_after_waypoint(
        &self,
        waypoint: &Arc<Workload>,
        service: Option<&Arc<Service>>,
    ) -> Result<ExplainedHop, String> {
        let store = self.ctx.store;
        let (workload, port) = match service {
            Some(service) => {
                let picked = self.pick(service, waypoint)?;
                (picked.workload, picked.port)
            }
            None => {
                let ip = self.destination.ip();
                let found = store.workload_by_ip(self.ctx.network, ip);
                let found = found.ok_or_else(|| format!("no workload has address {ip}"))?;
                (found.clone(), self.destination.port())
            }
        };
        let waypoint_ip = waypoint.addresses.first().copied();
        let waypoint_ip =
            waypoint_ip.ok_or_else(|| format!("waypoint {} has no address", waypoint.uid))?;
        let ip = address_towards(&workload, waypoint_ip);
        let ip = ip.ok_or_else(|| format!("{} has no address", workload.uid))?;
        let to = SocketAddr::new(ip, port);
        if !is_in_mesh(&workload) {
            return Ok(ExplainedHop {
                server: Some(WorkloadSummary::new(self.ctx, &workload)),
                to: "endpoint",
                ..external_hop(to)
            });
        }
        // The waypoint names the original client only if a policy needs it, and only the pod's own waypoint is trusted.
        let needs_caller = store.policies_need_caller(&workload, &waypoint.identity);
        let peer = (&waypoint.identity, waypoint_ip);
        let forwards_caller =
            needs_caller && route::is_trusted_waypoint(store, &workload, self.ctx.network, peer);
        let connection = mesh::Connection {
            source_ip: waypoint_ip,
            identity: Some(&waypoint.identity),
            caller: forwards_caller.then_some(&self.source.identity),
            destination: to,
        };
        let verdict = PolicyVerdict::evaluate(&store.policies_for(&workload), &connection);
        let expected = balance::server_identities(&workload, service.map(|service| &**service));
        let tunnel = SocketAddr::new(ip, capture::contract::INBOUND_HBONE_PORT);
        let hop = TunnelHop {
            client: &waypoint.identity,
            server: &workload,
            address: tunnel,
            authority: to.to_string(),
            expected: &expected,
        };
        Ok(ExplainedHop {
            on_behalf_of: connection.caller.map(ToString::to_string),
            ..hop.explain(self.ctx, "endpoint", verdict)
        })
    }
}

/// The workload's first address of the family of `peer`, or else its first.
fn address_towards(workload: &Workload, peer: IpAddr) -> Option<IpAddr> {
    let addresses = workload.addresses.iter().copied();
    addresses.min_by_key(|ip| ip.is_ipv4() != peer.is_ipv4())
}

/// A plaintext hop to a destination unknown to the mesh.
fn external_hop(to: SocketAddr) -> ExplainedHop {
    ExplainedHop {
        transport: "plain",
        client_identity: None,
        on_behalf_of: None,
        to: "outside",
        server: None,
        address: to,
        authority: None,
        expected: Vec::new(),
        cipher: None,
        verdict: PolicyVerdict::no_policy(NO_POLICIES_OUTSIDE),
    }
}

/// An HBONE hop.
struct TunnelHop<'a> {
    client: &'a SpiffeId,
    server: &'a Workload,
    address: SocketAddr,
    authority: String,
    expected: &'a [SpiffeId],
}

impl TunnelHop<'_> {
    fn explain(
        self,
        ctx: ExplainContext<'_>,
        to: &'static str,
        verdict: PolicyVerdict,
    ) -> ExplainedHop {
        ExplainedHop {
            transport: "hbone",
            client_identity: Some(self.client.to_string()),
            on_behalf_of: None,
            to,
            server: Some(WorkloadSummary::new(ctx, self.server)),
            address: self.address,
            authority: Some(self.authority),
            expected: self.expected.iter().map(ToString::to_string).collect(),
            cipher: Some(identity::tls::describe_preferred()),
            verdict,
        }
    }
}
