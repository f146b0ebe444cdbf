// SPDX-License-Identifier: Apache-2.0
//! The retry loop. Each attempt picks an endpoint, sends the request and waits for the response headers; the retry
//! policy then decides whether to try again.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{Either, select};
use http::{Request, Response};
use hyper::body::Body as _;
use l7_rules::detect::HttpVersion;
use l7_rules::route::Protocol;
use l7_rules::route::session::SessionPin;
use l7_rules::traffic::circuit_breaker::BreakerResource;
use l7_rules::traffic::outlier::OutlierDetector;
use l7_rules::traffic::retry::{
    AttemptOutcome, AttemptResult, RetryDecision, RetryPolicy, StopReason,
};
use l7_rules::traffic::timeouts::{Deadlines, TimeoutKind};
use mesh::Endpoint;
use mesh::failover::FailureDomain;
use mesh::hash::Key;

use super::checkout::checkout;
use super::outgoing::OutgoingHead;
use super::payload::RetryBody;
use super::reply::LocalReply;
use super::target::UpstreamTarget;
use super::trailers::{TrailerReader, awaits_status, outlier_outcome};
use super::upgrade::UpgradeRequest;
use crate::body::timer::{AttemptTimer, UploadProgress};
use crate::body::{Incoming, RequestBody};
use crate::connect;
use crate::downstream::DownstreamPeer;
use crate::endpoints::{
    ClientTarget, EndpointGuard, PickInput, PickedEndpoint, ResolvedEndpoint, UpstreamTransport,
};
use crate::failover::{self, record_outcome};
use crate::failure::{Failure, Flag};
use crate::policy::endpoint;
use crate::policy::inbound::{self, InboundCaller};
use crate::policy::request_rules::{Credentials, EndpointRules};
use crate::proxy::Proxy;
use crate::telemetry::request_record::RequestRecord;
use crate::upstream::pool::{Lease, SendError};

/// The request to send upstream.
pub(super) struct UpstreamRequest {
    pub(super) head: OutgoingHead,
    /// `None` if the body is empty.
    pub(super) body: Option<RequestBody>,
    pub(super) client_version: http::Version,
    pub(super) upgrade: Option<UpgradeRequest>,
}

/// An upstream request in the endpoint's HTTP version. Each attempt sends a copy of the head.
pub(super) struct PreparedRequest {
    pub(super) head: Request<()>,
    version: HttpVersion,
    payload: RetryBody,
    upload: Option<Arc<UploadProgress>>,
}

/// Sends one request to a target, with its retry policy, timeouts and affinity.
pub(super) struct Forwarder<'a> {
    pub(super) proxy: &'a Proxy,
    /// The client, which also selects the worker's pools.
    pub(super) peer: &'a DownstreamPeer,
    pub(super) origin: Origin,
    pub(super) target: UpstreamTarget,
    pub(super) retry: &'a RetryPolicy,
    pub(super) deadlines: Deadlines,
    pub(super) pin: Option<SessionPin>,
    pub(super) hash_key: Option<Key>,
}

/// On whose behalf a request is sent.
pub(super) enum Origin {
    Client(Credentials),
    Proxy,
}

/// The upstream state that is kept until the last byte of the response.
pub(super) struct UpstreamState {
    pub(super) lease: Option<Lease>,
    pub(super) endpoint: Endpoint,
    pub(super) version: HttpVersion,
    pub(super) deadline: Option<Box<AttemptTimer>>,
    pub(super) trailer_reader: Option<Box<TrailerReader>>,
}

/// An attempt that produced no response.
struct AttemptError {
    failure: Failure,
    /// `None` if a retry cannot help.
    outcome: Option<AttemptOutcome>,
}

/// What an attempt knows about its endpoint.
struct AttemptTarget<'a> {
    /// The endpoint, if it is in another cluster or on another network.
    remote: Option<&'a PickedEndpoint>,
    guard: &'a EndpointGuard,
    /// Includes this endpoint.
    tried: &'a [Endpoint],
}

impl AttemptError {
    /// A safe request was abandoned because its endpoint is cut off.
    fn cut_off(to: SocketAddr) -> Self {
        let error = "no response, and its cluster or gateway is ejected".into();
        Self {
            failure: Failure::Http { to, error },
            outcome: Some(AttemptOutcome::ClosedIdempotent),
        }
    }
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        let outcome = failure
            .is_connect_failure()
            .then_some(AttemptOutcome::NotConnected);
        Self { failure, outcome }
    }
}

impl Forwarder<'_> {
    pub(super) fn prepare(&self, mut outgoing: UpstreamRequest) -> Box<PreparedRequest> {
        let upgrade = outgoing.upgrade.as_ref();
        let version = self.target.version(outgoing.client_version, upgrade);
        let tls = self.target.policy.tls.as_deref();
        let mut request = outgoing.head.into_request(version, tls);
        if let Some(upgrade) = upgrade {
            upgrade.apply_to(version, &mut request);
        }
        let timed_body = outgoing
            .body
            .as_mut()
            .filter(|_| self.deadlines.excludes_upload());
        let upload: Option<Arc<UploadProgress>> = timed_body.map(RequestBody::track_upload);
        let payload = match outgoing.body {
            None => RetryBody::default(),
            Some(body) => {
                let limit = self.replay_limit(version);
                let limit = limit.filter(|limit| body.size_hint().lower() <= *limit as u64);
                RetryBody::new(body, limit, &mut request)
            }
        };
        Box::new(PreparedRequest {
            head: request,
            version,
            payload,
            upload,
        })
    }

    pub(super) async fn run(
        &mut self,
        request: &mut PreparedRequest,
        record: &mut RequestRecord,
    ) -> Result<(Response<Incoming>, UpstreamState), LocalReply> {
        let (policy, dest_state) = (&self.target.policy, &self.target.dest_state);
        let permit = dest_state.acquire(BreakerResource::Request, &policy.limits);
        record.request_permit = Some(permit.map_err(Failure::CircuitBreaker)?);
        let PreparedRequest {
            head,
            payload,
            upload,
            ..
        } = request;
        let version = request.version;
        let mut tried = Vec::new();
        let mut retries = 0;
        if let Some(ratio) = self.retry.ratio() {
            let history = &dest_state.retry_history;
            history.lock().record_request(ratio, Instant::now());
        }
        loop {
            let start = Instant::now();
            // A block, so that the future does not keep space for the result.
            let backoff = {
                let timer = AttemptTimer::start(
                    (self.deadlines).limit_attempt(self.retry.header_timeout(retries)),
                    start,
                    upload.as_ref(),
                );
                let sending = Box::pin(self.attempt(head, version, payload, &mut tried, record));
                let mut result = match timer {
                    None => sending.await,
                    Some(timer) => tokio::select! {
                        biased;
                        result = sending => result,
                        expiry = timer => Err(AttemptError {
                            failure: Failure::Timeout,
                            outcome: (expiry == TimeoutKind::Attempt).then_some(AttemptOutcome::TimedOut),
                        }),
                    },
                };
                let mut now = Instant::now();
                if let Some(upload) = &upload {
                    self.deadlines.restart(upload.active_until(now));
                }
                let may_retry_trailers =
                    self.retry.reads_trailers(retries) && payload.can_be_sent();
                let mut trailer_reader: Option<Box<TrailerReader>> = None;
                if let Ok((response, _)) = &mut result
                    && (may_retry_trailers || policy.outliers.probation)
                    && awaits_status(response)
                {
                    let reader = trailer_reader.insert(Box::default());
                    if may_retry_trailers {
                        let timer = AttemptTimer::start(
                            self.deadlines.for_response_body(),
                            start,
                            upload.as_ref(),
                        );
                        Box::pin(reader.read_ahead(response.body_mut(), timer)).await;
                        now = Instant::now();
                    }
                }
                if let Err(AttemptError {
                    failure: Failure::RateLimited(limit),
                    ..
                }) = &result
                {
                    self.proxy.recorder.count_rate_limited(limit);
                }
                let outcome = match &result {
                    Ok((response, _)) => AttemptOutcome::Status(response.status().as_u16()),
                    Err(AttemptError {
                        outcome: Some(outcome),
                        ..
                    }) => *outcome,
                    Err(AttemptError { failure, .. }) => return Err(failure.clone().into()),
                };
                self.report_outcome(
                    &tried,
                    outcome,
                    &result,
                    trailer_reader.as_deref_mut(),
                    start..now,
                );
                let trailers = trailer_reader.as_ref().and_then(|reader| reader.trailers());
                let mut retry_permit = None;
                let next = self.retry.decide(
                    AttemptResult {
                        outcome,
                        headers: trailers
                            .or(result.as_ref().ok().map(|(response, _)| response.headers())),
                        retries,
                        replayable: payload.can_be_sent(),
                        remaining: self.deadlines.remaining(now),
                    },
                    || {
                        // Release the previous retry's share of the budget first.
                        record.retry_permit = None;
                        retry_permit = match self.retry.ratio() {
                            Some(ratio) => dest_state.acquire_retry_within(policy, ratio, now),
                            None => dest_state.acquire_retry(policy),
                        };
                        retry_permit.is_some() && payload.rewind()
                    },
                    &mut rand::rng(),
                );
                match (next, result) {
                    (RetryDecision::Retry(backoff), result) => {
                        // Discard this attempt's response before the backoff.
                        drop(result);
                        record.retry_permit = retry_permit;
                        retries += 1;
                        backoff
                    }
                    (RetryDecision::Stop(stop), Ok((response, lease))) => {
                        let flag = match stop {
                            StopReason::RetryLimit if retries > 0 => Some(Flag::UpstreamRetryLimit),
                            StopReason::Budget => Some(Flag::Overflow),
                            _ => None,
                        };
                        if let Some(flag) = flag {
                            record.set_response_flag(flag, stop.to_string());
                        }
                        let upstream = UpstreamState {
                            lease: Some(lease),
                            endpoint: last_endpoint(&tried),
                            version,
                            deadline: AttemptTimer::start(
                                self.deadlines.for_response_body(),
                                start,
                                upload.as_ref(),
                            ),
                            trailer_reader,
                        };
                        return Ok((response, upstream));
                    }
                    (RetryDecision::Stop(_), Err(failed)) => return Err(failed.failure.into()),
                }
            };
            Box::pin(tokio::time::sleep(backoff)).await;
        }
    }

    /// How much of a body is buffered for a retry. Without an explicit retry policy, only requests that an HTTP/2
    /// endpoint refused need a replay.
    fn replay_limit(&self, version: HttpVersion) -> Option<usize> {
        let may_retry = self.retry.is_explicit() || version == HttpVersion::Http2;
        let limit = self.proxy.limits.retry_body_bytes;
        (may_retry && self.retry.attempts > 0).then_some(limit)
    }

    /// Records an attempt's outcome, now or when its trailers arrive.
    fn report_outcome(
        &self,
        tried: &[Endpoint],
        outcome: AttemptOutcome,
        result: &Result<(Response<Incoming>, Lease), AttemptError>,
        trailer_reader: Option<&mut TrailerReader>,
        Range { start, end: now }: Range<Instant>,
    ) {
        let Some(endpoint) = tried.last() else {
            return;
        };
        let (policy, dest_state) = (&self.target.policy, &self.target.dest_state);
        let outcome = match (result, trailer_reader.filter(|_| policy.outliers.probation)) {
            (Err(_), _) => outcome,
            (Ok((response, _)), None) => {
                outlier_outcome(response.status().as_u16(), response.headers())
            }
            (Ok(_), Some(reader)) => match reader.trailers() {
                Some(trailers) => outlier_outcome(200, trailers),
                None => {
                    let (recorder, endpoint) = (Arc::clone(&self.proxy.recorder), endpoint.clone());
                    let (dest_state, policy) = (Arc::clone(dest_state), Arc::clone(policy));
                    reader.on_end = Some(Box::new(move |outcome| {
                        record_outcome(
                            &recorder,
                            (&dest_state, &policy),
                            &endpoint,
                            outcome,
                            now - start,
                            Instant::now(),
                        );
                    }));
                    return;
                }
            },
        };

        // At a gateway, any visitor who finds a failing page could eject healthy endpoints.
        let mut policy = Cow::Borrowed(&**policy);
        if !policy.has_outlier_detection
            && OutlierDetector::is_error(&policy.outliers, outcome)
            && self.proxy.state.read().listeners.is_some()
        {
            policy.to_mut().outliers.consecutive_gateway = 0;
        }

        record_outcome(
            &self.proxy.recorder,
            (dest_state, &policy),
            endpoint,
            outcome,
            now - start,
            now,
        );
    }

    /// Makes one attempt.
    async fn attempt(
        &self,
        request: &Request<()>,
        version: HttpVersion,
        payload: &mut RetryBody,
        tried: &mut Vec<Endpoint>,
        record: &mut RequestRecord,
    ) -> Result<(Response<Incoming>, Lease), AttemptError> {
        let (mut choice, mut endpoint_guard) = self.pick(tried)?;
        // Connect failures move on to another cluster without the retry policy: when one is cut off, all of its
        // requests fail at once, which would exhaust the retry budget.
        let mut tried_domains = Vec::new();
        loop {
            tried.push(choice.endpoint());
            let remote = choice.domain.is_some().then(|| Box::new(choice.clone()));
            let target = AttemptTarget {
                remote: remote.as_deref(),
                guard: &endpoint_guard,
                tried,
            };
            let error = match self
                .send_to(choice, target, (request, version), payload, record)
                .await
            {
                Ok(sent) => {
                    record.endpoint_guard = Some(endpoint_guard);
                    return Ok(sent);
                }
                Err(error) if error.outcome == Some(AttemptOutcome::NotConnected) => error,
                Err(error) => return Err(error),
            };
            let domain = remote.and_then(|remote| remote.domain);
            failover::record_failure(
                self.proxy,
                &self.target.destination,
                &endpoint_guard,
                domain.as_ref(),
                &error.failure,
            );
            tried_domains.push(domain);
            choice = match self.pick_untried(tried) {
                Ok(next) if failover::is_untried_domain(&next, &tried_domains) => next,
                _ => return Err(error),
            };
            endpoint_guard = (self.proxy.endpoints).start_attempt(&self.target.dest_state, &choice);
            self.proxy.recorder.count_connect_retry();
        }
    }

    /// Gets a connection to an endpoint. A remote one is given up early if another endpoint exists.
    pub(super) async fn checkout(
        &self,
        chosen: &ResolvedEndpoint,
        version: HttpVersion,
        domain: Option<&FailureDomain>,
        tried: &[Endpoint],
    ) -> Result<Lease, Failure> {
        let Some(domain) = domain else {
            return checkout(self.proxy, self.peer, &self.target, chosen, version, None).await;
        };
        let has_alternative = || self.pick_untried(tried).is_ok();
        let (proxy, target) = (self.proxy, &self.target);
        let lease = Box::pin(checkout(
            proxy,
            self.peer,
            target,
            chosen,
            version,
            Some(&has_alternative),
        ))
        .await?;
        if !lease.reused {
            proxy.endpoints.record_reachable(domain);
        }
        Ok(lease)
    }

    /// Sends the request to one endpoint.
    async fn send_to(
        &self,
        choice: PickedEndpoint,
        AttemptTarget {
            remote,
            guard,
            tried,
        }: AttemptTarget<'_>,
        (request, version): (&Request<()>, HttpVersion),
        payload: &mut RetryBody,
        record: &mut RequestRecord,
    ) -> Result<(Response<Incoming>, Lease), AttemptError> {
        let mut chosen = self.resolve(choice).await?;
        let edited = self.authorize_endpoint(&mut chosen, request)?;
        let request = edited.as_deref().unwrap_or(request);
        let service = self.target.destination.service();
        record.record_attempt(&chosen, service.map(|service| service.as_ref().into()));
        let domain = remote.and_then(|remote| remote.domain.as_ref());
        // If a pooled connection closes before the request is sent, take another one. That does not count as an
        // attempt.
        loop {
            let mut lease = self.checkout(&chosen, version, domain, tried).await?;
            // A pooled connection does not show that a remote endpoint is still reachable.
            if remote.is_none() || !lease.reused {
                guard.record_success();
            }
            record.record_connection(lease.socket(), lease.behind_gateway());
            let reused = lease.reused;
            let method = request.method();
            let is_safe_to_repeat = method.is_safe() || reused && method.is_idempotent();
            let sending = lease.send(request.clone().map(|()| payload.take()));
            let sent = match remote {
                None => sending.await,
                Some(remote) => {
                    let is_repeatable =
                        method.is_safe() && self.retry.attempts > 0 && payload.can_be_sent();
                    let may_abandon = || {
                        is_repeatable
                            && self
                                .pick_untried(tried)
                                .is_ok_and(|next| next.domain != remote.domain)
                    };
                    let cut_off =
                        failover::watch(self.proxy, self.peer.worker, remote, may_abandon);
                    match select(Box::pin(sending), Box::pin(cut_off)).await {
                        Either::Left((sent, _)) => sent,
                        Either::Right(_) => return Err(AttemptError::cut_off(chosen.address)),
                    }
                }
            };
            match sent {
                Ok(response) => return Ok((response, lease)),
                Err(send_error) => {
                    if let Some(failure) = record.received().failure() {
                        return Err(AttemptError {
                            failure,
                            outcome: None,
                        });
                    }
                    let processed = send_error.may_be_processed();
                    let SendError { error, unsent } = *send_error;
                    let unsent = unsent.map(|body| payload.put_back(body));
                    if unsent.is_some() && reused {
                        continue;
                    }
                    return Err(AttemptError {
                        failure: Failure::Http {
                            to: chosen.address,
                            error: error.to_string().into(),
                        },
                        outcome: Some(match processed {
                            false => AttemptOutcome::NotProcessed,
                            true if is_safe_to_repeat => AttemptOutcome::ClosedIdempotent,
                            true => AttemptOutcome::Reset,
                        }),
                    });
                }
            }
        }
    }

    pub(super) async fn resolve(
        &self,
        choice: PickedEndpoint,
    ) -> Result<ResolvedEndpoint, Failure> {
        connect::resolve(self.proxy, self.peer, &self.target.destination, choice).await
    }

    /// Checks the endpoint's request rules and inbound policy for the client, or for the waypoint if the request is its own.
    /// Returns the request if that policy changes it.
    pub(super) fn authorize_endpoint(
        &self,
        chosen: &mut ResolvedEndpoint,
        request: &Request<()>,
    ) -> Result<Option<Box<Request<()>>>, Failure> {
        let local = &self.proxy.local;
        let (caller, credentials) = match &self.origin {
            Origin::Client(credentials) => {
                let identity = self.peer.identity.as_ref();
                (
                    InboundCaller {
                        identity,
                        ip: self.peer.addr.ip(),
                    },
                    credentials,
                )
            }
            Origin::Proxy => (
                InboundCaller {
                    identity: Some(&local.identity),
                    ip: local.address,
                },
                &Credentials {
                    remote_ip: Some(local.address),
                    ..Credentials::default()
                },
            ),
        };
        let xds = self.proxy.state.read();
        crate::policy::network::authorize(&xds, local, caller, chosen)?;
        if matches!(self.origin, Origin::Client(_)) {
            let checks = credentials
                .checks
                .as_ref()
                .filter(|_| xds.listeners.is_none());
            let need = match checks {
                Some(_) if credentials.is_upgrade => mesh::policy::CallerNeed::Address,
                _ => endpoint::caller_need(&xds, local, checks.map(|it| &**it), chosen),
            };
            endpoint::report(&xds, local, caller, checks, need, chosen);
        }

        let port = chosen.address.port();
        if let UpstreamTransport::Tunnel { enforced, .. } = &mut chosen.transport
            && let Some(rules) = EndpointRules::find(&xds, local, &chosen.workload, port)
        {
            let request = inbound::route_request(request, port);
            let rules = rules.at(chosen.address);
            // The consumer's direct call would be a connection.
            if self.target.destination.consumer().is_some() && self.target.protocol == Protocol::Tcp
            {
                rules.check_connection(caller)?;
            }
            *enforced = rules.check_request(caller, credentials, &request)?;
        }

        if !inbound::applies(&chosen.workload) {
            let hides_client = chosen.transport == UpstreamTransport::Plain
                && !chosen.workload.is_pod()
                && matches!(self.origin, Origin::Client(_))
                && xds.listeners.is_none()
                && xds
                    .settings
                    .as_ref()
                    .is_none_or(|settings| !settings.names_client_outside);
            return Ok(hides_client.then(|| {
                let mut anonymous = Box::new(request.clone());
                super::outgoing::remove_client(anonymous.headers_mut(), caller.ip);
                anonymous
            }));
        }
        let to = inbound::target(&xds, chosen);
        if let Some(policy) = caller.check(&xds, &to, Some(request))? {
            let source = (caller.ip, caller.identity);
            self.proxy
                .recorder
                .record_audit(self.peer.worker, &policy, source, &to);
        }
        caller.check_rate(&xds, &to, &self.proxy.rate_limits)?;
        inbound::filter(&xds, local, &to, request)
    }

    pub(super) fn pick(
        &self,
        tried: &[Endpoint],
    ) -> Result<(PickedEndpoint, EndpointGuard), Failure> {
        // If every endpoint has been tried, pick among all of them again.
        let chosen = self.pick_untried(tried).or_else(|failure| match tried {
            [] => Err(failure),
            _ => self.pick_untried(&[]),
        })?;
        let endpoints = &self.proxy.endpoints;
        let endpoint_guard = endpoints.start_attempt(&self.target.dest_state, &chosen);
        Ok((chosen, endpoint_guard))
    }

    pub(super) fn pick_untried(&self, tried: &[Endpoint]) -> Result<PickedEndpoint, Failure> {
        let proxy = self.proxy;
        let client = matches!(self.origin, Origin::Client(_)).then_some(self.peer);
        let input = PickInput {
            destination: &self.target.destination,
            policy: &self.target.policy,
            dest_state: &self.target.dest_state,
            key: self.hash_key,
            pin: self.pin,
            tried,
            reach: self.peer.reach,
            caller: client.and_then(|peer| peer.identity.as_ref()),
            client: client.map(|peer| peer.balancing_address()),
            // A client must not influence where the waypoint's own requests go. Only a plugin's has a host.
            requested: match client {
                Some(peer) => peer.requested(self.target.host.as_deref()),
                None => ClientTarget {
                    host: self.target.host.as_deref(),
                    ..ClientTarget::default()
                },
            },
        };
        failover::pick(proxy, self.peer.worker, &proxy.state.read(), input)
    }
}

/// The endpoint of the last attempt.
fn last_endpoint(tried: &[Endpoint]) -> Endpoint {
    tried
        .last()
        .cloned()
        .expect("broken invariant: a response implies an attempt")
}
