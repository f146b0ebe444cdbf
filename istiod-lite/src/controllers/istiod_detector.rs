// SPDX-License-Identifier: Apache-2.0
//! Detects Istio's own control plane in the same namespace, so that the two never write the same objects.
//!
//! Polls istiod's leader locks (Leases, and one ConfigMap) and derives a [`IstiodPresence`]. A lock is live until it
//! has been unchanged for the takeover delay, by the local clock. A released lock counts too, because istiod releases
//! its locks during a rolling restart. While the locks cannot be read, the last result is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::k8s_openapi::jiff::Timestamp;
use cluster::{Client, RequestError};
use model::deployment::IstiodPresence;
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::api_reads::get;
use crate::clock::now;
use crate::controllers::leader;

/// istiod has one Lease of each of these names per revision, with the revision as suffix.
const REVISION_LEASES: [&str; 2] = ["istio-gateway-deployment-", "istio-gateway-status-leader-"];
const STATUS_LEASE: &str = "istio-status-leader";
/// The lock of the controller that writes the root ConfigMaps.
const CONFIG_MAP_LOCK: &str = "istio-namespace-controller-election";
const LOCK_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// Tolerance for istiod's clock when a lock is first seen.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Reads istiod's locks. Clones share the result.
#[derive(Debug, Clone)]
pub struct IstiodDetector(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    client: Client,
    namespace: String,
    history: Mutex<LockHistory>,
    presence: RwLock<IstiodPresence>,
    has_read: AtomicBool,
}

impl IstiodDetector {
    /// Reads the locks once, then every `interval` until the drain.
    pub async fn start(
        client: Client,
        namespace: &str,
        (interval, takeover_delay): (Duration, Duration),
        drain: DrainSignal,
    ) -> Self {
        let detector = Self(Arc::new(Shared {
            client,
            namespace: namespace.to_owned(),
            history: Mutex::new(LockHistory::new(takeover_delay)),
            presence: RwLock::new(IstiodPresence::Live(BTreeSet::new())),
            has_read: AtomicBool::new(false),
        }));
        detector.refresh().await;
        let polling = detector.clone();
        ops::task::spawn("istiod detection", async move {
            loop {
                tokio::select! {
                    () = tokio::time::sleep(interval) => polling.refresh().await,
                    () = drain.requested() => return,
                }
            }
        });
        detector
    }

    /// The result of the last successful read.
    pub fn presence(&self) -> IstiodPresence {
        self.0.presence.read().clone()
    }

    /// Whether a successful read has shown a live istiod. Before one, [`Self::presence`] only assumes it.
    pub(crate) fn has_seen_live_istiod(&self) -> bool {
        self.0.has_read.load(Ordering::Acquire) && self.presence().is_live()
    }

    /// Reads the locks now. istiod takes a lock before it writes, so a read that follows one of its writes finds it.
    pub async fn refresh(&self) {
        let mut history = self.0.history.lock().await;
        let read = tokio::time::timeout(REQUEST_TIMEOUT, self.locks()).await;
        let read = read.unwrap_or_else(|_| Err(RequestError::Transport("timed out".to_owned())));
        if let Err(error) = &read
            && !history.failing
        {
            tracing::warn!(%error, "istiod's leader locks cannot be read; a live istiod may go unnoticed");
        }
        history.failing = read.is_err();
        let Ok(locks) = read else { return };
        let is_first = history.seen.is_none();
        let presence = history.observe(locks, Instant::now(), now());
        metrics::gauge!("culvert_istiod_live").set(f64::from(u8::from(presence.is_live())));
        let before = std::mem::replace(&mut *self.0.presence.write(), presence.clone());
        self.0.has_read.store(true, Ordering::Release);
        match presence {
            IstiodPresence::Live(revisions) if is_first || !before.is_live() => tracing::warn!(
                ?revisions,
                "istiod is live: status, existing root ConfigMaps and its Gateways are left to it"
            ),
            IstiodPresence::Gone | IstiodPresence::Absent if !is_first && before.is_live() => {
                tracing::info!("istiod is gone: taking over");
            }
            _ => {}
        }
    }

    async fn locks(&self) -> Result<Vec<LeaderLock>, RequestError> {
        let (client, namespace) = (&self.0.client, &self.0.namespace);
        let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
        let config_map = format!("/api/v1/namespaces/{namespace}/configmaps/{CONFIG_MAP_LOCK}");
        let leases = get(client, &leases).await?.unwrap_or_default();
        let config_map = get(client, &config_map).await?.unwrap_or_default();
        let leases = leases["items"].as_array().into_iter().flatten();
        let locks = leases.filter_map(LeaderLock::from_lease);
        let locks = locks.chain(LeaderLock::from_config_map(&config_map));
        Ok(locks.collect())
    }
}

#[derive(Debug)]
struct LeaderLock {
    name: String,
    owner: LockOwner,
    /// The raw timestamp written by the holder.
    renew_time: String,
}

#[derive(Debug, PartialEq, Eq)]
enum LockOwner {
    /// With its revision, if the lock names it.
    Istiod(Option<String>),
    /// An istiod-lite that has the default names.
    DefaultRevision,
}

impl LeaderLock {
    fn from_lease(lease: &Value) -> Option<Self> {
        let name = lease["metadata"]["name"].as_str()?;
        let owner = match name {
            leader::LEASE_NAME => LockOwner::DefaultRevision,
            STATUS_LEASE => LockOwner::Istiod(None),
            _ => {
                let mut prefixes = REVISION_LEASES.iter();
                let revision = prefixes.find_map(|prefix| name.strip_prefix(prefix))?;
                LockOwner::Istiod(Some(revision.to_owned()))
            }
        };
        Some(Self {
            name: name.to_owned(),
            owner,
            renew_time: lease["spec"]["renewTime"].as_str()?.to_owned(),
        })
    }

    fn from_config_map(config_map: &Value) -> Option<Self> {
        let record = config_map["metadata"]["annotations"][LOCK_ANNOTATION].as_str()?;
        let record: Value = serde_json::from_str(record).ok()?;
        Some(Self {
            name: CONFIG_MAP_LOCK.to_owned(),
            owner: LockOwner::Istiod(None),
            renew_time: record["renewTime"].as_str()?.to_owned(),
        })
    }
}

/// When each lock last changed. No I/O.
#[derive(Debug)]
struct LockHistory {
    takeover_delay: Duration,
    /// By lock name: its renew time, and when that was first seen (`None` if already stale). `None` before the first
    /// read.
    seen: Option<BTreeMap<String, (String, Option<Instant>)>>,
    failing: bool,
}

impl LockHistory {
    fn new(takeover_delay: Duration) -> Self {
        Self {
            takeover_delay,
            seen: None,
            failing: false,
        }
    }

    fn observe(
        &mut self,
        locks: Vec<LeaderLock>,
        now: Instant,
        wall_clock: Timestamp,
    ) -> IstiodPresence {
        let before = self.seen.take().unwrap_or_default();
        let (mut seen, mut revisions) = (BTreeMap::new(), BTreeSet::new());
        let (mut has_run, mut is_running, mut replaced) = (false, false, false);
        for lock in locks {
            let changed = match before.get(&lock.name) {
                Some((renew_time, changed)) if *renew_time == lock.renew_time => *changed,
                None if self.is_stale(&lock, wall_clock) => None,
                _ => Some(now),
            };
            let is_live = changed.is_some_and(|at| now.duration_since(at) < self.takeover_delay);
            match lock.owner {
                LockOwner::DefaultRevision => replaced = is_live,
                LockOwner::Istiod(revision) => {
                    has_run = true;
                    is_running |= is_live;
                    revisions.extend(revision.filter(|_| is_live));
                }
            }
            seen.insert(lock.name, (lock.renew_time, changed));
        }
        self.seen = Some(seen);
        if is_running {
            IstiodPresence::Live(revisions)
        } else if has_run && !replaced {
            IstiodPresence::Gone
        } else {
            IstiodPresence::Absent
        }
    }

    fn is_stale(&self, lock: &LeaderLock, wall_clock: Timestamp) -> bool {
        let renewed = lock.renew_time.parse::<Timestamp>().ok();
        let age = renewed.and_then(|at| Duration::try_from(wall_clock.duration_since(at)).ok());
        age.is_some_and(|age| age > self.takeover_delay.saturating_add(CLOCK_SKEW))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DEPLOYER: &str = "istio-gateway-deployment-default";

    /// Returns a function that observes Leases, given as (name, second of renewal), at a given second.
    fn observer() -> impl FnMut(u32, &[(&str, i64)]) -> IstiodPresence {
        let (mut history, start) = (LockHistory::new(Duration::from_secs(60)), Instant::now());
        let time = |second: i64| Timestamp::from_second(1_700_000_000 + second).expect("a time");
        move |second, leases| {
            let locks = leases.iter().filter_map(|(name, renewed)| {
                let spec = json!({"renewTime": time(*renewed)});
                LeaderLock::from_lease(&json!({"metadata": {"name": name}, "spec": spec}))
            });
            let now = start + Duration::from_secs(second.into());
            history.observe(locks.collect(), now, time(second.into()))
        }
    }

    fn live() -> IstiodPresence {
        IstiodPresence::Live(BTreeSet::from(["default".to_owned()]))
    }

    #[test]
    fn istiod_is_live_while_a_lock_has_changed_within_the_takeover_delay() {
        let mut observe = observer();
        assert_eq!(observe(0, &[("cert-manager", 0)]), IstiodPresence::Absent);
        assert_eq!(observe(5, &[(DEPLOYER, 5)]), live());
        assert_eq!(observe(64, &[(DEPLOYER, 5)]), live());
        assert_eq!(observe(65, &[(DEPLOYER, 5)]), IstiodPresence::Gone);
        assert_eq!(observe(90, &[(DEPLOYER, 88)]), live());
    }

    #[test]
    fn a_stale_lock_is_ignored_but_a_renewal_counts_despite_clock_skew() {
        let mut observe = observer();
        assert_eq!(observe(0, &[(DEPLOYER, -900)]), IstiodPresence::Gone);
        assert_eq!(observe(8, &[(DEPLOYER, -892)]), live());
    }

    #[test]
    fn a_live_istiod_lite_of_the_default_revision_is_the_successor() {
        let locks = [(DEPLOYER, -900), (leader::LEASE_NAME, 0)];
        let mut observe = observer();
        assert_eq!(observe(0, &locks), IstiodPresence::Absent);
        assert_eq!(observe(60, &locks), IstiodPresence::Gone);
    }

    #[test]
    fn the_config_map_lock_alone_shows_an_istiod() {
        let record = r#"{"holderIdentity":"istiod-1","renewTime":"2023-11-14T22:13:20Z"}"#;
        let config_map = json!({"metadata": {"annotations": {LOCK_ANNOTATION: record}}});
        let locks = LeaderLock::from_config_map(&config_map)
            .into_iter()
            .collect();
        let wall_clock = Timestamp::from_second(1_700_000_000).expect("a time");
        let mut history = LockHistory::new(Duration::from_secs(60));
        assert!(history.observe(locks, Instant::now(), wall_clock).is_live());
    }
}
