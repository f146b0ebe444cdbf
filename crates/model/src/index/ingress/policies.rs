// SPDX-License-Identifier: Apache-2.0
//! The policies without `targetRefs` that apply to an ingress gateway. Unlike a waypoint, a gateway honours those that
//! select its pods, its namespace or the whole mesh.

use std::collections::BTreeSet;
use std::hash::Hash;

use proto::waypoint as wire;

use crate::index::engine::{ScopeIndex, ScopeKey};
use crate::index::policy::request_policies::RequestPolicies;
use crate::index::policy::targets::{policy_namespaces, selected_by_policy};
use crate::index::state::State;
use crate::input::istio::selector::WorkloadScope;
use crate::object::NamespacedName;
use crate::status::{Condition, GATEWAY_ACCEPTED, Verdict, condition, summarize};

/// The ingress gateways that a policy of this namespace applies to.
pub(crate) fn gateways_in_scope<'s>(
    state: &'s State,
    namespace: &str,
    scope: Option<&WorkloadScope>,
) -> Vec<&'s NamespacedName> {
    let namespace = if namespace == state.root_namespace() {
        ScopeKey::ANY_NAMESPACE
    } else {
        namespace
    };
    scope.map_or_else(Vec::new, |scope| {
        state.ingress.workloads.selected(namespace, scope.labels())
    })
}

/// The objects of the root namespace, and then of the gateway's own, that select it.
pub(crate) fn selecting_gateway<'s, V: Ord + Hash + Clone + 'static>(
    state: &State,
    scopes: &'s ScopeIndex<V>,
    gateway: &NamespacedName,
) -> std::vec::IntoIter<&'s V> {
    let label_sets = Vec::from_iter(state.ingress.workloads.label_sets(gateway));
    let mut objects = Vec::new();
    for namespace in policy_namespaces(state, &gateway.namespace) {
        objects.extend(BTreeSet::from_iter(
            scopes.selecting(namespace, &label_sets),
        ));
    }
    objects.into_iter()
}

/// The AuthorizationPolicies without `targetRefs` that apply to a gateway.
pub(super) fn authorizations_in_scope<'s>(
    state: &'s State,
    gateway: &NamespacedName,
) -> impl Iterator<Item = &'s wire::Policy> {
    let all = &state.policy.authorizations;
    selecting_gateway(state, &all.gateway_scopes, gateway)
        .filter_map(|name| all.get(name)?.for_gateways.as_ref())
}

/// Whether a policy's selector matches gateway pods and no others, so that it does not matter what ztunnel can enforce
/// of it.
pub(crate) fn selects_only_gateways(state: &State, namespace: &str, scope: &WorkloadScope) -> bool {
    let Some(selector) = scope.selector() else {
        return false;
    };
    if gateways_in_scope(state, namespace, Some(scope)).is_empty() {
        return false;
    }

    let pods = &state.workloads.pods;
    selected_by_policy(state, pods.labels(), namespace, selector)
        .all(|name| pods.get(name).is_some_and(|pod| pod.runs_gateway))
}

/// Adds what applies only to ingress gateways to their settings.
pub(crate) fn add_gateway_policies<'s>(
    state: &'s State,
    gateway: &NamespacedName,
    message: &mut wire::Waypoint,
    policies: &mut RequestPolicies<'s>,
) {
    let workloads = &state.ingress.workloads;
    let Some(workload) = workloads.all().get(gateway) else {
        return;
    };
    message.trusted_hops = workload.topology.trusted_hops;
    // Outside clients have no identity to trust.
    message.trusted_gateways.clear();

    policies
        .authorization
        .extend(authorizations_in_scope(state, gateway));

    let all = &state.policy.authentications;
    for authentication in
        selecting_gateway(state, &all.gateway_scopes, gateway).filter_map(|name| all.get(name))
    {
        policies.authorization.extend(&authentication.deny_policy);
        policies.jwt.add(authentication);
    }
}

/// The condition of a policy without `targetRefs`, if it applies to any gateway. `warning` says how it is not
/// applied as written.
pub(crate) fn gateway_accepted(
    state: &State,
    name: &NamespacedName,
    scope: Option<&WorkloadScope>,
    warning: Option<&str>,
) -> Option<Condition> {
    let gateways = gateways_in_scope(state, &name.namespace, scope);
    let (reason, message) = match warning {
        _ if gateways.is_empty() => return None,
        None => ("Accepted", served_by(&gateways)),
        Some(warning) => ("PartiallyInvalid", warning.to_owned()),
    };
    Some(condition(GATEWAY_ACCEPTED, Verdict::True, reason, message))
}
pub(crate) fn served_by(gateways: &[&NamespacedName]) -> String {
    format!("applied by {}", summarize(gateways).replace("; ", ", "))
}
