// SPDX-License-Identifier: Apache-2.0
//! The parts of config dumps that the dashboard keeps. Pure.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::client::proxies::ProxyKind;

#[derive(Debug, Clone)]
pub(super) struct ProxyPod {
    pub(super) kind: ProxyKind,
    /// NAMESPACE/POD, or the address.
    pub(super) name: String,
    /// NAMESPACE/NAME of a waypoint's or gateway's Gateway.
    pub(super) gateway: String,
}

/// One proxy's certificates and recent failures.
pub(super) struct Report {
    pub(super) proxy: ProxyPod,
    pub(super) dump: Value,
}

impl Report {
    pub(super) fn new(proxy: ProxyPod, mut dump: Value) -> Self {
        if let Some(dump) = dump.as_object_mut() {
            dump.retain(|key, _| key == "refusals" || key.starts_with("certificate"));
        }
        Self { proxy, dump }
    }
}

/// What the control plane sends to waypoints and gateways, by NAMESPACE/NAME of the Gateway.
#[derive(Default)]
pub(super) struct L7Config(pub(super) BTreeMap<String, GatewayConfig>);

#[derive(Default)]
pub(super) struct GatewayConfig {
    /// What applies to all its traffic.
    pub(super) settings: Value,
    /// The services of a waypoint, by NAMESPACE/HOSTNAME.
    pub(super) services: BTreeMap<String, Value>,
    /// The routes of an ingress gateway.
    pub(super) routes: Vec<Value>,
}

impl L7Config {
    /// Takes the control plane's `/debug/config_dump`.
    pub(super) fn new(dump: Value) -> Self {
        let mut gateways = BTreeMap::<String, GatewayConfig>::new();
        for (kind, resources) in into_map(dump) {
            for (name, entry) in into_map(resources) {
                let Some((name, gateway)) = name.rsplit_once(" for ") else {
                    continue;
                };
                let resource = into_map(entry).remove("resource").unwrap_or_default();
                let config = gateways.entry(gateway.to_owned()).or_default();
                match kind.as_str() {
                    "waypoint" => config.settings = resource,
                    "waypoint_service" => drop(config.services.insert(name.to_owned(), resource)),
                    "gateway_route" => config.routes.push(resource),
                    _ => {}
                }
            }
        }
        Self(gateways)
    }
}

fn into_map(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map,
        _ => Map::new(),
    }
}
