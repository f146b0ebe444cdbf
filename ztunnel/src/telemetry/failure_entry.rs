// SPDX-License-Identifier: Apache-2.0
//! Builds the entries of the config dump's list of recent failures.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use admin_api::cause::Cause;
use admin_api::waypoint::FailureDetails;
pub(super) use admin_api::ztunnel::Failure as FailureEntry;
use hbone::wire::Authority;

use super::Reporter;
use super::access_log::LogFields;
use crate::failure::ResponseFlag;

/// An entry for a source of which only the address is known.
pub(super) fn anonymous(
    reporter: Reporter,
    src: SocketAddr,
    dst: SocketAddr,
    flag: ResponseFlag,
    reason: String,
) -> FailureEntry {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    FailureEntry {
        unix_milliseconds: since_epoch.unwrap_or_default().as_millis(),
        direction: reporter.direction().into(),
        src,
        src_identity: None,
        dst,
        details: FailureDetails::default(),
        flag: flag.as_str().into(),
        reason,
    }
}

pub(super) fn details(fields: &LogFields<'_>, cause: Cause) -> FailureDetails {
    let labels = fields.labels;
    FailureDetails {
        cause,
        caller: proxy_core::telemetry::caller_name(&labels.source.standard),
        service: labels
            .service
            .as_ref()
            .map(|service| service.hostname.to_string()),
        port: Some(
            fields
                .authority
                .map_or(fields.destination.port(), Authority::port),
        ),
        protocol: (labels.protocol == network_policy::Protocol::Udp).then(|| "udp".to_owned()),
        ..FailureDetails::default()
    }
}
