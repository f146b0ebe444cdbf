// SPDX-License-Identifier: Apache-2.0
//! Connection tap: the events and filters of `/debug/connections`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hbone::Meter;
use hbone::wire::Authority;
use mesh::DenyReason;
use proxy_core::tap::{ParamError, Peer, Peers, TapFilter, Taps, json_line};
use serde::Serialize;

use super::access_log::LogFields;
use super::{Reporter, Security};
use crate::failure::{Failure, ResponseFlag};

const EVENTS: [&str; 4] = ["opened", "closed", "denied", "failed"];

pub(crate) type ConnectionTaps = Taps<ConnectionFilter>;

/// Selects connection events.
#[derive(Debug, Default)]
pub(crate) struct ConnectionFilter {
    /// Empty selects all.
    events: Vec<&'static str>,
    reporter: Option<Reporter>,
}

impl TapFilter for ConnectionFilter {
    const KEYS: &str = "event, direction";

    fn set(&mut self, key: &str, value: &str) -> Result<(), ParamError> {
        match key {
            "event" => {
                let event = EVENTS.into_iter().find(|event| *event == value);
                self.events.push(event.ok_or(ParamError::InvalidValue)?);
            }
            "direction" => {
                let mut reporters = [Reporter::Source, Reporter::Destination].into_iter();
                let reporter = reporters.find(|reporter| reporter.direction() == value);
                self.reporter = Some(reporter.ok_or(ParamError::InvalidValue)?);
            }
            _ => return Err(ParamError::UnknownKey),
        }
        Ok(())
    }
}

/// What happened to a connection.
#[derive(Clone, Copy)]
pub(super) enum Change<'e> {
    Opened,
    /// It failed before it counted as opened.
    Rejected(&'e Failure),
    Ended {
        failure: Option<&'e Failure>,
        meter: &'e Meter,
        duration: Duration,
    },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConnectionEvent<'e> {
    event: &'static str,
    unix_milliseconds: u128,
    direction: &'static str,
    #[serde(flatten)]
    peers: Peers<'e>,
    /// The host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<&'e str>,
    /// The CONNECT authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    authority: Option<String>,
    tls: &'static str,
    #[serde(flatten)]
    totals: Option<Totals>,
    flags: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
}

/// As in a request's event, `received` is what the client sent.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Totals {
    bytes_received: u64,
    bytes_sent: u64,
    milliseconds: f64,
}

/// Sends an event to the open taps. Without one, this is one atomic load.
#[inline]
pub(super) fn publish<'e>(
    taps: &ConnectionTaps,
    event: impl FnOnce() -> (LogFields<'e>, Change<'e>),
) {
    if taps.has_subscribers() {
        let (fields, change) = event();
        send(taps, &fields, change);
    }
}

#[cold]
fn send(taps: &ConnectionTaps, fields: &LogFields<'_>, change: Change<'_>) {
    let labels = fields.labels;
    let failure = match change {
        Change::Opened => None,
        Change::Rejected(failure) => Some(failure),
        Change::Ended { failure, .. } => failure,
    };
    let flag = failure.map_or(ResponseFlag::None, Failure::flag);
    let event = match (change, flag) {
        (Change::Opened, _) => "opened",
        (_, ResponseFlag::Deny) => "denied",
        (Change::Ended { .. }, ResponseFlag::None) => "closed",
        _ => "failed",
    };
    let peers = peers(fields);
    let matches = |filter: &ConnectionFilter| {
        (filter.events.is_empty() || filter.events.contains(&event))
            && filter.reporter.is_none_or(|only| only == labels.reporter)
    };
    taps.publish(&peers, matches, |_| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        json_line(&ConnectionEvent {
            event,
            unix_milliseconds: now.unwrap_or_default().as_millis(),
            direction: labels.reporter.direction(),
            peers,
            service: labels.service.as_ref().map(|service| &*service.hostname),
            authority: fields.authority.map(Authority::to_string),
            tls: match labels.security {
                Security::MutualTls => "mutual",
                Security::SameNode => "same-node",
                Security::Unknown => "none",
            },
            totals: totals(change, labels.reporter),
            flags: flag.as_str(),
            error: failure.map(Failure::to_string),
            policy: failure.and_then(denying_policy),
        })
    });
}

fn peers<'e>(fields: &LogFields<'e>) -> Peers<'e> {
    let labels = fields.labels;
    let (from, to) = (&labels.source, &labels.destination);
    let (source, destination) = (Some(fields.source), Some(fields.destination));
    let client = Peer::new(source, &from.standard, &from.pod, labels.source_identity());
    let server = Peer::new(
        destination,
        &to.standard,
        &to.pod,
        labels.destination_identity(),
    );
    // Only a waypoint is asked for an address other than its own. A network gateway is asked for a host name.
    let is_forwarded = matches!(
        fields.authority,
        Some(Authority::Addr(target)) if target.ip() != fields.destination.ip()
    );
    Peers {
        via_waypoint: labels.reporter == Reporter::Source && is_forwarded,
        ..Peers::new(client, server, labels.service.as_ref())
    }
}

fn totals(change: Change<'_>, reporter: Reporter) -> Option<Totals> {
    let Change::Ended {
        meter, duration, ..
    } = change
    else {
        return None;
    };
    // The meter has the pod's view.
    let (bytes_received, bytes_sent) = match reporter {
        Reporter::Source => (meter.sent(), meter.received()),
        Reporter::Destination => (meter.received(), meter.sent()),
    };
    Some(Totals {
        bytes_received,
        bytes_sent,
        milliseconds: duration.as_secs_f64() * 1000.0,
    })
}

fn denying_policy(failure: &Failure) -> Option<String> {
    let Failure::Denied(reason, _) = failure else {
        return None;
    };
    Some(match &**reason {
        DenyReason::Rule(rule) | DenyReason::UnparsableRule(rule) => rule.policy.to_string(),
        DenyReason::NotAllowed { policy, .. } => policy.to_string(),
        DenyReason::Missing { policy } => policy.to_string(),
    })
}
