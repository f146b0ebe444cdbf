// SPDX-License-Identifier: Apache-2.0
//! Tells proxies which waypoints a shared service has in other clusters, and whose requests need not pass its own.

use std::collections::BTreeSet;

use proto::workload as wire;
use spiffe::SpiffeId;

use super::derive::remote_members;
use super::entries;
use super::shared::local_sharing;
use crate::index::state::State;
use crate::index::workloads::binding::bind_service;
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::service::Service;
use crate::input::waypoint::{Bypass, IngressUse};
use crate::object::NamespacedName;

/// The waypoint of a Service in the cluster that `state` holds.
pub(super) struct OwnWaypoint {
    pub(super) gateways: Vec<NamespacedName>,
    pub(super) identities: BTreeSet<String>,
    /// Whether its pods accept only what comes from there.
    is_required: bool,
    /// Whether the requests of ingress gateways must pass it.
    pub(super) for_ingress: bool,
}

impl OwnWaypoint {
    pub(super) fn of(state: &State, name: &NamespacedName, service: &Service) -> Self {
        let binding = bind_service(state, &service.waypoint, name, Visibility::Public);
        let gateways = Vec::from_iter(binding.gateways().cloned());
        let identities = gateways.iter().filter_map(|gateway| {
            let account = &state.workloads.gateways.get(gateway)?.service_account;
            Some(
                SpiffeId::new(&state.mesh().trust_domain, &gateway.namespace, account)
                    .ok()?
                    .to_string(),
            )
        });

        let namespaces = &state.workloads.namespaces;
        let namespace = namespaces.get(&name.namespace);
        let is_required = Bypass::for_pod(
            None,
            [service.bypass],
            namespace.bypass,
            namespaces.mesh_bypass(),
        ) == Bypass::Denied;
        Self {
            identities: identities.collect(),
            gateways,
            is_required,
            for_ingress: is_required
                || service.ingress.or(namespace.ingress) == Some(IngressUse::Waypoint),
        }
    }

    /// The pods of a service that requires its waypoint would deny any other identity.
    pub(super) fn may_be_skipped_by(&self, identity: &str) -> bool {
        !self.is_required || self.gateways.is_empty() || self.identities.contains(identity)
    }
}

/// A Service or ServiceEntry that this cluster shares and that has waypoints here.
#[derive(Debug)]
pub struct SharedWithWaypoints {
    pub service: NamespacedName,
    /// The hosts of a ServiceEntry. `None` for a Service.
    pub entry_hosts: Option<Vec<String>>,
    pub waypoints: Vec<NamespacedName>,
    /// Whether ingress gateways must pass them too.
    pub for_ingress: bool,
}

pub(super) fn shared_with_waypoints(state: &State) -> Vec<SharedWithWaypoints> {
    let bound = |name: &NamespacedName, service: &Service, entry_hosts| {
        let own = OwnWaypoint::of(state, name, service);
        (!own.gateways.is_empty()).then(|| SharedWithWaypoints {
            service: name.clone(),
            entry_hosts,
            waypoints: own.gateways,
            for_ingress: own.for_ingress,
        })
    };

    let services = state.remote.shared.local_labels().keys();
    let services = services
        .filter(|name| local_sharing(state, name).is_shared())
        .filter_map(|name| bound(name, state.workloads.services.get(name)?, None));
    let entries = state.workloads.entries.objects().iter();
    let entries = entries
        .filter(|(_, entry)| entries::is_global(entry))
        .filter_map(|(name, entry)| {
            let hosts = entry.hosts.iter().map(ToString::to_string).collect();
            bound(name, &entries::as_service(entry), Some(hosts))
        });
    services.chain(entries).collect()
}

/// `is_local` says that this cluster has a member of the service.
pub(super) fn cluster_waypoints(
    state: &State,
    name: &NamespacedName,
    service: &Service,
    is_local: bool,
) -> Option<Box<wire::ClusterWaypoints>> {
    let single = state.settings.startup.installation.single_waypoint;
    let mut members = remote_members(state, name);
    members.retain(|member| !member.service.waypoints.is_empty());
    let remote = members.iter().map(|member| wire::RemoteWaypoint {
        cluster_id: member.cluster.id.to_string(),
        instances: member
            .service
            .waypoint_pods
            .iter()
            .filter(|_| member.cluster.is_flat)
            .cloned()
            .collect(),
        for_ingress: member.service.waypoint_for_ingress,
    });
    let mut message = wire::ClusterWaypoints {
        remote: remote.collect(),
        single: single && !members.is_empty(),
        ..wire::ClusterWaypoints::default()
    };

    let own = OwnWaypoint::of(state, name, service);
    if single && is_local && !own.gateways.is_empty() {
        let identities = members.iter().flat_map(|member| &member.service.waypoints);
        let trusted = identities.filter(|identity| own.may_be_skipped_by(identity));
        message.trusted = BTreeSet::from_iter(trusted).into_iter().cloned().collect();
        message.admits_ingress = !own.for_ingress;
    }
    (message != wire::ClusterWaypoints::default()).then(|| Box::new(message))
}
