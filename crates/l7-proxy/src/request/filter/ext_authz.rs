// SPDX-License-Identifier: Apache-2.0
//! External authorization (ext_authz) for CUSTOM policies. It runs before JWT authentication and all other policies,
//! and every matching authorizer must allow the request. Later steps see their header mutations. Authorizers of dry-run
//! policies are called too, as in Istio's waypoints, but their result is only logged and counted.
//!
//! The authorizers of a route's ExternalAuth filters are called in the same way, once the request is routed.

use std::sync::Arc;
use std::time::SystemTime;

use admin_api::cause::{Cause, Code, ObjectRef};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use l7_rules::authz::ext_authz::{
    BodyLimit, BufferedBody, CheckError, CheckInput, CheckPeer, CheckResult, DeniedResponse,
    ExtAuthzConfig, HeaderMutations, OnError,
};
use l7_rules::authz::rbac::{CustomMatch, Decision, RuleRef, Verdict};
use l7_rules::route::{self, RouteAction};
use spiffe::SpiffeId;
use tokio::time::timeout;

use super::{Filter, FilterRequest, FilterState};
use crate::body::RequestBody;
use crate::downstream::DownstreamConnection;
use crate::failure::{Denial, Flag};
use crate::policy::EffectivePolicies;
use crate::request::provider::{CheckFailure, Provider};
use crate::request::reply::LocalReply;
use crate::request::uri::NormalizedUri;
use crate::request::{ClientRequest, RequestContext, routing};
use crate::telemetry::ProviderResult;

/// Stands for the authorizers of all routes in metrics, so that no namespace can use up the series.
const ROUTE_AUTHORIZER_LABEL: &str = "ExternalAuth";

/// The outcome of one ext_authz check.
enum CheckOutcome {
    Allowed(HeaderMutations),
    Denied(DeniedResponse),
    /// The check failed, and the authorizer is configured to fail open.
    FailedOpen(String),
    /// The check failed or could not be sent, and the request is rejected with this status.
    FailedClosed(StatusCode, String),
    /// The authorizer is unknown, or its configuration is invalid.
    UnknownAuthorizer(String),
}

impl CheckOutcome {
    fn metric_result(&self) -> ProviderResult {
        match self {
            Self::Allowed(_) => ProviderResult::Allowed,
            Self::Denied(_) => ProviderResult::Denied,
            Self::FailedOpen(_) => ProviderResult::FailedOpen,
            Self::FailedClosed(..) | Self::UnknownAuthorizer(_) => ProviderResult::Error,
        }
    }

    /// Why the request is not simply allowed.
    fn reason(&self) -> String {
        match self {
            Self::Allowed(_) => String::new(),
            Self::Denied(denied) => format!("responded with {}", denied.status.as_u16()),
            Self::FailedOpen(reason)
            | Self::FailedClosed(_, reason)
            | Self::UnknownAuthorizer(reason) => reason.clone(),
        }
    }

    /// `object` has asked for the check.
    fn into_reply(self, message: String, object: Option<ObjectRef>) -> LocalReply {
        let reply = match self {
            Self::Denied(denied) => LocalReply::ext_authz_denied(denied, message),
            Self::FailedClosed(status, _) => {
                LocalReply::new(status, Flag::ExternalAuthorization, message)
            }
            _ => LocalReply::denied(&Denial::other(message)),
        };
        reply.with_cause(Cause::new(Code::ExternalAuthorization, object))
    }
}

/// An authorizer to call.
#[derive(Clone, Copy)]
struct Callee<'a> {
    config: &'a ExtAuthzConfig,
    /// Set for a route's. That of a CUSTOM policy is looked up by its host name.
    destination: Option<&'a route::Destination>,
    /// The namespace whose share of the memory for request bodies is used.
    charged_to: &'a str,
}

pub(crate) struct ExtAuthzFilter;

impl Filter for ExtAuthzFilter {
    async fn on_request(
        &self,
        ctx: &mut RequestContext<'_>,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        let policies = request.policies;
        let mut matches: Vec<CustomMatch<'_>> = Vec::new();
        if !policies.is_empty() {
            let attrs = request.uri.request_attrs(request.head, None);
            let access = policies.http_context(ctx.attrs(), attrs);
            for custom in policies.custom_matches(&access) {
                if matches
                    .iter()
                    .all(|other| other.authorizer != custom.authorizer)
                {
                    matches.push(custom);
                }
            }
        }
        match matches.is_empty() {
            true => Ok(()),
            false => Box::pin(ctx.run_checks(matches, request)).await,
        }
    }

    fn on_response(&self, state: &FilterState, headers: &mut HeaderMap) {
        for mutations in &state.ext_authz {
            mutations.edit_response(headers);
        }
    }
}

impl RequestContext<'_> {
    /// Calls the authorizer of each match in turn, until one denies the request.
    async fn run_checks<'r>(
        &mut self,
        matches: Vec<CustomMatch<'r>>,
        request: &mut FilterRequest<'r>,
    ) -> Result<(), LocalReply> {
        let policies = request.policies;
        let recorder = Arc::clone(&self.downstream.proxy.recorder);
        for CustomMatch {
            rule,
            authorizer: name,
            dry_run,
            ..
        } in matches
        {
            let config = policies.settings.ext_authz_config(name);
            if let Some(simulation) = &self.downstream.proxy.simulation
                && config.is_ok()
            {
                let suffix = if dry_run { " (dry run)" } else { "" };
                simulation
                    .trace()
                    .decision
                    .authorizers
                    .push(format!("{name} by {rule}{suffix}"));
                if !dry_run {
                    simulation.skip(format_args!("the authorizer {name}"));
                }
                continue;
            }

            let outcome = match config {
                Ok(config) => {
                    let callee = Callee {
                        config,
                        destination: None,
                        charged_to: self.downstream.peer.namespace(),
                    };
                    self.run_check(callee, (request.head, request.uri), request.body)
                        .await
                }
                Err(reason) => CheckOutcome::UnknownAuthorizer(reason.to_owned()),
            };
            recorder.count_ext_authz_check(name, outcome.metric_result());
            let reason = match &outcome {
                CheckOutcome::Allowed(mutations) => {
                    if !dry_run {
                        self.apply_mutations(mutations, request.head, request.body);
                    }
                    continue;
                }
                CheckOutcome::FailedOpen(reason) => {
                    let policy = rule.policy;
                    tracing::warn!(
                        authorizer = name,
                        policy,
                        reason,
                        "ext_authz check failed, allowing the request (fail open)"
                    );
                    continue;
                }
                refused => refused.reason(),
            };
            if dry_run {
                request.dry_run_denial.get_or_insert(rule);
                continue;
            }
            let message = format!("denied by {rule}: authorizer {name:?}: {reason}");
            self.record_ext_authz_denial(policies, rule, &message);
            return Err(outcome.into_reply(message, crate::policy::rule_object(rule)));
        }
        Ok(())
    }

    /// Calls the authorizers of a route's ExternalAuth filters in turn, until one denies the request.
    pub(in crate::request) async fn ask_route_authorizers(
        &mut self,
        action: &RouteAction<'_>,
        request: &mut ClientRequest,
    ) -> Result<(), LocalReply> {
        let Some(rule) = action.rule() else {
            return Ok(());
        };
        self.record.set_route(Arc::clone(&rule.text));

        for filter in action.authorizers() {
            if let Some(simulation) = &self.downstream.proxy.simulation {
                simulation
                    .trace()
                    .decision
                    .authorizers
                    .push(format!("{} by {}", filter.name, rule.text));
                simulation.skip(format_args!("the authorizer {}", filter.name));
                continue;
            }

            let callee = Callee {
                config: &filter.config,
                destination: Some(&filter.destination),
                charged_to: &rule.name.namespace,
            };
            let outcome = self
                .run_check(callee, (&request.head, &request.uri), &mut request.body)
                .await;
            let recorder = &self.downstream.proxy.recorder;
            recorder.count_ext_authz_check(ROUTE_AUTHORIZER_LABEL, outcome.metric_result());
            if let CheckOutcome::Allowed(mutations) = &outcome {
                self.apply_mutations(mutations, &mut request.head, &mut request.body);
                continue;
            }

            let message = format!(
                "denied by {}: authorizer {}: {}",
                rule.text,
                filter.name,
                outcome.reason()
            );
            return Err(outcome.into_reply(
                message,
                Some(super::super::simulate::route_object(&rule.name)),
            ));
        }
        Ok(())
    }

    fn apply_mutations(
        &mut self,
        mutations: &HeaderMutations,
        head: &mut Parts,
        body: &mut RequestBody,
    ) {
        mutations.edit_request(&mut head.headers);
        body.forbid_trailers(mutations.request_headers());
        self.filters.ext_authz.push(mutations.clone());
    }

    /// Runs the check of one authorizer and applies its failure mode.
    async fn run_check(
        &self,
        callee: Callee<'_>,
        (head, uri): (&Parts, &NormalizedUri),
        body: &mut RequestBody,
    ) -> CheckOutcome {
        let config = callee.config;
        let buffered = match config.body {
            None => None,
            Some(limit) => match self.buffer_body(callee, limit, body).await {
                Ok(buffered) => Some(buffered),
                Err((status, reason)) => return CheckOutcome::FailedClosed(status, reason),
            },
        };
        let reason = match self
            .send_check(callee, (head, uri), buffered.as_ref())
            .await
        {
            Ok(CheckResult::Allowed(mutations)) => return CheckOutcome::Allowed(mutations),
            Ok(CheckResult::Denied(denied)) => return CheckOutcome::Denied(denied),
            Err(reason) => reason.to_string(),
        };
        match config.on_error {
            OnError::FailOpen => CheckOutcome::FailedOpen(reason),
            OnError::Deny(status) => CheckOutcome::FailedClosed(status, reason),
        }
    }

    /// Records a denial in the metrics and the access log.
    fn record_ext_authz_denial(
        &mut self,
        policies: &EffectivePolicies,
        rule: RuleRef<'_>,
        message: &str,
    ) {
        let recorder = &self.downstream.proxy.recorder;
        let decision = Decision {
            verdict: Verdict::Denied(Some(rule)),
            dry_run: None,
            audit: None,
        };
        let mut log_fields = recorder.record_decision(self.downstream.peer.worker, &decision);
        log_fields.policy = Some(message.into());
        if policies.settings.explain {
            self.extra_headers.set_policy(message);
        }
        self.record.set_decision(log_fields);
    }

    /// Buffers the part of the body that is sent to the authorizer. On failure, returns a status and a reason.
    async fn buffer_body(
        &self,
        callee: Callee<'_>,
        limit: BodyLimit,
        body: &mut RequestBody,
    ) -> Result<BufferedBody, (StatusCode, String)> {
        let read_timeout = callee.config.service.timeout;
        let quota = &self.downstream.proxy.body_quota;
        let Some(permit) = quota.acquire(callee.charged_to, limit.max_bytes) else {
            let message = "buffer limit for ext_authz request bodies reached".to_owned();
            return Err((StatusCode::SERVICE_UNAVAILABLE, message));
        };
        let read = timeout(read_timeout, body.read_ahead(limit.max_bytes, permit));
        match read.await {
            Ok(Ok((bytes, complete))) if complete || limit.allow_partial => {
                Ok(BufferedBody { bytes, complete })
            }
            Ok(Ok(_)) => Err((
                StatusCode::PAYLOAD_TOO_LARGE,
                format!(
                    "the request body exceeds the authorizer's limit of {} bytes",
                    limit.max_bytes
                ),
            )),
            Ok(Err(error)) => Err((
                StatusCode::BAD_REQUEST,
                format!("failed to read the request body: {error}"),
            )),
            Err(_) => Err((
                StatusCode::REQUEST_TIMEOUT,
                format!("the request body did not arrive within {read_timeout:?}"),
            )),
        }
    }

    async fn send_check(
        &self,
        callee: Callee<'_>,
        (head, uri): (&Parts, &NormalizedUri),
        buffered: Option<&BufferedBody>,
    ) -> Result<CheckResult, CheckFailure> {
        let config = callee.config;
        let DownstreamConnection { proxy, peer, .. } = &**self.downstream;
        let path = uri.path_and_query();
        let path = path.map_err(|_| CheckError::Encode("invalid path"))?;
        let arrival = Some(self.record.arrival());
        let variables = routing::route_request(self.downstream, head, uri, None, arrival);
        let call = config.encode(&CheckInput {
            variables: Some(&variables),
            head,
            authority: &uri.authority,
            path_and_query: path.as_str(),
            body: buffered,
            source: CheckPeer {
                address: peer.addr,
                principal: peer.identity.as_ref().map_or("", SpiffeId::as_str),
            },
            destination: CheckPeer {
                address: self.attrs().destination,
                principal: proxy.local.identity.as_str(),
            },
            time: SystemTime::now(),
        })?;

        let provider = Provider {
            service: &config.service,
            destination: callee.destination,
            is_grpc: config.is_grpc(),
        };
        let reply = provider.call(self.downstream, call).await?;
        Ok(config.decode(&reply.head, reply.body, reply.trailers.as_ref())?)
    }
}
