// SPDX-License-Identifier: Apache-2.0
//! The parts of config dumps that the dashboard keeps. Pure.

use std::collections::BTreeMap;

use admin_api::istiod::resources::{GatewayResources, GatewayRoute, Service, Settings};
use admin_api::waypoint::{self, Failure};
use admin_api::ztunnel;
use serde::Serialize;
use time::OffsetDateTime;

use crate::client::proxies::ProxyKind;
use crate::commands::ps::rfc3339;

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
    pub(super) certificates: Vec<Certificate>,
    pub(super) failures: Vec<Failure>,
}

/// The leaf certificate of an identity. The details are absent until it is issued.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Certificate {
    pub(super) identity: String,
    proxy: String,
    state: String,
    serial: Option<String>,
    valid_from: Option<String>,
    valid_until: Option<String>,
}

impl Report {
    pub(super) fn of_ztunnel(proxy: ProxyPod, state: ztunnel::State) -> Self {
        let certificates = state.certificates.into_iter().map(|certificate| {
            let leaf = certificate.cert_chain.first();
            Certificate {
                identity: certificate.identity,
                proxy: proxy.name.clone(),
                state: certificate.state,
                serial: leaf.map(|leaf| leaf.serial_number.clone()),
                valid_from: leaf.map(|leaf| leaf.valid_from.clone()),
                valid_until: leaf.map(|leaf| leaf.expiration_time.clone()),
            }
        });
        let failures = state.recent_failures.into_iter().map(|failure| Failure {
            unix_milliseconds: failure.unix_milliseconds,
            source: failure.src,
            identity: failure.src_identity,
            destination: Some(failure.dst.to_string()),
            flag: failure.flag,
            reason: failure.reason,
        });
        Self {
            certificates: certificates.collect(),
            failures: failures.collect(),
            proxy,
        }
    }

    pub(super) fn of_waypoint(proxy: ProxyPod, state: waypoint::State) -> Self {
        let time = |seconds: u64| {
            let time = OffsetDateTime::from_unix_timestamp(seconds.try_into().ok()?);
            time.ok().map(rfc3339)
        };
        let certificates = state.certificates.into_iter().map(|(identity, status)| {
            let leaf = state.certificate_details.get(&identity);
            Certificate {
                identity,
                proxy: proxy.name.clone(),
                state: status,
                serial: leaf.map(|leaf| leaf.serial.clone()),
                valid_from: leaf.and_then(|leaf| time(leaf.not_before)),
                valid_until: leaf.and_then(|leaf| time(leaf.not_after)),
            }
        });
        Self {
            certificates: certificates.collect(),
            failures: state.recent_failures,
            proxy,
        }
    }
}

/// What the control plane sends to waypoints and gateways, by NAMESPACE/NAME of the Gateway.
#[derive(Default)]
pub(super) struct L7Config(pub(super) BTreeMap<String, GatewayConfig>);

#[derive(Default)]
pub(super) struct GatewayConfig {
    /// What applies to all its traffic.
    pub(super) settings: Settings,
    /// The services of a waypoint, by NAMESPACE/HOSTNAME.
    pub(super) services: BTreeMap<String, Service>,
    /// The routes of an ingress gateway.
    pub(super) routes: Vec<GatewayRoute>,
}

impl L7Config {
    pub(super) fn new(dump: GatewayResources) -> Self {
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
