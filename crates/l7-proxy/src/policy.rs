// SPDX-License-Identifier: Apache-2.0
//! Selects the authorization policies and JWT rules that apply to a connection or request, and evaluates them. No I/O.
//!
//! A waypoint enforces two kinds of policy. L4 policies that select the waypoint's own pod are checked when a
//! connection is accepted, regardless of its destination. Policies that target its Gateway, its GatewayClass or the
//! requested service are checked for each request and each opaque TCP connection. Policies that select the endpoints
//! are enforced by their ztunnels, apart from [`inbound`] and [`request_rules`]. A detour from an endpoint's ztunnel is checked
//! by each guard that it names, as if the caller had addressed that Service.

pub(crate) mod cross_namespace;
pub(crate) mod endpoint;
pub mod inbound;
pub(crate) mod network;
pub(crate) mod request_rules;
pub mod tracker;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use admin_api::cause::{Cause, Code, ObjectRef};
use http::{HeaderName, request};
use l7_rules::authz::ext_authz::ExtAuthzConfig;
use l7_rules::authz::jwt::{JwtError, JwtRule, VerifiedJwt};
use l7_rules::authz::rbac::{
    AccessContext, CustomMatch, Decision, Policy, RequestAttrs, ServerName,
};
use l7_rules::authz::{jwt, rbac};
use l7_rules::plugin::{PluginKind, PluginList};
use l7_rules::route;
use l7_rules::settings::{Settings, TrafficKind};
use l7_rules::telemetry::Telemetry;
use mesh::policy::WaypointRules;
use mesh::{Connection, Decision as L4Decision, DenyReason, NamespacedHostname, PolicySet};
use spiffe::SpiffeId;

use crate::failure::Denial;
use crate::outdated_keys::OutdatedKeys;
use crate::policy::cross_namespace::CrossNamespaceTcpRoute;
use crate::state::{UnservedError, XdsState};

/// The attributes of a downstream connection that policies match on.
#[derive(Debug, Clone)]
pub struct ConnectionAttrs {
    pub source_ip: IpAddr,
    /// The client's mTLS identity.
    pub identity: Option<SpiffeId>,
    /// For a client without an identity: that of the workload which has its address.
    pub address_owner: Option<SpiffeId>,
    /// The original destination.
    pub destination: SocketAddr,
    /// The destination IP, or all VIPs of a service that was requested by hostname.
    pub destination_ips: Arc<[IpAddr]>,
    /// The destination service; `None` if the client addressed a workload.
    pub service: Option<NamespacedHostname>,
    /// The SNI of the client's TLS handshake, if it has one. Unset until the ClientHello has been inspected.
    pub server_name: OnceLock<Option<Box<str>>>,
    /// The backend that a cross-namespace TCP or TLS route selected.
    pub routed: OnceLock<Box<CrossNamespaceTcpRoute>>,
    /// The endpoint of an opaque TCP connection, once it has one.
    pub endpoint: OnceLock<mesh::Endpoint>,
    /// Set with `endpoint`, if NetworkPolicies apply.
    pub flow: OnceLock<Box<network_policy::WaypointCall>>,
    /// Set once it is authorized as opaque TCP.
    pub opaque: OnceLock<OpaqueChecks>,
    /// UDP only at a gateway's listener, where a flow is authorized like a connection.
    pub protocol: network_policy::Protocol,
    /// Set for a detour.
    pub detour: Option<Box<DetourAttrs>>,
}

/// What else judges a detour.
#[derive(Debug, Clone, Default)]
pub struct DetourAttrs {
    /// If set, only the policies of these guards apply, which select the endpoint. With none, only the port's token rules do.
    pub(crate) selecting: Option<Vec<Arc<str>>>,
    /// The address of the pod that has sent it. Only the first view has it.
    pub(crate) pod: Option<IpAddr>,
    /// Stopped once it [is outdated](endpoint::is_outdated). The client must reconnect, for its ztunnel to judge it again.
    pub(crate) outdated: hbone::StopToken,
    /// The same connection, as each further guard sees it.
    pub(crate) further: Vec<ConnectionAttrs>,
}

/// What is checked at the start of a connection that is relayed as TCP. A later policy that needs more closes it.
#[derive(Debug, Clone)]
pub struct OpaqueChecks {
    pub(crate) payload: Payload,
    /// The gRPC authorizers that are asked about it.
    pub(crate) authorizers: Box<[Box<str>]>,
}

impl ConnectionAttrs {
    /// The views of the connection whose policies must allow it too.
    pub(crate) fn further(&self) -> &[Self] {
        self.detour.as_ref().map_or(&[], |detour| &detour.further)
    }

    /// This view and the [further](Self::further) ones.
    pub(crate) fn views(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.further())
    }

    pub(crate) fn payload(&self) -> Option<Payload> {
        self.opaque.get().map(|opaque| opaque.payload)
    }
}

/// Whether a connection that is relayed as TCP may carry plaintext HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Payload {
    /// It has begun as another protocol.
    NotHttp,
    /// It is reset if its first line becomes an HTTP request.
    Scanned,
    /// The port declares TCP, and no policy needs a look at its bytes.
    Unknown,
}

/// The result of the L4 check of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionVerdict {
    Allowed,
    /// Undecided: a referenced policy has not been received yet.
    Missing(Denial),
    Denied(Denial),
}

/// Checks a connection against the L4 policies of the waypoint's own pod.
pub fn decide(policies: &PolicySet, conn: &ConnectionAttrs) -> ConnectionVerdict {
    let connection = Connection {
        source_ip: conn.source_ip,
        identity: conn.identity.as_ref(),
        caller: None,
        destination: conn.destination,
    };
    match mesh::authorize(policies, &connection) {
        L4Decision::Allow { .. } => ConnectionVerdict::Allowed,
        L4Decision::Deny { reason } => {
            let denial = Denial::new(reason.cause(policies), &reason);
            match reason {
                DenyReason::Missing { .. } => ConnectionVerdict::Missing(denial),
                _ => ConnectionVerdict::Denied(denial),
            }
        }
    }
}

/// Why the GatewayPolicies of its listener refuse a TCP or TLS connection, if they do.
pub(crate) fn listener_denial(xds: &XdsState, conn: &ConnectionAttrs) -> Option<Denial> {
    let denial = listener_policies(xds, conn)?
        .check_address(Some(conn.source_ip))
        .err()?;
    Some(Denial::other(denial))
}

pub(crate) fn listener_policies<'x>(
    xds: &'x XdsState,
    conn: &ConnectionAttrs,
) -> Option<&'x l7_rules::gateway_policy::Policies> {
    let server_name = conn.server_name.get().and_then(Option::as_deref);
    let listeners = xds.listeners.as_ref()?;
    let port = conn.destination.port();
    Some(match conn.protocol {
        network_policy::Protocol::Udp => listeners.flow_policies(port),
        _ => listeners.connection_policies(port, server_name),
    })
}

/// The cause of a verdict that a rule has decided, or that needed none.
pub(crate) fn verdict_cause(verdict: &rbac::Verdict<'_>) -> Cause {
    let code = match verdict {
        rbac::Verdict::Allowed(None) => Code::Allowed,
        rbac::Verdict::Allowed(Some(_)) => Code::AllowedByRule,
        rbac::Verdict::Denied(None) => Code::NoAllowRule,
        rbac::Verdict::Denied(Some(_)) => Code::DeniedByRule,
    };
    Cause::new(code, verdict.rule().and_then(rule_object))
}

pub(crate) fn rule_object(rule: rbac::RuleRef<'_>) -> Option<ObjectRef> {
    mesh::rule_object(rule.policy, rule.rule as usize)
}

/// `None` if the policy is malformed.
pub(crate) fn compiled(whole: &WaypointRules) -> Option<&Policy> {
    whole.compiled(Policy::from_encoded)?.as_ref()
}

/// A snapshot of the policies and JWT rules that apply to one destination.
#[derive(Debug, Clone)]
pub struct EffectivePolicies {
    pub settings: Arc<Settings>,
    service: Option<Arc<route::Service>>,
    /// False for a cross-namespace route's backend that this waypoint does not serve: waypoint-wide policies do not apply to
    /// it.
    is_served: bool,
    /// The policies of the guards that select the endpoint of a detour. They replace all other policies and plugins.
    selecting: Option<Arc<[Arc<WaypointRules>]>>,
}

impl EffectivePolicies {
    /// The policies for a service, or for a workload if `service` is `None`.
    ///
    /// # Errors
    /// If the control plane has not sent them yet. The caller must fail closed.
    pub fn lookup(
        snapshot: &XdsState,
        service: Option<&NamespacedHostname>,
    ) -> Result<Self, UnservedError> {
        let settings = snapshot.settings.clone();
        Ok(Self {
            settings: settings.ok_or(UnservedError::SettingsMissing)?,
            service: service.map(|key| snapshot.service(key)).transpose()?,
            is_served: true,
            selecting: None,
        })
    }

    /// The policies for one view of a connection.
    ///
    /// # Errors
    /// As for [`Self::lookup`].
    pub(crate) fn of(xds: &XdsState, conn: &ConnectionAttrs) -> Result<Self, UnservedError> {
        let policies = Self::lookup(xds, conn.service.as_ref())?;
        let Some(guards) = conn.detour.as_ref().and_then(|it| it.selecting.as_ref()) else {
            return Ok(policies);
        };

        let mut selecting = Vec::new();
        for key in guards {
            let missing = || UnservedError::GuardMissing(Arc::clone(key));
            let guard = xds.mesh.policy(key).and_then(|it| it.guard.as_ref());
            for key in &guard.ok_or_else(missing)?.policies {
                let whole = xds.mesh.policy(key).and_then(|it| it.whole.clone());
                selecting.push(
                    whole
                        .filter(|it| compiled(it).is_some())
                        .ok_or_else(missing)?,
                );
            }
        }
        let has_token_rules = guards.is_empty();
        Ok(Self {
            selecting: Some(selecting.into()),
            ..if has_token_rules {
                policies
            } else {
                policies.without_policies()
            }
        })
    }

    pub(crate) fn allows_any_upgrade(&self) -> bool {
        self.service
            .as_ref()
            .is_some_and(|service| service.any_upgrade)
    }

    /// The policies for another service that this waypoint serves.
    pub(crate) fn for_service(self, service: &Arc<route::Service>) -> Self {
        Self {
            service: Some(Arc::clone(service)),
            ..self
        }
    }

    /// The policies for a cross-namespace route's backend that another waypoint serves, if the control plane sent them.
    pub(crate) fn for_backend(self, backend: &NamespacedHostname) -> Option<Self> {
        let service = Arc::clone(self.service.as_ref()?.backend(backend)?);
        Some(Self {
            service: Some(service),
            is_served: false,
            ..self
        })
    }

    /// The empty policy set, for a backend without a waypoint.
    pub(crate) fn without_policies(self) -> Self {
        Self {
            service: None,
            is_served: false,
            ..self
        }
    }

    /// Why all traffic to the workload is denied, if it is. A service expresses this in its routes instead.
    pub(crate) fn deny_all_reason(
        &self,
        conn: &ConnectionAttrs,
        kind: TrafficKind,
    ) -> Option<&str> {
        let port = conn.destination.port();
        match (&conn.service, &self.service) {
            _ if self.selecting.is_some() => None,
            // A detour passes no route.
            (Some(_), Some(config)) if conn.detour.is_some() => {
                let is_closed = config.port(port).is_none_or(route::Port::rejects_all);
                is_closed.then_some("a Service that guards the port is closed to all clients")
            }
            (None, _) => self.settings.deny_all_reason(port, kind),
            _ => None,
        }
    }

    fn waypoint_wide<'s, T>(&self, all: &'s [T]) -> &'s [T] {
        if self.is_served { all } else { &[] }
    }

    pub(crate) fn policies(&self) -> impl Iterator<Item = &Policy> + Clone {
        let (waypoint_wide, service, selecting) = match &self.selecting {
            Some(selecting) => (&[][..], None, &**selecting),
            None => (
                self.waypoint_wide(&self.settings.policies),
                self.service.as_ref(),
                &[][..],
            ),
        };
        waypoint_wide
            .iter()
            .chain(service.into_iter().flat_map(|service| service.policies()))
            .chain(selecting.iter().filter_map(|whole| compiled(whole)))
    }

    /// Whether the service has an ALLOW policy, which may admit more than those of the waypoint.
    pub(crate) fn has_own_allow(&self) -> bool {
        let mut own = self.service.iter().flat_map(|service| service.policies());
        own.any(|policy| policy.action() == rbac::Action::Allow && !policy.is_dry_run())
    }

    /// Whether any policy matches on a header.
    pub(crate) fn reads_headers(&self) -> bool {
        self.policies().any(Policy::reads_headers)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = String> {
        self.policies().map(|policy| policy.name().to_owned())
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = ObjectRef> {
        self.policies().filter_map(|policy| {
            Some(ObjectRef {
                dry_run: policy.is_dry_run(),
                ..mesh::policy_object(policy.name())?
            })
        })
    }

    /// A denial with its rule or, if none has matched, with the ALLOW policies that could have.
    pub(crate) fn denial(&self, verdict: &rbac::Verdict<'_>) -> Denial {
        const MAX_LISTED: usize = 8;

        if verdict.rule().is_some() {
            return Denial::new(verdict_cause(verdict), verdict);
        }
        let allowing = self
            .policies()
            .filter(|policy| policy.action() == rbac::Action::Allow && !policy.is_dry_run());
        let names = Vec::from_iter(allowing.map(Policy::name).take(MAX_LISTED));
        let objects = names.iter().filter_map(|name| mesh::policy_object(name));
        Denial::new(
            Cause::new(Code::NoAllowRule, objects),
            format_args!("{verdict} ({})", names.join(", ")),
        )
    }

    /// The service's plugins, which include the waypoint's, or else the waypoint's.
    pub(crate) fn plugins(&self) -> &PluginList {
        match (&self.service, self.is_served) {
            _ if self.selecting.is_some() => PluginList::none(),
            (Some(service), _) => &service.plugins,
            (None, true) => &self.settings.plugins,
            (None, false) => PluginList::none(),
        }
    }

    /// The name of a plugin of this kind for the port, if there is one.
    pub(crate) fn any_plugin(&self, kind: PluginKind, port: u16) -> Option<&str> {
        Some(&self.plugins().select(kind, port).next()?.name)
    }

    /// The service's telemetry configuration, or else the waypoint's.
    pub fn telemetry(&self) -> Option<&Arc<Telemetry>> {
        let service = self.service.as_ref();
        let per_service = service.and_then(|service| service.telemetry.as_ref());
        per_service.or(self.settings.telemetry.as_ref())
    }

    /// Verifies the request's JWTs and writes the configured claim headers for the upstream.
    ///
    /// # Errors
    /// If the request must be rejected with 401.
    pub fn authenticate(
        &self,
        head: &mut request::Parts,
        now: i64,
        outdated: &OutdatedKeys,
    ) -> Result<Option<VerifiedJwt>, JwtError> {
        jwt::authenticate(self.jwt_rules(), head, now, |source| {
            outdated.report(source, Instant::now())
        })
    }

    fn jwt_rules(&self) -> impl Iterator<Item = &JwtRule> + Clone {
        let per_service = self.service.iter().flat_map(|service| service.jwt_rules());
        self.waypoint_wide(&self.settings.jwt_rules)
            .iter()
            .chain(per_service)
    }

    pub(crate) fn requires_token(&self) -> bool {
        self.jwt_rules().any(JwtRule::is_required)
    }

    pub(crate) fn has_jwt_rules(&self) -> bool {
        self.jwt_rules().next().is_some()
    }

    /// Whether the port has token rules, or [guards its requests](Self::guards_requests), or has HTTP plugins.
    pub(crate) fn checks_requests(&self, conn: &ConnectionAttrs) -> bool {
        self.has_jwt_rules()
            || self.guards_requests(conn)
            || self
                .any_plugin(PluginKind::Http, conn.destination.port())
                .is_some()
    }

    /// Whether a request on this connection may need a token or an authorizer. Other protocols need neither, so the connection
    /// is relayed as TCP only while it carries no HTTP.
    pub(crate) fn guards_requests(&self, conn: &ConnectionAttrs) -> bool {
        let access = self.tcp_context(conn);
        self.requires_token() || self.custom_matches(&access).any(|custom| !custom.dry_run)
    }

    /// The names of the headers, query parameters and cookies that hold tokens.
    pub(crate) fn token_names(&self) -> impl Iterator<Item = &str> {
        self.jwt_rules().flat_map(JwtRule::token_names)
    }

    /// The headers that only a verified token may fill.
    pub fn claim_headers(&self) -> impl Iterator<Item = &HeaderName> {
        self.jwt_rules().flat_map(JwtRule::output_headers)
    }

    /// Whether no authorization policy applies.
    pub fn is_empty(&self) -> bool {
        self.policies().next().is_none()
    }

    /// Whether any policy matches on the SNI.
    pub(crate) fn uses_sni(&self) -> bool {
        self.policies().any(Policy::uses_sni)
    }

    /// See [`Policy::distinguishes`].
    pub(crate) fn distinguishes(&self, server_name: Option<&str>, host: &str) -> bool {
        self.policies()
            .any(|policy| policy.distinguishes(server_name, host))
    }

    /// Builds the policy input for an HTTP request.
    pub fn http_context<'r>(
        &'r self,
        conn: &'r ConnectionAttrs,
        request: RequestAttrs<'r>,
    ) -> AccessContext<'r> {
        let connection = self.tcp_context(conn);
        AccessContext {
            remote_ip: self.settings.remote_ip(
                conn.source_ip,
                conn.identity.as_ref(),
                request.headers,
            ),
            request: Some(request),
            server_name: match connection.server_name {
                ServerName::NotInspected => ServerName::Absent,
                known => known,
            },
            ..connection
        }
    }

    /// Builds the policy input for an opaque TCP connection.
    pub(crate) fn tcp_context<'r>(&'r self, conn: &'r ConnectionAttrs) -> AccessContext<'r> {
        AccessContext {
            identity: conn.identity.as_ref(),
            address_owner: conn.address_owner.as_ref(),
            source_ip: conn.source_ip,
            remote_ip: Some(conn.source_ip),
            destination_ips: &conn.destination_ips,
            destination_port: conn.destination.port(),
            trust_domains: &self.settings.trust_domains,
            server_name: match conn.server_name.get() {
                None => ServerName::NotInspected,
                Some(None) => ServerName::Absent,
                Some(Some(name)) => ServerName::Named(name),
            },
            request: None,
        }
    }

    /// The matching CUSTOM rules, whose authorizers must be called first.
    pub fn custom_matches<'r>(
        &'r self,
        access: &AccessContext<'_>,
    ) -> impl Iterator<Item = CustomMatch<'r>> {
        rbac::custom_matches(self.policies(), access)
    }

    pub fn decide(&self, access: &AccessContext<'_>) -> Decision<'_> {
        rbac::decide(self.policies(), access)
    }

    /// The first matching rule of each gRPC authorizer that must be asked about a connection.
    pub(crate) fn connection_checks(
        &self,
        conn: &ConnectionAttrs,
    ) -> Vec<(CustomMatch<'_>, &ExtAuthzConfig)> {
        let mut checks: Vec<(CustomMatch<'_>, _)> = Vec::new();
        for custom in self.custom_matches(&self.tcp_context(conn)) {
            if let Ok(config) = self.settings.ext_authz_config(custom.authorizer)
                && config.is_grpc()
                && !custom.dry_run
                && conn.protocol == network_policy::Protocol::Tcp
                && checks
                    .iter()
                    .all(|(other, _)| other.authorizer != custom.authorizer)
            {
                checks.push((custom, config));
            }
        }
        checks
    }

    /// What these policies need of a new connection.
    pub(crate) fn opaque_checks(&self, conn: &ConnectionAttrs, payload: Payload) -> OpaqueChecks {
        let checks = self.connection_checks(conn).into_iter();
        OpaqueChecks {
            payload: match payload {
                Payload::Unknown if self.guards_requests(conn) => Payload::Scanned,
                known => known,
            },
            authorizers: checks.map(|(custom, _)| custom.authorizer.into()).collect(),
        }
    }

    /// Why a matching CUSTOM rule denies a connection without a check, if it does.
    fn custom_refusal(&self, custom: &CustomMatch<'_>, conn: &ConnectionAttrs) -> Option<&str> {
        let is_asked = |opaque: &OpaqueChecks| {
            opaque
                .authorizers
                .iter()
                .any(|name| **name == *custom.authorizer)
        };
        match self.settings.ext_authz_config(custom.authorizer) {
            _ if custom.dry_run => None,
            Err(reason) => Some(reason),
            Ok(config) if config.is_grpc() => (!conn.opaque.get().is_none_or(is_asked))
                .then_some("it has not been asked about this connection"),
            // As in Istio, an HTTP authorizer is not asked about other protocols.
            Ok(_) => (!custom.is_for_requests).then_some("it can only check HTTP requests"),
        }
    }

    /// Authorizes an opaque TCP connection, apart from its [checks](Self::connection_checks).
    ///
    /// # Errors
    /// The reason for the denial.
    pub(crate) fn authorize_tcp(&self, conn: &ConnectionAttrs) -> Result<Decision<'_>, Denial> {
        if let Some(reason) = self.deny_all_reason(conn, TrafficKind::Opaque) {
            return Err(Denial::other(reason));
        }
        if conn.payload() == Some(Payload::Unknown) && self.guards_requests(conn) {
            return Err(Denial::other(
                "it may carry HTTP requests, which now need a token or an authorizer",
            ));
        }

        let access = self.tcp_context(conn);
        let refusal = self
            .custom_matches(&access)
            .find_map(|custom| Some((custom, self.custom_refusal(&custom, conn)?)));
        if let Some((
            CustomMatch {
                rule, authorizer, ..
            },
            reason,
        )) = refusal
        {
            let cause = Cause::new(Code::ExternalAuthorization, rule_object(rule));
            return Err(Denial::new(
                cause,
                format_args!("denied by {rule}: authorizer {authorizer:?}: {reason}"),
            ));
        }
        let decision = self.decide(&access);
        match decision.verdict.is_denied() {
            true => Err(self.denial(&decision.verdict)),
            false => Ok(decision),
        }
    }
}
