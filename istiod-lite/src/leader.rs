// SPDX-License-Identifier: Apache-2.0
//! Which of several replicas writes: the one that holds a Lease. All of them serve.
//!
//! ```text
//!  nobody's, given back, or untouched for its duration ──taken──► held ──renewed every retry period──► held
//!                             not renewed within the deadline, which is sooner than that ──► nothing is written here any more
//! ```
//! A holder goes by its own clock, from before it asked; others by theirs, from when they saw the Lease change. So it has
//! stopped to write before another begins, whatever their clocks say, also where it slept in between: whoever writes asks
//! [`Leadership::is_held`] right before. What was sent before that and lingers on the way has the time between the two.

use std::time::{Duration, SystemTime};

use cluster::k8s_openapi::api::coordination::v1::Lease;
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use cluster::k8s_openapi::jiff::Timestamp;
use cluster::{Client, RequestError};
use http::{Request, header};
use ops::shutdown::DrainSignal;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::{installation::Installation, istiod::Detector, status};

/// The name of the default revision's Lease.
pub(crate) const LEASE: &str = "istiod-lite-leader";
/// Assumed for a Lease that has a holder and no duration.
const UNSTATED_DURATION: Duration = Duration::from_secs(15);

/// The timers of the election, named as in Kubernetes' client-go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTimes {
    /// How long other replicas wait for a renewal. It is written to the Lease, and they use that value.
    pub duration: Duration,
    /// How long the holder keeps writing without a renewal; shorter than `duration`.
    pub renew_deadline: Duration,
    /// The pause between two attempts; shorter than `renew_deadline`.
    pub retry_period: Duration,
}

impl LeaseTimes {
    /// For one attempt, so that one that hangs leaves time for others.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.renew_deadline / 5 * 2
    }
}

/// Whether this replica may write. Clones say the same.
#[derive(Debug, Clone)]
pub struct Leadership {
    until: Option<watch::Receiver<Option<Instant>>>,
    yields_to: Option<Detector>,
}

impl Leadership {
    /// Where there is but one replica.
    pub fn alone() -> Self {
        Self {
            until: None,
            yields_to: None,
        }
    }

    /// The same, but not held while an istiod is live.
    #[must_use]
    pub fn yielding_to(self, istiod: Option<Detector>) -> Self {
        Self {
            yields_to: istiod,
            ..self
        }
    }

    /// Whether nobody else writes at this moment. To be asked before each write.
    pub fn is_held(&self) -> bool {
        if self
            .yields_to
            .as_ref()
            .is_some_and(|istiod| istiod.presence().is_live())
        {
            return false;
        }
        let Some(until) = &self.until else {
            return true;
        };
        until.borrow().is_some_and(|until| Instant::now() < until)
    }
}

/// Tries to become, or to stay, the leader until the drain; then gives the Lease back, so that nobody has to wait.
/// `replica` names this one; what makes it unique is added.
pub fn campaign(
    client: Client,
    installation: &Installation,
    replica: &str,
    times: LeaseTimes,
    drain: DrainSignal,
) -> (Leadership, JoinHandle<()>) {
    let (until, receiver) = watch::channel(None);
    let namespace = &installation.namespace;
    let candidate = Candidate {
        lease: installation.name(LEASE),
        path: format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"),
        name: format!("{replica}_{:016x}", rand::random::<u64>()),
        client,
        times,
        observed: Observed::default(),
        until,
    };
    let running = ops::task::spawn("leader election", candidate.run(drain));
    let leadership = Leadership {
        until: Some(receiver),
        yields_to: None,
    };
    (leadership, running)
}

struct Candidate {
    client: Client,
    /// Of the namespace's Leases.
    path: String,
    lease: String,
    /// As holder.
    name: String,
    times: LeaseTimes,
    observed: Observed,
    until: watch::Sender<Option<Instant>>,
}

impl Candidate {
    async fn run(mut self, drain: DrainSignal) {
        let mut told = Told::default();
        let timeout = self.times.request_timeout();
        loop {
            let asked = Instant::now();
            match tokio::time::timeout(timeout, self.round()).await {
                Ok(Ok(true)) => {
                    self.until
                        .send_replace(Some(asked + self.times.renew_deadline));
                    told.failing = false;
                }
                Ok(Ok(false)) => {
                    self.until.send_replace(None);
                    told.failing = false;
                }
                // What is held stays so until its time is over.
                Ok(Err(error)) => told.fails(&error.to_string()),
                Err(_) => told.fails("no answer"),
            }
            told.leads(self.is_leader(), &self.name);
            tokio::select! {
                () = tokio::time::sleep(self.times.retry_period) => {}
                () = drain.requested() => break,
            }
        }
        if self.is_leader() {
            self.until.send_replace(None);
            // Who can't be told waits until it is over.
            let _best_effort = tokio::time::timeout(timeout, self.give_back()).await;
        }
    }

    fn is_leader(&self) -> bool {
        self.until
            .borrow()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Whether the Lease is ours now.
    async fn round(&mut self) -> Result<bool, RequestError> {
        let found = self.find().await?;
        let step = self
            .observed
            .step(&self.name, found.as_ref(), Instant::now());
        // Rounded up: other replicas must not take over early.
        let seconds = self.times.duration.as_millis().div_ceil(1000);
        let spec = match &step {
            Step::Wait => return Ok(false),
            Step::Renew => json!({ "renewTime": now() }),
            Step::Take { transitions } => json!({
                "holderIdentity": self.name, "leaseDurationSeconds": seconds,
                "acquireTime": now(), "renewTime": now(), "leaseTransitions": transitions,
            }),
        };
        self.write(found.as_ref(), &spec).await
    }

    async fn give_back(&self) -> Result<(), RequestError> {
        let found = self.find().await?;
        if found
            .as_ref()
            .is_some_and(|found| found.holder == self.name)
        {
            let spec = json!({ "holderIdentity": "" });
            self.write(found.as_ref(), &spec).await?;
        }
        Ok(())
    }

    async fn find(&self) -> Result<Option<Found>, RequestError> {
        let request = Request::get(format!("{}/{}", self.path, self.lease)).body(Vec::new());
        match self.send(request).await {
            Ok(lease) => Ok(Some(Found::of(lease)?)),
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// False if somebody else was faster.
    async fn write(&self, found: Option<&Found>, spec: &Value) -> Result<bool, RequestError> {
        let mut object = json!({ "metadata": { "name": self.lease }, "spec": spec });
        let manager = status::MANAGER;
        let written = match found {
            // Only upon what was seen; else it is a conflict.
            Some(found) => {
                object["metadata"]["resourceVersion"] = json!(found.version);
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
        let request = request.map_err(|error| RequestError::Broken(format!("{path}: {error}")))?;
        self.client.call(request).await
    }
}

/// What of a Lease matters.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Found {
    version: String,
    /// Empty where it was given back.
    holder: String,
    transitions: i32,
    /// As its holder has written it.
    duration: Duration,
}

impl Found {
    fn of(lease: Value) -> Result<Self, RequestError> {
        let lease: Lease = serde_json::from_value(lease).map_err(|error| {
            RequestError::Broken(format!("the leader Lease is not understood: {error}"))
        })?;
        let spec = lease.spec.unwrap_or_default();
        let seconds = spec.lease_duration_seconds.map(i32::unsigned_abs);
        Ok(Self {
            version: lease.metadata.resource_version.unwrap_or_default(),
            holder: spec.holder_identity.unwrap_or_default(),
            transitions: spec.lease_transitions.unwrap_or_default(),
            duration: seconds.map_or(UNSTATED_DURATION, |seconds| {
                Duration::from_secs(seconds.into())
            }),
        })
    }
}

/// What to do about the Lease.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Renew,
    Take { transitions: i32 },
}

/// Another's Lease in its last version, and since when it is known. Pure.
#[derive(Debug, Default)]
struct Observed(Option<(String, Instant)>);

impl Observed {
    fn step(&mut self, own: &str, found: Option<&Found>, now: Instant) -> Step {
        let Some(found) = found else {
            return Step::Take { transitions: 0 };
        };
        let take = Step::Take {
            transitions: found.transitions.saturating_add(1),
        };
        if found.holder == own {
            return Step::Renew;
        }
        if found.holder.is_empty() {
            return take;
        }
        match &self.0 {
            Some((version, since)) if *version == found.version => {
                if now.duration_since(*since) < found.duration {
                    return Step::Wait;
                }
                take
            }
            _ => {
                self.0 = Some((found.version.clone(), now));
                Step::Wait
            }
        }
    }
}

/// What operators know, told once for as long as it lasts.
#[derive(Debug, Default)]
struct Told {
    leads: bool,
    failing: bool,
}

impl Told {
    fn leads(&mut self, leads: bool, name: &str) {
        metrics::gauge!("culvert_leader").set(f64::from(u8::from(leads)));
        if self.leads != leads {
            tracing::info!(leads, name, "this replica writes if it leads");
        }
        self.leads = leads;
    }

    fn fails(&mut self, error: &str) {
        if !self.failing {
            tracing::warn!(error, "the leader Lease can't be had or renewed");
        }
        self.failing = true;
    }
}

/// Kubernetes keeps these times in microseconds; they are for people to read.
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

    fn found(version: &str, holder: &str) -> Found {
        Found {
            version: version.to_owned(),
            holder: holder.to_owned(),
            transitions: 3,
            duration: Duration::from_secs(15),
        }
    }

    const TAKEN: Step = Step::Take { transitions: 4 };

    #[test]
    fn what_is_nobodys_is_taken_and_what_is_ours_renewed() {
        let mut it = Observed::default();
        let now = Instant::now();
        assert_eq!(it.step("a", None, now), Step::Take { transitions: 0 });
        assert_eq!(it.step("a", Some(&found("1", "")), now), TAKEN);
        assert_eq!(it.step("a", Some(&found("2", "a")), now), Step::Renew);
    }

    #[test]
    fn another_holder_is_waited_for_from_when_it_was_last_seen_to_renew() {
        let mut it = Observed::default();
        let start = Instant::now();
        let mut seen = |version, after: u64| {
            let now = start + Duration::from_secs(after);
            it.step("b", Some(&found(version, "a")), now)
        };
        assert_eq!(seen("1", 0), Step::Wait);
        assert_eq!(seen("1", 14), Step::Wait);
        assert_eq!(seen("2", 15), Step::Wait);
        assert_eq!(seen("2", 29), Step::Wait);
        assert_eq!(seen("2", 30), TAKEN);
    }

    #[test]
    fn the_duration_is_the_one_that_the_holder_wrote() {
        let lease = |spec| Found::of(json!({ "spec": spec })).expect("a Lease");
        let long = lease(
            json!({"holderIdentity": "a", "leaseDurationSeconds": 60, "leaseTransitions": 3}),
        );
        let (mut it, start) = (Observed::default(), Instant::now());
        let mut seen = |after| it.step("b", Some(&long), start + Duration::from_secs(after));
        assert_eq!([0, 59, 60].map(&mut seen), [Step::Wait, Step::Wait, TAKEN]);
        let unstated = lease(json!({"holderIdentity": "a"}));
        assert_eq!(unstated.duration, UNSTATED_DURATION);
    }
}
