// SPDX-License-Identifier: Apache-2.0
//! Security and telemetry policies: their resources for ztunnels, their part of a waypoint's configuration, and their
//! conditions.

pub(crate) mod authorization;
mod budget;
pub(crate) mod bypass;
pub(crate) mod callers;
pub(crate) mod guards;
pub(crate) mod peer_authentication;
pub(crate) mod proxy_settings;
pub(crate) mod request_authentication;
pub(crate) mod request_policies;
pub(crate) mod targets;
pub(crate) mod telemetry;

use super::state::area;

area! {
    /// The policies that attach to workloads, services and gateways.
    Policies {
        authorizations: authorization::AuthorizationPolicies,
        peer_authentications: peer_authentication::PeerAuthentications,
        authentications: request_authentication::RequestAuthentications,
        telemetries: telemetry::Telemetries,
        required_waypoints: bypass::RequiredWaypoints,
        guards: guards::Guards,
    }
}
