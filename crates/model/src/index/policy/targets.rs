// SPDX-License-Identifier: Apache-2.0
//! What a policy applies to: the workloads that its selector matches, and the objects that its `targetRefs` name.

use std::iter;

use crate::index::engine::LabelIndex;
use crate::index::findings::unmatched_selector;
use crate::index::state::State;
use crate::index::workloads::binding::{parent_service, requested_gateways};
use crate::input::gateway_api::gateway::Readiness;
use crate::input::istio::authorization_policy::status::{PolicyTarget, TargetState};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{Target, TargetKey};
use crate::input::route::ParentKey;
use crate::input::waypoint::binding::Binding;
use crate::object::{Labels, NamespacedName, Problem};
use crate::wellknown;

const EAST_WEST_TARGET: &str = "is served by east-west gateways, which enforce only AuthorizationPolicies with a selector on port 15008";

/// The namespaces whose policies can apply in `namespace`: the root namespace, then its own.
pub(crate) fn policy_namespaces<'a>(
    state: &'a State,
    namespace: &'a str,
) -> impl Iterator<Item = &'a str> {
    let root = state.root_namespace();
    iter::once(root).chain((namespace != root).then_some(namespace))
}

/// The objects that a policy's selector matches: in its namespace, or in all if that is the root namespace.
pub(crate) fn selected_by_policy<'a>(
    state: &State,
    objects: &'a LabelIndex,
    namespace: &'a str,
    selector: &'a Labels,
) -> Box<dyn Iterator<Item = &'a NamespacedName> + 'a> {
    if namespace == state.root_namespace() {
        Box::new(objects.selected_anywhere(selector).map(|(name, _)| name))
    } else {
        Box::new(objects.selected(namespace, selector).map(|(name, _)| name))
    }
}

/// Whether a policy's selector matches any workload.
pub(crate) fn selects_any(state: &State, namespace: &str, selector: &Labels) -> bool {
    let workloads = &state.workloads;
    let indexes = [
        workloads.pods.labels(),
        workloads.workload_entries.labels(),
        workloads.entries.labels(),
    ];
    indexes.iter().any(|objects| {
        selected_by_policy(state, objects, namespace, selector)
            .next()
            .is_some()
    })
}

/// The problem of a policy whose selector matches no workload.
pub(crate) fn unmatched_scope(
    state: &State,
    policy: &NamespacedName,
    scope: &WorkloadScope,
) -> Option<Problem> {
    let selector = scope.selector()?;
    (!selects_any(state, &policy.namespace, selector))
        .then(|| unmatched_selector("spec.selector", selector))
}

/// The Service or ServiceEntry that a target names.
pub(crate) fn service_of_target(target: &TargetKey) -> Option<ParentKey> {
    match target {
        TargetKey::Service(name) => Some(ParentKey::Service(name.clone())),
        TargetKey::ServiceEntry(name) => Some(ParentKey::ServiceEntry(name.clone())),
        TargetKey::Gateway(_) | TargetKey::GatewayClass(_) | TargetKey::Namespace(_) => None,
    }
}

/// The Gateway that a target names, or the waypoints that its service asks for. They need not exist.
pub(crate) fn gateways_of_target(state: &State, target: &TargetKey) -> Vec<NamespacedName> {
    if let TargetKey::Gateway(name) = target {
        return vec![name.clone()];
    }
    let service = service_of_target(target).and_then(|service| parent_service(state, &service));
    service
        .iter()
        .flat_map(|(_, binding)| requested_gateways(binding))
        .cloned()
        .collect()
}

/// Resolves each of a policy's target references.
pub(crate) fn resolve_targets(state: &State, targets: &[Target]) -> Vec<PolicyTarget> {
    let resolved = targets.iter().map(|target| PolicyTarget {
        name: target.display_name.clone(),
        state: match &target.key {
            Ok(key) => resolve_target(state, key),
            Err(reason) => TargetState::Invalid(reason.clone()),
        },
    });
    resolved.collect()
}

fn resolve_target(state: &State, key: &TargetKey) -> TargetState {
    let gateways = &state.workloads.gateways;
    let is_east_west =
        |class: &str| state.is_multi_cluster() && class == wellknown::EAST_WEST_CLASS;
    match key {
        TargetKey::Namespace(namespace) => TargetState::Bound(namespace.clone()),
        TargetKey::GatewayClass(class) if is_east_west(class) => {
            TargetState::Invalid(EAST_WEST_TARGET.to_owned())
        }
        TargetKey::GatewayClass(class) if gateways.knows_class(class) => {
            TargetState::Bound(class.clone())
        }
        TargetKey::GatewayClass(_) => TargetState::Missing,
        TargetKey::Gateway(name) => match gateways.get(name) {
            Some(gateway) if is_east_west(&gateway.class) => {
                TargetState::Invalid(EAST_WEST_TARGET.to_owned())
            }
            Some(gateway) if gateway.readiness == Readiness::Ready => {
                TargetState::Bound(name.to_string())
            }
            _ => TargetState::Missing,
        },
        TargetKey::Service(_) | TargetKey::ServiceEntry(_) => match service_of_target(key)
            .and_then(|service| parent_service(state, &service))
        {
            None => TargetState::Missing,
            Some((_, Binding::Bound { gateway, .. }))
                if gateways
                    .get(&gateway)
                    .is_some_and(|gateway| gateway.class == wellknown::GATEWAY_CLASS) =>
            {
                TargetState::Invalid(format!(
                    "uses the ingress gateway {gateway} as its waypoint, which enforces only the policies that target the Gateway"
                ))
            }
            Some((_, Binding::Bound { gateway, .. })) => TargetState::Bound(gateway.to_string()),
            Some((_, Binding::Unbound | Binding::Rejected { .. })) => TargetState::NoWaypoint,
        },
    }
}

/// The problems of a policy as one message for its condition. `None` if there are none.
pub(crate) fn join_problems<'p>(problems: impl IntoIterator<Item = &'p Problem>) -> Option<String> {
    problems
        .into_iter()
        .map(Problem::to_string)
        .reduce(|first, second| format!("{first}; {second}"))
}
