// SPDX-License-Identifier: Apache-2.0
//! The tap events of connections that are not HTTP. They have the form of ztunnel's, with `proxy` instead of `direction`.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use admin_api::tap::{ConnectionChange, Tls};
use proxy_core::tap::{peer, peers};
use proxy_core::telemetry::NearSide;

use super::tap::{TapEvent, publish};
use super::{ConnectionInfo, Recorder, TcpRecord};
use crate::failure::{Failure, Flag};
use crate::labels::MetricLabels;

pub(super) fn opened(record: &TcpRecord) {
    if record.recorder.taps.has_subscribers() {
        publish(&event_of(record), &record.recorder.taps, || None);
    }
}

pub(super) fn closed(record: &TcpRecord, failure: Option<&Failure>) {
    if !record.recorder.taps.has_subscribers() {
        return;
    }
    let (received, sent) = match record.near {
        NearSide::Client => (record.meter.sent(), record.meter.received()),
        NearSide::Endpoint => (record.meter.received(), record.meter.sent()),
    };
    let event = TapEvent {
        bytes_received: Some(received),
        bytes_sent: Some(sent),
        milliseconds: Some(record.opened_at.elapsed().as_secs_f64() * 1000.0),
        ..event_of(record)
    };
    end(&record.recorder, event, failure);
}

pub(super) fn rejected(
    recorder: &Recorder,
    conn: &ConnectionInfo,
    labels: &MetricLabels,
    failure: &Failure,
) {
    if recorder.taps.has_subscribers() {
        end(recorder, event(recorder, conn, labels, None), Some(failure));
    }
}

fn end(recorder: &Recorder, event: TapEvent<'_>, failure: Option<&Failure>) {
    let flag = failure.map_or(Flag::None, Failure::flag);
    let error = failure.map(ToString::to_string);
    let change = match flag {
        Flag::None => ConnectionChange::Closed,
        Flag::Denied => ConnectionChange::Denied,
        _ => ConnectionChange::Failed,
    };
    let event = TapEvent {
        event: Some(change),
        flags: flag.as_str(),
        error: error.as_deref(),
        ..event
    };
    publish(&event, &recorder.taps, || None);
}

fn event_of(record: &TcpRecord) -> TapEvent<'_> {
    event(
        &record.recorder,
        &record.conn,
        &record.key.labels,
        Some(record.upstream),
    )
}

fn event<'e>(
    recorder: &Recorder,
    conn: &'e ConnectionInfo,
    labels: &'e MetricLabels,
    upstream: Option<SocketAddr>,
) -> TapEvent<'e> {
    let client = peer(
        Some(conn.source),
        &labels.source,
        "",
        conn.identity.as_ref(),
    );
    let server = peer(
        upstream,
        &labels.destination,
        "",
        labels.destination.principal.as_ref(),
    );
    TapEvent {
        event: Some(ConnectionChange::Opened),
        unix_milliseconds: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis() as u64,
        peers: peers(client, server, labels.service.as_ref()),
        service: labels.service_host(),
        authority: Some(&conn.authority),
        proxy: Some(recorder.reporter.direction()),
        tls: conn.identity.as_ref().map_or(Tls::None, |_| Tls::Mutual),
        flags: Flag::None.as_str(),
        ..TapEvent::default()
    }
}
