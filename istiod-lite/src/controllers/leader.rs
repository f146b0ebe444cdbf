// SPDX-License-Identifier: Apache-2.0
//! Leader election with a Lease. All replicas serve; only the leader writes to the API server.
//!
//! ```text
//!  no holder, released, or not renewed for its duration ──acquire──► leader ──renew every retry period──► leader
//!                             not renewed within the renew deadline, which is shorter ──► this replica stops writing
//! ```
//! The leader measures from before it sent its renewal; others measure from when they saw the Lease change. So the
//! leader stops writing before another starts, regardless of clock skew, and even if it was suspended: writers call
//! [`Leadership::is_held`] right before each write. The gap between the two timers covers requests that are still in
//! flight.

use std::time::{Duration, SystemTime};

use cluster::k8s_openapi::api::coordination::v1::Lease;
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use cluster::k8s_openapi::jiff::Timestamp;
use cluster::{Client, RequestError};
use http::{Request, header};
use model::installation::Installation;
use model::wellknown::FIELD_MANAGER;
use ops::shutdown::DrainSignal;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::controllers::istiod_detector::IstiodDetector;

/// The name of the default revision's Lease.
pub(crate) const LEASE_NAME: &str = "istiod-lite-leader";
/// Assumed for a Lease that has a holder and no duration.
const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(15);

/// The timers of the election, named as in Kubernetes' client-go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTimes {
    /// How long other replicas wait for a renewal. It is written to the Lease, and they use that value.
    pub duration: Duration,
    /// How long the holder keeps writing without a renewal; shorter than `duration`.
    pub renew_deadline: Duration,
    /// The interval between attempts; shorter than `renew_deadline`.
    pub retry_period: Duration,
}

impl LeaseTimes {
    /// The timeout of one attempt, short enough that a hung attempt leaves time for a retry.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.renew_deadline / 5 * 2
    }
}

/// Whether this replica may write. Clones share the state.
#[derive(Debug, Clone)]
pub struct Leadership {
    deadline: Option<watch::Receiver<Option<Instant>>>,
    yields_to: Option<IstiodDetector>,
}

impl Leadership {
    /// Always held, for a single-replica deployment.
    pub fn single_replica() -> Self {
        Self {
            deadline: None,
            yields_to: None,
        }
    }

    /// The same leadership, except that it is not held while an istiod is live.
    #[must_use]
    pub fn yielding_to(self, istiod: Option<IstiodDetector>) -> Self {
        Self {
            yields_to: istiod,
            ..self
        }
    }

    /// Whether this replica is the only writer right now. Call it before each write.
    pub fn is_held(&self) -> bool {
        if self
            .yields_to
            .as_ref()
            .is_some_and(|istiod| istiod.presence().is_live())
        {
            return false;
        }
        let Some(deadline) = &self.deadline else {
            return true;
        };
        deadline
            .borrow()
            .is_some_and(|deadline| Instant::now() < deadline)
    }
}

/// Runs the election until the drain, then releases the Lease so that another replica can take over at once. `replica`
/// names this replica; a random suffix makes it unique.
pub(crate) fn campaign(
    client: Client,
    installation: &Installation,
    replica: &str,
    times: LeaseTimes,
    drain: DrainSignal,
) -> (Leadership, JoinHandle<()>) {
    let (deadline, receiver) = watch::channel(None);
    let namespace = &installation.namespace;
    let candidate = Candidate {
        lease: installation.name(LEASE_NAME),
        path: format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"),
        identity: format!("{replica}_{:016x}", rand::random::<u64>()),
        client,
        times,
        observed: ObservedLease::default(),
        deadline,
    };
    let running = ops::task::spawn("leader election", candidate.run(drain));
    let leadership = Leadership {
        deadline: Some(receiver),
        yields_to: None,
    };
    (leadership, running)
}

struct Candidate {
    client: Client,
    /// The API path of the namespace's Leases.
    path: String,
    lease: String,
    /// This replica's `holderIdentity`.
    identity: String,
    times: LeaseTimes,
    observed: ObservedLease,
    deadline: watch::Sender<Option<Instant>>,
}

impl Candidate {
    async fn run(mut self, drain: DrainSignal) {
        let mut log = ElectionLog::default();
        let timeout = self.times.request_timeout();
        loop {
            let started = Instant::now();
            match tokio::time::timeout(timeout, self.try_acquire()).await {
                Ok(Ok(true)) => {
                    self.deadline
                        .send_replace(Some(started + self.times.renew_deadline));
                    log.failing = false;
                }
                Ok(Ok(false)) => {
                    self.deadline.send_replace(None);
                    log.failing = false;
                }
                // On an error, leadership lasts until the renew deadline.
                Ok(Err(error)) => log.record_failure(&error.to_string()),
                Err(_) => log.record_failure("request timed out"),
            }
            log.set_leader(self.is_leader(), &self.identity);
            tokio::select! {
                () = tokio::time::sleep(self.times.retry_period) => {}
                () = drain.requested() => break,
            }
        }
        if self.is_leader() {
            self.deadline.send_replace(None);
            // If the release fails, other replicas wait for the Lease to expire.
            let _best_effort = tokio::time::timeout(timeout, self.release()).await;
        }
    }

    fn is_leader(&self) -> bool {
        self.deadline
            .borrow()
            .is_some_and(|deadline| Instant::now() < deadline)
    }

    /// Tries to acquire or renew the Lease. Returns whether this replica holds it.
    async fn try_acquire(&mut self) -> Result<bool, RequestError> {
        let record = self.get().await?;
        let action = self
            .observed
            .decide(&self.identity, record.as_ref(), Instant::now());
        // Rounded up: other replicas must not take over early.
        let seconds = self.times.duration.as_millis().div_ceil(1000);
        let spec = match &action {
            LeaseAction::Wait => return Ok(false),
            LeaseAction::Renew => json!({ "renewTime": now() }),
            LeaseAction::Acquire { transitions } => json!({
                "holderIdentity": self.identity, "leaseDurationSeconds": seconds,
                "acquireTime": now(), "renewTime": now(), "leaseTransitions": transitions,
            }),
        };
        self.write(record.as_ref(), &spec).await
    }

    async fn release(&self) -> Result<(), RequestError> {
        let record = self.get().await?;
        if record
            .as_ref()
            .is_some_and(|record| record.holder == self.identity)
        {
            let spec = json!({ "holderIdentity": "" });
            self.write(record.as_ref(), &spec).await?;
        }
        Ok(())
    }

    async fn get(&self) -> Result<Option<LeaseRecord>, RequestError> {
        let request = Request::get(format!("{}/{}", self.path, self.lease)).body(Vec::new());
        match self.send(request).await {
            Ok(lease) => Ok(Some(LeaseRecord::from_json(lease)?)),
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// False on a conflict with another replica.
    async fn write(
        &self,
        record: Option<&LeaseRecord>,
        spec: &Value,
    ) -> Result<bool, RequestError> {
        let mut object = json!({ "metadata": { "name": self.lease }, "spec": spec });
        let manager = FIELD_MANAGER;
        let written = match record {
            // Optimistic concurrency: the write fails if the Lease has changed since it was read.
            Some(record) => {
                object["metadata"]["resourceVersion"] = json!(record.version);
                let path = format!("{}/{}", self.path, self.lease);
                self.client.merge(&path, manager, &object).await
            }
            None => {
                object["apiVersion"] = json!("coordination.k8s.io/v1");
                object["kind"] = json!("Lease");
                let request = Request::post(format!("{}?fieldManager={manager}", self.path))
                    .header(header::CONTENT_TYPE, "application/json")
                    .body(object.to_string().into_bytes());
                self.send(request).await
            }
        };
        match written {
            Ok(_) => Ok(true),
            Err(error) if error.code() == Some(409) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn send(
        &self,
        request: Result<Request<Vec<u8>>, http::Error>,
    ) -> Result<Value, RequestError> {
        let path = &self.path;
        let request =
            request.map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
        self.client.call(request).await
    }
}

/// The fields of a Lease that the election uses.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LeaseRecord {
    version: String,
    /// Empty if the Lease was released.
    holder: String,
    transitions: i32,
    /// As written by the holder.
    duration: Duration,
}

impl LeaseRecord {
    fn from_json(lease: Value) -> Result<Self, RequestError> {
        let lease: Lease = serde_json::from_value(lease).map_err(|error| {
            RequestError::Transport(format!("failed to parse the leader Lease: {error}"))
        })?;
        let spec = lease.spec.unwrap_or_default();
        let seconds = spec.lease_duration_seconds.map(i32::unsigned_abs);
        Ok(Self {
            version: lease.metadata.resource_version.unwrap_or_default(),
            holder: spec.holder_identity.unwrap_or_default(),
            transitions: spec.lease_transitions.unwrap_or_default(),
            duration: seconds.map_or(DEFAULT_LEASE_DURATION, |seconds| {
                Duration::from_secs(seconds.into())
            }),
        })
    }
}

/// What to do about the Lease.
#[derive(Debug, PartialEq, Eq)]
enum LeaseAction {
    Wait,
    Renew,
    Acquire { transitions: i32 },
}

/// The last seen resource version of another holder's Lease, and when it was first seen. No I/O.
#[derive(Debug, Default)]
struct ObservedLease(Option<(String, Instant)>);

impl ObservedLease {
    fn decide(
        &mut self,
        identity: &str,
        record: Option<&LeaseRecord>,
        now: Instant,
    ) -> LeaseAction {
        let Some(record) = record else {
            return LeaseAction::Acquire { transitions: 0 };
        };
        let acquire = LeaseAction::Acquire {
            transitions: record.transitions.saturating_add(1),
        };
        if record.holder == identity {
            return LeaseAction::Renew;
        }
        if record.holder.is_empty() {
            return acquire;
        }
        match &self.0 {
            Some((version, since)) if *version == record.version => {
                if now.duration_since(*since) < record.duration {
                    return LeaseAction::Wait;
                }
                acquire
            }
            _ => {
                self.0 = Some((record.version.clone(), now));
                LeaseAction::Wait
            }
        }
    }
}

/// Logs each change of leadership, and only the first of consecutive failures.
#[derive(Debug, Default)]
struct ElectionLog {
    is_leader: bool,
    failing: bool,
}

impl ElectionLog {
    fn set_leader(&mut self, is_leader: bool, name: &str) {
        metrics::gauge!("culvert_leader").set(f64::from(u8::from(is_leader)));
        if self.is_leader != is_leader {
            tracing::info!(is_leader, name, "leadership changed");
        }
        self.is_leader = is_leader;
    }

    fn record_failure(&mut self, error: &str) {
        if !self.failing {
            tracing::warn!(error, "failed to acquire or renew the leader Lease");
        }
        self.failing = true;
    }
}

/// Kubernetes stores these times in microseconds. They are informational only.
fn now() -> MicroTime {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let micros = i64::try_from(since.as_micros()).unwrap_or(i64::MAX);
    MicroTime(Timestamp::from_microsecond(micros).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(version: &str, holder: &str) -> LeaseRecord {
        LeaseRecord {
            version: version.to_owned(),
            holder: holder.to_owned(),
            transitions: 3,
            duration: Duration::from_secs(15),
        }
    }

    const ACQUIRED: LeaseAction = LeaseAction::Acquire { transitions: 4 };

    #[test]
    fn a_free_lease_is_acquired_and_our_own_is_renewed() {
        let mut observed = ObservedLease::default();
        let now = Instant::now();
        assert_eq!(
            observed.decide("a", None, now),
            LeaseAction::Acquire { transitions: 0 }
        );
        assert_eq!(observed.decide("a", Some(&record("1", "")), now), ACQUIRED);
        assert_eq!(
            observed.decide("a", Some(&record("2", "a")), now),
            LeaseAction::Renew
        );
    }

    #[test]
    fn another_holders_lease_expires_from_its_last_observed_renewal() {
        let mut observed = ObservedLease::default();
        let start = Instant::now();
        let mut observe = |version, after: u64| {
            let now = start + Duration::from_secs(after);
            observed.decide("b", Some(&record(version, "a")), now)
        };
        assert_eq!(observe("1", 0), LeaseAction::Wait);
        assert_eq!(observe("1", 14), LeaseAction::Wait);
        assert_eq!(observe("2", 15), LeaseAction::Wait);
        assert_eq!(observe("2", 29), LeaseAction::Wait);
        assert_eq!(observe("2", 30), ACQUIRED);
    }

    #[test]
    fn the_duration_is_the_one_that_the_holder_wrote() {
        let lease = |spec| LeaseRecord::from_json(json!({ "spec": spec })).expect("a Lease");
        let long = lease(
            json!({"holderIdentity": "a", "leaseDurationSeconds": 60, "leaseTransitions": 3}),
        );
        let (mut observed, start) = (ObservedLease::default(), Instant::now());
        let mut observe =
            |after| observed.decide("b", Some(&long), start + Duration::from_secs(after));
        assert_eq!(
            [0, 59, 60].map(&mut observe),
            [LeaseAction::Wait, LeaseAction::Wait, ACQUIRED]
        );
        let unspecified = lease(json!({"holderIdentity": "a"}));
        assert_eq!(unspecified.duration, DEFAULT_LEASE_DURATION);
    }
}
