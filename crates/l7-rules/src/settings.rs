// SPDX-License-Identifier: Apache-2.0
//! Waypoint-wide settings, compiled from [`proto::waypoint::Waypoint`]. No I/O.
//!
//! If any part is invalid or unsupported, the whole resource is rejected.

use std::net::IpAddr;
use std::sync::Arc;

use http::HeaderMap;
use proto::waypoint as wire;
use spiffe::SpiffeId;

use crate::authz::ext_authz::{Authorizer, ExtAuthzConfig};
use crate::authz::jwt::{JwtRule, JwtRuleError};
use crate::authz::rbac::{Policy, PolicyError};
use crate::plugin::{PluginError, PluginList};
use crate::rate_limit::RateLimitServer;
use crate::telemetry::Telemetry;
use crate::validate::path::Normalization;
use crate::{pattern, telemetry};

/// The settings that apply to all destinations of this waypoint.
#[derive(Debug, Default)]
pub struct Settings {
    /// The authorization policies that target its Gateway or GatewayClass.
    pub policies: Box<[Policy]>,
    /// The JWT rules that target its Gateway or GatewayClass.
    pub jwt_rules: Box<[JwtRule]>,
    pub normalization: Normalization,
    /// How many proxies in front of the waypoint are trusted for `X-Forwarded-For`.
    pub trusted_hops: u32,
    /// Service accounts as `namespace/name`. If there are any, only these clients count as such proxies.
    pub trusted_gateways: Box<[String]>,
    /// Whether the peer's address is added to `X-Forwarded-For` before policies and routes see it, as at Istio's gateways.
    pub appends_peer_first: bool,
    /// The mesh's trust domain and its aliases.
    pub trust_domains: Box<[Box<str>]>,
    pub authorizers: Box<[Authorizer]>,
    /// The valid ones. A limit that names another refuses its requests.
    pub rate_limit_servers: Box<[RateLimitServer]>,
    /// Whether responses name the deciding policy rule in a header.
    pub explain: bool,
    /// Whether requests to hosts outside the cluster keep the headers with the client's identity and address.
    pub names_client_outside: bool,
    /// Deny-all rules for traffic that is addressed to a workload.
    pub deny_all: Box<[DenyAllRule]>,
    /// The plugins for traffic that is not addressed to a service, which is all traffic of an ingress gateway.
    pub plugins: PluginList,
    /// The default Telemetry configuration, for destinations without their own.
    pub telemetry: Option<Arc<Telemetry>>,
}

/// A rule that denies all traffic to some ports.
#[derive(Debug)]
pub struct DenyAllRule {
    reason: Box<str>,
    /// Empty means all ports.
    ports: Box<[u32]>,
    http_only: bool,
}

/// Why the settings are rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("{0}")]
    Policy(#[from] PolicyError),
    #[error("{0}")]
    Jwt(#[from] JwtRuleError),
    #[error("{0}")]
    Plugin(#[from] PluginError),
    #[error("unsupported path normalization {0}")]
    Normalization(i32),
}

impl Settings {
    /// Compiles a resource.
    ///
    /// # Errors
    /// If any part of it is invalid or unsupported.
    pub fn compile(waypoint: &wire::Waypoint) -> Result<Self, SettingsError> {
        let value = waypoint.path_normalization;
        let normalization = match wire::PathNormalization::try_from(value) {
            Ok(wire::PathNormalization::Base) => Normalization::Base,
            Ok(wire::PathNormalization::None) => Normalization::None,
            Ok(wire::PathNormalization::MergeSlashes) => Normalization::MergeSlashes,
            Ok(wire::PathNormalization::DecodeAndMergeSlashes) => {
                Normalization::DecodeAndMergeSlashes
            }
            Err(_) => return Err(SettingsError::Normalization(value)),
        };
        let policies = waypoint.policies.iter();
        let policies = policies.filter(|policy| policy.name != proto::OUTDATED_WAYPOINT_POLICY);
        let policies = policies.map(Policy::compile);
        let jwt_rules = waypoint.token_rules.iter().map(JwtRule::compile);
        let authorizers = waypoint.authorizers.iter().map(Authorizer::compile);
        let trust_domains = waypoint.trust_domains.iter();
        let closures = waypoint.closures.iter();
        let deny_all = closures
            .filter(|rule| !rule.without_plugins)
            .map(|rule| DenyAllRule {
                reason: rule.why.as_str().into(),
                ports: rule.ports.as_slice().into(),
                http_only: rule.requests_only,
            });
        Ok(Self {
            policies: policies.collect::<Result<_, _>>()?,
            jwt_rules: jwt_rules.collect::<Result<_, _>>()?,
            normalization,
            trusted_hops: waypoint.trusted_hops,
            appends_peer_first: false,
            trusted_gateways: waypoint.trusted_gateways.as_slice().into(),
            trust_domains: trust_domains.map(|domain| domain.as_str().into()).collect(),
            authorizers: authorizers.collect(),
            rate_limit_servers: waypoint
                .rate_limit_servers
                .iter()
                .flat_map(RateLimitServer::compile)
                .collect(),
            explain: waypoint.explain,
            names_client_outside: waypoint.names_client_outside,
            deny_all: deny_all.collect(),
            plugins: PluginList::compile(&waypoint.plugins)?,
            telemetry: pattern::with_budgets(|| {
                telemetry::compile_or_warn(waypoint.telemetry.as_ref(), &waypoint.name)
            }),
        })
    }

    /// The client of a validated request. `None` if a trusted proxy has sent no address.
    pub fn remote_ip(
        &self,
        peer: IpAddr,
        identity: Option<&SpiffeId>,
        headers: &HeaderMap,
    ) -> Option<IpAddr> {
        let hops = match self.hops_trusted_from(identity) {
            0 => 0,
            hops => hops.saturating_add(self.appends_peer_first.into()),
        };
        crate::authz::rbac::remote_ip(peer, headers, hops)
    }

    /// How many entries at the end of this client's `X-Forwarded-For` are trusted.
    pub fn hops_trusted_from(&self, client: Option<&SpiffeId>) -> u32 {
        if self.trusted_gateways.is_empty() {
            return self.trusted_hops;
        }
        let Some(client) = client else {
            return 0;
        };
        let account = Some((client.namespace(), client.service_account()));
        let is_listed = |listed: &String| listed.split_once('/') == account;
        let mut domains = self.trust_domains.iter();
        let is_trusted = self.trusted_gateways.iter().any(is_listed)
            && domains.any(|domain| **domain == *client.trust_domain());
        if is_trusted {
            self.trusted_hops.max(1)
        } else {
            0
        }
    }

    /// The reason why all traffic of this kind to a workload's port is denied, if it is.
    pub fn deny_all_reason(&self, port: u16, kind: TrafficKind) -> Option<&str> {
        let applies = |rule: &&DenyAllRule| {
            let matches_port = rule.ports.is_empty() || rule.ports.contains(&port.into());
            matches_port && (kind == TrafficKind::Http || !rule.http_only)
        };
        self.deny_all.iter().find(applies).map(|rule| &*rule.reason)
    }

    /// The configuration of the named authorizer.
    ///
    /// # Errors
    /// If the authorizer is unknown, or its configuration is invalid.
    pub fn ext_authz_config(&self, name: &str) -> Result<&ExtAuthzConfig, &str> {
        let mut authorizers = self.authorizers.iter();
        match authorizers.find(|authorizer| *authorizer.name == *name) {
            Some(authorizer) => authorizer.config.as_ref().map_err(|reason| &**reason),
            None => Err("there is no such authorizer"),
        }
    }
}

/// How the traffic on a connection is proxied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficKind {
    /// HTTP requests, or not yet detected.
    Http,
    /// Opaque TCP, relayed without inspection.
    Opaque,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_addresses_are_trusted_only_from_the_listed_gateways() {
        let hops = |trusted_hops, gateways: &[&str], client: &str| {
            let settings = Settings::compile(&wire::Waypoint {
                trusted_hops,
                trusted_gateways: gateways.iter().map(|name| (*name).to_owned()).collect(),
                trust_domains: vec!["mesh".into()],
                ..wire::Waypoint::default()
            });
            let client = format!("spiffe://{client}").parse().unwrap();
            settings.unwrap().hops_trusted_from(Some(&client))
        };
        let gateway = "mesh/ns/edge/sa/ingress";
        assert_eq!(hops(0, &[], gateway), 0);
        assert_eq!(hops(2, &[], gateway), 2);
        assert_eq!(hops(0, &["edge/ingress"], gateway), 1);
        assert_eq!(hops(2, &["edge/ingress"], gateway), 2);
        assert_eq!(hops(2, &["misspelt"], gateway), 0);
        for other in [
            "mesh/ns/edge/sa/app",
            "mesh/ns/shop/sa/ingress",
            "other/ns/edge/sa/ingress",
        ] {
            assert_eq!(hops(2, &["edge/ingress"], other), 0, "{other}");
        }
    }

    #[test]
    fn deny_all_rules_match_by_port_and_traffic_kind() {
        let rule = |ports: &[u32], http_only| wire::Closure {
            why: format!("{ports:?}"),
            ports: ports.to_vec(),
            requests_only: http_only,
            without_plugins: ports == [81],
        };
        let settings = Settings::compile(&wire::Waypoint {
            closures: vec![rule(&[80], true), rule(&[81], true), rule(&[9000], false)],
            ..wire::Waypoint::default()
        })
        .unwrap();
        assert_eq!(
            settings.deny_all_reason(80, TrafficKind::Http),
            Some("[80]")
        );
        assert_eq!(settings.deny_all_reason(80, TrafficKind::Opaque), None);
        assert_eq!(
            settings.deny_all_reason(9000, TrafficKind::Http),
            Some("[9000]")
        );
        assert_eq!(
            settings.deny_all_reason(9000, TrafficKind::Opaque),
            Some("[9000]")
        );
        assert_eq!(settings.deny_all_reason(81, TrafficKind::Http), None);
        let all = Settings::compile(&wire::Waypoint {
            closures: vec![rule(&[], false)],
            ..wire::Waypoint::default()
        });
        assert!(
            all.unwrap()
                .deny_all_reason(1, TrafficKind::Opaque)
                .is_some()
        );
    }
}
