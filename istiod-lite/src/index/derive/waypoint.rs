// SPDX-License-Identifier: Apache-2.0
//! Derives the waypoint-wide configuration of a Gateway, and the status of the policies that waypoints enforce.

use prost::Message as _;
use proto::waypoint as wire;

use super::{Derived, Index};
use crate::model::gateway::Readiness;
use crate::model::{NamespacedName, Problem};
use crate::status::policies::{self, TargetState};
use crate::status::{self, Verdict};
use crate::translate::policy::{Policy, Target, TargetKey};
use crate::translate::route::ParentKey;
use crate::translate::route::tables::TrafficBlock;
use crate::translate::waypoint::Binding;
use crate::xds_cache::ResourceType;

impl Index {
    /// The authorization policies that apply to a target.
    pub(super) fn policies_for(&self, target: &TargetKey) -> Vec<wire::Policy> {
        let namespace = TargetKey::Namespace(match target {
            TargetKey::Gateway(name) | TargetKey::Service(name) | TargetKey::ServiceEntry(name) => {
                name.namespace.to_string()
            }
            TargetKey::GatewayClass(_) => self.mesh.root_namespace.clone(),
            TargetKey::Namespace(namespace) => namespace.clone(),
        });
        let (store, keys) = (&self.store, [target, &namespace]);
        let names = keys
            .iter()
            .filter_map(|key| store.policies_by_target.get(key));
        let policies = names.flatten().filter_map(|name| {
            let ns = store.objects_in(&name.namespace)?;
            ns.policies.get(&name.name)?.for_waypoints.clone()
        });
        let names = keys
            .iter()
            .filter_map(|key| store.authentications_by_target.get(key));
        let denials = names.flatten().filter_map(|name| {
            let ns = store.objects_in(&name.namespace)?;
            ns.authentications.get(&name.name)?.deny_policy.clone()
        });
        policies.chain(denials).collect()
    }

    /// The JWT rules that apply to a target, with their fetched JWKS.
    pub(super) fn jwt_rules_for(&self, target: &TargetKey) -> Vec<wire::TokenRule> {
        let names = self.store.authentications_by_target.get(target);
        let rules = names.into_iter().flatten().filter_map(|name| {
            let ns = self.store.objects_in(&name.namespace)?;
            Some(&ns.authentications.get(&name.name)?.rules)
        });
        let resolved = rules.flatten().map(|rule| {
            let mut message = rule.message.clone();
            if let (Some(source), true) = (&rule.jwks_source, message.no_keys.is_empty()) {
                match self.store.jwks.get(source) {
                    Some(Ok(jwks)) => message.keys.clone_from(jwks),
                    Some(Err(reason)) => message.no_keys.clone_from(reason),
                    None => message.no_keys = format!("{source}: not fetched yet"),
                }
            }
            message
        });
        resolved.collect()
    }

    /// Derives the configuration that applies to all traffic of a waypoint.
    pub(super) fn derive_waypoint(&self, name: &NamespacedName) -> Option<Derived> {
        let (gateway, _) = self.store.gateway(name)?;
        let mut policies = self.policies_for(&TargetKey::Gateway(name.clone()));
        policies.extend(self.policies_for(&TargetKey::GatewayClass(gateway.class.clone())));
        // A policy that targets both the Gateway and its class applies once.
        policies.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        policies.dedup();
        let mut jwt_rules = self.jwt_rules_for(&TargetKey::Gateway(name.clone()));
        jwt_rules.extend(self.jwt_rules_for(&TargetKey::GatewayClass(gateway.class.clone())));
        let blocks = self.blocked_by_plugins(None, name).into_iter();
        let config = &self.store.mesh_config;
        let trust_domain = std::iter::once(self.mesh.trust_domain.as_str());
        let aliases = config.trust_domain_aliases.iter().map(String::as_str);
        let message = wire::Waypoint {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            policies,
            path_normalization: config.path_normalization.into(),
            trusted_hops: config.trusted_hops,
            trusted_gateways: gateway.trusted_gateways.clone(),
            trust_domains: trust_domain.chain(aliases).map(str::to_owned).collect(),
            authorizers: config.authorizers().collect(),
            explain: gateway.explain_policies,
            token_rules: jwt_rules,
            closures: blocks.map(TrafficBlock::into_proto).collect(),
            telemetry: self.telemetry_for(name, None),
        };
        Some(Derived {
            waypoint_resources: vec![(
                ResourceType::Waypoint,
                name.clone(),
                name.to_string(),
                message.encode_to_vec().into(),
            )],
            ..Derived::default()
        })
    }

    /// Why the ext_authz provider of a CUSTOM policy is unusable, if it is.
    pub(super) fn provider_error(&self, policy: &Policy) -> Option<String> {
        let message = policy.for_waypoints.as_ref()?;
        if message.action() != wire::PolicyAction::Custom {
            return None;
        }
        let reason = self
            .store
            .mesh_config
            .authorizer_error(&message.authorizer)?;
        Some(format!(
            "provider {:?} {reason}; requests that match the rules are denied",
            message.authorizer
        ))
    }

    /// A note on how a policy that matches the remote IP differs from Istio, unless all its waypoints name trusted
    /// gateways.
    pub(super) fn remote_ip_note(
        &self,
        policy: &Policy,
        gateways: &[NamespacedName],
    ) -> Option<String> {
        let rules = policy.for_waypoints.iter().flat_map(|policy| &policy.rules);
        let matches = rules
            .flat_map(|rule| &rule.clauses)
            .flat_map(|clause| &clause.matches);
        let mut conditions = matches.flat_map(|matcher| &matcher.conditions);
        let is_configured = |name| {
            let gateway = self.store.gateway(name);
            gateway.is_some_and(|(gateway, _)| !gateway.trusted_gateways.is_empty())
        };
        let differs = conditions
            .any(|condition| condition.attribute() == wire::Attribute::RemoteIp)
            && (gateways.is_empty() || !gateways.iter().all(is_configured));
        differs.then(|| {
            format!(
                "unlike in Istio, remoteIpBlocks and remote.ip use X-Forwarded-For only if the waypoint's {} \
                 annotation names the client, or the mesh sets numTrustedProxies",
                crate::wellknown::TRUSTED_GATEWAYS
            )
        })
    }

    /// Derives the status of a RequestAuthentication.
    pub(super) fn derive_authentication(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let config = ns.authentications.get(&name.name)?;
        let mut gateways = Vec::new();
        let targets = self.resolve_targets(&config.targets, &mut gateways);
        let errors: Vec<String> = config.problems.iter().map(Problem::to_string).collect();
        let message = Some(errors.join("; ")).filter(|message| !message.is_empty());
        let condition = match targets.as_slice() {
            [] => Some(status::waypoint_accepted(
                Verdict::False,
                "UnsupportedValue",
                message.unwrap_or_default(),
            )),
            targets => policies::waypoint_accepted(targets, message.as_deref(), None),
        };
        let invalid = config.invalid.as_deref();
        let condition = condition.map(|condition| policies::unless_invalid(condition, invalid));
        Some(Derived {
            conditions: condition.into_iter().collect(),
            gateways,
            ..Derived::default()
        })
    }

    /// Resolves each of a policy's target references.
    pub(super) fn resolve_targets(
        &self,
        targets: &[Target],
        gateways: &mut Vec<NamespacedName>,
    ) -> Vec<policies::PolicyTarget> {
        let resolved = targets.iter().map(|target| policies::PolicyTarget {
            name: target.display_name.clone(),
            state: match &target.key {
                Ok(key) => self.resolve_target(key, gateways),
                Err(reason) => TargetState::Invalid(reason.clone()),
            },
        });
        resolved.collect()
    }

    fn resolve_target(&self, key: &TargetKey, gateways: &mut Vec<NamespacedName>) -> TargetState {
        let parent = match key {
            TargetKey::GatewayClass(name) if self.store.classes.contains_key(name) => {
                return TargetState::Bound(name.clone());
            }
            // Gateways of the class are served even if the GatewayClass object is missing.
            TargetKey::GatewayClass(name) if self.store.gateways_by_class.contains_key(name) => {
                return TargetState::Bound(name.clone());
            }
            TargetKey::GatewayClass(_) => return TargetState::Missing,
            TargetKey::Namespace(namespace) => return TargetState::Bound(namespace.clone()),
            TargetKey::Gateway(name) => {
                gateways.push(name.clone());
                return match self.store.gateway(name) {
                    Some((gateway, _)) if gateway.readiness == Readiness::Ready => {
                        TargetState::Bound(name.to_string())
                    }
                    _ => TargetState::Missing,
                };
            }
            TargetKey::Service(name) => ParentKey::Service(name.clone()),
            TargetKey::ServiceEntry(name) => ParentKey::ServiceEntry(name.clone()),
        };
        match self.parent_service(&parent, gateways) {
            None => TargetState::Missing,
            Some((_, Binding::Bound { gateway, .. })) => TargetState::Bound(gateway.to_string()),
            Some((_, Binding::Unbound | Binding::Rejected { .. })) => TargetState::NoWaypoint,
        }
    }
}
