// SPDX-License-Identifier: Apache-2.0
//! Forwards a request: picks an endpoint, sends, waits for the head of the answer; and does so again where the rule and
//! the attempt allow it.

use std::sync::Arc;
use std::time::Instant;

use http::{Request, Response};
use hyper::body::{Body as _, Incoming};
use mesh::Endpoint;
use spiffe::SpiffeId;

use super::connecting::connection;
use super::outgoing::Head;
use super::payload::Payload;
use super::reply::Reply;
use super::target::Target;
use super::upgrade::Wish;
use crate::body::Upward;
use crate::endpoints::{Asked as Wanted, Choice, Chosen, Requested, Using};
use crate::exchange::Exchange;
use crate::failure::{Failure, Flag};
use crate::http::Conversation;
use crate::pool::{Lease, Unanswered};
use crate::record::Labels;
use crate::resilience::hash::Key;
use crate::resilience::limits::Work;
use crate::resilience::retry::{Attempt, Next, Outcome, RetryPolicy, Stop};
use crate::resilience::timeouts::{Deadlines, Expiry};
use crate::session::Pin;
use crate::timer::{Timer, Upload};
use crate::upstream::{self, Version};

/// What is to be sent.
pub(super) struct Asked {
    pub(super) head: Head,
    /// None where there is none.
    pub(super) body: Option<Upward>,
    pub(super) client_version: http::Version,
    pub(super) wish: Option<Wish>,
}

/// How it is to be sent.
pub(super) struct Attempts<'a> {
    pub(super) conversation: &'a Conversation,
    pub(super) target: Target,
    pub(super) retry: &'a RetryPolicy,
    pub(super) deadlines: Deadlines,
    pub(super) pin: Option<Pin>,
    pub(super) key: Option<Key>,
    /// The client, unless this waypoint asks for itself.
    pub(super) speaks_for: Option<&'a SpiffeId>,
}

/// What an answer needs until its last byte.
pub(super) struct Answered {
    pub(super) lease: Option<Lease>,
    pub(super) endpoint: Endpoint,
    pub(super) version: Version,
    pub(super) deadline: Option<Box<Timer>>,
}

/// An attempt that brought no answer.
struct Failed {
    failure: Failure,
    /// None where another attempt could do no better.
    outcome: Option<Outcome>,
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        let outcome = failure.is_the_endpoints().then_some(Outcome::NotConnected);
        Self { failure, outcome }
    }
}

impl Attempts<'_> {
    pub(super) async fn run(
        mut self,
        mut asked: Asked,
        exchange: &mut Exchange,
    ) -> Result<(Response<Incoming>, Answered), Reply> {
        let Target {
            policy, observed, ..
        } = &self.target;
        let begun = observed.begin(Work::Request, &policy.limits);
        exchange.under_way(begun.map_err(Failure::Limit)?);
        let wish = asked.wish.as_ref();
        let version = self.target.version(asked.client_version, wish);
        let mut request = asked.head.for_version(version, policy.tls.as_deref());
        if let Some(wish) = wish {
            wish.ask(version, &mut request);
        }
        let timed = asked
            .body
            .as_mut()
            .filter(|_| self.deadlines.excludes_upload());
        let upload: Option<Arc<Upload>> = timed.map(Upward::track_upload);
        let mut payload = match asked.body {
            None => Payload::default(),
            Some(body) => {
                let limit = self.replay_limit(version);
                let limit = limit.filter(|limit| body.size_hint().lower() <= *limit as u64);
                Payload::new(body, limit, &mut request)
            }
        };
        let mut tried = Vec::new();
        let mut retries = 0;
        loop {
            let began = Instant::now();
            let timer = Timer::start(self.deadlines, began, upload.as_ref());
            let sending =
                Box::pin(self.send(&request, version, &mut payload, &mut tried, exchange));
            let sent = match timer {
                None => sending.await,
                Some(timer) => tokio::select! {
                    biased;
                    sent = sending => sent,
                    expiry = timer => Err(Failed {
                        failure: Failure::Timeout,
                        outcome: (expiry == Expiry::Attempt).then_some(Outcome::TooLong),
                    }),
                },
            };
            if let Some(upload) = &upload {
                self.deadlines.restart(upload.active_until(Instant::now()));
            }
            if let Err(Failed { failure, .. }) = &sent
                && failure.is_forbidden()
            {
                self.conversation
                    .waypoint
                    .recorder
                    .denied(exchange.ends(), failure);
            }
            let outcome = match &sent {
                Ok((answer, _)) => Outcome::Status(answer.status().as_u16()),
                Err(Failed {
                    outcome: Some(outcome),
                    ..
                }) => *outcome,
                Err(Failed { failure, .. }) => return Err(failure.clone().into()),
            };
            self.ended(&tried, outcome, &sent, began);
            let mut retrying = None;
            let next = self.retry.decide(
                Attempt {
                    outcome,
                    headers: sent.as_ref().ok().map(|(answer, _)| answer.headers()),
                    retries,
                    replayable: payload.can_be_sent(),
                    left: self.deadlines.left(Instant::now()),
                },
                || {
                    // The one before counts no longer.
                    exchange.retrying(None);
                    retrying = observed.retry(policy);
                    retrying.is_some() && payload.rewind()
                },
                &mut rand::rng(),
            );
            match (next, sent) {
                (Next::Retry(wait), sent) => {
                    // What it answered is nobody's to read.
                    drop(sent);
                    exchange.retrying(retrying);
                    retries += 1;
                    tokio::time::sleep(wait).await;
                }
                (Next::Stop(stop), Ok((answer, lease))) => {
                    let flag = match stop {
                        Stop::Attempts if retries > 0 => Some(Flag::UpstreamRetryLimit),
                        Stop::Budget => Some(Flag::Overflow),
                        _ => None,
                    };
                    if let Some(flag) = flag {
                        exchange.answered_here(flag, stop.to_string());
                    }
                    let answered = Answered {
                        lease: Some(lease),
                        endpoint: endpoint(&tried),
                        version,
                        deadline: Timer::start(
                            self.deadlines.for_response_body(),
                            began,
                            upload.as_ref(),
                        ),
                    };
                    return Ok((answer, answered));
                }
                (Next::Stop(_), Err(failed)) => return Err(failed.failure.into()),
            }
        }
    }

    /// How much of a body is kept for a retry. Without a stated policy, only HTTP/2 can refuse a request that was sent.
    fn replay_limit(&self, version: Version) -> Option<usize> {
        let may_retry = self.retry.is_stated() || version == Version::Http2;
        let limit = self.conversation.waypoint.limits.retry_body_bytes;
        (may_retry && self.retry.attempts > 0).then_some(limit)
    }

    /// Notes how an attempt ended: its endpoint may be left alone for a while.
    fn ended(
        &self,
        tried: &[Endpoint],
        outcome: Outcome,
        sent: &Result<(Response<Incoming>, Lease), Failed>,
        began: Instant,
    ) {
        let Some(endpoint) = tried.last() else {
            return;
        };
        let Target {
            policy, observed, ..
        } = &self.target;
        let outcome = match sent {
            Ok((answer, _)) => blamed(answer),
            Err(_) => outcome,
        };
        let now = Instant::now();
        let out_for = observed.ended(policy, endpoint, outcome, now - began, now);
        if let Some(out_for) = out_for {
            let Endpoint { workload, port } = endpoint;
            tracing::warn!(endpoint = %workload, port, ?out_for, "endpoint answers with errors and is left alone");
            self.conversation.waypoint.recorder.ejected();
        }
    }

    /// One attempt.
    async fn send(
        &self,
        request: &Request<()>,
        version: Version,
        payload: &mut Payload,
        tried: &mut Vec<Endpoint>,
        exchange: &mut Exchange,
    ) -> Result<(Response<Incoming>, Lease), Failed> {
        let (choice, using) = self.choose(tried)?;
        tried.push(choice.endpoint());
        let chosen = match self.settle(choice).await {
            Ok(chosen) => chosen,
            Err(failure) => {
                if failure.is_the_endpoints() {
                    using.failed(&failure);
                }
                return Err(failure.into());
            }
        };
        let service = self.target.destination.service();
        exchange.tried(&chosen, service.map(|service| Labels::service_of(service)));
        // A connection that waited for long may be closed just when it is used: that is not an attempt.
        loop {
            let mut lease =
                match connection(self.conversation, &self.target, &chosen, version).await {
                    Ok(lease) => lease,
                    Err(failure) => {
                        if failure.is_the_endpoints() {
                            using.failed(&failure);
                        }
                        return Err(failure.into());
                    }
                };
            using.succeeded();
            let reused = lease.reused;
            let method = request.method();
            let crossed = method.is_safe() || reused && method.is_idempotent();
            let body = payload.take();
            match lease.send(request.clone().map(|()| body)).await {
                Ok(answer) => {
                    exchange.use_until_the_end(using);
                    return Ok((answer, lease));
                }
                Err(unanswered) => {
                    if let Some(failure) = exchange.received().broken() {
                        return Err(Failed {
                            failure,
                            outcome: None,
                        });
                    }
                    let Unanswered { error, request } = *unanswered;
                    let unsent = request.map(|request| payload.give_back(request.into_body()));
                    let processed = unsent.is_none() && !was_refused(&error);
                    if unsent.is_some() && reused {
                        continue;
                    }
                    return Err(Failed {
                        failure: Failure::Http {
                            to: chosen.address,
                            error: error.to_string().into(),
                        },
                        outcome: Some(match processed {
                            false => Outcome::NotProcessed,
                            true if crossed => Outcome::Crossed,
                            true => Outcome::BrokeOff,
                        }),
                    });
                }
            }
        }
    }

    pub(super) async fn settle(&self, choice: Choice) -> Result<Chosen, Failure> {
        upstream::settle(
            &self.conversation.waypoint,
            &self.target.destination,
            choice,
        )
        .await
    }

    pub(super) fn choose(&self, tried: &[Endpoint]) -> Result<(Choice, Using), Failure> {
        let waypoint = &self.conversation.waypoint;
        let known = waypoint.state.read();
        let choose = |tried: &[Endpoint]| {
            let wanted = Wanted {
                destination: &self.target.destination,
                policy: &self.target.policy,
                observed: &self.target.observed,
                key: self.key,
                pin: self.pin,
                tried,
                speaks_for: self.speaks_for,
                client: self.speaks_for.map(|_| self.conversation.arrival.peer.ip()),
                // A client does not choose whom the waypoint asks for itself.
                requested: self.speaks_for.map_or_else(Requested::default, |_| {
                    self.conversation.requested(self.target.host.as_deref())
                }),
            };
            let endpoints = &waypoint.endpoints;
            endpoints.choose(&known, &waypoint.own, wanted, &mut rand::rng())
        };
        // Where all were tried, one of them may do better now.
        let chosen = choose(tried).or_else(|failure| match tried {
            [] => Err(failure),
            _ => choose(&[]),
        })?;
        let using = waypoint
            .endpoints
            .begin(&self.target.observed, chosen.endpoint());
        Ok((chosen, using))
    }
}

/// The one that was tried last.
fn endpoint(tried: &[Endpoint]) -> Endpoint {
    tried
        .last()
        .cloned()
        .expect("broken invariant: whoever answered was tried")
}

/// What an endpoint is to blame for. gRPC's errors come with 200; one that comes in place of an answer stands in its head.
fn blamed(answer: &Response<Incoming>) -> Outcome {
    let status = answer.headers().get("grpc-status");
    Outcome::Status(match status.map(http::HeaderValue::as_bytes) {
        // DEADLINE_EXCEEDED, UNAVAILABLE.
        Some(b"4") => 504,
        Some(b"14") => 503,
        // UNKNOWN, INTERNAL, DATA_LOSS.
        Some(b"2" | b"13" | b"15") => 500,
        _ => answer.status().as_u16(),
    })
}

/// Whether the endpoint said that it has not looked at the request.
fn was_refused(error: &hyper::Error) -> bool {
    if error.is_canceled() {
        return true;
    }
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        if let Some(cause) = cause.downcast_ref::<h2::Error>() {
            // Of the streams of a connection that is about to end, those fail so that it has not looked at.
            let going = cause.is_go_away() && cause.is_remote();
            return match cause.reason() {
                Some(h2::Reason::REFUSED_STREAM) => true,
                Some(h2::Reason::NO_ERROR) => going,
                _ => false,
            };
        }
        source = cause.source();
    }
    false
}
