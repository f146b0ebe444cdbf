// SPDX-License-Identifier: Apache-2.0
//! Request admission: authorization with the current policies.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use l7_rules::authz::rbac::Verdict;
use l7_rules::settings::TrafficKind;
use mesh::guard::{CheckedPort, Checks};
use mesh::{AccessOutcome, NamespacedHostname};

use super::RequestContext;
use super::filter::FilterRequest;
use super::recheck::{AdmittedRequest, View};
use super::reply::LocalReply;
use crate::downstream::DownstreamConnection;
use crate::failure::{Failure, Flag};
use crate::policy::endpoint::Admission;
use crate::policy::{ConnectionAttrs, EffectivePolicies};

/// Names the policy rule that allowed or denied the request, if the control plane enables it.
const POLICY_HEADER: HeaderName = HeaderName::from_static("x-culvert-policy");

impl RequestContext<'_> {
    /// Looks up the policies that currently apply to the destination.
    pub(super) fn policies(&self) -> Result<EffectivePolicies, LocalReply> {
        self.policies_of(self.downstream.tracked.attrs())
    }

    /// The same for any view of the connection. Without them, the client must reconnect to be routed again.
    pub(super) fn policies_of(
        &self,
        attrs: &ConnectionAttrs,
    ) -> Result<EffectivePolicies, LocalReply> {
        let policies = EffectivePolicies::of(&self.downstream.proxy.state.read(), attrs);
        policies.map_err(|error| {
            self.downstream.retire();
            Failure::from(error).into()
        })
    }

    /// The connection attributes for policies: those of the client's connection, or of a cross-namespace route's backend.
    pub(super) fn attrs(&self) -> &ConnectionAttrs {
        let backend = self.backend_attrs.as_deref();
        backend.unwrap_or(self.downstream.tracked.attrs())
    }

    /// Authorizes the request with RBAC, after the filters have run.
    pub(super) fn authorize(&mut self, request: &FilterRequest<'_>) -> Result<(), LocalReply> {
        let (policies, head, uri) = (request.policies, &*request.head, &*request.uri);
        let jwt = request.jwt.as_ref();
        let DownstreamConnection { proxy, peer, .. } = &**self.downstream;
        if let Some(reason) = policies.deny_all_reason(self.attrs(), TrafficKind::Http) {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            return Err(LocalReply::new(status, Flag::None, reason)
                .with_cause(admin_api::cause::Code::Denied.into()));
        }
        let access = policies.http_context(self.attrs(), uri.request_attrs(head, jwt));
        if let Some(simulation) = &proxy.simulation {
            simulation.compare_policies(policies.policies(), &access);
        }
        let mut decision = policies.decide(&access);
        if let (Some(history), None) = (&self.downstream.history, &self.backend_attrs) {
            let outcome = if decision.verdict.is_denied() {
                AccessOutcome::Denied
            } else {
                AccessOutcome::Allowed
            };
            history.record(outcome, &access);
        }
        if let Some(rule) = request.dry_run_denial {
            decision.dry_run = Some(Verdict::Denied(Some(rule)));
        }
        let log_fields = proxy.recorder.record_decision(peer.worker, &decision);
        let admission = Admission::of(policies, &access, decision.verdict.rule());
        if policies.settings.explain
            && let Some(reason) = &log_fields.policy
        {
            self.extra_headers.set_policy(reason);
        }
        self.record.set_decision(log_fields);
        if !decision.verdict.is_denied() {
            self.admission = admission;
            self.remember(request);
            return Ok(());
        }
        Err(LocalReply::denied(&policies.denial(&decision.verdict)))
    }

    /// Keeps a copy of the request for later checks, unless what it is forwarded with is enough for them.
    pub(super) fn remember(&mut self, request: &FilterRequest<'_>) {
        if let Some(admitted) = &mut self.admitted {
            let FilterRequest {
                policies,
                head,
                uri,
                jwt,
                ..
            } = request;
            let peer = &self.downstream.peer;
            admitted.push(AdmittedRequest::copy(
                self.view.clone(),
                policies,
                peer,
                head,
                uri,
                jwt.as_ref(),
            ));
        }
    }

    /// What the endpoint is told of the request's checks.
    pub(super) fn checks(&self) -> Option<Arc<Checks>> {
        let mut checks = self.downstream.checks(self.admission)?;
        if let View::Backend(to) = &self.view {
            let checks = Arc::make_mut(&mut checks);
            checks.waypoint = Box::default();
            checks.ports.push(CheckedPort {
                service: Some(NamespacedHostname::new(
                    Arc::clone(&to.namespace),
                    Arc::clone(&to.hostname),
                )),
                port: to.port,
            });
        }
        Some(checks)
    }
}

/// Headers that the waypoint adds to the response.
#[derive(Default)]
pub(super) struct ExtraHeaders {
    policy: Option<HeaderValue>,
    /// The CORS headers of the request's rule.
    pub(super) cors: Option<Box<HeaderMap>>,
}

impl ExtraHeaders {
    /// Sets the `x-culvert-policy` header.
    pub(super) fn set_policy(&mut self, reason: &str) {
        self.policy = HeaderValue::from_bytes(reason.as_bytes()).ok();
    }

    /// Adds the CORS headers to a local reply, unless it has them.
    pub(super) fn add_cors(&mut self, headers: &mut HeaderMap) {
        if let Some(cors) = self.cors.take()
            && !headers.contains_key(http::header::ACCESS_CONTROL_ALLOW_ORIGIN)
        {
            headers.extend(*cors);
        }
    }

    pub(super) fn apply(self, headers: &mut HeaderMap) {
        if let Some(policy) = self.policy {
            headers.insert(POLICY_HEADER, policy);
        }
    }
}
