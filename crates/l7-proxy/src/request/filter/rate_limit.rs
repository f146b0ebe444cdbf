// SPDX-License-Identifier: Apache-2.0
//! Applies a route's rate limit: replies 429, or adds the `x-ratelimit-*` headers to the endpoint's response.

use std::sync::Arc;

use http::HeaderMap;
use l7_rules::route::Rule;

use super::{Filter, FilterState};
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::request::RequestContext;
use crate::request::reply::LocalReply;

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
        if status.retry_after.is_none() {
            ctx.filters.rate_limit = Some(status);
            return Ok(());
        }
        ctx.record.set_route(Arc::clone(&rule.text));
        let failure = Failure::RateLimited(Arc::clone(&limit.route));
        proxy.recorder.count_rate_limited(&limit.route);
        Err(LocalReply::rate_limited(&failure, status))
    }

    fn on_upstream_response(&self, state: &FilterState, headers: &mut HeaderMap) {
        if let Some(status) = &state.rate_limit {
            status.write_headers(headers);
        }
    }
}
