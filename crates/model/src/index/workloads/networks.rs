// SPDX-License-Identifier: Apache-2.0
//! Multi-network support: the gateway of each network, and the identities of endpoints on other networks.

use std::collections::BTreeSet;

use proto::workload as wire;
use spiffe::SpiffeId;

use crate::index::derived::{Derived, Resource};
use crate::index::engine::Derivation;
use crate::index::remote::gateways::trust_domain_behind;
use crate::index::state::State;
use crate::input::gateway_api::network_gateway::{GatewayRole, NetworkGateway};
use crate::input::istio::endpoint::Endpoint;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::network_gateway;

/// A workload for each address of a network's gateways. If two Gateways have the same address, the first wins.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct NetworkResources(pub(crate) String);

impl Derivation for NetworkResources {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let network = self.0.as_str();
        if state
            .workloads
            .gateways
            .of_network(network)
            .next()
            .is_none()
            && !state.remote.clusters.has_network(network)
        {
            return None;
        }

        let mut seen = BTreeSet::new();
        let mut derived = Derived::default();
        for (name, gateway) in network_gateways(state, network) {
            for address in &gateway.addresses {
                if seen.insert(network_gateway::uid(gateway, address)) {
                    let mut message =
                        network_gateway::workload(state.mesh(), &name.namespace, gateway, address);
                    if let Some(domain) = trust_domain_behind(state, gateway) {
                        message.trust_domain = domain.to_string();
                    }
                    derived.resources.push(Resource::workload(message));
                }
            }
        }
        Some(derived)
    }
}

/// The gateways of a network: those of this cluster, sorted by name, then those of the remote clusters on it. Remote
/// clusters on this cluster's network are reached without a gateway.
pub(crate) fn network_gateways<'s>(
    state: &'s State,
    network: &str,
) -> Vec<(&'s NamespacedName, &'s NetworkGateway)> {
    let mut gateways = Vec::from_iter(state.workloads.gateways.of_network(network));
    if network != state.network() {
        gateways.extend(state.remote.clusters.gateways_of(network));
    }
    gateways
}

/// Sets the gateway through which other networks reach a workload.
pub(crate) fn with_network_gateway(state: &State, message: wire::Workload) -> wire::Workload {
    wire::Workload {
        network_gateway: gateway_address(state, &message.network),
        ..message
    }
}

/// The gateway address for workloads on `network`: that of the first remote Gateway. For a network other than ours,
/// falls back to an east-west Gateway.
fn gateway_address(state: &State, network: &str) -> Option<wire::GatewayAddress> {
    let is_remote = network != state.network();
    let (name, gateway) = network_gateways(state, network)
        .into_iter()
        .filter(|(_, gateway)| is_remote || gateway.role == GatewayRole::Remote)
        .min_by_key(|(name, gateway)| (gateway.role, *name))?;
    Some(network_gateway::reference(
        &name.namespace,
        gateway,
        gateway.addresses.first()?,
    ))
}

/// The problem for an endpoint on a network that has no gateway.
pub(crate) fn missing_gateway(state: &State, field: &str, endpoint: &Endpoint) -> Option<Problem> {
    let network = remote_network(state, endpoint)?;
    gateway_address(state, network).is_none().then(|| {
        Problem::new(
            field,
            format!(
                "no Gateway of class istio-remote exists for network {network:?}: clients can't reach it"
            ),
        )
    })
}

/// The network of an endpoint, if it is not the cluster's.
pub(crate) fn remote_network<'a>(state: &State, endpoint: &'a Endpoint) -> Option<&'a str> {
    let network = endpoint.network.as_deref();
    network.filter(|network| *network != state.network())
}

/// Adds identities to a service's subject alternative names, skipping duplicates.
pub(crate) fn add_sans(service: &mut wire::Service, names: BTreeSet<String>) {
    let existing = std::mem::take(&mut service.subject_alt_names);
    let added = names.into_iter().filter(|name| !existing.contains(name));
    let added: Vec<_> = added.collect();
    service.subject_alt_names = existing.into_iter().chain(added).collect();
}

/// The identities of the WorkloadEntries on other networks that a service's selector matches.
pub(crate) fn remote_identities(
    state: &State,
    namespace: &str,
    selector: &Labels,
) -> BTreeSet<String> {
    let entries = state
        .workloads
        .workload_entries
        .selected(namespace, selector);
    identities_on_other_networks(state, namespace, entries.map(|(_, entry)| &entry.endpoint))
}

pub(crate) fn identities_on_other_networks<'e>(
    state: &State,
    namespace: &str,
    endpoints: impl IntoIterator<Item = &'e Endpoint>,
) -> BTreeSet<String> {
    let identity = |endpoint: &Endpoint| {
        remote_network(state, endpoint)?;
        // An endpoint without a service account is skipped: any pod may run as the default account.
        let account =
            Some(endpoint.service_account.as_str()).filter(|account| !account.is_empty())?;
        Some(
            SpiffeId::new(&state.mesh().trust_domain, namespace, account)
                .ok()?
                .to_string(),
        )
    };
    endpoints.into_iter().filter_map(identity).collect()
}
