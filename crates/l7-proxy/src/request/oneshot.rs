// SPDX-License-Identifier: Apache-2.0
//! Sends a request that the waypoint originates (a mirror, an ext_authz check or a plugin's callout), without the retry policy.

use http::{Request, Response};
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::circuit_breaker::BreakerResource;

use super::attempt::Forwarder;
use crate::body::{AnyBody, Incoming};
use crate::endpoints::{BreakerPermit, EndpointGuard};
use crate::failover;
use crate::failure::Failure;
use crate::upstream::pool::Lease;

/// How many endpoints are tried while connecting fails.
const MAX_CONNECT_ATTEMPTS: usize = 3;

/// The connection and the load counters, held until the response has been read.
pub(super) struct ResponseGuard {
    pub(super) lease: Lease,
    _endpoint_guard: EndpointGuard,
    _permit: BreakerPermit,
}

impl Forwarder<'_> {
    /// Sends the request at most once. Only connect failures move on to another endpoint.
    pub(super) async fn send_once(
        &self,
        version: HttpVersion,
        request: Request<AnyBody>,
    ) -> Result<(Response<Incoming>, ResponseGuard), Failure> {
        let (policy, dest_state) = (&self.target.policy, &self.target.dest_state);
        let permit = dest_state.acquire(BreakerResource::Request, &policy.limits)?;
        let mut tried = Vec::new();
        let (head, mut body) = request.into_parts();
        let head = Request::from_parts(head, ());
        loop {
            let (choice, endpoint_guard) = self.pick(&tried)?;
            tried.push(choice.endpoint());
            let domain = choice.domain.clone();
            let mut edited = None;
            let connected = async {
                let mut chosen = self.resolve(choice).await?;
                edited = self.authorize_endpoint(&mut chosen, &head)?;
                let lease = self.checkout(&chosen, version, domain.as_ref(), &tried);
                Ok::<_, Failure>((lease.await?, chosen.address))
            };
            let (mut lease, to) = match connected.await {
                Ok(connected) => connected,
                Err(failure) if !failure.is_connect_failure() => return Err(failure),
                Err(failure) => {
                    failover::record_failure(
                        self.proxy,
                        &self.target.destination,
                        &endpoint_guard,
                        domain.as_ref(),
                        &failure,
                    );
                    match tried.len() < MAX_CONNECT_ATTEMPTS {
                        true => continue,
                        false => return Err(failure),
                    }
                }
            };
            endpoint_guard.record_success();
            let reused = lease.reused;
            let head = edited.as_deref().unwrap_or(&head);
            match lease.send(head.clone().map(|()| body)).await {
                Ok(response) => {
                    let guard = ResponseGuard {
                        lease,
                        _endpoint_guard: endpoint_guard,
                        _permit: permit,
                    };
                    return Ok((response, guard));
                }
                Err(failed) => {
                    match failed.unsent {
                        // A pooled connection closed before the request was sent, which does not count as an attempt.
                        Some(unsent) if reused => {
                            body = unsent;
                            tried.pop();
                        }
                        _ => {
                            return Err(Failure::Http {
                                to,
                                error: failed.error.to_string().into(),
                            });
                        }
                    }
                }
            }
        }
    }
}
