// SPDX-License-Identifier: Apache-2.0
//! Enforces the rules with HTTP conditions of the policies that select an endpoint. No I/O.
//!
//! The endpoint's ztunnel cannot see requests, so it denies all that such a DENY rule may match, and lacks such ALLOW rules. A waypoint checks each request
//! as the endpoint will get it, and tells that ztunnel which version of the rules it has used. A replica that lacks the
//! rules, or has another version, is therefore denied.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use admin_api::cause::{Cause, Code};
use l7_rules::authz::rbac::{self, AccessContext, RequestAttrs, ServerName};
use l7_rules::route::RouteRequest;
use l7_rules::validate::path;
use mesh::guard::Checks;
use mesh::policy::RulesDigest;
use mesh::workload::TunnelProtocol;
use mesh::{DenyReason, PolicySet, Workload};
use serde_json::{Map, Value};

use super::endpoint;
use super::inbound::InboundCaller;
use crate::failure::{Denial, Failure};
use crate::local::LocalInfo;
use crate::state::XdsState;

/// What authenticating a request has shown, besides the client's mesh identity.
#[derive(Debug, Clone, Default)]
pub(crate) struct Credentials {
    /// The claims of its verified JWT.
    pub claims: Option<Arc<Map<String, Value>>>,
    /// The client behind the trusted proxies; `None` if their entry is not an address.
    pub remote_ip: Option<IpAddr>,
    /// What this waypoint has checked. `None` for its own requests, and at an ingress gateway.
    pub checks: Option<Arc<Checks>>,
    /// Whether it takes over its upstream connection, which may then name its client for any later policy.
    pub is_upgrade: bool,
}

/// The request rules of one port of an endpoint.
pub(crate) struct EndpointRules<'x> {
    xds: &'x XdsState,
    local: &'x LocalInfo,
    policies: PolicySet,
    destination: SocketAddr,
}

impl<'x> EndpointRules<'x> {
    /// `None` if there are none to enforce. An ingress gateway is an ordinary client, and enforces none.
    pub(crate) fn find(
        xds: &'x XdsState,
        local: &'x LocalInfo,
        workload: &Workload,
        port: u16,
    ) -> Option<Self> {
        if !xds.mesh.has_request_rules()
            || xds.listeners.is_some()
            || workload.protocol_for(port) != TunnelProtocol::Hbone
        {
            return None;
        }
        let ip = workload.addresses.first().copied();
        Some(Self {
            xds,
            local,
            policies: xds.mesh.policies_for(workload),
            destination: SocketAddr::new(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port),
        })
    }

    /// Replaces the endpoint's first address with the one that is dialled.
    pub(crate) fn at(self, destination: SocketAddr) -> Self {
        Self {
            destination,
            ..self
        }
    }

    /// Authorizes an opaque connection, to which HTTP conditions do not apply.
    pub(crate) fn check_connection(&self, caller: InboundCaller<'_>) -> Result<(), Failure> {
        let connection = endpoint::as_direct(self.xds, self.local, caller, self.destination);
        match self.policies.request_rule_for(&connection) {
            Some(rule) => {
                let reason = DenyReason::Rule(rule);
                Err(Failure::Denied(Denial::new(
                    reason.cause(&self.policies),
                    reason,
                )))
            }
            None => Ok(()),
        }
    }

    /// Authorizes a request. Returns the digest of the rules, if there are any.
    pub(crate) fn check_request(
        &self,
        caller: InboundCaller<'_>,
        credentials: &Credentials,
        request: &RouteRequest<'_>,
    ) -> Result<Option<RulesDigest>, Failure> {
        // A rewrite can form a dot segment, which the endpoint may or may not resolve.
        let settings = self.xds.settings.as_ref();
        let mode = settings.map(|settings| settings.normalization);
        let normalized = path::normalize(request.path, mode.unwrap_or_default());
        let digest = self.policies.request_rules_digest();
        match normalized {
            Ok(path) if path == request.path => {}
            Ok(path) => self.decide(caller, credentials, request, &path)?,
            Err(error) if digest.is_some() => return Err(Failure::Denied(Denial::other(error))),
            Err(_) => {}
        }
        self.decide(caller, credentials, request, request.path)?;
        Ok(digest)
    }

    fn decide(
        &self,
        caller: InboundCaller<'_>,
        credentials: &Credentials,
        request: &RouteRequest<'_>,
        path: &str,
    ) -> Result<(), Failure> {
        let settings = self.xds.settings.as_ref();
        let access = AccessContext {
            identity: caller.identity,
            address_owner: endpoint::address_owner(self.xds, self.local, caller),
            source_ip: caller.ip,
            remote_ip: credentials.remote_ip,
            destination_ips: &[self.destination.ip().to_canonical()],
            destination_port: self.destination.port(),
            trust_domains: settings.map_or(&[], |settings| &settings.trust_domains),
            server_name: ServerName::Absent,
            request: Some(RequestAttrs {
                method: request.method.as_str(),
                authority: request.authority,
                path,
                query: request.query,
                headers: request.headers,
                jwt: credentials.claims.as_deref(),
                assumption: None,
            }),
        };

        let mut allowing = Vec::new();
        for (policy, rules) in self.policies.request_rules() {
            let Some(compiled) = super::compiled(&rules.whole) else {
                return Err(Failure::Denied(Denial::other(format_args!(
                    "policy {} is malformed",
                    policy.key()
                ))));
            };
            if compiled.action() == rbac::Action::Allow {
                allowing.push(compiled);
                continue;
            }
            let verdict = rbac::decide([compiled].into_iter(), &access).verdict;
            if verdict.is_denied() {
                return Err(Failure::Denied(Denial::new(
                    super::verdict_cause(&verdict),
                    verdict,
                )));
            }
        }

        if allowing.is_empty() || !rbac::verdict(allowing.iter().copied(), &access).is_denied() {
            return Ok(());
        }
        // The ztunnel that started a detour has compared the other ALLOW rules with the real caller.
        let checks = credentials.checks.as_deref();
        let is_allowed = match checks.filter(|checks| checks.is_return) {
            Some(checks) => !checks.needs_allow_rule,
            None => {
                let connection =
                    endpoint::as_forwarded(self.xds, self.local, caller, checks, self.destination);
                self.policies.not_allowed(&connection).is_none()
            }
        };
        if is_allowed {
            return Ok(());
        }
        let names = Vec::from_iter(allowing.iter().map(|policy| policy.name()));
        Err(Failure::Denied(Denial::new(
            Cause::new(
                Code::NoAllowRule,
                names.iter().filter_map(|name| mesh::policy_object(name)),
            ),
            format_args!(
                "denied: no rule of the endpoint's ALLOW policies matches ({})",
                names.join(", ")
            ),
        )))
    }
}
