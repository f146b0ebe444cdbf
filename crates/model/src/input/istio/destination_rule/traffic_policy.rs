// SPDX-License-Identifier: Apache-2.0
//! Converts the traffic policy of a DestinationRule or of one port into the waypoint's message.

use kinds::destination_rule as dr;
use proto::waypoint as wire;
use proto::waypoint::connection_limits::HttpVersion;
use proto::waypoint::hash_key::From;
use proto::waypoint::load_balancer::Choice;

use super::{Diagnostics, locality};
use crate::input::route::is_token;

#[derive(Clone, Copy)]
pub(super) struct PolicySpec<'a> {
    pub(super) balancer: Option<&'a dr::LoadBalancer>,
    pub(super) pool: Option<&'a dr::ConnectionPool>,
    pub(super) outliers: Option<&'a dr::OutlierDetection>,
    pub(super) budget: Option<&'a dr::RetryBudget>,
}

impl PolicySpec<'_> {
    pub(super) fn to_proto(self, at: &str, diag: &mut Diagnostics) -> wire::TrafficPolicy {
        wire::TrafficPolicy {
            proxy_protocol: None,
            requires_mesh_tls: false,
            skipped_if_unavailable: false,
            load_balancer: self
                .balancer
                .map(|spec| balancer(spec, &format!("{at}.loadBalancer"), diag)),
            outlier_detection: self
                .outliers
                .map(|spec| outliers(spec, &format!("{at}.outlierDetection"), diag)),
            limits: self
                .pool
                .map(|spec| limits(spec, &format!("{at}.connectionPool"), diag)),
            retry_budget: self.budget.map(|spec| wire::RetryBudget {
                percent: spec.percent.map_or(20, whole_percent),
                least: diag.number(
                    at,
                    "retryBudget.minRetryConcurrency",
                    spec.min_retry_concurrency.or(Some(3)),
                ),
            }),
            members: None,
            tls: None,
        }
    }
}

fn whole_percent(percent: f64) -> u32 {
    // The clamped value always fits.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "clamped"
    )]
    let whole = percent.clamp(0.0, 100.0).round() as u32;
    whole
}

fn balancer(spec: &dr::LoadBalancer, at: &str, diag: &mut Diagnostics) -> wire::LoadBalancer {
    use dr::SimpleBalancer;
    use wire::load_balancer::Simple;
    diag.warn_unknown(at, &spec.unknown_fields);
    let simple = |simple: Simple| Some(Choice::Simple(simple.into()));
    let choice = match (&spec.consistent_hash, &spec.simple) {
        (Some(hash), _) => hash_key(hash, &format!("{at}.consistentHash"), diag).map(Choice::Hash),
        (None, None | Some(SimpleBalancer::Unspecified)) => None,
        (None, Some(SimpleBalancer::LeastConnection | SimpleBalancer::LeastRequest)) => {
            simple(Simple::LeastRequest)
        }
        (None, Some(SimpleBalancer::RoundRobin)) => simple(Simple::RoundRobin),
        (None, Some(SimpleBalancer::Random)) => simple(Simple::Random),
        (None, Some(other @ (SimpleBalancer::Passthrough | SimpleBalancer::Unknown(_)))) => {
            diag.warn(
                format!("{at}.simple"),
                &format!("{other} is not supported, and is ignored"),
            );
            None
        }
    };
    let warmup = spec.warmup.as_ref().map(|warmup| {
        let at = format!("{at}.warmup");
        diag.warn_unknown(&at, &warmup.unknown_fields);
        diag.warn_unused(
            &at,
            &[(
                warmup
                    .aggression
                    .is_some_and(|aggression| aggression != 1.0),
                "aggression",
            )],
        );
        wire::Warmup {
            duration: diag.duration(&at, "duration", warmup.duration.as_deref()),
            minimum_percent: warmup.minimum_percent.map_or(0, whole_percent),
        }
    });
    let deprecated = spec
        .warmup_duration_secs
        .as_deref()
        .map(|duration| wire::Warmup {
            duration: diag.duration(at, "warmupDurationSecs", Some(duration)),
            minimum_percent: 0,
        });
    wire::LoadBalancer {
        choice,
        warmup: warmup.or(deprecated),
        locality: spec
            .locality_lb_setting
            .as_ref()
            .map(|spec| locality::parse(spec, &format!("{at}.localityLbSetting"), diag)),
    }
}

fn hash_key(spec: &dr::ConsistentHash, at: &str, diag: &mut Diagnostics) -> Option<wire::HashKey> {
    diag.warn_unknown(at, &spec.unknown_fields);
    // These settings change which endpoint a key maps to, but not the affinity itself.
    diag.warn_unused(
        at,
        &[
            (spec.ring_hash.is_some(), "ringHash"),
            (spec.maglev.is_some(), "maglev"),
            (spec.minimum_ring_size.is_some(), "minimumRingSize"),
        ],
    );
    let text = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let from = if let Some(header) = text(&spec.http_header_name) {
        From::Header(header)
    } else if let Some(cookie) = &spec.http_cookie {
        diag.warn_unknown(&format!("{at}.httpCookie"), &cookie.unknown_fields);
        // Clients do not send back a cookie with an invalid path.
        let is_allowed = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b';';
        let path = cookie.path.clone().unwrap_or_default();
        let path = match path.bytes().all(is_allowed) {
            true => path,
            false => {
                diag.warn(
                    format!("{at}.httpCookie.path"),
                    &format!("{path:?} is not a valid cookie path, and is ignored"),
                );
                String::new()
            }
        };
        From::Cookie(wire::HashCookie {
            name: cookie.name.clone(),
            path,
            ttl: diag.duration(at, "httpCookie.ttl", cookie.ttl.as_deref()),
        })
    } else if let Some(parameter) = text(&spec.http_query_parameter_name) {
        From::Query(parameter)
    } else if spec.use_source_ip == Some(true) {
        From::SourceIp(())
    } else {
        diag.warn(at, "specifies no hash key, and is ignored");
        return None;
    };
    let name = match &from {
        From::Header(name) | From::Query(name) => name.as_str(),
        From::Cookie(cookie) => cookie.name.as_str(),
        From::SourceIp(()) => "x",
    };
    // A request cannot contain a header or cookie with an invalid name.
    if !is_token(name) {
        diag.warn(at, &format!("{name:?} is not a valid name, and is ignored"));
        return None;
    }
    Some(wire::HashKey { from: Some(from) })
}

fn outliers(
    spec: &dr::OutlierDetection,
    at: &str,
    diag: &mut Diagnostics,
) -> wire::OutlierDetection {
    diag.warn_unknown(at, &spec.unknown_fields);
    diag.warn_unused(
        at,
        &[
            (
                spec.split_external_local_origin_errors == Some(true),
                "splitExternalLocalOriginErrors",
            ),
            (
                spec.consecutive_local_origin_failures.is_some(),
                "consecutiveLocalOriginFailures",
            ),
        ],
    );
    wire::OutlierDetection {
        max_probation_ejection: None,
        consecutive_5xx: diag.number(
            at,
            "consecutive5xxErrors",
            spec.consecutive_5xx_errors.or(Some(5)),
        ),
        consecutive_gateway: diag.number(
            at,
            "consecutiveGatewayErrors",
            spec.consecutive_gateway_errors,
        ),
        base_ejection: diag.duration(at, "baseEjectionTime", spec.base_ejection_time.as_deref()),
        max_percent: diag.percent(
            at,
            "maxEjectionPercent",
            spec.max_ejection_percent.or(Some(10)),
        ),
        min_health_percent: diag.percent(at, "minHealthPercent", spec.min_health_percent),
        interval: diag.duration(at, "interval", spec.interval.as_deref()),
    }
}

fn limits(spec: &dr::ConnectionPool, at: &str, diag: &mut Diagnostics) -> wire::ConnectionLimits {
    diag.warn_unknown(at, &spec.unknown_fields);
    let mut limits = wire::ConnectionLimits::default();
    if let Some(tcp) = &spec.tcp {
        let at = format!("{at}.tcp");
        diag.warn_unknown(&at, &tcp.unknown_fields);
        diag.warn_unused(
            &at,
            &[
                (tcp.tcp_keepalive.is_some(), "tcpKeepalive"),
                (
                    tcp.max_connection_duration.is_some(),
                    "maxConnectionDuration",
                ),
                (tcp.idle_timeout.is_some(), "idleTimeout"),
            ],
        );
        limits.connections = diag.number(&at, "maxConnections", tcp.max_connections);
        limits.connect_timeout =
            diag.duration(&at, "connectTimeout", tcp.connect_timeout.as_deref());
    }
    if let Some(http) = &spec.http {
        let at = format!("{at}.http");
        diag.warn_unknown(&at, &http.unknown_fields);
        let version = match (http.use_client_protocol, &http.h2_upgrade_policy) {
            (Some(true), _) => HttpVersion::AsClient,
            (_, Some(dr::UpgradePolicy::Upgrade)) => HttpVersion::AlwaysHttp2,
            _ => HttpVersion::AsDeclared,
        };
        limits.set_http_version(version);
        let is_unknown = matches!(http.h2_upgrade_policy, Some(dr::UpgradePolicy::Unknown(_)));
        diag.warn_unused(
            &at,
            &[
                (is_unknown, "h2UpgradePolicy"),
                (
                    http.max_concurrent_streams.is_some(),
                    "maxConcurrentStreams",
                ),
            ],
        );
        limits.pending = diag.number(
            &at,
            "http1MaxPendingRequests",
            http.http1_max_pending_requests,
        );
        limits.requests = diag.number(&at, "http2MaxRequests", http.http2_max_requests);
        limits.retries = diag.number(&at, "maxRetries", http.max_retries);
        limits.requests_per_connection = diag.number(
            &at,
            "maxRequestsPerConnection",
            http.max_requests_per_connection,
        );
        limits.idle_timeout = diag.duration(&at, "idleTimeout", http.idle_timeout.as_deref());
    }
    limits
}
