// SPDX-License-Identifier: Apache-2.0
//! Applies a route's rate limit: replies 429, or adds the `x-ratelimit-*` headers to the endpoint's response.
//!
//! This process counts first, so that a flood does not reach a rate limit server, and a limit remains if that fails open.

use std::fmt::Display;
use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use l7_rules::rate_limit::{RateLimit, RateLimitServer, RateLimitStatus};
use l7_rules::route::Rule;

use super::{Filter, FilterState};
use crate::downstream::DownstreamConnection;
use crate::failure::{Failure, Flag};
use crate::policy::EffectivePolicies;
use crate::request::RequestContext;
use crate::request::provider::{CheckFailure, Provider};
use crate::request::reply::LocalReply;
use crate::telemetry::ProviderResult;

pub(crate) struct RateLimitFilter;

impl Filter for RateLimitFilter {
    fn on_route(
        &self,
        ctx: &mut RequestContext<'_>,
        rule: &Rule,
        headers: &HeaderMap,
    ) -> Result<(), LocalReply> {
        let Some(limit) = &rule.limit else {
            return Ok(());
        };
        let DownstreamConnection { proxy, peer, .. } = &**ctx.downstream;
        let status = proxy
            .rate_limits
            .take(limit, peer.identity.as_ref(), headers);
        apply_status(ctx, rule, limit, status)
    }

    fn on_upstream_response(&self, state: &FilterState, headers: &mut HeaderMap) {
        if let Some(status) = &state.rate_limit {
            status.write_headers(headers);
        }
    }
}

fn apply_status(
    ctx: &mut RequestContext<'_>,
    rule: &Rule,
    limit: &RateLimit,
    status: RateLimitStatus,
) -> Result<(), LocalReply> {
    if status.retry_after.is_none() {
        ctx.filters.rate_limit = Some(status);
        return Ok(());
    }
    ctx.record.set_route(Arc::clone(&rule.text));
    ctx.downstream
        .proxy
        .recorder
        .count_rate_limited(&limit.route);
    let failure = Failure::RateLimited(Arc::clone(&limit.route));
    Err(LocalReply::rate_limited(&failure, status))
}

/// Counts the request of a consumer's route against the limit of a rule that this route has replaced.
pub(in crate::request) async fn apply_replaced_limit(
    ctx: &mut RequestContext<'_>,
    policies: &EffectivePolicies,
    rule: &Rule,
    headers: &HeaderMap,
) -> Result<(), LocalReply> {
    RateLimitFilter.on_route(ctx, rule, headers)?;
    ask_rate_limit_server(ctx, policies, rule, headers).await
}

/// Counts a request that this process has allowed at the server that its limit names.
pub(in crate::request) async fn ask_rate_limit_server(
    ctx: &mut RequestContext<'_>,
    policies: &EffectivePolicies,
    rule: &Rule,
    headers: &HeaderMap,
) -> Result<(), LocalReply> {
    let (
        Some(
            limit @ RateLimit {
                shared: Some(shared),
                ..
            },
        ),
        Some(local),
    ) = (rule.limit.as_deref(), ctx.filters.rate_limit)
    else {
        return Ok(());
    };
    let proxy = &ctx.downstream.proxy;
    let mut servers = policies.settings.rate_limit_servers.iter();
    let Some(server) = servers.find(|server| server.name == shared.server) else {
        return Err(server_failed(
            ctx,
            rule,
            &shared.server,
            "the mesh has no such usable provider",
        ));
    };
    if let Some(simulation) = &proxy.simulation {
        simulation.skip(format_args!("the rate limit server {}", server.name));
        return Ok(());
    }

    let count = |result| proxy.recorder.count_rate_limit_check(&server.name, result);
    match ask(ctx.downstream, server, limit, local, headers).await {
        Ok(status) => {
            count(
                status
                    .retry_after
                    .map_or(ProviderResult::Allowed, |_| ProviderResult::Denied),
            );
            apply_status(ctx, rule, limit, status)
        }
        Err(reason) if server.fail_open => {
            count(ProviderResult::FailedOpen);
            tracing::warn!(server = &*server.name, %reason, "rate limit check failed, only this pod's limit applies (fail open)");
            Ok(())
        }
        Err(reason) => {
            count(ProviderResult::Error);
            Err(server_failed(ctx, rule, &server.name, reason))
        }
    }
}

fn server_failed(
    ctx: &mut RequestContext<'_>,
    rule: &Rule,
    server: &str,
    reason: impl Display,
) -> LocalReply {
    ctx.record.set_route(Arc::clone(&rule.text));
    LocalReply::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        Flag::RateLimitServiceError,
        format!("rate limit server {server:?}: {reason}"),
    )
}

async fn ask(
    downstream: &DownstreamConnection,
    server: &RateLimitServer,
    limit: &RateLimit,
    local_status: RateLimitStatus,
    headers: &HeaderMap,
) -> Result<RateLimitStatus, CheckFailure> {
    let local = &downstream.proxy.local;
    let gateway = format!("{}/{}", local.namespace, local.gateway);
    let call = server.encode(&gateway, limit, downstream.peer.identity.as_ref(), headers);

    let provider = Provider {
        service: &server.service,
        destination: None,
        is_grpc: true,
    };
    let reply = provider.call(downstream, call).await?;
    Ok(server.decode(
        local_status,
        &reply.head,
        &reply.body,
        reply.trailers.as_ref(),
    )?)
}
