// SPDX-License-Identifier: Apache-2.0
//! HTTP filters: hooks into the phases of a request.
//!
//! | hook | called | users |
//! |---|---|---|
//! | [`Filter::on_request`] | after validation, before RBAC; again for the backend of a cross-namespace route | ext_authz, plugins, JWT |
//! | [`Filter::on_authorized`] | after RBAC, before routing; again for such a backend | plugins |
//! | [`Filter::on_route`] | when a route rule has matched | rate limit |
//! | [`Filter::on_upstream_response`] | with the endpoint's response, after the route's own edits | rate limit |
//! | [`Filter::on_response`] | last, with a forwarded response or a local reply, but not with an accepted upgrade | ext_authz |
//!
//! A request hook ends the request by returning a local reply. The chain is a type, so every call is static, and a
//! request without plugins runs a chain without them. Plugins see bodies and responses in `request::plugins`.

mod ext_authz;
mod jwt;
mod plugin;
mod rate_limit;

use http::HeaderMap;
use http::request::Parts;
use l7_rules::authz::ext_authz::HeaderMutations;
use l7_rules::authz::jwt::VerifiedJwt;
use l7_rules::authz::rbac::RuleRef;
use l7_rules::plugin::Phase;
use l7_rules::rate_limit::RateLimitStatus;
use l7_rules::route::Rule;

use self::ext_authz::ExtAuthzFilter;
use self::jwt::JwtFilter;
use self::plugin::PluginFilter;
use self::rate_limit::RateLimitFilter;
pub(super) use self::rate_limit::{apply_replaced_limit, ask_rate_limit_server};
use super::RequestContext;
use super::reply::LocalReply;
use super::uri::NormalizedUri;
use crate::body::RequestBody;
use crate::policy::EffectivePolicies;

/// The filters, in the order in which each hook runs.
pub(super) const FILTERS: (ExtAuthzFilter, (JwtFilter, RateLimitFilter)) =
    (ExtAuthzFilter, (JwtFilter, RateLimitFilter));

/// The hooks before routing, if there are plugins.
pub(super) const FILTERS_WITH_PLUGINS: (
    (ExtAuthzFilter, PluginFilter),
    (JwtFilter, (PluginFilter, PluginFilter)),
) = (
    (ExtAuthzFilter, PluginFilter(Phase::Authn)),
    (
        JwtFilter,
        (PluginFilter(Phase::Authz), PluginFilter(Phase::Authorized)),
    ),
);

/// A filter holds no request state. It keeps that in [`FilterState`].
pub(super) trait Filter {
    async fn on_request(
        &self,
        _ctx: &mut RequestContext<'_>,
        _request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        Ok(())
    }

    async fn on_authorized(
        &self,
        _ctx: &mut RequestContext<'_>,
        _request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        Ok(())
    }

    fn on_route(
        &self,
        _ctx: &mut RequestContext<'_>,
        _rule: &Rule,
        _headers: &HeaderMap,
    ) -> Result<(), LocalReply> {
        Ok(())
    }

    fn on_upstream_response(&self, _state: &FilterState, _headers: &mut HeaderMap) {}

    fn on_response(&self, _state: &FilterState, _headers: &mut HeaderMap) {}
}

/// A request before routing, with the policies that apply to it and the filters' results.
pub(super) struct FilterRequest<'r> {
    pub(super) policies: &'r EffectivePolicies,
    pub(super) head: &'r mut Parts,
    pub(super) uri: &'r mut NormalizedUri,
    pub(super) body: &'r mut RequestBody,
    pub(super) jwt: Option<VerifiedJwt>,
    /// The first dry-run CUSTOM rule whose authorizer would have denied the request.
    pub(super) dry_run_denial: Option<RuleRef<'r>>,
}

impl<'r> FilterRequest<'r> {
    pub(super) fn new(
        policies: &'r EffectivePolicies,
        head: &'r mut Parts,
        uri: &'r mut NormalizedUri,
        body: &'r mut RequestBody,
    ) -> Self {
        Self {
            policies,
            head,
            uri,
            body,
            jwt: None,
            dry_run_denial: None,
        }
    }
}

/// What the filters keep from a request for its response.
#[derive(Default)]
pub(super) struct FilterState {
    /// Header mutations from the authorizers that allowed the request.
    pub(super) ext_authz: Vec<HeaderMutations>,
    rate_limit: Option<RateLimitStatus>,
    /// Fixes the random choices of routing, so that a plugin is shown the backend that the request then gets.
    pub(super) route_seed: Option<u64>,
    /// Set once a plugin applies to the request.
    #[cfg(feature = "wasm")]
    pub(super) plugins: Option<Box<crate::plugin::runtime::Chain>>,
}

impl<A: Filter, B: Filter> Filter for (A, B) {
    async fn on_request(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        self.0.on_request(ctx, request).await?;
        self.1.on_request(ctx, request).await
    }

    async fn on_authorized(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        self.0.on_authorized(ctx, request).await?;
        self.1.on_authorized(ctx, request).await
    }

    fn on_route(
        &self,
        ctx: &mut RequestContext<'_>,
        rule: &Rule,
        headers: &HeaderMap,
    ) -> Result<(), LocalReply> {
        self.0.on_route(ctx, rule, headers)?;
        self.1.on_route(ctx, rule, headers)
    }

    fn on_upstream_response(&self, state: &FilterState, headers: &mut HeaderMap) {
        self.0.on_upstream_response(state, headers);
        self.1.on_upstream_response(state, headers);
    }

    fn on_response(&self, state: &FilterState, headers: &mut HeaderMap) {
        self.0.on_response(state, headers);
        self.1.on_response(state, headers);
    }
}
