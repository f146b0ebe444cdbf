// SPDX-License-Identifier: Apache-2.0
//! Outbound routes for requests: HTTPRoutes and GRPCRoutes, with their timeouts and retries.

use kinds::Kind;
use linkerd2_proxy_api::http_route::Timeouts;
use linkerd2_proxy_api::meta::Metadata;
use linkerd2_proxy_api::outbound::{
    ExponentialBackoff, GrpcRoute, HttpRoute, grpc_route, http_route,
};
use model::linkerd_routes::Annotations;
use proto::waypoint::gateway_route::Route;
use proto::waypoint::{self as wire, http_backend};

use super::backend::{self, distribution};
use super::{Parent, reference};
use crate::convert::{duration, millis};
use crate::rules::{self, Failure, Filter};

/// A request with a larger body is not retried.
const MAX_RETRY_BYTES: u32 = 64 * 1024;
const RETRY_BACKOFF: ExponentialBackoff = ExponentialBackoff {
    min_backoff: Some(millis(25)),
    max_backoff: Some(millis(250)),
    jitter_ratio: 1.0,
    respect_retry_after_hint: false,
};

/// An attached route, or the default route.
struct Source<'a> {
    metadata: Metadata,
    hostnames: &'a [String],
    rules: Vec<wire::HttpRule>,
    /// The route's own annotations, and then the parent's.
    annotations: [&'a Annotations; 2],
    denies: bool,
}

/// The routes of these kinds, and then the default route if it applies.
fn sources<'a>(parent: &'a Parent<'_>, kinds: &[Kind], protocol: &str) -> Vec<Source<'a>> {
    let attached = parent.routes.iter().filter_map(|route| match &route.route {
        Route::Http(http) if kinds.contains(&route.id.kind) => Some(Source {
            metadata: reference(&route.id, 0),
            hostnames: &route.hostnames,
            rules: http.rules.clone(),
            annotations: [&route.annotations, &parent.annotations],
            denies: false,
        }),
        _ => None,
    });
    let mut sources: Vec<_> = attached.collect();
    sources.extend(
        parent
            .default_route(protocol, sources.len())
            .map(|metadata| Source {
                metadata,
                hostnames: &[],
                rules: vec![wire::HttpRule::default()],
                annotations: [&parent.annotations; 2],
                denies: parent.denies(),
            }),
    );
    sources
}

impl Source<'_> {
    fn filters(&self, rule: &wire::HttpRule) -> Vec<Filter> {
        match self.denies {
            true => vec![Filter::Fail(Failure::Forbidden(
                "the EgressNetwork denies traffic that matches no route".to_owned(),
            ))],
            false => rules::rule_filters(rule),
        }
    }

    /// The route's annotations override the rule's own timeout. The parent's apply if there are neither. Linkerd ignores
    /// a rule's `backendRequest`.
    fn timeouts(&self, rule: &wire::HttpRule) -> Timeouts {
        let [route, parent] = self.annotations;
        let own = rule.timeouts.unwrap_or_default().request;
        let annotations = if route.has_timeouts() || own.is_some() {
            route
        } else {
            parent
        };
        Timeouts {
            request: annotations.request_timeout.map(duration).or(own),
            response: annotations.response_timeout.map(duration),
            idle: annotations.idle_timeout.map(duration),
        }
    }

    fn http_retry(&self, rule: &wire::HttpRule) -> Option<http_route::Retry> {
        use http_route::retry::{Conditions, conditions::StatusRange};
        let (max_retries, status_ranges, timeout) = match &rule.retry {
            Some(own) => {
                let ranges = own.codes.iter().map(|code| StatusRange {
                    start: *code,
                    end: *code,
                });
                (own.attempts.min(u16::MAX.into()), ranges.collect(), None)
            }
            None => {
                let annotations = self.annotations.into_iter().find(|of| of.retries_http())?;
                let ranges = annotations
                    .http_retry
                    .iter()
                    .flatten()
                    .map(|range| StatusRange {
                        start: (*range.start()).into(),
                        end: (*range.end()).into(),
                    });
                (
                    annotations.retry_limit.unwrap_or(1).into(),
                    ranges.collect(),
                    annotations.retry_timeout,
                )
            }
        };
        (max_retries > 0).then(|| http_route::Retry {
            max_retries,
            max_request_bytes: MAX_RETRY_BYTES,
            conditions: Some(Conditions { status_ranges }),
            timeout: timeout.map(duration),
            backoff: Some(RETRY_BACKOFF),
        })
    }

    fn grpc_retry(&self) -> Option<grpc_route::Retry> {
        let annotations = self.annotations.into_iter().find(|of| of.retries_grpc())?;
        let has = |code: tonic::Code| {
            annotations
                .grpc_retry
                .iter()
                .flatten()
                .any(|listed| *listed == code as u32)
        };
        Some(grpc_route::Retry {
            max_retries: annotations.retry_limit.unwrap_or(1).into(),
            max_request_bytes: MAX_RETRY_BYTES,
            conditions: Some(grpc_route::retry::Conditions {
                cancelled: has(tonic::Code::Cancelled),
                deadine_exceeded: has(tonic::Code::DeadlineExceeded),
                resource_exhausted: has(tonic::Code::ResourceExhausted),
                internal: has(tonic::Code::Internal),
                unavailable: has(tonic::Code::Unavailable),
            }),
            timeout: annotations.retry_timeout.map(duration),
            backoff: Some(RETRY_BACKOFF),
        })
    }
}

/// Each backend of a rule: its weight, where it leads, and its filters.
fn backends<'a>(
    parent: &'a Parent<'_>,
    rule: &'a wire::HttpRule,
) -> impl Iterator<Item = (u32, linkerd2_proxy_api::outbound::Backend, Vec<Filter>)> {
    rule.backends.iter().map(|of| {
        let target = match &of.target {
            Some(http_backend::Target::Destination(destination)) => Ok(destination),
            Some(http_backend::Target::Invalid(reason)) => Err(reason.as_str()),
            None => Err("the backend has no target"),
        };
        match backend::resolve(parent, target) {
            (backend, None) => (of.weight, backend, rules::filters(&of.filters)),
            (backend, Some(reason)) => (
                of.weight,
                backend,
                vec![Filter::Fail(Failure::Invalid(reason))],
            ),
        }
    })
}

pub(super) fn http_routes(parent: &Parent<'_>) -> Vec<HttpRoute> {
    use http_route::filter::Kind as Type;
    let filters = |filters: Vec<Filter>| {
        let kinds = filters.into_iter().map(|filter| match filter {
            Filter::RequestHeaders(modifier) => Type::RequestHeaderModifier(modifier),
            Filter::ResponseHeaders(modifier) => Type::ResponseHeaderModifier(modifier),
            Filter::Redirect(redirect) => Type::Redirect(redirect),
            Filter::Fail(failure) => Type::FailureInjector(failure.http()),
        });
        kinds
            .map(|kind| http_route::Filter { kind: Some(kind) })
            .collect()
    };
    let rule = |source: &Source<'_>, rule: &wire::HttpRule| {
        let backends = backends(parent, rule).map(|(weight, backend, own)| {
            let backend = http_route::RouteBackend {
                backend: Some(backend),
                filters: filters(own),
                ..Default::default()
            };
            (weight, backend)
        });
        http_route::Rule {
            matches: rules::http_matches(rule),
            filters: filters(source.filters(rule)),
            backends: distribution!(http_route, parent, backends),
            timeouts: Some(source.timeouts(rule)),
            #[expect(deprecated, reason = "sidecars before 2.16 read only this field")]
            request_timeout: source.timeouts(rule).request,
            retry: source.http_retry(rule),
            ..Default::default()
        }
    };
    let route = |source: Source<'_>| HttpRoute {
        hosts: rules::hosts(source.hostnames),
        rules: source.rules.iter().map(|of| rule(&source, of)).collect(),
        metadata: Some(source.metadata),
    };
    sources(parent, &[Kind::HTTPRoute, Kind::LinkerdHTTPRoute], "http")
        .into_iter()
        .map(route)
        .collect()
}

pub(super) fn grpc_routes(parent: &Parent<'_>) -> Vec<GrpcRoute> {
    use grpc_route::filter::Kind as Type;
    let filters = |filters: Vec<Filter>| {
        let kinds = filters.into_iter().map(|filter| match filter {
            Filter::RequestHeaders(modifier) => Type::RequestHeaderModifier(modifier),
            Filter::ResponseHeaders(_) => {
                Type::FailureInjector(Failure::unsupported("ResponseHeaderModifier").grpc())
            }
            Filter::Redirect(_) => {
                Type::FailureInjector(Failure::unsupported("RequestRedirect").grpc())
            }
            Filter::Fail(failure) => Type::FailureInjector(failure.grpc()),
        });
        kinds
            .map(|kind| grpc_route::Filter { kind: Some(kind) })
            .collect()
    };
    let rule = |source: &Source<'_>, rule: &wire::HttpRule| {
        let backends = backends(parent, rule).map(|(weight, backend, own)| {
            let backend = grpc_route::RouteBackend {
                backend: Some(backend),
                filters: filters(own),
                ..Default::default()
            };
            (weight, backend)
        });
        grpc_route::Rule {
            matches: rules::grpc_matches(rule),
            filters: filters(source.filters(rule)),
            backends: distribution!(grpc_route, parent, backends),
            timeouts: Some(source.timeouts(rule)),
            #[expect(deprecated, reason = "sidecars before 2.16 read only this field")]
            request_timeout: source.timeouts(rule).request,
            retry: source.grpc_retry(),
            ..Default::default()
        }
    };
    let route = |source: Source<'_>| GrpcRoute {
        hosts: rules::hosts(source.hostnames),
        rules: source.rules.iter().map(|of| rule(&source, of)).collect(),
        metadata: Some(source.metadata),
    };
    sources(parent, &[Kind::GRPCRoute], "grpc")
        .into_iter()
        .map(route)
        .collect()
}
