// SPDX-License-Identifier: Apache-2.0
//! Adds the policies of a gateway and of its listeners to its Gateway resource.

use std::collections::{BTreeMap, BTreeSet};

use kinds::Kind;
use proto::waypoint as wire;

use super::{Attached, Named, PolicyTable};
use crate::index::budget::Charges;
use crate::index::ingress::host_owners::is_trusted;
use crate::index::ingress::istio_listeners::host_pattern;
use crate::index::ingress::listeners::ResolvedGateway;
use crate::index::ingress::workload::{GatewayWorkload, deployment_of};
use crate::index::state::State;
use crate::input::gateway_policy::restricts_addresses;
use crate::object::NamespacedName;

/// `resolved` has all listeners of the gateway.
pub(in crate::index::ingress) fn add_listener_policies(
    state: &State,
    gateway: &NamespacedName,
    workload: &GatewayWorkload,
    resolved: &mut ResolvedGateway,
    charges: &mut Charges,
) {
    let common = common_policies(state, gateway);
    let by_listener = by_listener(state, gateway, workload, &common);
    let mut table = PolicyTable {
        state,
        charges,
        place: format!("at {gateway}"),
        gateway_namespace: &gateway.namespace,
        messages: Vec::new(),
        positions: BTreeMap::new(),
    };

    let ResolvedGateway {
        message,
        referenced,
        ..
    } = resolved;
    message.common_policies = table.add(common.whole.iter().copied());
    for listener in &mut message.listeners {
        let own = by_listener
            .get(listener.name.as_str())
            .map_or(&[][..], Vec::as_slice);
        listener.policies = table.add(own.iter().copied());

        // The mesh's certificates have the mesh's lists.
        let tls = listener.tls.as_mut().filter(|tls| !tls.mesh_certificates);
        if let Some(validation) = tls.and_then(|tls| tls.client_validation.as_mut()) {
            let mut policies: Vec<_> = own.iter().chain(&common.whole).copied().collect();
            policies.sort_by_key(|(name, _)| *name);
            policies.dedup_by_key(|(name, _)| *name);
            for (_, policy) in &policies {
                referenced
                    .secrets
                    .extend(policy.crl_secrets.iter().cloned());
            }
            add_revocation_lists(&mut table, &listener.name, &policies, validation);
        }
    }
    message.policies = table.messages;
}

/// The policies of a gateway's Gateway, and then those of its Deployment.
fn common_policies<'s>(state: &'s State, gateway: &NamespacedName) -> Attached<'s> {
    if let Some(deployment) = deployment_of(gateway) {
        return Attached::to(state, Kind::Deployment, &deployment);
    }

    let mut common = Attached::to(state, Kind::Gateway, gateway);
    if let Some(spec) = state.ingress.gateways.objects().get(gateway) {
        let deployment = NamespacedName::new(gateway.namespace.clone(), &*spec.deployment);
        for policy in Attached::to(state, Kind::Deployment, &deployment).whole {
            if common.whole.iter().all(|(name, _)| *name != policy.0) {
                common.whole.push(policy);
            }
        }
    }
    common
}

/// The policies of each listener that has its own, by its name.
fn by_listener<'s>(
    state: &'s State,
    gateway: &NamespacedName,
    workload: &GatewayWorkload,
    common: &Attached<'s>,
) -> BTreeMap<String, Vec<Named<'s>>> {
    let sections = common.by_section.iter();
    let mut by_listener: BTreeMap<_, _> = sections
        .map(|(name, policies)| ((*name).to_owned(), policies.clone()))
        .collect();

    for (name, set) in state.ingress.gateways.sets_of(gateway) {
        let attached = Attached::to(state, Kind::ListenerSet, name);
        for listener in set.listeners.iter().filter(|_| !attached.is_empty()) {
            let policies = attached
                .of_section(&listener.name)
                .chain(attached.whole.iter().copied());
            by_listener.insert(format!("{name}/{}", listener.name), policies.collect());
        }
    }

    let plan = &workload.listeners;
    let mut trusted_lists = BTreeMap::<_, Vec<Named<'s>>>::new();
    for (name, servers) in &plan.objects {
        let policies = Attached::to(state, Kind::IstioGateway, name).whole;
        let controlled =
            BTreeSet::from_iter(servers.iter().flat_map(|server| plan.controlled_by(server)));
        if is_trusted(state, gateway, &name.namespace) {
            let lists = policies
                .iter()
                .filter(|(_, policy)| restricts_addresses(&policy.message));
            for listener in &controlled {
                trusted_lists
                    .entry(*listener)
                    .or_default()
                    .extend(lists.clone());
            }
        }
        if !policies.is_empty() {
            for listener in controlled {
                by_listener
                    .entry(listener.to_owned())
                    .or_default()
                    .extend(&policies);
            }
        }
    }

    // A tenant's listener takes clients from a wider one. It must not free them from the operator's address lists.
    if trusted_lists.values().any(|lists| !lists.is_empty()) {
        for listener in plan
            .messages
            .iter()
            .filter(|listener| !trusted_lists.contains_key(listener.name.as_str()))
        {
            let mut wider = plan.covering(listener.target_port, host_pattern(&listener.hostname));
            if let Some(lists) = wider.find_map(|wider| trusted_lists.get(wider.name.as_str())) {
                by_listener
                    .entry(listener.name.clone())
                    .or_default()
                    .extend(lists);
            }
        }
    }
    by_listener
}

/// A list that is missing or over the budget leaves the listener without CA certificates, so it accepts no client.
fn add_revocation_lists(
    table: &mut PolicyTable<'_>,
    listener: &str,
    policies: &[Named<'_>],
    validation: &mut wire::ClientValidation,
) {
    let secrets = &table.state.ingress.secrets;
    let mut is_complete = true;
    for &(name, policy) in policies
        .iter()
        .filter(|(_, policy)| !policy.crl_secrets.is_empty())
    {
        let lists = policy
            .crl_secrets
            .iter()
            .map(|secret| secrets.revocation_lists(secret));
        let lists = lists.collect::<Result<Vec<_>, _>>().ok().filter(|lists| {
            let bytes = lists.iter().map(|pem| pem.len()).sum();
            table.charge((name, policy), &format!(", listener {listener}"), bytes)
        });
        is_complete &= lists.is_some();
        validation.authorities.extend(lists.unwrap_or_default());
    }

    if !is_complete {
        validation.authorities.clear();
    }
}
