// SPDX-License-Identifier: Apache-2.0
//! Gateways and GatewayClasses in the index: what a change marks dirty, and the waypoint-wide configuration of a
//! Gateway.

use std::sync::Arc;

use prost::Message as _;
use proto::waypoint as wire;

use crate::index::links::{link, unlink};
use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::gateway_api::gateway;
use crate::input::istio::target_refs::TargetKey;
use crate::input::route::tables::TrafficBlock;
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;

impl Index {
    pub(in crate::index) fn set_gateway(
        &mut self,
        name: &NamespacedName,
        after: Option<gateway::Gateway>,
    ) {
        let ns = self.store.objects_in(&name.namespace);
        let before = ns.and_then(|ns| ns.gateways.get(&name.name)).cloned();
        if before == after {
            return;
        }
        let dependents = self.gateway_dependents.get(name).into_iter().flatten();
        self.dirty.extend(dependents.cloned());
        self.dirty.insert(DirtyKey::Waypoint(name.clone()));
        if let Some(before) = &before {
            unlink(&mut self.store.gateways_by_class, &before.class, name);
        }
        if let Some(after) = &after {
            link(&mut self.store.gateways_by_class, &after.class, name);
        }
        // The status of a class's policies depends on whether it has any Gateway.
        for gateway in before.iter().chain(&after) {
            self.mark_policies_for(&TargetKey::GatewayClass(gateway.class.clone()));
        }
        let network = |gateway: Option<&gateway::Gateway>| {
            let gateway = gateway.and_then(|gateway| gateway.network_gateway.as_ref());
            gateway.map(|gateway| gateway.network.clone())
        };
        let (old, new) = (network(before.as_ref()), network(after.as_ref()));
        self.change_network_gateway(name, old.as_deref(), new.as_deref(), |index| {
            let ns = index.store.objects_mut(&name.namespace);
            replace(&mut ns.gateways, &name.name, after);
        });
        self.prune_namespace(&name.namespace);
    }

    pub(in crate::index) fn set_class(&mut self, name: &Arc<str>, after: Option<gateway::Class>) {
        let before = match &after {
            Some(class) => self.store.classes.insert(name.to_string(), class.clone()),
            None => self.store.classes.remove(&**name),
        };
        if before != after {
            let gateways = self.store.gateways_by_class.get(&**name);
            let gateways = gateways.into_iter().flatten();
            let dependents = gateways
                .filter_map(|gateway| self.gateway_dependents.get(gateway))
                .flatten();
            self.dirty.extend(dependents.cloned());
            self.mark_policies_for(&TargetKey::GatewayClass(name.to_string()));
        }
    }

    /// The service account that a Gateway's pods run as.
    pub fn gateway_service_account(&self, name: &NamespacedName) -> Option<&str> {
        Some(&self.store.gateway(name)?.0.service_account)
    }

    /// Derives the configuration that applies to all traffic of a waypoint.
    pub(in crate::index) fn derive_waypoint(&self, name: &NamespacedName) -> Option<Derived> {
        let gateway = self.store.gateway(name).map(|(gateway, _)| gateway);
        if gateway.is_none() && !self.is_ingress(name) {
            return None;
        }
        // For a gateway without a class, this still finds the policies that fail closed in the whole mesh.
        let class = TargetKey::GatewayClass(
            gateway
                .map(|gateway| gateway.class.clone())
                .unwrap_or_default(),
        );
        let mut policies = self.policies_for(&TargetKey::Gateway(name.clone()));
        policies.extend(self.policies_for(&class));
        policies.extend(self.outdated_waypoint_policy(name));
        let mut jwt_rules = self.jwt_rules_for(&TargetKey::Gateway(name.clone()));
        jwt_rules.extend(self.jwt_rules_for(&class));
        let plugins = self.plugins_for_all_traffic(name);
        let config = &self.store.mesh_config;
        let trust_domain = std::iter::once(self.mesh.trust_domain.as_str());
        let aliases = config.trust_domain_aliases.iter().map(String::as_str);
        let mut message = wire::Waypoint {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            policies,
            path_normalization: config.path_normalization.into(),
            trusted_hops: config.trusted_hops,
            trusted_gateways: gateway
                .map_or_else(Vec::new, |gateway| gateway.trusted_gateways.clone()),
            trust_domains: trust_domain.chain(aliases).map(str::to_owned).collect(),
            authorizers: config.authorizers().collect(),
            explain: gateway.is_some_and(|gateway| gateway.explain_policies),
            token_rules: jwt_rules,
            closures: plugins
                .blocks
                .into_iter()
                .map(TrafficBlock::into_proto)
                .collect(),
            plugins: plugins.references,
            telemetry: self.telemetry_for(name, None),
        };
        self.add_gateway_policies(name, &mut message);
        // A policy that matches in several ways applies once.
        message
            .policies
            .sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        message.policies.dedup();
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
}
