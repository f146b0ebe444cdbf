// SPDX-License-Identifier: Apache-2.0
//! Request admission: JWT authentication, authorization with the current policies, and route rate limits.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::reply::LocalReply;
use super::uri::NormalizedUri;
use super::{RequestContext, now};
use crate::authorize::{ConnectionAttrs, EffectivePolicies};
use crate::body::AnyBody;
use crate::connection_tracker::TrafficKind;
use crate::ext_authz::HeaderMutations;
use crate::failure::{Failure, Flag};
use crate::http::DownstreamConnection;
use crate::jwt::VerifiedJwt;
use crate::rate_limit::RateLimitStatus;
use crate::rbac::{RuleRef, Verdict};
use crate::route::Rule;

/// Names the policy rule that allowed or denied the request, if the control plane enables it.
const POLICY_HEADER: HeaderName = HeaderName::from_static("x-culvert-policy");

impl RequestContext<'_> {
    /// Looks up the policies that currently apply to the destination.
    pub(super) fn policies(&self) -> Result<EffectivePolicies, LocalReply> {
        let DownstreamConnection {
            waypoint, tracked, ..
        } = &**self.downstream;
        let policies =
            EffectivePolicies::lookup(&waypoint.state.read(), tracked.attrs().service.as_ref());
        policies.map_err(|error| {
            self.downstream.retire();
            Failure::from(error).into()
        })
    }

    /// The connection attributes for policies: those of the client's connection, or of a foreign route's backend.
    pub(super) fn attrs(&self) -> &ConnectionAttrs {
        let backend = self.backend_attrs.as_deref();
        backend.unwrap_or(self.downstream.tracked.attrs())
    }

    /// Verifies the request's JWTs, and updates its token and claim headers for the endpoint.
    pub(super) fn authenticate(
        &mut self,
        policies: &EffectivePolicies,
        head: &mut Parts,
        uri: &NormalizedUri,
    ) -> Result<Option<VerifiedJwt>, LocalReply> {
        let result = policies.authenticate(head, now().0.into());
        result.map_err(|error| {
            let recorder = &self.downstream.waypoint.recorder;
            recorder.record_jwt_error(self.record.conn(), error);
            let realm = format!("http://{}{}", uri.authority, uri.path);
            LocalReply::unauthorized(error, &realm)
        })
    }

    /// Applies the route's rate limit. Returns the status for the response headers, or the 429 reply.
    pub(super) fn check_rate_limit(
        &mut self,
        rule: &Rule,
        headers: &HeaderMap,
    ) -> Result<Option<RateLimitStatus>, LocalReply> {
        let Some(limit) = &rule.limit else {
            return Ok(None);
        };
        let DownstreamConnection { waypoint, peer, .. } = &**self.downstream;
        let status = waypoint.rate_limits.take(limit, &peer.identity, headers);
        if status.retry_after.is_none() {
            return Ok(Some(status));
        }
        self.record.set_route(Arc::clone(&rule.text));
        let failure = Failure::RateLimited(Arc::clone(&limit.route));
        let recorder = &waypoint.recorder;
        recorder.record_rate_limited(self.record.conn(), &failure, &limit.route);
        Err(LocalReply::rate_limited(&failure, status))
    }

    /// Authorizes the request. `dry_run_denial` is the dry-run CUSTOM rule whose ext_authz check would have denied it.
    pub(super) fn authorize(
        &mut self,
        policies: &EffectivePolicies,
        (head, uri): (&Parts, &NormalizedUri),
        jwt: Option<&VerifiedJwt>,
        dry_run_denial: Option<RuleRef<'_>>,
    ) -> Result<(), LocalReply> {
        let DownstreamConnection { waypoint, peer, .. } = &**self.downstream;
        if let Some(reason) = policies.deny_all_reason(self.attrs(), TrafficKind::Http) {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            return Err(LocalReply::new(status, Flag::None, reason));
        }
        let request = uri.request_attrs(head, jwt);
        let access = policies.http_context(self.attrs(), request);
        if let (Some(history), None) = (&self.downstream.history, &self.backend_attrs) {
            history.record(&access);
        }
        let mut decision = policies.decide(&access);
        if let Some(rule) = dry_run_denial {
            decision.dry_run = Some(Verdict::Denied(Some(rule)));
        }
        let log_fields = waypoint.recorder.record_decision(peer.worker, &decision);
        if policies.settings.explain
            && let Some(reason) = &log_fields.policy
        {
            self.extra_headers.set_policy(reason);
        }
        self.record.set_decision(log_fields);
        if !decision.verdict.is_denied() {
            if let Some(handshakes) = &mut self.handshakes {
                handshakes.push(super::recheck::UpgradeHandshake {
                    head: head.clone(),
                    uri: uri.clone(),
                    jwt: jwt.cloned(),
                    backend: None,
                });
            }
            return Ok(());
        }
        let reason = decision.verdict.to_string();
        let failure = Failure::Denied(reason.as_str().into());
        waypoint
            .recorder
            .record_denial(self.record.conn(), &failure);
        Err(LocalReply::denied(reason))
    }
}

/// Headers that the waypoint adds to the response.
#[derive(Default)]
pub(super) struct ExtraHeaders {
    policy: Option<HeaderValue>,
    /// Header mutations from the ext_authz servers that allowed the request.
    pub(super) ext_authz: Vec<HeaderMutations>,
    /// The CORS headers of the request's rule.
    pub(super) cors: Option<Box<HeaderMap>>,
}

impl ExtraHeaders {
    /// Sets the `x-culvert-policy` header.
    pub(super) fn set_policy(&mut self, reason: &str) {
        self.policy = HeaderValue::from_str(reason).ok();
    }

    /// Adds the CORS headers to a local reply, unless it has them.
    pub(super) fn add_cors(&mut self, headers: &mut HeaderMap) {
        if let Some(cors) = self.cors.take()
            && !headers.contains_key(http::header::ACCESS_CONTROL_ALLOW_ORIGIN)
        {
            headers.extend(*cors);
        }
    }

    pub(super) fn apply(self, response: &mut Response<AnyBody>) {
        for mutations in &self.ext_authz {
            mutations.edit_response(response.headers_mut());
        }
        if let Some(policy) = self.policy {
            response.headers_mut().insert(POLICY_HEADER, policy);
        }
    }
}
