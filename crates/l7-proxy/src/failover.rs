// SPDX-License-Identifier: Apache-2.0
//! Failover from a remote cluster or network gateway that is cut off. The ejection rules are in [`mesh::failover`].
//!
//! ```text
//!  connect ── 2 s pass and another endpoint exists ──► eject, connect elsewhere
//!  request on a pooled connection ── no response for 1 s ──► probe ── fails ──► eject
//!  pick that avoids an ejected domain ──► probe, once a second ── succeeds ──► used again
//! ```
//!
//! A pooled connection does not show that its path is cut until the tunnel's keepalive times out, hence the second
//! line. A probe is a new TCP connection and, in the mesh, a TLS handshake.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hbone::wire::PORT;
use l7_rules::traffic::TrafficPolicy;
use l7_rules::traffic::retry::AttemptOutcome;
use mesh::Endpoint;
use mesh::failover::{FailureDomain, MAX_ATTEMPTS, PROBE_INTERVAL, REMOTE_TIMEOUT};
use ops::workers::WorkerId;
use tokio::time::{sleep, timeout};

use crate::destination::Destination;
use crate::dialer::{DirectDialer, dial, tunnel_key};
use crate::endpoints::{
    DestinationState, EndpointGuard, EndpointLocation, PickInput, PickedEndpoint, UpstreamTransport,
};
use crate::failure::Failure;
use crate::proxy::Proxy;
use crate::state::XdsState;
use crate::telemetry::Recorder;

/// Picks an endpoint, and probes an ejected domain of the destination if that is due.
pub(crate) fn pick(
    proxy: &Proxy,
    worker: WorkerId,
    state: &XdsState,
    input: PickInput<'_>,
) -> Result<PickedEndpoint, Failure> {
    let (endpoints, rng) = (&proxy.endpoints, &mut rand::rng());
    if let Some(target) = endpoints.pick_to_probe(state, &proxy.local, input, rng) {
        start_probe(proxy, worker, state, &target);
    }
    endpoints.pick(state, &proxy.local, input, rng)
}

/// Records a connect failure for the endpoint, and for its domain if it is remote.
pub(crate) fn record_failure(
    proxy: &Proxy,
    destination: &Destination,
    guard: &EndpointGuard,
    domain: Option<&FailureDomain>,
    failure: &Failure,
) {
    // All routes share this state, and a consumer's own TLS settings or timeout can fail any connect.
    let is_certainly_the_endpoints = match failure {
        Failure::Connect { .. } | Failure::Tunnel(_) => true,
        Failure::ConnectTimeout { limit, .. } => *limit >= REMOTE_TIMEOUT,
        _ => false,
    };
    if destination.consumer().is_some() && !is_certainly_the_endpoints {
        return;
    }

    guard.record_failure(failure);
    // As in Istio, `outlierDetection` counts it like a 503.
    record_connect(proxy, destination, guard, AttemptOutcome::Status(503));
    if let Some(domain) = domain {
        let metrics = proxy.recorder.metrics();
        (proxy.endpoints).record_remote_failure(metrics, domain, failure);
    }
}

/// Reports the result of a connect to the destination's own outlier detection, if it has one.
pub(crate) fn record_connect(
    proxy: &Proxy,
    destination: &Destination,
    guard: &EndpointGuard,
    outcome: AttemptOutcome,
) {
    let policy = destination.policy();
    if policy.has_outlier_detection && !policy.outliers.probation {
        let dest_state = proxy.endpoints.destination_state(destination);
        record_outcome(
            &proxy.recorder,
            (&dest_state, policy),
            guard.endpoint(),
            outcome,
            Duration::ZERO,
            Instant::now(),
        );
    }
}

/// Reports an outcome to load balancing and outlier detection, which may eject the endpoint.
pub(crate) fn record_outcome(
    recorder: &Recorder,
    (dest_state, policy): (&DestinationState, &TrafficPolicy),
    endpoint: &Endpoint,
    outcome: AttemptOutcome,
    latency: Duration,
    now: Instant,
) {
    if let Some(ejected_for) = dest_state.record_outcome(policy, endpoint, outcome, latency, now) {
        let Endpoint { workload, port } = endpoint;
        tracing::warn!(endpoint = %workload, port, ?ejected_for, "endpoint ejected by outlier detection");
        recorder.count_ejection();
    }
}

/// Whether `next` is in a cluster that the failed attempts have not tried, and so is tried beyond the usual limits.
pub(crate) fn is_untried_domain(next: &PickedEndpoint, tried: &[Option<FailureDomain>]) -> bool {
    tried.len() < MAX_ATTEMPTS && !tried.contains(&next.domain)
}

/// Awaits a connect to a remote endpoint. Gives up early if it is slow and there is an alternative.
pub(crate) async fn connect_or_give_up<T>(
    to: SocketAddr,
    connecting: impl Future<Output = Result<T, Failure>>,
    has_alternative: impl FnOnce() -> bool,
) -> Result<T, Failure> {
    let (mut connecting, limit) = (pin!(connecting), REMOTE_TIMEOUT);
    match timeout(limit, connecting.as_mut()).await {
        Ok(result) => result,
        Err(_) if has_alternative() => Err(Failure::ConnectTimeout { to, limit }),
        Err(_) => connecting.await,
    }
}

/// Probes a remote endpoint while a response is overdue. Completes when the endpoint is known to be cut off and
/// `may_abandon` agrees.
pub(crate) async fn watch(
    proxy: &Proxy,
    worker: WorkerId,
    target: &PickedEndpoint,
    may_abandon: impl Fn() -> bool,
) {
    sleep(PROBE_INTERVAL).await;
    loop {
        if proxy.endpoints.is_cut_off(target) && may_abandon() {
            return;
        }
        start_probe(proxy, worker, &proxy.state.read(), target);
        sleep(PROBE_INTERVAL / 4).await;
    }
}

/// Probes the endpoint's domain in the background, unless that was done recently.
fn start_probe(proxy: &Proxy, worker: WorkerId, state: &XdsState, target: &PickedEndpoint) {
    let (Some(domain), EndpointLocation::Address(mut to)) =
        (target.domain.clone(), target.location.clone())
    else {
        return;
    };
    let is_forbidden = (proxy.dial_guard)
        .check(to.ip(), &proxy.local, &state.mesh)
        .is_err();
    if is_forbidden || !proxy.endpoints.start_probe(&domain, Instant::now()) {
        return;
    }
    let expected = match &target.transport {
        UpstreamTransport::Plain => None,
        UpstreamTransport::Linkerd(sidecar) => {
            to.set_port(sidecar.tls_port(to.port()));
            None
        }
        UpstreamTransport::Tunnel { expected, .. } => {
            to.set_port(PORT);
            Some(expected)
        }
        UpstreamTransport::Waypoint(waypoint) => Some(&waypoint.expected),
        UpstreamTransport::Gateway(gateway) => Some(&gateway.expected),
    };
    let key = expected.map(|expected| tunnel_key(&proxy.local, expected, to));
    let pool = proxy.worker(worker).tunnels.clone();
    let probe = async move {
        match key {
            Some(key) => (pool.probe(&key, &DirectDialer).await).map_err(Failure::Tunnel),
            None => dial(to).await.map(drop).map_err(|error| Failure::Connect {
                to,
                error: Arc::new(error),
            }),
        }
    };
    let (endpoints, recorder) = (Arc::clone(&proxy.endpoints), Arc::clone(&proxy.recorder));
    let endpoint = target.endpoint();
    tokio::spawn(async move {
        let limit = REMOTE_TIMEOUT;
        let result = timeout(limit, probe).await;
        let result = result.unwrap_or(Err(Failure::ConnectTimeout { to, limit }));
        endpoints.record_probe(recorder.metrics(), &domain, &endpoint, result);
    });
}
