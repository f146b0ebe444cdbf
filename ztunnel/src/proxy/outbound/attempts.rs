// SPDX-License-Identifier: Apache-2.0
//! Connect retries: tries another endpoint if the first fails. This is safe because no application data has been sent
//! yet.
//!
//! ```text
//!  hop ─► attempt ─┬─ connected ────────────────────────────────────► done
//!                  ├─ retryable failure ──────────────► next hop ─► attempt …   at most MAX_ATTEMPTS in 10 s
//!                  ├─ slow, another endpoint exists ──► next hop ─► attempt …
//!                  └─ final failure, or no endpoint left ───────────► last error
//! ```
//!
//! Each retry is routed again from the current mesh state, excluding the endpoints already tried. The record is opened
//! as soon as the destination is known and is updated on each retry. An attempt on a remote cluster or gateway is given
//! up sooner, and a cluster that was not tried yet is tried beyond the attempt limit.

use std::pin::pin;
use std::time::Duration;

use mesh::Endpoint;
use mesh::failover::{self, FailureDomain, REMOTE_TIMEOUT};
use network_policy::Protocol;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::debug;

use super::hop::{Established, Hop, Upstream};
use super::retry::{FailureScope, RetryDecision, RetryReason, classify};
use super::{ClientSocket, OutboundContext};
use crate::endpoints::EndpointGuard;
use crate::failure::{Failure, ResponseFlag};
use crate::proxy::connections::TrackedConnection;
use crate::proxy::context::CONNECT_TIMEOUT;
use crate::proxy::egress::{self, OutsideCall};
use crate::proxy::network_policies::{CheckedFlow, denied};
use crate::telemetry::external_hosts::{Callee, Outcome};
use crate::telemetry::{ConnectionInfo, ConnectionRecord};

/// Maximum number of endpoints that one connection tries.
const MAX_ATTEMPTS: u32 = 3;
/// Per-try timeout while another endpoint is available; allows for one lost SYN. The last attempt gets the remaining
/// time.
const PER_TRY_TIMEOUT: Duration = Duration::from_secs(3);

/// An established upstream. It counts towards the endpoint's load while `guard` is held.
pub(super) struct ConnectedUpstream {
    pub(super) upstream: Upstream,
    pub(super) guard: Option<EndpointGuard>,
}

pub(super) struct ConnectAttempts<'a> {
    ctx: &'a OutboundContext<'a>,
    client: &'a ClientSocket,
    deadline: Instant,
    count: u32,
    /// Excluded from further attempts.
    tried: Vec<Endpoint>,
    /// The clusters and gateways of the failed attempts; `None` is the local cluster.
    tried_domains: Vec<Option<FailureDomain>>,
    record: Option<ConnectionRecord>,
    /// The flag of the latest failed attempt.
    last_flag: ResponseFlag,
}

impl<'a> ConnectAttempts<'a> {
    pub(super) fn new(ctx: &'a OutboundContext<'a>, client: &'a ClientSocket) -> Self {
        Self {
            ctx,
            client,
            deadline: Instant::now() + CONNECT_TIMEOUT,
            count: 0,
            tried: Vec::new(),
            tried_domains: Vec::new(),
            record: None,
            last_flag: ResponseFlag::None,
        }
    }

    pub(super) async fn connect(
        mut self,
        mut hop: Hop,
        tracked: &TrackedConnection,
    ) -> (ConnectionRecord, Result<ConnectedUpstream, Failure>) {
        let mut outside = None;
        let outcome = loop {
            if hop.is_peer_known() {
                self.update_record(hop.connection_info(self.ctx, None));
            }
            match egress::admit(self.ctx.pod, self.ctx.source, &hop.view(self.ctx)).await {
                Ok(call) => outside = call,
                Err(failure) => break Err(failure),
            }
            if let Some(denial) = outside.as_ref().and_then(OutsideCall::denial) {
                break Err(Failure::Egress(Box::new(denial.clone())));
            }
            if let Some(flow) = hop.flow.take()
                && let Err(denial) =
                    CheckedFlow::outbound(*flow).admit(&self.ctx.pod.shared.mesh.read(), tracked)
            {
                break Err(denied(denial));
            }
            let (failure, next) = match self.attempt(&hop).await {
                Ok(connected) => break Ok(connected),
                Err(error) => error,
            };
            self.last_flag = failure.flag();
            let Some((next, cause)) = next else {
                break Err(failure);
            };
            let ctx = self.ctx;
            debug!(src = %ctx.peer, failed = %hop.to, next = %next.to, error = %failure, "trying another endpoint");
            let service = next.service.as_ref();
            let service = service.map_or("unknown", |service| &service.hostname);
            let endpoints = &ctx.pod.shared.endpoints;
            endpoints.count_retry(service, cause.as_str());
            tracked.set_hop(next.view(ctx));
            hop = next;
        };
        if let Some(call) = outside {
            let callee = Callee::new(self.ctx.source, &call.destination, Protocol::Tcp);
            let outcome = Outcome {
                has_failed: outcome.is_err(),
                violation: call.violation.map(|violation| violation.mode),
            };
            let hosts = &self.ctx.pod.shared.recorder.external_hosts;
            hosts.record(callee, outcome);
        }

        let (verified_peer, outcome) = match outcome {
            Ok((established, guard)) => {
                let upstream = established.upstream;
                (
                    established.verified_peer,
                    Ok(ConnectedUpstream { upstream, guard }),
                )
            }
            Err(failure) => (None, Err(failure)),
        };
        if !hop.is_peer_known() {
            self.update_record(hop.connection_info(self.ctx, verified_peer));
        }
        let mut record = self
            .record
            .expect("broken invariant: the record was opened above");
        record.set_attempts(self.count);
        (record, outcome)
    }

    fn update_record(&mut self, info: ConnectionInfo) {
        let worker = self.ctx.worker;
        match &mut self.record {
            Some(record) => record.retarget(worker, info, self.last_flag),
            None => {
                let recorder = &self.ctx.pod.shared.recorder;
                self.record = Some(recorder.open(worker, info));
            }
        }
    }

    /// Makes one attempt. On failure, also returns the next hop and the retry reason if a retry is possible.
    #[expect(
        clippy::result_large_err,
        reason = "the only caller takes the next hop out at once"
    )]
    async fn attempt(
        &mut self,
        hop: &Hop,
    ) -> Result<(Established, Option<EndpointGuard>), (Failure, Option<(Hop, RetryReason)>)> {
        self.count += 1;
        let first = self.count == 1;
        let endpoints = &self.ctx.pod.shared.endpoints;
        let begin = |endpoint: &Endpoint| endpoints.begin(endpoint.clone());
        let guard = hop.endpoint.as_ref().map(begin);
        let inner_guard = hop.inner_endpoint.as_ref().map(begin);
        let mut next = None;
        let outcome = {
            let mut connecting = pin!(hop.connect(self.ctx, self.client));
            let remaining = self.deadline.saturating_duration_since(Instant::now());
            let limit = match hop.domain {
                Some(_) => REMOTE_TIMEOUT,
                None => PER_TRY_TIMEOUT,
            };
            let try_timeout = if first { limit } else { limit.min(remaining) };
            match timeout(try_timeout, connecting.as_mut()).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    let timed_out = |limit| Failure::ConnectTimeout { to: hop.to, limit };
                    next = self.next_while_slow(hop).await;
                    if next.is_some() {
                        Err(timed_out(try_timeout))
                    } else if first {
                        // Each step has its own timeout, which gives a more precise error.
                        connecting.await
                    } else {
                        let outcome = timeout_at(self.deadline, connecting).await;
                        outcome.unwrap_or_else(|_| Err(timed_out(CONNECT_TIMEOUT)))
                    }
                }
            }
        };
        let failure = match outcome {
            Ok(established) => {
                let guards = guard.iter().chain(&inner_guard);
                guards.for_each(EndpointGuard::record_success);
                if let Some(domain) = &hop.domain {
                    endpoints.record_reachable(domain);
                }
                // The load counts for the endpoint that was picked, so that its capacity applies.
                return Ok((established, inner_guard.or(guard)));
            }
            Err(failure) => failure,
        };
        if matches!(&failure, Failure::Tunnel(error) if error.is_untrusted_root()) {
            endpoints.count_untrusted_root("outbound");
        }
        let RetryDecision::Retry { cause, scope } = classify(&failure, hop.role) else {
            return Err((failure, None));
        };
        if let Some(guard) =
            guard.filter(|_| scope == FailureScope::Endpoint && hop.is_load_balanced())
        {
            guard.record_failure(hop.to, &failure);
        }
        if let Some(inner) = inner_guard.filter(|_| scope != FailureScope::ThisConnection) {
            inner.record_failure(hop.to, &failure);
        }
        if let Some(domain) = hop.domain.as_ref().filter(|_| hop.is_load_balanced()) {
            endpoints.record_remote_failure(domain, &failure);
        }
        self.tried_domains.push(hop.domain.clone());
        if scope != FailureScope::BehindGateway {
            self.tried.extend(hop.endpoint.clone());
        }
        self.tried.extend(hop.inner_endpoint.clone());
        let next = match next {
            Some(next) => Some(next),
            None => self.next_hop(hop).await,
        };
        Err((failure, next.map(|next| (next, cause))))
    }

    /// Finds an alternative endpoint while the attempt on this one is still pending.
    async fn next_while_slow(&mut self, hop: &Hop) -> Option<Hop> {
        if hop.is_tunnel() && !self.has_certificate() {
            // The delay comes from our own certificate, not from the endpoint.
            return None;
        }
        let before = self.tried.len();
        self.tried
            .extend(hop.endpoint.iter().chain(&hop.inner_endpoint).cloned());
        let next = self.next_hop(hop).await;
        self.tried.truncate(before);
        next
    }

    fn has_certificate(&self) -> bool {
        let certificates = &self.ctx.pod.shared.certificates;
        certificates.cached(&self.ctx.source.identity).is_some()
    }

    /// The hop for a retry. Only an untried endpoint qualifies, within the attempt limit and the deadline.
    async fn next_hop(&self, failed: &Hop) -> Option<Hop> {
        let is_exhausted = self.count as usize >= failover::MAX_ATTEMPTS;
        if is_exhausted || Instant::now() >= self.deadline || self.tried.is_empty() {
            return None;
        }
        let hop = self.ctx.next_hop(&self.tried).await.ok()?;
        let is_new_domain =
            hop.domain != failed.domain && !self.tried_domains.contains(&hop.domain);
        let usable = (self.count < MAX_ATTEMPTS || is_new_domain)
            && hop.is_untried(&self.tried)
            && !hop.is_loop(self.client);
        usable.then_some(hop)
    }
}
