// SPDX-License-Identifier: Apache-2.0
//! Request tap: the events and filters of `/debug/requests`, which streams completed requests.

use std::collections::BTreeMap;
use std::time::Duration;

use proxy_core::tap::{ParamError, TapFilter, Taps, json_line};

/// The open request taps.
pub type RequestTaps = Taps<RequestFilter>;

/// The parameters of a request tap.
pub type TapParams = proxy_core::tap::TapParams<RequestFilter>;

/// A completed request. Credentials are already hidden, so no filter can probe them.
pub(super) type TapEvent<'e> = admin_api::tap::Event<&'e str>;

pub(super) struct TapHeaders<'e> {
    pub request: BTreeMap<&'e str, String>,
    pub response: BTreeMap<&'e str, String>,
}

/// Sends an event to the matching taps. `headers` is called only if one of them asked for headers.
pub(super) fn publish<'e>(
    event: &TapEvent<'e>,
    taps: &RequestTaps,
    headers: impl Fn() -> Option<TapHeaders<'e>>,
) {
    let serialize = |filter: &RequestFilter| match filter.with_headers.then(&headers).flatten() {
        None => json_line(event),
        Some(headers) => json_line(&TapEvent {
            request_headers: Some(headers.request),
            response_headers: Some(headers.response),
            ..event.clone()
        }),
    };

    // Without and with headers.
    let mut lines = [None, None];
    let line = |filter: &RequestFilter| {
        let line = &mut lines[usize::from(filter.with_headers)];
        line.get_or_insert_with(|| serialize(filter)).clone()
    };
    taps.publish(&event.peers, |filter| filter.matches(event), line);
}

/// Selects requests. All conditions that are set must match.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RequestFilter {
    method: Option<String>,
    /// A path prefix.
    path: Option<String>,
    /// With or without the port.
    authority: Option<String>,
    status: Option<StatusMatch>,
    /// A substring of the source's name or identity.
    source: Option<String>,
    /// A substring of the service's name.
    service: Option<String>,
    slower_than: Option<Duration>,
    with_headers: bool,
    connections: Connections,
}

/// Whether a tap has the connections that are not HTTP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Connections {
    #[default]
    Without,
    With,
    Only,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StatusMatch {
    Exact(u16),
    /// The first digit, as in `5xx`.
    Class(u16),
}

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

impl TapFilter for RequestFilter {
    const KEYS: &str =
        "method, path, authority, status, source, service, slower_than_ms, headers, connections";

    fn set(&mut self, key: &str, value: &str) -> Result<(), ParamError> {
        let invalid = ParamError::InvalidValue;
        match key {
            "method" => self.method = Some(value.to_ascii_uppercase()),
            "path" => self.path = Some(value.into()),
            "authority" => self.authority = Some(value.into()),
            "status" => self.status = Some(StatusMatch::parse(value).ok_or(invalid)?),
            "source" => self.source = Some(value.into()),
            "service" => self.service = Some(value.into()),
            "slower_than_ms" => {
                let milliseconds = value.parse().map_err(|_| invalid)?;
                self.slower_than = Some(Duration::from_millis(milliseconds));
            }
            "headers" => self.with_headers = value.parse().map_err(|_| invalid)?,
            "connections" => {
                self.connections = match value {
                    "false" => Connections::Without,
                    "true" => Connections::With,
                    "only" => Connections::Only,
                    _ => return Err(invalid),
                }
            }
            _ => return Err(ParamError::UnknownKey),
        }
        Ok(())
    }
}

impl RequestFilter {
    fn matches(&self, event: &TapEvent<'_>) -> bool {
        let has = |field: Option<&str>, part: &str| field.is_some_and(|text| text.contains(part));
        let is_source = |part: &str| has(event.source, part) || has(event.identity, part);
        let is_path = |prefix: &str| event.path.is_some_and(|path| path.starts_with(prefix));
        let is_status = |wanted: StatusMatch| event.status.is_some_and(|code| wanted.matches(code));
        let is_slower = |min: Duration| event.milliseconds >= Some(min.as_secs_f64() * 1000.0);
        let is_authority = |wanted: &str| {
            let authority = event.authority.unwrap_or_default();
            let host = authority.rsplit_once(':').map(|(host, _)| host);
            wanted.eq_ignore_ascii_case(authority)
                || host.is_some_and(|host| wanted.eq_ignore_ascii_case(host))
        };

        let excluded = if event.event.is_some() {
            Connections::Without
        } else {
            Connections::Only
        };
        self.connections != excluded
            && (self.method.is_none() || self.method.as_deref() == event.method)
            && self.path.as_deref().is_none_or(is_path)
            && self.authority.as_deref().is_none_or(is_authority)
            && self.status.is_none_or(is_status)
            && self.source.as_deref().is_none_or(is_source)
            && (self.service.as_deref()).is_none_or(|part| has(event.service, part))
            && self.slower_than.is_none_or(is_slower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event() -> TapEvent<'static> {
        TapEvent {
            method: Some("GET"),
            path: Some("/cart/1?x=y"),
            authority: Some("app.shop:80"),
            status: Some(503),
            source: Some("shop/client"),
            identity: Some("spiffe://td/ns/shop/sa/client"),
            service: Some("app.shop.svc.cluster.local"),
            milliseconds: Some(12.5),
            ..TapEvent::default()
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
        check("authority=app.shop", true);
        check("authority=app", false);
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
}
