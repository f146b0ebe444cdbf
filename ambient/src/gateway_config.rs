// SPDX-License-Identifier: Apache-2.0
//! The configuration of waypoints and gateways, as the control plane sends it.

pub(crate) mod policies;
pub(crate) mod routes;

use std::collections::BTreeMap;

use admin_api::istiod::resources::{GatewayResources, GatewayRoute, Service, Settings};

use crate::client::admin::AdminRequest;

/// The resources that the control plane sends to one waypoint or gateway are named "NAME for NAMESPACE/GATEWAY".
pub(crate) const L7_CONFIG: AdminRequest<'_> =
    AdminRequest::Get("/debug/config_dump?name=%20for%20");

/// What the control plane sends to waypoints and gateways, by NAMESPACE/NAME of the Gateway.
#[derive(Default)]
pub(crate) struct L7Config(pub(crate) BTreeMap<String, GatewayConfig>);

#[derive(Default)]
pub(crate) struct GatewayConfig {
    /// What applies to all its traffic.
    pub(crate) settings: Settings,
    /// The services of a waypoint, by NAMESPACE/HOSTNAME.
    pub(crate) services: BTreeMap<String, Service>,
    /// The routes of an ingress gateway.
    pub(crate) routes: Vec<GatewayRoute>,
}

impl L7Config {
    pub(crate) fn new(dump: GatewayResources) -> Self {
        let mut config = Self::default();
        for (key, entry) in dump.waypoint {
            if let Some((_, gateway)) = config.entry(&key) {
                gateway.settings = entry.resource;
            }
        }
        for (key, entry) in dump.waypoint_service {
            if let Some((name, gateway)) = config.entry(&key) {
                gateway.services.insert(name.to_owned(), entry.resource);
            }
        }
        for (key, entry) in dump.gateway_route {
            if let Some((_, gateway)) = config.entry(&key) {
                gateway.routes.push(entry.resource);
            }
        }
        config
    }

    /// Splits "NAME for NAMESPACE/GATEWAY" into the name and that gateway's configuration.
    fn entry<'k>(&mut self, key: &'k str) -> Option<(&'k str, &mut GatewayConfig)> {
        let (name, gateway) = key.rsplit_once(" for ")?;
        Some((name, self.0.entry(gateway.to_owned()).or_default()))
    }
}
