// SPDX-License-Identifier: Apache-2.0
//! The request pipeline: validate, sanitize, authorize, route, apply filters, forward, record.
//!
//! ```text
//!  validate ─► ext_authz ─► JWT ─► RBAC ─► route ─► filters ─► attempt ─► response ─► filters ─► client
//!                                            │         │        └ retry ┘
//!                                            │         └► mirrors
//!                                            └► local reply (redirect, preflight, error)
//! ```
//!
//! Each request is authorized with the policies that are current when it arrives. Bodies are streamed in both
//! directions. A local reply is short and names its reason.

mod admission;
mod attempt;
mod checkout;
mod ext_authz;
mod mirror;
mod oneshot;
mod outgoing;
mod payload;
mod reauthorize;
mod recheck;
mod reply;
mod target;
mod upgrade;
mod uri;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode, header};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;

use self::admission::ExtraHeaders;
use self::attempt::{Forwarder, UpstreamRequest, UpstreamState};
pub use self::reply::LocalReply;
use self::target::CurrentPort;
use self::upgrade::UpgradeRequest;
use self::uri::normalize_uri;
use crate::authorize::ConnectionAttrs;
use crate::body::{AnyBody, RequestBody, ResponseBody};
use crate::framing::FramingResult;
use crate::http::DownstreamConnection;
use crate::record::MetricLabels;
use crate::request_record::RequestRecord;
use crate::resilience::retry::RetryPolicy;
use crate::resilience::timeouts::Timeouts;
use crate::route::{LocalAction, RouteAction};
use crate::session::UnixTime;
use crate::validate;

/// Handles one request. It is rejected if `framing` is an error.
pub async fn respond(
    downstream: Arc<DownstreamConnection>,
    request: Request<Incoming>,
    framing: FramingResult,
) -> Result<Response<ResponseBody>, Infallible> {
    let (head, body) = request.into_parts();
    let DownstreamConnection {
        waypoint,
        peer,
        destination,
        ..
    } = &*downstream;
    let service = destination.service();
    let record = RequestRecord::begin(
        &waypoint.recorder,
        peer.worker,
        peer.connection_info(),
        (
            peer.source.clone(),
            service.map(|service| MetricLabels::service_names(service)),
        ),
        &head,
    );
    // Boxed: hyper keeps this future for each request while it waits for the endpoint.
    let mut ctx = Box::new(RequestContext {
        downstream: &downstream,
        record,
        extra_headers: ExtraHeaders::default(),
        backend_attrs: None,
        handshakes: None,
    });
    match Box::pin(ctx.run(head, body, framing)).await {
        Ok(Forwarded::Response(mut response, upstream)) => {
            let record = ctx.record;
            ctx.extra_headers.apply(&mut response);
            Ok(response.map(|body| {
                let UpstreamState {
                    lease, deadline, ..
                } = upstream;
                ResponseBody::new(body, record, lease, deadline)
            }))
        }
        Ok(Forwarded::Upgraded(response, upgraded)) => {
            let handshakes = ctx.handshakes.take().unwrap_or_default();
            upgraded.spawn_relay(ctx.record, Arc::clone(&downstream), handshakes);
            Ok(response.map(ResponseBody::detached))
        }
        Err(reply) => {
            let mut record = ctx.record;
            let mut response = reply.into_response(&mut record);
            ctx.extra_headers.add_cors(response.headers_mut());
            ctx.extra_headers.apply(&mut response);
            Ok(response.map(|body| ResponseBody::new(body, record, None, None)))
        }
    }
}

/// The result of a request that was forwarded successfully.
enum Forwarded {
    Response(Response<AnyBody>, UpstreamState),
    Upgraded(Response<AnyBody>, upgrade::UpgradedStreams),
}

struct RequestContext<'c> {
    downstream: &'c Arc<DownstreamConnection>,
    record: Box<RequestRecord>,
    extra_headers: ExtraHeaders,
    /// Set once the request is authorized for the backend of a foreign route.
    backend_attrs: Option<Box<ConnectionAttrs>>,
    /// For an upgrade request: the authorized handshakes, which are rechecked after policy changes.
    handshakes: Option<Vec<recheck::UpgradeHandshake>>,
}

impl RequestContext<'_> {
    async fn run(
        &mut self,
        mut head: Parts,
        body: Incoming,
        framing: FramingResult,
    ) -> Result<Forwarded, LocalReply> {
        framing?;
        let policies = self.policies()?;
        if let Some(telemetry) = policies.telemetry() {
            self.record.set_telemetry(telemetry, &head.headers);
        }
        let uri = normalize_uri(&head, policies.settings.normalization)?;
        let upgrade = UpgradeRequest::parse(&mut head, &self.downstream.waypoint.upgrades)?;
        self.handshakes = upgrade.as_ref().map(|_| Vec::new());
        if head.version == http::Version::HTTP_2 {
            validate::join_cookies(&mut head.headers);
        }
        self.sanitize(&mut head.headers, upgrade.as_ref());
        let client_upgrade = head.extensions.remove::<OnUpgrade>();

        let body = RequestBody::new(body, Arc::clone(self.record.received()));
        let (mut body, dry_run_denial) = self
            .check_ext_authz(&policies, &mut head, &uri, body)
            .await?;
        let jwt = self.authenticate(&policies, &mut head, &uri)?;
        body.forbid_trailers(policies.claim_headers());
        self.authorize(&policies, (&head, &uri), jwt.as_ref(), dry_run_denial)?;
        // Routes may copy it into another header.
        self.ensure_request_id(&mut head.headers);
        let port = self.current_port()?;
        let action = self.route(
            port.as_ref().map(CurrentPort::get),
            (&head, &uri),
            jwt.as_ref(),
        );
        self.extra_headers.cors = action
            .as_ref()
            .and_then(|action| action.cors_headers(&head.headers))
            .map(Box::new);
        let rate_limit = match action.as_ref().and_then(RouteAction::rule) {
            Some(rule) => self.check_rate_limit(rule, &head.headers)?,
            None => None,
        };
        let rule = action.as_ref().and_then(RouteAction::rule);
        let mut start = self.record.started_at();
        if let Some(delay) = rule.and_then(|rule| rule.delay(&mut rand::rng())) {
            // The timeouts start after an injected delay, as in Istio.
            Box::pin(tokio::time::sleep(delay)).await;
            start = Instant::now();
        }
        let mut rewritten = None;
        let (forward, target) = match action {
            None => (
                None,
                self.default_target(port.as_ref().map(CurrentPort::get)),
            ),
            Some(RouteAction::Forward(forward)) => {
                self.record.set_route(Arc::clone(&forward.rule.text));
                let to = forward.destination;
                let target;
                if self
                    .downstream
                    .is_foreign(&forward.rule.name.namespace, forward.backends())
                {
                    let request = self.rewrite(&policies, (&head, &uri), jwt.as_ref(), &forward)?;
                    let request = rewritten.insert(Box::new(request));
                    (head, target, body) = Box::pin(self.reauthorize(request, to, body)).await?;
                    if let Some([_, backend_handshake]) = self.handshakes.as_deref_mut() {
                        backend_handshake.backend = Some(to.clone());
                    }
                } else {
                    target = self.backend_target(to, None)?;
                }
                (Some(forward), target)
            }
            Some(RouteAction::Local(action)) => return Err(self.local_reply(action)),
        };

        let (hash_key, cookie) = self.affinity(&target, &head, &uri);
        let version = head.version;
        let safe = RetryPolicy::safe();
        let default = port.as_ref().map_or(&safe, |port| &port.get().retry);
        let retry = forward.as_ref().map_or(default, |forward| forward.retry);
        let timeouts = forward
            .as_ref()
            .map_or(Timeouts::default(), |forward| forward.timeouts);
        let outgoing = match &rewritten {
            Some(rewritten) => self.outgoing_head(head, &rewritten.uri, None)?,
            None => self.outgoing_head(head, &uri, forward.as_ref())?,
        };
        let is_empty = body.is_end_stream();
        if let Some(forward) = &forward {
            self.mirror(
                (forward, rewritten.as_deref()),
                &outgoing,
                &mut body,
                is_empty,
            );
        }
        let target = target.for_request(&outgoing.headers);
        let request = UpstreamRequest {
            head: outgoing,
            body: (!is_empty).then_some(body),
            client_version: version,
            upgrade: upgrade.clone(),
        };
        let forwarder = Forwarder {
            downstream: self.downstream,
            target,
            retry,
            deadlines: timeouts.start(start),
            pin: forward.as_ref().and_then(|forward| forward.pin),
            hash_key,
            on_behalf_of: Some(&self.downstream.peer.identity),
        };
        let (mut response, upstream) = forwarder.run(request, &mut self.record).await?;

        let status = response.status();
        let is_accepted = upgrade.as_ref().is_some_and(|upgrade| {
            upgrade.is_accepted(upstream.version, status, response.headers())
        });
        let is_invalid = match &upgrade {
            Some(upgrade) => !is_accepted && upgrade.looks_accepted(status),
            None => status == StatusCode::SWITCHING_PROTOCOLS,
        };
        if is_invalid {
            return Err(LocalReply::bad_gateway(
                "the endpoint's response does not match the requested upgrade",
            ));
        }
        let upgraded = is_accepted.then(|| hyper::upgrade::on(&mut response));
        let (mut parts, body) = response.into_parts();
        validate::remove_hop_by_hop(&mut parts.headers);
        if let Some(forward) = &forward {
            forward.response_edits().apply(&mut parts.headers);
            if let Some(session) = forward.session {
                let (to, endpoint) = (forward.destination, &upstream.endpoint);
                session.write(forward.pin, to, endpoint, now(), &mut parts.headers);
            }
        }
        if let Some(rate_limit) = rate_limit {
            rate_limit.write_headers(&mut parts.headers);
        }
        if let Some(cookie) = cookie {
            // If the header map is full, the client gets the cookie with a later response.
            let _ = parts.headers.try_append(header::SET_COOKIE, cookie);
        }
        if let Some(upgrade) = upgrade.filter(|_| is_accepted) {
            parts.status = upgrade.write_acceptance(&mut parts.headers);
        }
        self.record.record_response(parts.status, &parts.headers);
        let mut response = Response::new(());
        *response.status_mut() = parts.status;
        *response.headers_mut() = parts.headers;
        match (upgraded, client_upgrade) {
            (Some(endpoint), Some(client)) => Ok(Forwarded::Upgraded(
                response.map(|()| crate::body::empty()),
                upgrade::UpgradedStreams {
                    client,
                    endpoint,
                    lease: upstream.lease,
                },
            )),
            (Some(_), None) => Err(LocalReply::bad_gateway(
                "the endpoint switched protocols and the client cannot",
            )),
            (None, _) => Ok(Forwarded::Response(
                response.map(|()| crate::body::streamed(body)),
                upstream,
            )),
        }
    }

    /// Builds the local reply for a route action that needs no endpoint.
    fn local_reply(&mut self, action: LocalAction<'_>) -> LocalReply {
        let (rule, reply) = match action {
            LocalAction::Redirect {
                rule,
                status,
                location,
                edits,
            } => {
                let mut headers = HeaderMap::new();
                headers.insert(header::LOCATION, location);
                edits.apply(&mut headers);
                (
                    Some(rule),
                    LocalReply::success(status, headers, "redirected"),
                )
            }
            LocalAction::Preflight {
                status,
                rule,
                headers,
            } => (
                Some(rule),
                LocalReply::success(status, headers, "preflight"),
            ),
            LocalAction::Direct {
                rule,
                response,
                edits,
            } => {
                let mut headers = HeaderMap::new();
                edits.apply(&mut headers);
                (Some(rule), LocalReply::direct(response, headers))
            }
            LocalAction::Reject { rule, reason } => (rule, LocalReply::route_error(reason)),
        };
        if let Some(rule) = rule {
            self.record.set_route(Arc::clone(&rule.text));
        }
        reply
    }
}

fn now() -> UnixTime {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    let seconds = since_epoch.unwrap_or_default().as_secs();
    UnixTime(u32::try_from(seconds).unwrap_or(u32::MAX))
}
