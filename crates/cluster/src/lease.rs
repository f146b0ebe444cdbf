// SPDX-License-Identifier: Apache-2.0
//! Leader election with a Lease.
//!
//! ```text
//!  no holder, released, or not renewed for its duration ──acquire──► leader ──renew every retry period──► leader
//!                             not renewed within the renew deadline, which is shorter ──► this replica stops writing
//! ```
//! The leader measures from before it sent its renewal; others measure from when they saw the Lease change. So the
//! leader stops writing before another starts, regardless of clock skew, and even if it was suspended: writers call
//! [`Leadership::is_held`] right before each write. The gap between the two timers covers requests that are still in
//! flight.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use http::{Request, header};
use kinds::k8s_openapi::api::coordination::v1::Lease;
use kinds::k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kinds::k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::{Client, RequestError};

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
    pub fn request_timeout(&self) -> Duration {
        self.renew_deadline / 5 * 2
    }
}

/// A Lease, and the candidate for it.
#[derive(Debug, Clone)]
pub struct LeaseSpec {
    /// The Lease's namespace.
    pub namespace: String,
    /// The Lease's name.
    pub name: String,
    /// The candidate's `holderIdentity`. No two running candidates may share it.
    pub identity: String,
    /// The field manager of the writes.
    pub manager: &'static str,
    /// The timers.
    pub times: LeaseTimes,
}

/// Whether a candidate holds its Lease. Clones share the state.
#[derive(Debug, Clone)]
pub struct Leadership(watch::Receiver<Option<Instant>>);

impl Leadership {
    /// Whether this candidate is the only holder right now. Call it before each write.
    pub fn is_held(&self) -> bool {
        is_before(*self.0.borrow())
    }

    /// Waits until the Lease is held. Never returns if the election ends first.
    pub async fn acquired(&self) {
        let mut deadline = self.0.clone();
        let has_ended = deadline.wait_for(|at| is_before(*at)).await.is_err();
        if has_ended {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the Lease is not held.
    pub async fn lost(&self) {
        let mut deadline = self.0.clone();
        loop {
            let current = *deadline.borrow_and_update();
            let Some(at) = current.filter(|_| is_before(current)) else {
                return;
            };
            tokio::select! {
                Ok(()) = deadline.changed() => {}
                () = tokio::time::sleep_until(at) => {}
            }
        }
    }
}

fn is_before(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() < deadline)
}

/// One candidate's part in an election.
#[derive(Debug)]
pub struct Election {
    lease: LeaseClient,
    observed: ObservedLease,
    /// The key and value that a Lease gets if this candidate creates it.
    annotation: Option<(&'static str, &'static str)>,
    deadline: watch::Sender<Option<Instant>>,
}

impl Election {
    /// Creates a candidate, which does nothing until [`Election::run`].
    pub fn new(client: Client, spec: LeaseSpec) -> (Self, Leadership) {
        let (deadline, receiver) = watch::channel(None);
        let election = Self {
            lease: LeaseClient::new(client, spec),
            observed: ObservedLease::default(),
            annotation: None,
            deadline,
        };
        (election, Leadership(receiver))
    }

    /// Annotates the Lease if this candidate creates it.
    #[must_use]
    pub fn with_annotation_on_creation(self, key: &'static str, value: &'static str) -> Self {
        let annotation = Some((key, value));
        Self { annotation, ..self }
    }

    /// Runs until `stop`, then releases the Lease so that another candidate can take over at once. After each attempt,
    /// `observe` is called with whether the Lease is held.
    pub async fn run(mut self, stop: impl Future<Output = ()>, mut observe: impl FnMut(bool)) {
        let mut stop = pin!(stop);
        let mut log = ElectionLog::default();
        let times = self.lease.spec.times;
        let timeout = times.request_timeout();
        loop {
            let started = Instant::now();
            match tokio::time::timeout(timeout, self.try_acquire()).await {
                Ok(Ok(is_held)) => {
                    self.deadline
                        .send_replace(is_held.then_some(started + times.renew_deadline));
                    log.failing = false;
                }
                // On an error, leadership lasts until the renew deadline.
                Ok(Err(error)) => log.record_failure(&error.to_string()),
                Err(_) => log.record_failure("request timed out"),
            }
            observe(self.is_leader());
            log.set_leader(self.is_leader(), &self.lease.spec);
            tokio::select! {
                () = tokio::time::sleep(times.retry_period) => {}
                () = &mut stop => break,
            }
        }
        if self.is_leader() {
            self.deadline.send_replace(None);
            // If the release fails, other replicas wait for the Lease to expire.
            let _best_effort = tokio::time::timeout(timeout, self.lease.release()).await;
        }
    }

    fn is_leader(&self) -> bool {
        is_before(*self.deadline.borrow())
    }

    /// Tries to acquire or renew the Lease. Returns whether this replica holds it.
    async fn try_acquire(&mut self) -> Result<bool, RequestError> {
        let object = self.lease.get_object().await?;
        let record = object.map(LeaseRecord::from_json).transpose()?;
        let action =
            self.observed
                .decide(&self.lease.spec.identity, record.as_ref(), Instant::now());
        let written = match (&action, &record) {
            (LeaseAction::Acquire { transitions }, _) => {
                let mut patch = self.lease.acquisition(*transitions);
                if let (Some((key, value)), None) = (self.annotation, &record) {
                    patch["metadata"]["annotations"][key] = value.into();
                }
                self.lease.write(record.as_ref(), patch).await
            }
            (LeaseAction::Renew, Some(record)) => self.lease.renew(record).await,
            _ => return Ok(false),
        };
        match written {
            // Another candidate was faster. A renewal can also conflict with this replica's own delayed one, so that
            // conflict is an error, and the next attempt reads who holds the Lease.
            Err(error) if error.code() == Some(409) && action != LeaseAction::Renew => Ok(false),
            written => written.map(|_| true),
        }
    }
}

/// One candidate's requests for a Lease. A write fails with 409 if the Lease is no longer the given record.
#[derive(Debug)]
pub struct LeaseClient {
    client: Client,
    /// The API path of the namespace's Leases.
    path: String,
    spec: LeaseSpec,
}

impl LeaseClient {
    /// Sends no request yet.
    pub fn new(client: Client, spec: LeaseSpec) -> Self {
        let namespace = &spec.namespace;
        Self {
            path: format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"),
            client,
            spec,
        }
    }

    /// Makes this candidate the holder, and creates the Lease if there is no `record`.
    pub async fn acquire(
        &self,
        record: Option<&LeaseRecord>,
        transitions: i32,
    ) -> Result<LeaseRecord, RequestError> {
        self.write(record, self.acquisition(transitions)).await
    }

    fn acquisition(&self, transitions: i32) -> Value {
        // Rounded up: other replicas must not take over early.
        let seconds = self.spec.times.duration.as_millis().div_ceil(1000);
        let spec = json!({
            "holderIdentity": self.spec.identity, "leaseDurationSeconds": seconds,
            "acquireTime": now(), "renewTime": now(), "leaseTransitions": transitions,
        });
        json!({ "spec": spec })
    }

    /// Renews a Lease that this candidate holds.
    pub async fn renew(&self, record: &LeaseRecord) -> Result<LeaseRecord, RequestError> {
        let spec = json!({ "renewTime": now() });
        self.write(Some(record), json!({ "spec": spec })).await
    }

    /// Clears the holder, if it is this candidate.
    pub async fn release(&self) -> Result<(), RequestError> {
        let record = self.get().await?;
        if record
            .as_ref()
            .is_some_and(|record| record.holder == self.spec.identity)
        {
            let spec = json!({ "holderIdentity": "" });
            self.write(record.as_ref(), json!({ "spec": spec })).await?;
        }
        Ok(())
    }

    /// Reads the Lease; `None` if it does not exist.
    pub async fn get(&self) -> Result<Option<LeaseRecord>, RequestError> {
        let object = self.get_object().await?;
        object.map(LeaseRecord::from_json).transpose()
    }

    async fn get_object(&self) -> Result<Option<Value>, RequestError> {
        let request = Request::get(format!("{}/{}", self.path, self.spec.name)).body(Vec::new());
        match self.send(request).await {
            Ok(lease) => Ok(Some(lease)),
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn write(
        &self,
        record: Option<&LeaseRecord>,
        mut object: Value,
    ) -> Result<LeaseRecord, RequestError> {
        object["metadata"]["name"] = json!(self.spec.name);
        let manager = self.spec.manager;
        let written = match record {
            // Optimistic concurrency: the write fails if the Lease has changed since it was read.
            Some(record) => {
                object["metadata"]["resourceVersion"] = json!(record.version);
                let path = format!("{}/{}", self.path, self.spec.name);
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
        LeaseRecord::from_json(written?)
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
pub struct LeaseRecord {
    /// The resource version.
    pub version: String,
    /// Empty if the Lease was released.
    pub holder: String,
    /// How often the holder has changed.
    pub transitions: i32,
    /// As written by the holder.
    pub duration: Duration,
}

impl LeaseRecord {
    fn from_json(lease: Value) -> Result<Self, RequestError> {
        let lease: Lease = serde_json::from_value(lease).map_err(|error| {
            RequestError::Transport(format!("failed to parse the leader Lease: {error}"))
        })?;
        Ok(Self::from(&lease))
    }
}

impl From<&Lease> for LeaseRecord {
    fn from(lease: &Lease) -> Self {
        let spec = lease.spec.clone().unwrap_or_default();
        let seconds = spec.lease_duration_seconds.map(i32::unsigned_abs);
        Self {
            version: lease.metadata.resource_version.clone().unwrap_or_default(),
            holder: spec.holder_identity.unwrap_or_default(),
            transitions: spec.lease_transitions.unwrap_or_default(),
            duration: seconds.map_or(DEFAULT_LEASE_DURATION, |seconds| {
                Duration::from_secs(seconds.into())
            }),
        }
    }
}

/// What to do about the Lease.
#[derive(Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Another candidate holds it.
    Wait,
    /// This candidate holds it.
    Renew,
    /// It is missing, released or expired.
    Acquire {
        /// The new value of `leaseTransitions`.
        transitions: i32,
    },
}

/// The last seen resource version of another holder's Lease, and when it was first seen. No I/O.
#[derive(Debug, Default)]
pub struct ObservedLease(Option<(String, Instant)>);

impl ObservedLease {
    /// Notes the state of the Lease, and returns what the candidate `identity` does about it.
    pub fn decide(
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
    fn set_leader(&mut self, is_leader: bool, spec: &LeaseSpec) {
        if self.is_leader != is_leader {
            let (name, lease) = (&*spec.identity, &*spec.name);
            tracing::info!(is_leader, name, lease, "leadership changed");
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
