// SPDX-License-Identifier: Apache-2.0
//! Gets an upstream connection for a request: from the connection pool, by connecting, or by queueing at the circuit
//! breaker's connection limit.

use std::sync::Arc;
use std::time::Duration;

use l7_rules::detect::HttpVersion;
use l7_rules::traffic::circuit_breaker::BreakerResource;

use super::target::UpstreamTarget;
use crate::connect;
use crate::downstream::DownstreamPeer;
use crate::endpoints::ResolvedEndpoint;
use crate::failover;
use crate::failure::Failure;
use crate::proxy::Proxy;
use crate::upstream::pool::{Checkout, Grant, Lease};

/// A connection with a PROXY header is of no use once its one client has left, so the usual timeout would let them pile up.
const SINGLE_CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether another endpoint could take the request. Only a remote endpoint is given up for one.
type HasAlternative<'a> = Option<&'a (dyn Fn() -> bool + Sync)>;

/// Returns a pooled or new connection to the endpoint. At the connection limit, waits for one to become free.
pub(super) async fn checkout(
    proxy: &Proxy,
    peer: &DownstreamPeer,
    target: &UpstreamTarget,
    chosen: &ResolvedEndpoint,
    version: HttpVersion,
    has_alternative: HasAlternative<'_>,
) -> Result<Lease, Failure> {
    let pool = &proxy.worker(peer.worker).http;
    let timeout = connect::connect_timeout(&target.policy.connections);
    // Wait at most half the connect timeout for other requests' connections, which leaves time to connect.
    let limits = (proxy.limits.requests_per_endpoint, timeout / 2);
    let try_pool = || pool.checkout(&target.dest_state, chosen, version, limits);
    // Boxed: few requests wait, but it would enlarge the future of every request.
    let waiting = match try_pool()? {
        Checkout::Ready(lease) => return Ok(lease),
        result => Box::pin(wait_or_connect(
            (proxy, peer),
            target,
            (chosen, version),
            result,
            try_pool,
            has_alternative,
        )),
    };
    waiting.await
}

/// Continues a checkout whose first `result` is not a connection.
async fn wait_or_connect(
    (proxy, peer): (&Proxy, &DownstreamPeer),
    target: &UpstreamTarget,
    (chosen, version): (&ResolvedEndpoint, HttpVersion),
    result: Checkout,
    try_pool: impl Fn() -> Result<Checkout, Failure>,
    has_alternative: HasAlternative<'_>,
) -> Result<Lease, Failure> {
    let (policy, dest_state) = (&target.policy, &target.dest_state);
    let _pending_permit = dest_state.acquire(BreakerResource::Pending, &policy.limits)?;
    let (mut first, mut queued) = (Some(result), None);
    let timeout = connect::connect_timeout(&policy.connections);
    loop {
        let slot = match first.take().map_or_else(&try_pool, Ok)? {
            Checkout::Ready(lease) => return Ok(lease),
            Checkout::Connect(slot) => slot,
            Checkout::Wait(waiter) => {
                match connect::within(timeout, chosen.address, waiter).await? {
                    Ok(Grant::Lease(lease)) => return Ok(lease),
                    Ok(Grant::Permit(slot)) => slot,
                    Ok(Grant::Failed(failure)) => return Err(failure),
                    // The pool has dropped the endpoint's unused entry, so start over.
                    Err(_) => continue,
                }
            }
        };
        let Ok(connection_permit) = dest_state.acquire(BreakerResource::Connection, &policy.limits)
        else {
            drop(slot);
            // Join the queue before checking the pools, so that a connection freed in between is not missed.
            let was_queued = queued.is_some();
            let queued = queued.get_or_insert_with(|| dest_state.queue.join(chosen.address));
            if let Some(lease) = proxy.checkout_from_any_worker(dest_state, chosen, version) {
                return Ok(lease);
            }
            proxy.close_idle(dest_state);
            if was_queued {
                queued.wait().await;
            }
            continue;
        };
        drop(queued);
        let to = &target.destination;
        let settings = (&policy.connections, Some(version));
        let connecting = async move {
            let connect = || connect::connect_endpoint(proxy, peer, to, settings, chosen);
            match has_alternative {
                None => connect().await,
                Some(has_alternative) => {
                    failover::connect_or_give_up(
                        chosen.address,
                        Box::pin(connect()),
                        has_alternative,
                    )
                    .await
                }
            }
        };
        let mut connections = policy.connections;
        if chosen.proxy_header.is_some() {
            connections
                .idle_timeout
                .get_or_insert(SINGLE_CLIENT_IDLE_TIMEOUT);
        }
        let accounting = (Arc::clone(dest_state), connections, connection_permit);
        // Boxed, so that queued requests do not hold its memory.
        return Box::pin(slot.connect(connecting, accounting)).await;
    }
}
