// SPDX-License-Identifier: Apache-2.0
//! Connection tap: the events and filters of `/debug/connections`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use admin_api::tap::{ConnectionChange, Direction, Event, Tls};
use hbone::Meter;
use hbone::wire::Authority;
use mesh::DenyReason;
use proxy_core::tap::{self, ParamError, Peers, TapFilter, Taps, json_line};

use super::access_log::LogFields;
use super::{Reporter, Security};
use crate::failure::{Failure, ResponseFlag};

pub(crate) type ConnectionTaps = Taps<ConnectionFilter>;

/// Selects connection events.
#[derive(Debug, Default)]
pub(crate) struct ConnectionFilter {
    /// Empty selects all.
    events: Vec<ConnectionChange>,
    reporter: Option<Reporter>,
}

impl TapFilter for ConnectionFilter {
    const KEYS: &str = "event, direction";

    fn set(&mut self, key: &str, value: &str) -> Result<(), ParamError> {
        match key {
            "event" => self.events.push(match value {
                "opened" => ConnectionChange::Opened,
                "closed" => ConnectionChange::Closed,
                "denied" => ConnectionChange::Denied,
                "failed" => ConnectionChange::Failed,
                _ => return Err(ParamError::InvalidValue),
            }),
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
        (Change::Opened, _) => ConnectionChange::Opened,
        (_, ResponseFlag::Deny) => ConnectionChange::Denied,
        (Change::Ended { .. }, ResponseFlag::None) => ConnectionChange::Closed,
        _ => ConnectionChange::Failed,
    };
    let peers = peers(fields);
    let matches = |filter: &ConnectionFilter| {
        (filter.events.is_empty() || filter.events.contains(&event))
            && filter.reporter.is_none_or(|only| only == labels.reporter)
    };

    taps.publish(&peers, matches, |_| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let authority = fields.authority.map(Authority::to_string);
        let error = failure.map(Failure::to_string);
        let policy = failure.and_then(denying_policy);
        let mut line = Event {
            event: Some(event.clone()),
            direction: Some(match labels.reporter {
                Reporter::Source => Direction::Outbound,
                Reporter::Destination => Direction::Inbound,
            }),
            unix_milliseconds: now.unwrap_or_default().as_millis() as u64,
            peers,
            service: labels.service.as_ref().map(|service| &*service.hostname),
            authority: authority.as_deref(),
            tls: match labels.security {
                Security::MutualTls => Tls::Mutual,
                Security::SameNode => Tls::SameNode,
                Security::Unknown => Tls::None,
            },
            flags: flag.as_str(),
            error: error.as_deref(),
            policy: policy.as_deref(),
            ..Event::default()
        };

        if let Change::Ended {
            meter, duration, ..
        } = change
        {
            // The meter has the pod's view. In an event, `received` is what the client sent.
            let (received, sent) = match labels.reporter {
                Reporter::Source => (meter.sent(), meter.received()),
                Reporter::Destination => (meter.received(), meter.sent()),
            };
            line.bytes_received = Some(received);
            line.bytes_sent = Some(sent);
            line.milliseconds = Some(duration.as_secs_f64() * 1000.0);
        }
        json_line(&line)
    });
}

fn peers<'e>(fields: &LogFields<'e>) -> Peers<'e> {
    let labels = fields.labels;
    let (from, to) = (&labels.source, &labels.destination);
    let (source, destination) = (Some(fields.source), Some(fields.destination));
    let client = tap::peer(source, &from.standard, &from.pod, labels.source_identity());
    let server = tap::peer(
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
        ..tap::peers(client, server, labels.service.as_ref())
    }
}

fn denying_policy(failure: &Failure) -> Option<String> {
    let Failure::Denied(reason, ..) = failure else {
        return None;
    };
    Some(match &**reason {
        DenyReason::Rule(rule) | DenyReason::UnparsableRule(rule) => rule.policy.to_string(),
        DenyReason::NotAllowed { policy, .. } => policy.to_string(),
        DenyReason::Missing { policy } => policy.to_string(),
        DenyReason::Guard { cause, .. } => {
            let first = cause.objects.first();
            first.map(|object| object.policy_name()).unwrap_or_default()
        }
    })
}
