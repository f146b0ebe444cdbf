// SPDX-License-Identifier: Apache-2.0
//! The parts of config dumps that the dashboard keeps. Pure.

use admin_api::waypoint::{self, Failure};
use admin_api::ztunnel;
use serde::Serialize;
use time::OffsetDateTime;

use crate::client::proxies::ProxyKind;
use crate::commands::ps::{hexadecimal, rfc3339};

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
                serial: leaf.map(|leaf| hexadecimal(&leaf.serial_number)),
                valid_from: leaf.map(|leaf| leaf.valid_from.clone()),
                valid_until: leaf.map(|leaf| leaf.expiration_time.clone()),
            }
        });
        let failures = state.recent_failures.into_iter().map(|failure| Failure {
            unix_milliseconds: failure.unix_milliseconds,
            source: failure.src,
            identity: failure.src_identity,
            destination: Some(failure.dst.to_string()),
            details: failure.details,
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
                serial: leaf.map(|leaf| hexadecimal(&leaf.serial)),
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
