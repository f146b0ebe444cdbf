// SPDX-License-Identifier: Apache-2.0
//! Aggregates tap events by source, destination, method and path. No I/O.
//!
//! Several proxies report the same traffic, and each request or connection is counted once:
//!
//! - What goes to a waypoint is counted there, unless it fails on the way.
//! - Any other connection is counted by the client's ztunnel, or by the server's if the client is outside the mesh.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use admin_api::tap::{ConnectionChange, Direction, Event, Peers, Tls};
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::commands::tap::lines::peer_name;
use crate::traffic::{GRPC_FAILURES, is_denial, refusal_status};

/// At this many rows, the half with the lowest counts is merged into [`OTHER`].
const MAX_ROWS: usize = 1000;
const MAX_CELL_CHARS: usize = 200;
const OTHER: &str = "(other)";

pub(super) const HEADINGS: [&str; 10] = [
    "SOURCE",
    "DESTINATION",
    "METHOD",
    "PATH",
    "COUNT",
    "BEST",
    "WORST",
    "LAST",
    "SUCCESS",
    "DENIED",
];

/// Names ascend. Numbers descend, except for the success rate.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Sort {
    Source,
    Destination,
    Method,
    Path,
    Count,
    Best,
    Worst,
    Last,
    Success,
    Denied,
}

/// A connection has the method `TCP` and no path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    source: String,
    destination: String,
    method: String,
    path: String,
}

/// Times are in milliseconds: a request's latency, or a connection's duration.
#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    opened: u64,
    ended: u64,
    failed: u64,
    /// Denied requests, which are neither successes nor failures.
    denied: u64,
    /// They count as failed too.
    denied_connections: u64,
    best: Option<f64>,
    worst: Option<f64>,
    last: Option<f64>,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.opened += other.opened;
        self.ended += other.ended;
        self.failed += other.failed;
        self.denied += other.denied;
        self.denied_connections += other.denied_connections;
        self.best = self.best.into_iter().chain(other.best).reduce(f64::min);
        self.worst = self.worst.into_iter().chain(other.worst).reduce(f64::max);
        self.last = other.last.or(self.last);
    }

    /// A connection may have been opened before the command started, or may still be open.
    fn count(&self) -> u64 {
        self.opened.max(self.ended)
    }

    fn denials(&self) -> u64 {
        self.denied + self.denied_connections
    }

    fn success_rate(&self) -> Option<f64> {
        let total = self.ended - self.denied;
        (total > 0).then(|| (total - self.failed) as f64 / total as f64)
    }
}

#[derive(Default)]
pub(super) struct Rows {
    rows: BTreeMap<Key, Totals>,
    ended: u64,
}

pub(super) struct Row<'r>(&'r Key, &'r Totals);

impl Rows {
    pub(super) fn add(&mut self, event: &Event) {
        let Some((key, totals)) = classify(event) else {
            return;
        };
        if self.rows.len() >= MAX_ROWS && !self.rows.contains_key(&key) {
            self.merge_smallest();
        }
        self.ended += totals.ended;
        self.rows.entry(key).or_default().add(totals);
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The requests and connections that have ended.
    pub(super) fn ended(&self) -> u64 {
        self.ended
    }

    fn merge_smallest(&mut self) {
        let mut rows: Vec<_> = std::mem::take(&mut self.rows).into_iter().collect();
        rows.sort_by_key(|(_, totals)| Reverse(totals.count()));
        let smallest = rows.split_off(MAX_ROWS / 2);
        self.rows = rows.into_iter().collect();
        let [source, destination, method, path] = [OTHER; 4].map(str::to_owned);
        let other = self.rows.entry(Key {
            source,
            destination,
            method,
            path,
        });
        let other = other.or_default();
        for (_, mut totals) in smallest {
            totals.opened = totals.count();
            other.add(totals);
        }
    }

    pub(super) fn sorted(&self, sort: Sort) -> Vec<Row<'_>> {
        let descending =
            |a: Option<f64>, b: Option<f64>| b.partial_cmp(&a).unwrap_or(Ordering::Equal);
        let failure_rate = |totals: &Totals| totals.success_rate().map(|rate| 1.0 - rate);
        let mut rows: Vec<_> = self
            .rows
            .iter()
            .map(|(key, totals)| Row(key, totals))
            .collect();
        rows.sort_by(|Row(a, x), Row(b, y)| match sort {
            Sort::Source => a.source.cmp(&b.source),
            Sort::Destination => a.destination.cmp(&b.destination),
            Sort::Method => a.method.cmp(&b.method),
            Sort::Path => a.path.cmp(&b.path),
            Sort::Count => y.count().cmp(&x.count()),
            Sort::Denied => y.denials().cmp(&x.denials()),
            Sort::Best => descending(x.best, y.best),
            Sort::Worst => descending(x.worst, y.worst),
            Sort::Last => descending(x.last, y.last),
            Sort::Success => descending(failure_rate(x), failure_rate(y)),
        });
        rows
    }
}

impl Row<'_> {
    pub(super) fn cells(&self) -> Vec<String> {
        let Self(key, totals) = self;
        let time = |time: Option<f64>| match time {
            None => "-".to_owned(),
            Some(time) if time < 1.0 => format!("{:.0}µs", time * 1000.0),
            Some(time) if time < 1000.0 => format!("{time:.0}ms"),
            Some(time) => format!("{:.1}s", time / 1000.0),
        };
        let names = [&key.source, &key.destination, &key.method, &key.path];
        let names = names.map(|name| if name.is_empty() { "-" } else { name }.to_owned());
        let rate = totals
            .success_rate()
            .map(|rate| format!("{:.2}%", rate * 100.0));
        let mut cells = names.to_vec();
        cells.push(totals.count().to_string());
        cells.extend([totals.best, totals.worst, totals.last].map(time));
        cells.push(rate.unwrap_or_else(|| "-".to_owned()));
        cells.push(totals.denials().to_string());
        cells
    }

    pub(super) fn json(&self) -> Value {
        let Self(key, totals) = self;
        json!({
            "source": key.source, "destination": key.destination, "method": key.method, "path": key.path,
            "count": totals.count(), "failures": totals.failed, "deniedRequests": totals.denied,
            "deniedConnections": totals.denied_connections, "successRate": totals.success_rate(),
            "bestMs": totals.best, "worstMs": totals.worst, "lastMs": totals.last,
        })
    }
}

/// Whether this event stands for its traffic, among those of all proxies.
pub(crate) fn is_counted(event: &Event) -> bool {
    classify(event).is_some()
}

/// The row of an event and what it adds, or `None` if another proxy's event counts instead.
fn classify(event: &Event) -> Option<(Key, Totals)> {
    let change = event.event.as_ref();
    let is_denied = change.is_none() && is_denial(&event.flags, event.status);
    let has_failed = match change {
        Some(change) => matches!(change, ConnectionChange::Denied | ConnectionChange::Failed),
        None => !is_denied && is_failed_request(event),
    };
    let refusal = event.error.as_deref().and_then(refusal_status);
    // A waypoint reports the connections that it denies or has no endpoint for.
    let failed_on_the_way = (has_failed || is_denied)
        && event.error.is_some()
        && !matches!(change.and(refusal), Some(403 | 503));
    let is_from_mesh = event.direction == Some(Direction::Inbound) && event.tls != Tls::None;
    if is_from_mesh || (event.peers.via_waypoint && !failed_on_the_way) {
        return None;
    }

    let Peers { client, server, .. } = &event.peers;
    let first = |names: &[Option<&str>]| {
        let name = names.iter().flatten().find(|name| !name.is_empty());
        let name = name.into_iter().flat_map(|name| name.chars());
        name.take(MAX_CELL_CHARS).collect::<String>()
    };
    let client_address = client.address.map(|address| address.to_string());
    let client_ip = (client_address.as_ref()).and_then(|address| Some(address.rsplit_once(':')?.0));
    let server_address = server.address.map(|address| address.to_string());
    let key = Key {
        source: first(&[Some(&peer_name(client)), client_ip]),
        destination: first(&[
            Some(&peer_name(server)),
            event.service.as_deref(),
            server_address.as_deref(),
            event.authority.as_deref(),
        ]),
        method: first(&[event.method.as_deref(), Some("TCP")]),
        path: first(&[event.path.as_ref().and_then(|path| path.split('?').next())]),
    };

    let time = event.latency_milliseconds.or(event.milliseconds);
    let is_opening = change == Some(&ConnectionChange::Opened);
    // A connection that ends with a duration had its own event when it was opened.
    let had_opening = change.is_some() && time.is_some();
    let totals = Totals {
        opened: u64::from(!had_opening),
        ended: u64::from(!is_opening),
        failed: u64::from(has_failed),
        denied: u64::from(is_denied),
        denied_connections: u64::from(
            change == Some(&ConnectionChange::Denied) || refusal == Some(401),
        ),
        best: time,
        worst: time,
        last: time,
    };
    Some((key, totals))
}

fn is_failed_request(event: &Event) -> bool {
    let status = event.status.unwrap_or_default();
    let is_grpc_failure = |code: u8| GRPC_FAILURES.contains(&&*code.to_string());
    status == 0 || status >= 500 || event.grpc_status.is_some_and(is_grpc_failure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    fn request(path: &str, status: u16, latency: f64) -> Value {
        json!({
            "client": {"namespace": "shop", "workload": "client"}, "service": "web.shop",
            "method": "GET", "path": path, "status": status, "latencyMilliseconds": latency, "milliseconds": 9e9,
        })
    }

    fn table(events: &[Value], sort: Sort) -> Vec<String> {
        let mut rows = Rows::default();
        events.iter().for_each(|event| rows.add(&typed(event)));
        let rows = rows.sorted(sort).into_iter();
        rows.map(|row| row.cells().join(" ")).collect()
    }

    #[test]
    fn requests_are_grouped_by_path_without_the_query() {
        let events = [
            request("/b?x=1", 200, 0.25),
            request("/b?x=2", 503, 40.0),
            request("/b", 404, 3.0),
            request("/a", 200, 1500.0),
        ];
        let a = "shop/client web.shop GET /a 1 1.5s 1.5s 1.5s 100.00% 0";
        let b = "shop/client web.shop GET /b 3 250µs 40ms 3ms 66.67% 0";
        assert_eq!(table(&events, Sort::Count), [b, a]);
        assert_eq!(table(&events, Sort::Success), [b, a]);
        assert_eq!(table(&events, Sort::Worst), [a, b]);
        assert_eq!(table(&events, Sort::Path), [a, b]);
    }

    #[test]
    fn denied_requests_are_left_out_of_the_success_rate() {
        let mut events = vec![request("/", 403, 1.0), request("/", 200, 1.0)];
        events[0]["flags"] = json!("UAEX");
        events[1]["flags"] = json!("DENY");
        events[1]["grpcStatus"] = json!(7);
        let row = "shop/client web.shop GET / 2 1ms 1ms 1ms - 2";
        assert_eq!(table(&events, Sort::Count), [row]);
        events.extend([200, 200, 200, 500].map(|status| request("/", status, 1.0)));
        let row = "shop/client web.shop GET / 6 1ms 1ms 1ms 75.00% 2";
        assert_eq!(table(&events, Sort::Count), [row]);
    }

    #[test]
    fn a_connection_is_counted_once() {
        let event = |change: &str, direction: &str, tls: &str, client: &str| {
            json!({
                "event": change, "direction": direction, "tls": tls, "viaWaypoint": client == "10.0.0.9:1",
                "client": {"address": client}, "server": {"address": "10.0.0.2:80"},
                "milliseconds": (change == "closed").then_some(5),
            })
        };
        let mut events = vec![event("failed", "outbound", "none", "10.0.0.1:2")];
        for change in ["opened", "closed"] {
            events.push(event(change, "outbound", "mutual", "10.0.0.1:1"));
            events.push(event(change, "inbound", "mutual", "10.0.0.1:1"));
            events.push(event(change, "outbound", "mutual", "10.0.0.9:1"));
        }
        events.push(event("opened", "inbound", "none", "[fd00::1]:1"));
        let expected = [
            "10.0.0.1 10.0.0.2:80 TCP - 2 5ms 5ms 5ms 50.00% 0",
            "[fd00::1] 10.0.0.2:80 TCP - 1 - - - - 0",
        ];
        assert_eq!(table(&events, Sort::Count), expected);
    }

    #[test]
    fn rows_are_bounded_and_no_count_is_lost() {
        let mut rows = Rows::default();
        for number in 0..MAX_ROWS * 3 {
            rows.add(&typed(request(
                &format!("/{number}/{}", "x".repeat(300)),
                200,
                1.0,
            )));
            rows.add(&typed(request("/hot", 200, 1.0)));
            assert!(rows.rows.len() <= MAX_ROWS);
        }
        let sorted = rows.sorted(Sort::Count);
        let total: u64 = sorted.iter().map(|row| row.1.count()).sum();
        assert_eq!(total, MAX_ROWS as u64 * 6);
        assert_eq!(
            (&*sorted[0].0.path, sorted[0].1.count()),
            ("/hot", total / 2)
        );
        assert_eq!(sorted[1].0.path, OTHER);
        assert_eq!(sorted[2].0.path.len(), MAX_CELL_CHARS);
    }
}
