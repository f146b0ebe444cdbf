// SPDX-License-Identifier: Apache-2.0
//! On-demand xDS: fetches the resources that a connection needs before it is routed, if this node does not subscribe to
//! the whole mesh.
//!
//! [`crate::route::required_keys`] computes the keys. If the control plane does not respond in time, the connection is
//! rejected rather than routed on a guess. If there is an earlier response for the key, that stale response is used
//! instead.

use std::sync::Arc;
use std::time::Duration;

use mesh::Store;
use ops::metrics::Metrics;
use tokio::time::{Instant, timeout_at};
use xds::OnDemandKeys;

use super::required_keys::{KeyState, RequiredKeys};
use crate::mesh_state::MeshState;

/// A "not found" response is requested again after this long: some control planes do not push resources created later.
const NEGATIVE_TTL: Duration = Duration::from_secs(10);
/// The longest useful chain is a service, its waypoint, the gateway to that waypoint, and the gateway's service.
const MAX_LOOKUP_ROUNDS: usize = 5;

/// A failed on-demand lookup.
#[derive(Debug, thiserror::Error)]
#[error("on-demand lookup of {key} failed: {reason}")]
pub(crate) struct OnDemandError {
    key: Arc<str>,
    reason: FailureReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum FailureReason {
    #[error("the control plane did not respond within {0:?}")]
    Timeout(Duration),
    #[error("too many pending requests to the control plane")]
    TooMany,
}

pub(crate) struct OnDemand {
    demand: OnDemandKeys,
    /// How long a connection waits for all of its lookups.
    timeout: Duration,
    metrics: Metrics,
}

impl OnDemand {
    pub(crate) fn new(metrics: Metrics, timeout: Duration) -> Self {
        metrics.describe(
            "culvert_on_demand_lookups_total",
            "On-demand xDS lookups that connections waited for, by outcome (unstable)",
        );
        Self {
            demand: OnDemandKeys::new(),
            timeout,
            metrics,
        }
    }

    /// The handle from which the xDS client takes the requested keys.
    pub(crate) fn demand(&self) -> OnDemandKeys {
        self.demand.clone()
    }

    /// Requests the required keys and waits for the responses, repeating while they reveal further keys.
    pub(crate) async fn fetch(
        &self,
        mesh: &MeshState,
        required: impl Fn(&Store) -> RequiredKeys,
    ) -> Result<(), OnDemandError> {
        let deadline = Instant::now() + self.timeout;
        for _ in 0..MAX_LOOKUP_ROUNDS {
            let missing = self.missing(&required(&mesh.read()));
            if missing.is_empty() {
                return Ok(());
            }
            for MissingKey { key, cached } in missing {
                let error = |reason| OnDemandError {
                    key: key.clone(),
                    reason,
                };
                let Ok(response) = self.demand.request(&key) else {
                    self.count("refused");
                    return Err(error(FailureReason::TooMany));
                };
                match (timeout_at(deadline, response).await, cached) {
                    (Ok(()), _) => self.count("answered"),
                    (Err(_), CachedResponse::Stale) => self.count("stale"),
                    (Err(_), CachedResponse::Absent) => {
                        self.count("timeout");
                        return Err(error(FailureReason::Timeout(self.timeout)));
                    }
                }
            }
        }
        Ok(())
    }

    /// Requests keys without waiting for the responses. Returns true if none was missing.
    pub(crate) fn prefetch(
        &self,
        mesh: &MeshState,
        required: impl Fn(&Store) -> RequiredKeys,
    ) -> bool {
        let missing = self.missing(&required(&mesh.read()));
        for MissingKey { key, .. } in &missing {
            // After a failure the key stays missing, and the next call requests it again.
            let _ = self.demand.request(key);
        }
        missing.is_empty()
    }

    fn missing(&self, required: &RequiredKeys) -> Vec<MissingKey> {
        let missing = required.iter().filter_map(|(key, state)| {
            let cached = match self.demand.resolved_at(key) {
                Some(_) if state == KeyState::Present => return None,
                Some(at) if at.elapsed() < NEGATIVE_TTL => return None,
                Some(_) => CachedResponse::Stale,
                None => CachedResponse::Absent,
            };
            Some(MissingKey {
                key: key.into(),
                cached,
            })
        });
        missing.collect()
    }

    fn count(&self, result: &str) {
        self.metrics
            .counter("culvert_on_demand_lookups_total", &[("result", result)])
            .increment(1);
    }
}

/// A key that must be requested.
struct MissingKey {
    key: Arc<str>,
    cached: CachedResponse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CachedResponse {
    Stale,
    Absent,
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use hbone::wire::Authority;
    use mesh::Workload;

    use super::*;
    use crate::route::required_keys;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn required(store: &Store) -> RequiredKeys {
        let identity = "spiffe://cluster.local/ns/shop/sa/a".parse().unwrap();
        let local = Workload::new("uid", "shop", identity);
        let authority = Authority::Addr("10.0.0.9:80".parse().unwrap());
        let local_ip: IpAddr = "10.0.0.1".parse().unwrap();
        required_keys::inbound(store, &local, local_ip, "", &authority)
    }

    #[tokio::test(start_paused = true)]
    async fn lookup_without_a_response_times_out() {
        let on_demand = OnDemand::new(Metrics::default(), TIMEOUT);
        let mesh = MeshState::new(Store::new(None));
        let started = Instant::now();
        let error = on_demand
            .fetch(&mesh, required)
            .await
            .expect_err("no control plane is connected");
        assert_eq!(started.elapsed(), TIMEOUT);
        assert_eq!(
            error.to_string(),
            "on-demand lookup of /10.0.0.9 failed: the control plane did not respond within 5s"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn prefetched_keys_are_not_awaited() {
        let on_demand = OnDemand::new(Metrics::default(), TIMEOUT);
        let mesh = MeshState::new(Store::new(None));
        on_demand.prefetch(&mesh, required);
        let result = on_demand.fetch(&mesh, |_| RequiredKeys::default()).await;
        assert!(result.is_ok());
    }
}
