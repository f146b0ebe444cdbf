// SPDX-License-Identifier: Apache-2.0
//! Derives the xDS resources and status conditions of one dirty key from the store.

use bytes::Bytes;
use prost::Message as _;
use proto::{security, workload as wire};

use super::route::siblings::SiblingCache;
use super::{Derived, DirtyKey, Index};
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;

impl Index {
    pub(super) fn derive(&self, dirty_key: &DirtyKey, siblings: &mut SiblingCache) -> Derived {
        let derived = match dirty_key {
            DirtyKey::Pod(name) => self.derive_pod(name),
            DirtyKey::Slice(name) => self.derive_slice(name),
            DirtyKey::Service(name) => self.derive_service(dirty_key, name),
            DirtyKey::Entry(name) => self.derive_entry(name),
            DirtyKey::WorkloadEntry(name) => self.derive_workload_entry(name),
            DirtyKey::EgressNetwork(name) => self.derive_egress_network(name),
            DirtyKey::RateLimit(name) => self.derive_rate_limit(name),
            DirtyKey::Remote(object) => self.derive_remote(object),
            DirtyKey::Network(name) => self.derive_network(name),
            DirtyKey::Policy(name) => self.derive_policy(name),
            DirtyKey::Waypoint(name) => self.derive_waypoint(name),
            DirtyKey::Ingress(name) => self.derive_ingress(name),
            DirtyKey::PeerAuthentication(name) => self.derive_peer_authentication(name),
            DirtyKey::Route(id) => self.derive_route(id, siblings),
            DirtyKey::DestinationRule(name) => self.derive_destination_rule(name),
            DirtyKey::IstioGateway(name) => self.derive_istio_gateway(name),
            DirtyKey::Plugin(id) => self.derive_plugin(id),
            DirtyKey::Telemetry(name) => self.derive_telemetry(name),
            DirtyKey::TlsPolicy(name) => self.derive_tls_policy(name),
            DirtyKey::Authentication(name) => self.derive_authentication(name),
            DirtyKey::ConnectionLogs(namespace) => self.derive_connection_logs(namespace),
            DirtyKey::LinkerdPolicy(name) => self.derive_linkerd_policy(name),
            DirtyKey::StaticStrict => Some(self.derive_static_strict()),
            DirtyKey::RequireWaypoint(waypoints) => self.derive_require_waypoint(waypoints),
        };
        derived.unwrap_or_default()
    }
}

pub(super) fn workload_resource(message: wire::Workload) -> (ResourceType, String, Bytes) {
    let uid = message.uid.clone();
    let body = wire::Address {
        r#type: Some(wire::address::Type::Workload(message)),
    };
    (ResourceType::Address, uid, body.encode_to_vec().into())
}

pub(super) fn service_resource(
    key: String,
    message: wire::Service,
) -> (ResourceType, String, Bytes) {
    let body = wire::Address {
        r#type: Some(wire::address::Type::Service(message)),
    };
    (ResourceType::Address, key, body.encode_to_vec().into())
}

pub(super) fn authorization_resource(
    key: &NamespacedName,
    authorization: &security::Authorization,
) -> (ResourceType, String, Bytes) {
    (
        ResourceType::Authorization,
        key.to_string(),
        authorization.encode_to_vec().into(),
    )
}
