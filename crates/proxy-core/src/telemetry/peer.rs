// SPDX-License-Identifier: Apache-2.0
//! What the two ends of a tunnel know about each other for telemetry: the `baggage` header, and the client's workload.

use std::net::IpAddr;
use std::sync::Arc;

use hbone::wire::{Baggage, ConnectRequest, WorkloadKind};
use mesh::workload::WorkloadType;
use mesh::{Store, Workload};
use spiffe::SpiffeId;

/// The `baggage` metadata that describes a workload to its peers.
pub fn baggage(workload: &Workload) -> Baggage {
    let text = |text: &Arc<str>| Some(text.to_string()).filter(|text| !text.is_empty());
    let kind = match workload.workload_type {
        WorkloadType::Deployment => WorkloadKind::Deployment,
        WorkloadType::CronJob => WorkloadKind::CronJob,
        WorkloadType::Pod => WorkloadKind::Pod,
        WorkloadType::Job => WorkloadKind::Job,
    };
    Baggage {
        cluster: text(&workload.cluster_id),
        namespace: text(&workload.namespace),
        workload: text(&workload.workload_name).map(|name| (kind, name)),
        service: text(&workload.canonical_name),
        revision: text(&workload.canonical_revision),
        region: text(&workload.locality.region),
        zone: text(&workload.locality.zone),
    }
}

/// The workload that sent a CONNECT request from `ip` with the authenticated `identity`, on this proxy's `network`.
///
/// The address of a client on another network is its gateway's, or its own, which a local pod may have too. So the
/// owner of the address counts only if the client is on this network and has the owner's identity.
pub fn source_workload<'s>(
    store: &'s Store,
    network: &str,
    (ip, identity): (IpAddr, &SpiffeId),
    request: &ConnectRequest,
) -> Option<&'s Arc<Workload>> {
    let origin = request.network.as_ref();
    if origin.is_some_and(|origin| !origin.eq_ignore_ascii_case(network)) {
        return None;
    }
    let owner = store.workload_by_ip(network, ip);
    owner.filter(|owner| owner.identity == *identity)
}

#[cfg(test)]
mod tests {
    use hbone::wire::Authority;

    use super::*;

    #[test]
    fn a_remote_client_is_never_the_local_owner_of_its_address() {
        let id = |name: &str| -> SpiffeId {
            let text = format!("spiffe://cluster.local/ns/shop/sa/{name}");
            text.parse().unwrap()
        };
        let ip = IpAddr::from([10, 0, 0, 1]);
        let mut pod = Workload::new("web", "shop", id("web"));
        pod.network = "near".into();
        pod.addresses = [ip].into();
        let mut store = Store::new(None);
        store.upsert_workload(pod);
        for (name, origin, is_owner) in [
            ("web", None, true),
            ("web", Some("Near"), true),
            ("web", Some("far"), false),
            ("cart", None, false),
        ] {
            let request = ConnectRequest {
                network: origin.map(str::to_owned),
                ..ConnectRequest::new(Authority::Host("db".into(), 80))
            };
            let found = source_workload(&store, "near", (ip, &id(name)), &request);
            assert_eq!(found.is_some(), is_owner, "{name} from {origin:?}");
        }
    }
}
