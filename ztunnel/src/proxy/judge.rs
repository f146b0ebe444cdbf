// SPDX-License-Identifier: Apache-2.0
//! Decides what happens to an inbound connection: it reaches the application, takes a [detour](super::detour) through a
//! waypoint, or is denied. No I/O.
//!
//! The pod's own policies judge the real caller first. Then the [guards](mesh::guard) of the port decide what identity, address
//! and port can decide. What depends on requests is left to a waypoint.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use admin_api::cause::{Cause, Code, ObjectRef};
use l7_rules::authz::rbac::{self, AccessContext, ServerName, Verdict};
use mesh::balance::{self, PortRule};
use mesh::guard::{self, CheckedPort, Checks, GuardedPort};
use mesh::policy::RulesDigest;
use mesh::workload::ProxyRole;
use mesh::{
    Caller, Decision, DenyReason, EndpointHealth, GatewayAddress, PickContext, Policy, PolicySet,
    Store, Upstream, Workload,
};
use network_policy::Protocol;
use prost::Message as _;
use proto::inbound::InboundPolicy;
use spiffe::SpiffeId;

use crate::route;

/// The attributes of an inbound connection that authorization policies match on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboundAttributes {
    pub source_ip: IpAddr,
    pub identity: Option<SpiffeId>,
    /// Trusted only while the peer is a waypoint of the pod.
    pub claims: Claims,
    pub destination: SocketAddr,
    pub protocol: Protocol,
    pub next: Next,
}

/// What a peer says about the calls that it forwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims {
    /// The identity of the original client.
    pub caller: Option<SpiffeId>,
    pub caller_address: Option<IpAddr>,
    /// The request rules that the peer enforces.
    pub rules: Option<RulesDigest>,
    pub checks: Option<Arc<Checks>>,
}

/// Where a connection is relayed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Undecided,
    Application,
    /// A waypoint, for these checks.
    Waypoint(Arc<Checks>),
}

/// Leaves out the fields that have only one or two values for a pod.
impl std::hash::Hash for InboundAttributes {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.source_ip.hash(state);
        self.identity.hash(state);
        self.claims.caller.hash(state);
        self.claims.caller_address.hash(state);
        self.destination.port().hash(state);
    }
}

impl InboundAttributes {
    /// A new connection or flow without claims.
    pub fn new(
        source_ip: IpAddr,
        identity: Option<SpiffeId>,
        destination: SocketAddr,
        protocol: Protocol,
    ) -> Self {
        Self {
            source_ip,
            identity,
            claims: Claims::default(),
            destination,
            protocol,
            next: Next::Undecided,
        }
    }
}

/// The result for one connection.
pub(crate) struct Judgement {
    pub decision: Decision,
    /// Set if a new connection is allowed only through a waypoint.
    pub detour: Option<Box<Detour>>,
}

/// A connection's way through a waypoint.
pub(crate) struct Detour {
    pub waypoint: GatewayAddress,
    pub checks: Arc<Checks>,
    /// The real caller.
    pub caller: Option<SpiffeId>,
    pub caller_address: IpAddr,
}

/// A connection at a workload, with what the mesh knows of its peer.
pub(crate) struct Arrival<'a> {
    store: &'a Store,
    workload: &'a Workload,
    attrs: &'a InboundAttributes,
    /// Set if the peer is a waypoint of the pod.
    claims: Option<&'a Claims>,
    /// The input of the pod's own policies.
    pub connection: mesh::Connection<'a>,
}

impl<'a> Arrival<'a> {
    pub(crate) fn new(
        store: &'a Store,
        network: &str,
        workload: &'a Workload,
        attrs: &'a InboundAttributes,
    ) -> Self {
        let may_matter =
            attrs.claims != Claims::default() || store.guards(workload).next().is_some();
        let is_waypoint =
            |peer| route::is_trusted_waypoint(store, workload, network, (peer, attrs.source_ip));
        let is_trusted = may_matter && attrs.identity.as_ref().is_some_and(is_waypoint);
        let claims = is_trusted.then_some(&attrs.claims);

        let in_plaintext = |ip: Option<IpAddr>| Caller {
            address_owner: ip
                .and_then(|ip| store.workload_by_ip(network, ip.to_canonical()))
                .map(|owner| &owner.identity),
            ip,
            ..Caller::default()
        };
        let caller = match claims {
            Some(claims) => {
                let checks = claims.checks.as_deref();
                let reported = match &claims.caller {
                    Some(identity) => Some(Caller {
                        identity: Some(identity),
                        ip: claims.caller_address,
                        ..Caller::default()
                    }),
                    None => checks
                        .filter(|it| it.is_plaintext)
                        .map(|_| in_plaintext(claims.caller_address)),
                };
                reported.map(|caller| Caller {
                    is_allowed_by_source: checks.is_some_and(|checks| checks.is_allowed_by_source),
                    ..caller
                })
            }
            None => attrs
                .identity
                .is_none()
                .then(|| in_plaintext(Some(attrs.source_ip))),
        };

        // An ingress gateway checks nothing for the pod, even where it is named as a waypoint.
        let is_gateway = || {
            let peer = store.workload_by_ip(network, attrs.source_ip.to_canonical());
            peer.is_some_and(|peer| {
                peer.proxy_role == Some(ProxyRole::Gateway)
                    && peer.native_tunnel
                    && !peer.east_west_gateway
            })
        };
        Self {
            store,
            workload,
            attrs,
            claims: claims.filter(|_| !is_gateway()),
            connection: mesh::Connection {
                source_ip: attrs.source_ip,
                identity: attrs.identity.as_ref(),
                caller,
                destination: attrs.destination,
            },
        }
    }

    /// `policies` are those of the workload.
    pub(crate) fn judge(&self, policies: &PolicySet) -> Judgement {
        let (decision, needs_waypoint) = self.by_own_policies(policies);
        let detour = match decision {
            Decision::Allow { .. } if self.may_take_detour() => {
                self.by_guards(policies, needs_waypoint)
            }
            _ => Ok(None),
        };
        match detour {
            Ok(detour) => Judgement { decision, detour },
            Err(reason) => Judgement {
                decision: Decision::Deny { reason },
                detour: None,
            },
        }
    }

    /// Whether the peer is a waypoint that does not know this cluster's policies.
    fn is_from_other_cluster(&self) -> bool {
        let checks = self.claims.and_then(|claims| claims.checks.as_ref());
        checks.is_some_and(|checks| checks.remote_guards.is_some())
    }

    fn may_take_detour(&self) -> bool {
        self.attrs.protocol == Protocol::Tcp && self.workload.proxy_role.is_none()
    }

    /// The decision of the policies that select the pod, and whether it rests on a waypoint that has yet to see the requests.
    fn by_own_policies(&self, policies: &PolicySet) -> (Decision, bool) {
        let decide = |policies: &PolicySet| mesh::authorize(policies, &self.connection);
        let has_request_rules = policies.request_rules().next().is_some();
        if let Some(claims) = self.claims {
            if has_request_rules && claims.rules == policies.request_rules_digest() {
                return (decide(&policies.clone().without_request_rules()), false);
            }
            if !self.is_from_other_cluster() {
                return (decide(policies), false);
            }
        }

        let strict = decide(policies);
        let is_plaintext = self.attrs.identity.is_none();
        let has_open_route = |policy: &Policy| {
            is_plaintext && admits_plaintext(policy, self.attrs.destination.port())
        };
        let opens_route = self.workload.linkerd.is_some() && policies.denials().any(has_open_route);
        if !opens_route && (strict.is_allowed() || !has_request_rules) {
            return (strict, false);
        }

        let has_waypoint = self.may_take_detour()
            && match self.attrs.next {
                Next::Undecided => self.own_waypoint().is_some_and(|it| self.is_ready(&it)),
                Next::Application => false,
                Next::Waypoint(_) => true,
            };
        if !has_waypoint {
            return (strict, false);
        }
        let mut others = policies.clone().without_request_rules();
        others.remove_denials(has_open_route);
        (decide(&others), true)
    }

    /// The waypoint for the policies that select the pod: that of a Service with this port, or else its own.
    fn own_waypoint(&self) -> Option<GatewayAddress> {
        let service = route::service_behind_waypoint(
            self.store,
            self.workload,
            self.attrs.destination.port(),
        );
        let of_service = service
            .as_ref()
            .and_then(|service| service.waypoints().next());
        of_service.or(self.workload.waypoint.as_deref()).cloned()
    }

    fn is_ready(&self, waypoint: &GatewayAddress) -> bool {
        let context = PickContext {
            health: &EndpointHealth::default(),
            tried: &[],
            now: Instant::now(),
        };
        pick_instance(self.store, waypoint, self.workload, context).is_some()
    }

    /// The guards that have yet to allow the connection.
    pub(crate) fn guards(&self) -> Vec<GuardedPort<'a>> {
        let checks = self.claims.map(|claims| claims.checks.as_deref());
        if checks == Some(None) || !self.may_take_detour() {
            return Vec::new();
        }
        guard::unchecked(
            self.store,
            self.workload,
            self.attrs.destination.port(),
            checks.flatten(),
        )
    }

    /// The objects of those guards' authorization policies.
    pub(crate) fn guard_objects(&self) -> Vec<ObjectRef> {
        let guards = self.guards();
        let keys = guards.iter().flat_map(|guarded| &guarded.guard.policies);
        keys.filter_map(|key| mesh::policy_object(key)).collect()
    }

    fn by_guards(
        &self,
        policies: &PolicySet,
        is_needed_by_pod: bool,
    ) -> Result<Option<Box<Detour>>, DenyReason> {
        let mut undecided: Vec<GuardedPort<'_>> = Vec::new();
        for guarded in self.guards() {
            if !self.allows_unread(&guarded)? && !undecided.iter().any(|it| it.is_like(&guarded)) {
                undecided.push(guarded);
            }
        }
        if undecided.is_empty() && !is_needed_by_pod {
            return Ok(None);
        }

        let mut checks = Checks {
            is_plaintext: self.caller().0.is_none(),
            is_allowed_by_source: self
                .connection
                .caller
                .is_some_and(|it| it.is_allowed_by_source),
            needs_allow_rule: is_needed_by_pod && policies.not_allowed(&self.connection).is_some(),
            ..Checks::default()
        };
        for GuardedPort { key, guard, port } in &undecided {
            match &guard.service {
                None => checks.selecting.push(Arc::clone(key)),
                Some(service) => checks.ports.push(CheckedPort {
                    service: Some(service.clone()),
                    port: *port,
                }),
            }
        }

        let refusal = |text: &str| self.refusal(&undecided, text);
        match &self.attrs.next {
            Next::Waypoint(made) if made.includes(&checks) => return Ok(None),
            Next::Application | Next::Waypoint(_) => {
                return Err(refusal("the connection has not passed one"));
            }
            Next::Undecided => {}
        }

        let waypoint = self.common_waypoint(&undecided).map_err(refusal)?;
        if !self.is_ready(&waypoint) {
            return Err(refusal("the waypoint has no ready pod"));
        }
        checks.tokens_of = checks.ports.is_empty().then(|| self.own_port());
        let (caller, caller_address) = self.caller();
        Ok(Some(Box::new(Detour {
            waypoint,
            checks: Arc::new(checks),
            caller: caller.cloned(),
            caller_address,
        })))
    }

    /// The real caller's identity and address.
    fn caller(&self) -> (Option<&'a SpiffeId>, IpAddr) {
        let mesh::Connection {
            source_ip,
            identity,
            caller,
            ..
        } = self.connection;
        let reported = caller.filter(|_| self.claims.is_some());
        reported.map_or((identity, source_ip), |caller| {
            (caller.identity, caller.ip.unwrap_or(source_ip))
        })
    }

    /// Whether the guard allows whatever the connection carries.
    ///
    /// # Errors
    /// It allows nothing of that.
    fn allows_unread(&self, guarded: &GuardedPort<'_>) -> Result<bool, DenyReason> {
        let GuardedPort { key, guard, port } = *guarded;
        let denial = |code, text: String| DenyReason::Guard {
            text: text.into(),
            cause: Box::new(Cause::new(code, mesh::policy_object(key))),
        };
        // The waypoint learns of the guard at about the same time, and then opens another connection.
        let lacks_caller = self.connection.caller.is_none_or(|it| it.ip.is_none());
        if self.claims.is_some() && lacks_caller && !self.is_from_other_cluster() {
            let text = format!(
                "{} guards the port, and the waypoint has not named its caller",
                title(key)
            );
            return Err(denial(Code::PolicyMissing, text));
        }

        let mut policies = Vec::new();
        for key in &guard.policies {
            let whole = self.store.policy(key).and_then(|it| it.whole.as_ref());
            let compiled =
                whole.and_then(|whole| whole.compiled(rbac::Policy::from_encoded)?.as_ref());
            policies.push(compiled.ok_or_else(|| {
                denial(Code::PolicyMissing, format!("policy {key} is malformed"))
            })?);
        }

        let destination_ips = match &guard.service {
            Some(name) => {
                let service = self.store.service(&name.namespace, &name.hostname);
                Vec::from_iter(
                    service
                        .iter()
                        .flat_map(|it| &it.vips)
                        .map(|vip| vip.address),
                )
            }
            None => vec![self.attrs.destination.ip().to_canonical()],
        };
        let (identity, source_ip) = self.caller();
        let access = AccessContext {
            identity,
            address_owner: self.connection.caller.and_then(|it| it.address_owner),
            source_ip: source_ip.to_canonical(),
            remote_ip: Some(source_ip.to_canonical()),
            destination_ips: &destination_ips,
            destination_port: port,
            trust_domains: &guard.trust_domains,
            server_name: ServerName::NotInspected,
            request: None,
        };

        let verdict = rbac::verdict_unread(policies.iter().copied(), &access);
        let cause = match verdict {
            None => return Ok(false),
            Some(Verdict::Allowed(_)) => return Ok(!guard.checks(port)),
            Some(Verdict::Denied(Some(rule))) => Cause::new(
                Code::DeniedByRule,
                mesh::rule_object(rule.policy, rule.rule as usize),
            ),
            Some(Verdict::Denied(None)) => {
                let allowing = policies
                    .iter()
                    .filter(|it| it.action() == rbac::Action::Allow);
                Cause::new(
                    Code::NoAllowRule,
                    allowing.filter_map(|it| mesh::policy_object(it.name())),
                )
            }
        };
        let objects = cause.listed_objects().unwrap_or_default();
        let text = match cause.code {
            Code::DeniedByRule => format!("denied by {objects}"),
            _ => format!("not matched by {objects}"),
        };
        Err(DenyReason::Guard {
            text: format!("{text}, with which {} guards the port", title(key)).into(),
            cause: Box::new(cause),
        })
    }

    /// The one waypoint that can check all of these guards.
    fn common_waypoint(&self, guards: &[GuardedPort<'_>]) -> Result<GatewayAddress, &'static str> {
        let mut of_services = guards
            .iter()
            .filter_map(|it| Some((it.guard.service.as_ref()?, &it.guard.waypoint)));
        let Some((name, waypoint)) = of_services.next() else {
            return self
                .own_waypoint()
                .ok_or("neither the pod nor a Service of this port has one");
        };
        if !of_services.all(|(_, other)| other == waypoint) {
            return Err("those Services do not all have the same one");
        }
        let service = self.store.service(&name.namespace, &name.hostname);
        let service = service.filter(|_| !waypoint.is_empty());
        let found = service.and_then(|service| service.waypoints().next());
        found.cloned().ok_or("the Service has none that is ready")
    }

    /// The port as a call through [`Self::own_waypoint`] would name it, so that its token rules apply.
    fn own_port(&self) -> CheckedPort {
        let target = self.attrs.destination.port();
        let service = route::service_behind_waypoint(self.store, self.workload, target);
        let of_service = service.and_then(|service| {
            let ports = self
                .workload
                .ports_for(&service.namespace, &service.hostname)?;
            let (port, _) = ports.iter().find(|(_, other)| *other == target)?;
            Some(CheckedPort {
                service: Some(service.key()),
                port,
            })
        });
        of_service.unwrap_or(CheckedPort {
            service: None,
            port: target,
        })
    }

    fn refusal(&self, guards: &[GuardedPort<'_>], cause: &str) -> DenyReason {
        let mut objects =
            Vec::from_iter(guards.iter().filter_map(|it| mesh::policy_object(it.key)));
        objects.dedup();
        let cause_of_all = Cause::new(Code::NoWaypoint, objects);
        let guards = cause_of_all
            .listed_objects()
            .unwrap_or_else(|| "the pod".to_owned());
        let port = self.attrs.destination.port();
        DenyReason::Guard {
            text: format!("on port {port}, the policies of {guards} need a waypoint, and {cause}")
                .into(),
            cause: Box::new(cause_of_all),
        }
    }
}

fn title(key: &str) -> String {
    mesh::policy_object(key).map_or_else(|| key.to_owned(), |object| object.title())
}

/// Whether the policy is that of a Linkerd Server with a route for callers outside the mesh.
fn admits_plaintext(policy: &Policy, port: u16) -> bool {
    let open_ports = |encoded: &[u8]| {
        let rules = InboundPolicy::decode(encoded).ok();
        rules
            .filter(|rules| rules.admits_plaintext)
            .unwrap_or_default()
            .ports
    };
    let rules = policy.at_waypoints.as_ref();
    let ports = rules.and_then(|rules| rules.compiled(open_ports));
    ports.is_some_and(|ports| ports.contains(&port.into()))
}

/// A pod of a waypoint that takes detours from `workload`.
pub(crate) fn pick_instance(
    store: &Store,
    waypoint: &GatewayAddress,
    workload: &Workload,
    context: PickContext<'_>,
) -> Option<Upstream> {
    let rule = PortRule::DefinedOrTunnelled;
    let picked =
        balance::pick_next_hop(store, waypoint, workload, rule, context, &mut rand::rng()).ok()?;
    let instance = &picked.workload;
    (instance.proxy_role == Some(ProxyRole::Waypoint) && instance.network == workload.network)
        .then_some(picked)
}
