// SPDX-License-Identifier: Apache-2.0
//! Request tap: the events and filters of `/debug/requests`, which streams completed requests.

pub(super) mod credentials;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use proxy_core::tap::{ParamError, Peers, TapFilter, Taps, json_line};
use serde::Serialize;

/// The open request taps.
pub type RequestTaps = Taps<RequestFilter>;

/// The parameters of a request tap.
pub type TapParams = proxy_core::tap::TapParams<RequestFilter>;

/// A completed request, sent as one line of JSON. Credentials are already hidden, so no filter can probe them.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TapEvent<'e> {
    /// When the request ended, in milliseconds since the Unix epoch.
    pub unix_milliseconds: u128,
    pub method: &'e str,
    pub path: &'e str,
    pub authority: &'e str,
    pub status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<u8>,
    pub flags: &'static str,
    /// `namespace/workload`; unknown parts are empty.
    pub source: String,
    pub identity: &'e str,
    #[serde(flatten)]
    pub peers: Peers<'e>,
    /// The host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<&'e str>,
    /// `waypoint` or `gateway`.
    pub proxy: &'static str,
    /// Of the client's connection.
    pub tls: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_mutual_tls: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<&'e str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<&'e str>,
    pub attempts: u32,
    pub bytes_received: u64,
    pub bytes_sent: u64,
    /// Until the response head.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency_milliseconds: Option<f64>,
    /// Until the end of the response.
    pub milliseconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<&'e str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<&'e str>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TapHeaders<'e> {
    pub request_headers: BTreeMap<&'e str, String>,
    pub response_headers: BTreeMap<&'e str, String>,
}

impl TapEvent<'_> {
    /// Sends the event to the matching taps. `headers` is called only if one of them asked for headers.
    pub(super) fn publish<'h>(
        &self,
        taps: &RequestTaps,
        headers: impl Fn() -> Option<TapHeaders<'h>>,
    ) {
        #[derive(Serialize)]
        struct Line<'l> {
            #[serde(flatten)]
            event: &'l TapEvent<'l>,
            #[serde(flatten)]
            headers: Option<TapHeaders<'l>>,
        }
        // Without and with headers.
        let mut lines = [None, None];
        let line = |filter: &RequestFilter| {
            let serialize = || {
                let headers = filter.with_headers.then(&headers).flatten();
                json_line(&Line {
                    event: self,
                    headers,
                })
            };
            let line = &mut lines[usize::from(filter.with_headers)];
            line.get_or_insert_with(serialize).clone()
        };
        taps.publish(&self.peers, |filter| filter.matches(self), line);
    }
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
    const KEYS: &str = "method, path, authority, status, source, service, slower_than_ms, headers";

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
            _ => return Err(ParamError::UnknownKey),
        }
        Ok(())
    }
}

impl RequestFilter {
    fn matches(&self, event: &TapEvent<'_>) -> bool {
        let is_source = |part: &str| event.source.contains(part) || event.identity.contains(part);
        let is_service = |part: &str| event.service.is_some_and(|name| name.contains(part));
        let is_slower = |min: Duration| event.milliseconds >= min.as_secs_f64() * 1000.0;
        let is_authority = |wanted: &str| {
            let host = event.authority.rsplit_once(':').map(|(host, _)| host);
            wanted.eq_ignore_ascii_case(event.authority)
                || host.is_some_and(|host| wanted.eq_ignore_ascii_case(host))
        };
        let (method, path) = (self.method.as_deref(), self.path.as_deref());
        method.is_none_or(|method| method == event.method)
            && path.is_none_or(|path| event.path.starts_with(path))
            && self.authority.as_deref().is_none_or(is_authority)
            && self
                .status
                .is_none_or(|status| status.matches(event.status))
            && self.source.as_deref().is_none_or(is_source)
            && self.service.as_deref().is_none_or(is_service)
            && self.slower_than.is_none_or(is_slower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event() -> TapEvent<'static> {
        TapEvent {
            method: "GET",
            path: "/cart/1?x=y",
            authority: "app.shop:80",
            status: 503,
            source: "shop/client".into(),
            identity: "spiffe://td/ns/shop/sa/client",
            service: Some("app.shop.svc.cluster.local"),
            milliseconds: 12.5,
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
