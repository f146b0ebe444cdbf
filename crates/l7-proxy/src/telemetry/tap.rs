// SPDX-License-Identifier: Apache-2.0
//! Request tap: streams completed requests to the clients of `/debug/requests`.
//!
//! A slow subscriber never blocks a request: it misses events and is sent their count. Without subscribers, a request
//! costs one atomic load.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::mpsc;

/// Maximum number of concurrent subscribers.
const MAX_SUBSCRIBERS: usize = 8;

/// Lines that are queued per subscriber.
const QUEUE_LINES: usize = 256;

/// A completed request, sent as one line of JSON.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TapEvent<'e> {
    /// When the request ended, in milliseconds since the Unix epoch.
    pub unix_milliseconds: u128,
    pub method: &'e str,
    pub path: &'e str,
    pub authority: &'e str,
    pub status: u16,
    pub flags: &'static str,
    /// `namespace/workload`; unknown parts are empty.
    pub source: String,
    pub identity: &'e str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<&'e str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<&'e str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<&'e str>,
    pub attempts: u32,
    pub bytes_received: u64,
    pub bytes_sent: u64,
    pub milliseconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<&'e str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<&'e str>,
}

/// Selects requests. All conditions that are set must match.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TapFilter {
    method: Option<String>,
    /// A path prefix.
    path: Option<String>,
    status: Option<StatusMatch>,
    /// A substring of the source's name or identity.
    source: Option<String>,
    /// A substring of the service's name.
    service: Option<String>,
    slower_than: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StatusMatch {
    Exact(u16),
    /// The first digit, as in `5xx`.
    Class(u16),
}

/// The parameters of a tap.
#[derive(Debug, Clone, PartialEq)]
pub struct TapParams {
    pub filter: TapFilter,
    /// The tap ends after this many events.
    pub max_events: usize,
    /// The tap ends after this time at the latest.
    pub duration: Duration,
}

impl Default for TapParams {
    fn default() -> Self {
        Self {
            filter: TapFilter::default(),
            max_events: 1000,
            duration: Duration::from_secs(60),
        }
    }
}

impl TapParams {
    /// Parses the query parameters.
    ///
    /// # Errors
    /// Names the unknown key or the invalid value.
    pub fn parse(query: &[(String, String)]) -> Result<Self, String> {
        let mut params = Self::default();
        for (key, value) in query {
            let invalid = || format!("invalid parameter {key}={value}");
            let number = || value.parse::<u64>().map_err(|_| invalid());
            let filter = &mut params.filter;
            match key.as_str() {
                "method" => filter.method = Some(value.to_ascii_uppercase()),
                "path" => filter.path = Some(value.clone()),
                "status" => filter.status = Some(StatusMatch::parse(value).ok_or_else(invalid)?),
                "source" => filter.source = Some(value.clone()),
                "service" => filter.service = Some(value.clone()),
                "slower_than_ms" => filter.slower_than = Some(Duration::from_millis(number()?)),
                "limit" => {
                    let max_events = usize::try_from(number()?).ok();
                    let max_events =
                        max_events.filter(|max_events| (1..=100_000).contains(max_events));
                    params.max_events = max_events.ok_or_else(invalid)?;
                }
                "seconds" => {
                    let seconds = Some(number()?).filter(|seconds| (1..=600).contains(seconds));
                    params.duration = Duration::from_secs(seconds.ok_or_else(invalid)?);
                }
                _ => return Err(format!("unknown parameter {key:?}, expected one of {KEYS}")),
            }
        }
        Ok(params)
    }
}

const KEYS: &str = "method, path, status, source, service, slower_than_ms, limit, seconds";

impl StatusMatch {
    fn parse(text: &str) -> Option<Self> {
        match text.strip_suffix("xx") {
            Some(class) => class
                .parse()
                .ok()
                .filter(|class| *class <= 9)
                .map(Self::Class),
            None => text.parse().ok().map(Self::Exact),
        }
    }

    fn matches(self, status: u16) -> bool {
        match self {
            Self::Exact(code) => status == code,
            Self::Class(class) => status / 100 == class,
        }
    }
}

impl TapFilter {
    fn matches(&self, event: &TapEvent<'_>) -> bool {
        let is_source = |part: &str| event.source.contains(part) || event.identity.contains(part);
        let is_service = |part: &str| event.service.is_some_and(|name| name.contains(part));
        let is_slower = |min: Duration| event.milliseconds >= min.as_secs_f64() * 1000.0;
        let (method, path) = (self.method.as_deref(), self.path.as_deref());
        method.is_none_or(|method| method == event.method)
            && path.is_none_or(|path| event.path.starts_with(path))
            && self
                .status
                .is_none_or(|status| status.matches(event.status))
            && self.source.as_deref().is_none_or(is_source)
            && self.service.as_deref().is_none_or(is_service)
            && self.slower_than.is_none_or(is_slower)
    }
}

/// The open request taps.
#[derive(Default)]
pub struct RequestTaps {
    count: AtomicUsize,
    subscribers: Mutex<Vec<Subscriber>>,
}

struct Subscriber {
    filter: TapFilter,
    remaining: usize,
    lines: mpsc::Sender<Bytes>,
    missed: u64,
}

impl RequestTaps {
    pub(crate) fn has_subscribers(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Opens a tap and returns its lines, or `None` if the subscriber limit is reached.
    pub fn subscribe(&self, params: TapParams) -> Option<mpsc::Receiver<Bytes>> {
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|subscriber| !subscriber.lines.is_closed());
        let has_capacity = subscribers.len() < MAX_SUBSCRIBERS;
        let receiver = has_capacity.then(|| {
            let (lines, receiver) = mpsc::channel(QUEUE_LINES);
            subscribers.push(Subscriber {
                filter: params.filter,
                remaining: params.max_events,
                lines,
                missed: 0,
            });
            receiver
        });
        self.count.store(subscribers.len(), Ordering::Relaxed);
        receiver
    }

    pub(crate) fn publish(&self, event: &TapEvent<'_>) {
        let mut line = None;
        let mut subscribers = self.subscribers.lock();
        subscribers.retain_mut(|subscriber| {
            if subscriber.filter.matches(event) {
                let line: &Bytes = line.get_or_insert_with(|| to_json_line(event));
                subscriber.send(line);
            }
            subscriber.remaining > 0 && !subscriber.lines.is_closed()
        });
        self.count.store(subscribers.len(), Ordering::Relaxed);
    }
}

impl Subscriber {
    fn send(&mut self, line: &Bytes) {
        if self.missed > 0 {
            let missed = format!("{{\"missed\":{}}}\n", self.missed);
            if self.lines.try_send(missed.into()).is_err() {
                self.missed += 1;
                return;
            }
            self.missed = 0;
        }
        match self.lines.try_send(line.clone()) {
            Ok(()) => self.remaining -= 1,
            Err(_) => self.missed += 1,
        }
    }
}

fn to_json_line(event: &TapEvent<'_>) -> Bytes {
    let mut line = serde_json::to_vec(event).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event() -> TapEvent<'static> {
        TapEvent {
            unix_milliseconds: 1,
            method: "GET",
            path: "/cart/1?x=y",
            authority: "app.shop",
            status: 503,
            flags: "UH",
            source: "shop/client".into(),
            identity: "spiffe://td/ns/shop/sa/client",
            service: Some("app.shop.svc.cluster.local"),
            endpoint: None,
            route: None,
            policy: None,
            attempts: 0,
            bytes_received: 0,
            bytes_sent: 5,
            milliseconds: 12.5,
            request_id: None,
            error: Some("no \"endpoint\""),
        }
    }

    fn params(query: &str) -> Result<TapParams, String> {
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let pairs: Vec<_> = pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        TapParams::parse(&pairs)
    }

    #[test]
    fn all_filter_conditions_must_match() {
        let check = |query: &str, expected: bool| {
            assert_eq!(
                params(query).unwrap().filter.matches(&event()),
                expected,
                "{query}"
            );
        };
        check("", true);
        check(
            "method=get&path=/cart&status=5xx&source=shop/c&service=app.&slower_than_ms=12",
            true,
        );
        check("method=POST", false);
        check("path=/car/", false);
        check("status=503", true);
        check("status=502", false);
        check("status=4xx", false);
        check("source=sa/client", true);
        check("source=other", false);
        check("service=other", false);
        check("slower_than_ms=13", false);
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        let check = |query: &str, expected: &str| {
            let error = params(query).unwrap_err();
            assert!(error.contains(expected), "{error}");
        };
        check("colour=red", "\"colour\", expected one of method, path");
        check("status=often", "invalid parameter status=often");
        check("limit=0", "limit=0");
        check("seconds=601", "seconds=601");
        check("slower_than_ms=-1", "slower_than_ms=-1");
    }

    #[test]
    fn a_tap_ends_at_its_event_limit() {
        let taps = RequestTaps::default();
        assert!(!taps.has_subscribers());
        let mut lines = taps.subscribe(params("limit=2").unwrap()).unwrap();
        for _ in 0..3 {
            taps.publish(&event());
        }
        assert!(!taps.has_subscribers(), "the tap ends after two events");
        let line = lines.try_recv().unwrap();
        let line: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(line["error"], "no \"endpoint\"");
        assert_eq!(line["status"], 503);
        assert!(lines.try_recv().is_ok() && lines.try_recv().is_err());
    }

    #[test]
    fn a_slow_subscriber_gets_the_count_of_missed_events() {
        let taps = RequestTaps::default();
        let mut lines = taps.subscribe(TapParams::default()).unwrap();
        for _ in 0..QUEUE_LINES + 3 {
            taps.publish(&event());
        }
        while lines.try_recv().is_ok() {}
        taps.publish(&event());
        assert_eq!(lines.try_recv().unwrap(), "{\"missed\":3}\n");
        assert!(lines.try_recv().is_ok());
    }

    #[test]
    fn subscribers_are_limited_and_closed_ones_are_removed() {
        let taps = RequestTaps::default();
        let mut subscribers: Vec<_> = (0..MAX_SUBSCRIBERS)
            .filter_map(|_| taps.subscribe(TapParams::default()))
            .collect();
        assert_eq!(subscribers.len(), MAX_SUBSCRIBERS);
        assert!(taps.subscribe(TapParams::default()).is_none());
        subscribers.pop();
        assert!(taps.subscribe(TapParams::default()).is_some());
    }
}
