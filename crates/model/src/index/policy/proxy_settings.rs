// SPDX-License-Identifier: Apache-2.0
//! The configuration that applies to all traffic of a waypoint or an ingress gateway.

use kinds::Kind;
use proto::waypoint as wire;

use super::request_policies::RequestPolicies;
use super::telemetry::telemetry_for;
use crate::index::budget::Item;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::Derivation;
use crate::index::ingress::gateway::is_ingress;
use crate::index::ingress::policies::add_gateway_policies;
use crate::index::plugins::chain::plugins_for_all_traffic;
use crate::index::state::State;
use crate::index::workloads::hosts::provider_namespace;
use crate::input::istio::target_refs::TargetKey;
use crate::input::route::tables::TrafficBlock;
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;

/// The Waypoint resource of a Gateway, or of a gateway that has no Gateway object.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct ProxySettings(pub(crate) NamespacedName);

impl Derivation for ProxySettings {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let name = &self.0;
        let gateway = state.workloads.gateways.get(name);
        if gateway.is_none() && !is_ingress(state, name) {
            return None;
        }

        if state.ingress.workloads.is_refused(name) {
            return Some(Derived::default());
        }

        // For a gateway without a class, this still finds the policies that fail closed in the whole mesh.
        let class = gateway
            .map(|gateway| gateway.class.clone())
            .unwrap_or_default();
        let targets = [
            TargetKey::Gateway(name.clone()),
            TargetKey::GatewayClass(class),
        ];
        let mut policies = RequestPolicies::of_targets(state, &targets);
        let plugins = plugins_for_all_traffic(state, name);

        let config = state.mesh_config();
        let mut message = wire::Waypoint {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            policies: Vec::new(),
            path_normalization: config.path_normalization.into(),
            trusted_hops: config.trusted_hops,
            trusted_gateways: gateway
                .map_or_else(Vec::new, |gateway| gateway.trusted_gateways.clone()),
            trust_domains: trust_domains(state),
            authorizers: authorizers(state, &name.namespace),
            rate_limit_servers: rate_limit_servers(state, &name.namespace),
            explain: gateway.is_some_and(|gateway| gateway.explain_policies),
            names_client_outside: gateway.is_some_and(|gateway| gateway.names_client_outside),
            token_rules: Vec::new(),
            closures: plugins
                .blocks
                .into_iter()
                .map(TrafficBlock::into_proto)
                .collect(),
            plugins: plugins.references,
            telemetry: telemetry_for(state, name, None),
        };
        add_gateway_policies(state, name, &mut message, &mut policies);

        // A policy that matches in several ways applies once.
        policies
            .authorization
            .sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        policies.authorization.dedup();

        // Every proxy of a namespace has a copy of the policies for all of it. One without settings refuses all traffic.
        let object = state.ingress.gateways.objects().get(name);
        let created = object.map_or(0, |object| object.created);
        let place = "to its proxies, which refuse all traffic".to_owned();
        let item = Item::new(name.key(Kind::Gateway), created, place);

        let mut derived = Derived::default();
        let bytes = prost::Message::encoded_len(&message) + policies.bytes(state);
        if derived.charges.admit(state, item, bytes) {
            message.policies = policies.copy_authorization();
            message.token_rules = policies.jwt.to_proto(state);
            let resource =
                Resource::for_proxy(ResourceType::Waypoint, name, &name.to_string(), &message);
            derived.resources.push(resource);
        }
        Some(derived)
    }
}

/// The mesh's trust domain and its aliases.
pub(super) fn trust_domains(state: &State) -> Vec<String> {
    let mut all = vec![state.mesh().trust_domain.as_str().to_owned()];
    all.extend_from_slice(&state.mesh_config().trust_domain_aliases);
    all
}

/// The ext_authz providers, as the proxies of a namespace call them.
fn authorizers(state: &State, client: &str) -> Vec<wire::Authorizer> {
    let mut authorizers = Vec::from_iter(state.mesh_config().authorizers());
    for authorizer in &mut authorizers {
        if authorizer.namespace.is_empty() {
            authorizer.namespace = provider_namespace(state, &authorizer.hostname, client);
        }
    }
    authorizers
}

/// The rate limit servers, as the proxies of a namespace call them.
fn rate_limit_servers(state: &State, client: &str) -> Vec<wire::RateLimitServer> {
    let mut servers = Vec::from_iter(state.mesh_config().rate_limit_servers().cloned());
    for server in &mut servers {
        if server.namespace.is_empty() {
            server.namespace = provider_namespace(state, &server.hostname, client);
        }
    }
    servers
}
