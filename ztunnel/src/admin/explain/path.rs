// SPDX-License-Identifier: Apache-2.0
//! Traces the path of a connection hop by hop, up to the first hop that denies it.

mod departure;
mod egress;
mod network_policies;
mod udp;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::ztunnel::{Explanation, Hop, HopTarget, PolicyVerdict, Transport};
use mesh::balance::{self, PortRule};
use mesh::guard::{self, CheckedPort, Checks};
use mesh::policy::CallerNeed;
use mesh::service::Mode;
use mesh::workload::{EgressMode, TunnelProtocol};
use mesh::{PickContext, Service, Upstream, Workload};
use network_policy::Protocol;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use spiffe::SpiffeId;

use super::{ExplainContext, Refusal, evaluate, judge, no_policy, summarize};
use crate::proxy::judge::{Claims, InboundAttributes};
use crate::route::{self, Route, RouteInput};

pub(super) const NO_POLICIES_OUTSIDE: &str =
    "no mesh policy applies: the destination is outside the mesh";

pub(super) const NO_POLICIES_EXCLUDED: &str =
    "no mesh policy applies: the destination's annotations exclude this connection from capture";

/// Stands for the address of a host name, as in an unresolved route.
pub(super) const UNRESOLVED_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Whether the workload's connections are captured.
pub(super) fn is_in_mesh(workload: &Workload) -> bool {
    workload.protocol == TunnelProtocol::Hbone
}

/// Whether plaintext from `client` to a port of the workload bypasses its ztunnel.
pub(super) fn is_exempt(workload: &Workload, client: IpAddr, port: u16) -> bool {
    let excluded = workload.exclusions.as_ref();
    excluded.is_some_and(|excluded| excluded.exempts_plaintext(client, port))
}

pub(super) fn trace(
    ctx: ExplainContext<'_>,
    source: &Arc<Workload>,
    destination: SocketAddr,
    outside_host: Option<&str>,
    protocol: Protocol,
) -> Explanation {
    let tracer = PathTracer {
        ctx,
        source,
        destination,
        outside_host,
        protocol,
        seed: 0,
    };
    let addressed =
        ctx.store
            .service_by_vip(ctx.network, destination.ip(), Some(&source.namespace));
    let mut hops = Vec::new();
    let route_error = tracer.trace(addressed, &mut hops).err();
    let denied = hops.iter().find(|hop| !hop.verdict.allowed);
    let deciding = denied.or(hops.last()).map(|hop| hop.verdict.reason.clone());
    Explanation {
        source: summarize(ctx, source),
        source_ip: Some(tracer.source_ip()),
        service: addressed.map(|service| service.key().to_string()),
        destination: match outside_host {
            Some(host) => format!("{host}:{}", destination.port()),
            None => destination.to_string(),
        },
        protocol: (protocol == Protocol::Udp).then(|| "udp".to_owned()),
        allowed: route_error.is_none() && denied.is_none(),
        reason: route_error
            .map(|refusal| refusal.reason)
            .or(deciding)
            .unwrap_or_default(),
        hops,
        notes: tracer.notes(),
        departure: Some(departure::report(tracer, addressed)),
    }
}

#[derive(Clone, Copy)]
struct PathTracer<'a> {
    /// Fixes the random choices, so that an explanation is repeatable.
    seed: u64,
    ctx: ExplainContext<'a>,
    source: &'a Arc<Workload>,
    destination: SocketAddr,
    /// The name that `destination` stands for, if the mesh has no address for it.
    outside_host: Option<&'a str>,
    protocol: Protocol,
}

impl PathTracer<'_> {
    /// Appends the hops. On an error, `hops` has those that the connection passes first.
    fn trace(&self, addressed: Option<&Arc<Service>>, hops: &mut Vec<Hop>) -> Result<(), Refusal> {
        if let Some(missing) = egress::missing_tls(self) {
            return Err(Refusal::new(Code::NoWaypoint, missing));
        }
        if let Some(denial) = egress::violation(self).filter(|it| it.mode == EgressMode::Deny) {
            return Err(Refusal::new(Code::EgressDenied, denial));
        }

        if self.protocol == Protocol::Udp {
            hops.push(self.udp_hop()?);
        } else if self.is_captured() {
            self.follow(self.route(), hops)?;
        } else {
            hops.push(self.uncaptured_hop(addressed)?);
        }
        if let Some((hop, host)) = hops.last_mut().zip(self.outside_host) {
            show_host(hop, host);
        }
        Ok(())
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = self.exclusion_notes();
        notes.extend(egress::note(self));
        notes
    }

    /// Whether the connection passes the client's ztunnel.
    fn is_captured(&self) -> bool {
        let excluded = self.source.exclusions.as_ref();
        is_in_mesh(self.source)
            && !excluded.is_some_and(|excluded| excluded.exempts_outbound(self.destination))
    }

    fn exclusion_notes(&self) -> Vec<String> {
        let excluded = self.source.exclusions.as_ref();
        match excluded.filter(|_| self.protocol == Protocol::Tcp) {
            Some(excluded) if excluded.exempts_outbound(self.destination) => vec![format!(
                "the client's annotations exclude {} from capture, so the connection is plaintext and passes no waypoint",
                self.destination
            )],
            Some(excluded) if !excluded.interfaces.is_empty() => vec![format!(
                "the client's annotations exclude from capture whatever leaves through {}",
                excluded.interfaces.join(", ")
            )],
            _ => Vec::new(),
        }
    }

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

    /// Picks an endpoint for `client`.
    fn pick(&self, service: &Arc<Service>, client: &Workload) -> Result<Upstream, Refusal> {
        let (store, context) = (self.ctx.store, self.pick_context());
        let (port, rule) = (self.destination.port(), PortRule::Defined);
        let mut rng = StdRng::seed_from_u64(self.seed);
        balance::pick(store, service, client, port, rule, context, &mut rng).map_err(|reason| {
            Refusal::new(
                reason.code(),
                format_args!("service {}: {reason}", service.key()),
            )
        })
    }

    /// Whether the service is a ServiceEntry whose connections go to the address that the client dialled.
    fn is_passthrough(&self, service: &Arc<Service>) -> bool {
        service.load_balancer.mode == Mode::Passthrough
            && !service.is_kubernetes()
            && self.ctx.store.endpoints(service).is_empty()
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
    fn uncaptured_hop(&self, addressed: Option<&Arc<Service>>) -> Result<Hop, Refusal> {
        let store = self.ctx.store;
        let (workload, to) = match addressed.filter(|service| !self.is_passthrough(service)) {
            Some(service) => {
                let picked = self.pick(service, self.source)?;
                let ip = picked.workload.addresses.first().copied();
                let ip = ip.ok_or_else(|| {
                    Refusal::new(
                        Code::NoUsableEndpoint,
                        format!("{} has no address", picked.workload.uid),
                    )
                })?;
                (Some(picked.workload), SocketAddr::new(ip, picked.port))
            }
            None => {
                let ip = self.destination.ip();
                let found = store.workload_by_ip(self.ctx.network, ip);
                (found.cloned(), self.destination)
            }
        };
        let hop = match workload {
            Some(workload) => self.plaintext_hop(&workload, to),
            None => external_hop(to),
        };
        Ok(self.with_network_policies(hop, to))
    }

    /// A plaintext hop to a workload. If the workload is in the mesh, its node enforces policy.
    fn plaintext_hop(&self, workload: &Arc<Workload>, to: SocketAddr) -> Hop {
        let attrs = InboundAttributes::new(self.source_ip(), None, to, Protocol::Tcp);
        Hop {
            server: Some(summarize(self.ctx, workload)),
            to: HopTarget::Endpoint,
            verdict: if is_exempt(workload, attrs.source_ip, to.port()) {
                no_policy(NO_POLICIES_EXCLUDED)
            } else if workload.protocol_for(to.port()) == TunnelProtocol::Hbone {
                judge(self.ctx, workload, &attrs).verdict
            } else {
                no_policy(NO_POLICIES_OUTSIDE)
            },
            ..external_hop(to)
        }
    }

    /// A proxy's hop to a workload that takes no tunnel.
    fn direct_hop(&self, client: &SpiffeId, workload: &Arc<Workload>, to: SocketAddr) -> Hop {
        let Some(sidecar) = workload.sidecar_for(to.port()) else {
            return self.plaintext_hop(workload, to);
        };
        let hop = TunnelHop {
            client,
            server: workload,
            address: SocketAddr::new(to.ip(), sidecar.tls_port(to.port())),
            authority: to.to_string(),
            expected: std::slice::from_ref(&workload.identity),
        };
        let verdict = no_policy("policy is enforced by the destination's Linkerd sidecar");
        Hop {
            transport: Transport::Linkerd,
            ..hop.explain(self.ctx, HopTarget::Endpoint, verdict)
        }
    }

    fn route(&self) -> Route {
        let connection = RouteInput {
            source: self.source,
            source_ip: self.source_ip(),
            destination: self.destination,
            network: self.ctx.network,
            proxy_ports: self.ctx.proxy_ports,
            pick_context: self.pick_context(),
        };
        let mut rng = StdRng::seed_from_u64(self.seed);
        route::route(self.ctx.store, connection, &mut rng)
    }

    fn follow(&self, route: Route, hops: &mut Vec<Hop>) -> Result<(), Refusal> {
        if matches!(route, Route::Waypoint { .. } | Route::Gateway { .. }) {
            self.check_egress(&route)?;
        }
        match route {
            Route::Passthrough { destination } => {
                let judged = self
                    .egress()
                    .behind_balancer(destination)
                    .unwrap_or(destination);
                hops.push(self.with_network_policies(external_hop(destination), judged))
            }
            // A destination outside the mesh enforces no policy.
            Route::Direct {
                destination,
                workload,
                ..
            } => {
                let hop = self.direct_hop(&self.source.identity, &workload, destination);
                hops.push(self.with_network_policies(hop, destination));
            }
            Route::Hbone {
                tunnel,
                authority,
                expected,
                workload,
                ..
            } => {
                let to = SocketAddr::new(tunnel.ip(), authority.port());
                let identity = Some(self.source.identity.clone());
                let attrs = InboundAttributes::new(self.source_ip(), identity, to, Protocol::Tcp);
                let hop = TunnelHop {
                    client: &self.source.identity,
                    server: &workload,
                    address: tunnel,
                    authority: authority.to_string(),
                    expected: &expected,
                };
                let verdict = judge(self.ctx, &workload, &attrs).verdict;
                let hop = hop.explain(self.ctx, HopTarget::Endpoint, verdict);
                hops.push(self.with_network_policies(hop, to));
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
                let verdict = evaluate(&waypoint, &policies, &connection);
                let allowed = verdict.allowed;
                hops.push(hop.explain(self.ctx, HopTarget::Waypoint, verdict));
                if allowed {
                    hops.push(self.hop_after_waypoint(&waypoint, service.as_ref())?);
                }
            }
            Route::Gateway {
                tunnel,
                expected,
                gateway,
                authority,
                ..
            } => {
                let hop = TunnelHop {
                    client: &self.source.identity,
                    server: &gateway,
                    address: tunnel,
                    authority: authority.to_string(),
                    expected: &expected,
                };
                let verdict =
                    no_policy("policy is enforced by the proxies of the other network; query them");
                hops.push(hop.explain(self.ctx, HopTarget::Gateway, verdict));
            }
            Route::Unresolved(unresolved) => {
                let traced = self.follow(unresolved.route().clone(), hops);
                if let Some(hop) = hops.first_mut() {
                    show_host(hop, unresolved.host());
                }
                traced?;
            }
            Route::Rejected { reason, .. } => return Err(Refusal::new(reason.code(), reason)),
        }
        Ok(())
    }

    /// The hop from the waypoint to the endpoint, assuming that no L7 route selects another backend.
    fn hop_after_waypoint(
        &self,
        waypoint: &Arc<Workload>,
        service: Option<&Arc<Service>>,
    ) -> Result<Hop, Refusal> {
        let store = self.ctx.store;
        let (workload, port) = match service {
            Some(service) if self.is_passthrough(service) => {
                let port = self.destination.port();
                let Some(target) = service.ports.target(port) else {
                    return Err(Refusal::new(
                        Code::UnknownPort,
                        format_args!("service {} has no port {port}", service.key()),
                    ));
                };
                let port = if target == 0 { port } else { target };
                let to = SocketAddr::new(self.destination.ip(), port);
                return Ok(self.with_network_policies_via(waypoint, external_hop(to), to));
            }
            Some(service) => {
                let picked = self.pick(service, waypoint)?;
                (picked.workload, picked.port)
            }
            None => {
                let ip = self.destination.ip();
                let found = store.workload_by_ip(self.ctx.network, ip);
                let found = found.ok_or_else(|| {
                    Refusal::new(
                        Code::NoUsableEndpoint,
                        format!("no workload has address {ip}"),
                    )
                })?;
                (found.clone(), self.destination.port())
            }
        };
        let waypoint_ip = waypoint.addresses.first().copied();
        let waypoint_ip = waypoint_ip.ok_or_else(|| {
            Refusal::new(
                Code::NoUsableEndpoint,
                format!("waypoint {} has no address", waypoint.uid),
            )
        })?;
        let ip = address_towards(&workload, waypoint_ip);
        let ip = ip.or((!workload.hostname.is_empty()).then_some(UNRESOLVED_IP));
        let ip = ip.ok_or_else(|| {
            Refusal::new(
                Code::NoUsableEndpoint,
                format!("{} has no address", workload.uid),
            )
        })?;
        let to = SocketAddr::new(ip, port);
        if workload.protocol_for(port) == TunnelProtocol::None {
            let mut hop = self.direct_hop(&waypoint.identity, &workload, to);
            show_host(&mut hop, &workload.hostname);
            return Ok(self.with_network_policies_via(waypoint, hop, to));
        }
        // The waypoint's own explanation covers its policies and the endpoint's request rules.
        let checks = Checks {
            ports: vec![CheckedPort {
                service: service.map(|service| service.key()),
                port: self.destination.port(),
            }],
            waypoint: (store.guards(&workload))
                .find(|(_, guard)| guard.service == service.map(|service| service.key()))
                .map(|(_, guard)| guard.waypoint.clone())
                .unwrap_or_default(),
            ..Checks::default()
        };
        let need = guard::caller_need(store, &workload, port, &waypoint.identity, &checks);
        let attrs = InboundAttributes {
            claims: Claims {
                caller: (need >= CallerNeed::Identity).then(|| self.source.identity.clone()),
                caller_address: (need >= CallerNeed::Address).then(|| self.source_ip()),
                rules: store.policies_for(&workload).request_rules_digest(),
                checks: Some(Arc::new(checks)),
            },
            ..InboundAttributes::new(
                waypoint_ip,
                Some(waypoint.identity.clone()),
                to,
                Protocol::Tcp,
            )
        };
        let super::Inbound {
            verdict, caller, ..
        } = judge(self.ctx, &workload, &attrs);
        let expected = balance::server_identities(&workload, service.map(|service| &**service));
        let tunnel = SocketAddr::new(ip, capture::contract::INBOUND_HBONE_PORT);
        let hop = TunnelHop {
            client: &waypoint.identity,
            server: &workload,
            address: tunnel,
            authority: to.to_string(),
            expected: &expected,
        };
        let mut hop = hop.explain(self.ctx, HopTarget::Endpoint, verdict);
        hop.on_behalf_of = caller;
        show_host(&mut hop, &workload.hostname);
        Ok(self.with_network_policies(hop, to))
    }
}

/// Replaces [`UNRESOLVED_IP`] in the hop's addresses with the host name.
fn show_host(hop: &mut Hop, host: &str) {
    let placeholder = format!("{UNRESOLVED_IP}:");
    for address in hop.authority.iter_mut().chain([&mut hop.address]) {
        if let Some(port) = address.strip_prefix(placeholder.as_str()) {
            *address = format!("{host}:{port}");
        }
    }
}

/// The workload's first address of the family of `peer`, or else its first.
pub(super) fn address_towards(workload: &Workload, peer: IpAddr) -> Option<IpAddr> {
    let addresses = workload.addresses.iter().copied();
    addresses.min_by_key(|ip| ip.is_ipv4() != peer.is_ipv4())
}

/// A plaintext hop to a destination unknown to the mesh.
fn external_hop(to: SocketAddr) -> Hop {
    Hop {
        transport: Transport::Plain,
        client_identity: None,
        on_behalf_of: None,
        to: HopTarget::Outside,
        server: None,
        address: to.to_string(),
        authority: None,
        expected: Vec::new(),
        cipher: None,
        verdict: no_policy(NO_POLICIES_OUTSIDE),
    }
}

/// An HBONE hop.
pub(super) struct TunnelHop<'a> {
    pub client: &'a SpiffeId,
    pub server: &'a Workload,
    pub address: SocketAddr,
    pub authority: String,
    pub expected: &'a [SpiffeId],
}

impl TunnelHop<'_> {
    pub(super) fn explain(
        self,
        ctx: ExplainContext<'_>,
        to: HopTarget,
        verdict: PolicyVerdict,
    ) -> Hop {
        Hop {
            transport: Transport::Hbone,
            client_identity: Some(self.client.to_string()),
            on_behalf_of: None,
            to,
            server: Some(summarize(ctx, self.server)),
            address: self.address.to_string(),
            authority: Some(self.authority),
            expected: self.expected.iter().map(ToString::to_string).collect(),
            cipher: Some(identity::tls::describe_preferred()),
            verdict,
        }
    }
}
