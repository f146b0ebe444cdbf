// SPDX-License-Identifier: Apache-2.0
//! Detects Istio's own control plane in the same namespace, so that the two never write the same objects.
//!
//! In: istiod's leader locks (Leases, and one ConfigMap). Out: a [`Presence`]. A lock counts as live until it has not
//! changed for the takeover delay, by our own clock. A released lock counts too, because istiod releases its locks during
//! a rolling restart. While the locks cannot be read, the last result holds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use cluster::{Client, RequestError, k8s_openapi::jiff::Timestamp};
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use serde_json::Value;
use tokio::{sync::Mutex, time::Instant};

use crate::{controller, installation, leader};

/// istiod has one Lease of each of these names per revision, with the revision as suffix.
const REVISION_LEASES: [&str; 2] = ["istio-gateway-deployment-", "istio-gateway-status-leader-"];
const STATUS_LEASE: &str = "istio-status-leader";
/// The lock of the controller that writes the root ConfigMaps.
const CONFIG_MAP_LOCK: &str = "istio-namespace-controller-election";
const LOCK_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// Allowed for istiod's clock when a lock is seen for the first time.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Whether an istiod runs beside this control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Presence {
    /// None has run here, or another istiod-lite has replaced it.
    Absent,
    /// One runs, with these revisions as far as they are known. Also assumed until the locks have been read.
    Live(BTreeSet<String>),
    /// One has run here, and nothing manages the Gateways of its default revision now.
    Gone,
}

impl Presence {
    /// Whether an istiod may be writing.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Live(_))
    }
}

/// Reads istiod's locks. Clones share the result.
#[derive(Debug, Clone)]
pub struct Detector(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    client: Client,
    namespace: String,
    history: Mutex<History>,
    presence: RwLock<Presence>,
}

impl Detector {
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
            history: Mutex::new(History::new(takeover_delay)),
            presence: RwLock::new(Presence::Live(BTreeSet::new())),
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
    pub fn presence(&self) -> Presence {
        self.0.presence.read().clone()
    }

    /// Reads the locks now. istiod takes a lock before it writes, so a read that follows one of its writes finds it.
    pub async fn refresh(&self) {
        let mut history = self.0.history.lock().await;
        let read = tokio::time::timeout(REQUEST_TIMEOUT, self.locks()).await;
        let read = read.unwrap_or_else(|_| Err(RequestError::Broken("timed out".to_owned())));
        let (locks, error) = match read {
            Ok((locks, forbidden)) => (Some(locks), forbidden),
            Err(error) => (None, Some(error)),
        };
        if let Some(error) = error.as_ref().filter(|_| !history.failing) {
            tracing::warn!(%error, "istiod's leader locks cannot be read; a live istiod may go unnoticed");
        }
        history.failing = error.is_some();
        let Some(locks) = locks else { return };
        let is_first = history.seen.is_none();
        let now = history.observe(locks, Instant::now(), controller::now());
        metrics::gauge!("culvert_istiod_live").set(f64::from(u8::from(now.is_live())));
        let before = std::mem::replace(&mut *self.0.presence.write(), now.clone());
        match now {
            Presence::Live(revisions) if is_first || !before.is_live() => tracing::warn!(
                ?revisions,
                "istiod is live: status, existing root ConfigMaps and its Gateways are left to it"
            ),
            Presence::Gone | Presence::Absent if !is_first && before.is_live() => {
                tracing::info!("istiod is gone: taking over");
            }
            _ => {}
        }
    }

    /// The locks, and the refusal if some may not be read: the Role of an earlier release cannot list Leases.
    async fn locks(&self) -> Result<(Vec<Lock>, Option<RequestError>), RequestError> {
        let (client, namespace) = (&self.0.client, &self.0.namespace);
        let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
        let config_map = format!("/api/v1/namespaces/{namespace}/configmaps/{CONFIG_MAP_LOCK}");
        let mut forbidden = None;
        let mut allowed = |found: Result<Option<Value>, RequestError>| match found {
            Err(error) if error.code() == Some(403) => {
                forbidden = Some(error);
                Ok(Value::Null)
            }
            found => found.map(Option::unwrap_or_default),
        };
        let leases = allowed(installation::get(client, &leases).await)?;
        let config_map = allowed(installation::get(client, &config_map).await)?;
        let leases = leases["items"].as_array().into_iter().flatten();
        let locks = leases.filter_map(Lock::of_lease);
        let locks = locks.chain(Lock::of_config_map(&config_map));
        Ok((locks.collect(), forbidden))
    }
}

#[derive(Debug)]
struct Lock {
    name: String,
    owner: Owner,
    /// As its holder wrote it.
    renew_time: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Owner {
    /// With its revision, if the lock names it.
    Istiod(Option<String>),
    /// An istiod-lite that has the default names.
    DefaultRevision,
}

impl Lock {
    fn of_lease(lease: &Value) -> Option<Self> {
        let name = lease["metadata"]["name"].as_str()?;
        let owner = match name {
            leader::LEASE => Owner::DefaultRevision,
            STATUS_LEASE => Owner::Istiod(None),
            _ => {
                let mut prefixes = REVISION_LEASES.iter();
                let revision = prefixes.find_map(|prefix| name.strip_prefix(prefix))?;
                Owner::Istiod(Some(revision.to_owned()))
            }
        };
        Some(Self {
            name: name.to_owned(),
            owner,
            renew_time: lease["spec"]["renewTime"].as_str()?.to_owned(),
        })
    }

    fn of_config_map(config_map: &Value) -> Option<Self> {
        let record = config_map["metadata"]["annotations"][LOCK_ANNOTATION].as_str()?;
        let record: Value = serde_json::from_str(record).ok()?;
        Some(Self {
            name: CONFIG_MAP_LOCK.to_owned(),
            owner: Owner::Istiod(None),
            renew_time: record["renewTime"].as_str()?.to_owned(),
        })
    }
}

/// When each lock last changed. Pure.
#[derive(Debug)]
struct History {
    takeover_delay: Duration,
    /// By lock: its renew time, and when that was first seen unless it was stale by then. None before the first read.
    seen: Option<BTreeMap<String, (String, Option<Instant>)>>,
    failing: bool,
}

impl History {
    fn new(takeover_delay: Duration) -> Self {
        Self {
            takeover_delay,
            seen: None,
            failing: false,
        }
    }

    fn observe(&mut self, locks: Vec<Lock>, now: Instant, wall_clock: Timestamp) -> Presence {
        let before = self.seen.take().unwrap_or_default();
        let (mut seen, mut revisions) = (BTreeMap::new(), BTreeSet::new());
        let (mut has_run, mut runs, mut replaced) = (false, false, false);
        for lock in locks {
            let changed = match before.get(&lock.name) {
                Some((renew_time, changed)) if *renew_time == lock.renew_time => *changed,
                None if self.is_stale(&lock, wall_clock) => None,
                _ => Some(now),
            };
            let is_live = changed.is_some_and(|at| now.duration_since(at) < self.takeover_delay);
            match lock.owner {
                Owner::DefaultRevision => replaced = is_live,
                Owner::Istiod(revision) => {
                    has_run = true;
                    runs |= is_live;
                    revisions.extend(revision.filter(|_| is_live));
                }
            }
            seen.insert(lock.name, (lock.renew_time, changed));
        }
        self.seen = Some(seen);
        if runs {
            Presence::Live(revisions)
        } else if has_run && !replaced {
            Presence::Gone
        } else {
            Presence::Absent
        }
    }

    fn is_stale(&self, lock: &Lock, wall_clock: Timestamp) -> bool {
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

    /// Observes Leases, each with the second at which it was renewed, at a second of the test.
    fn observer() -> impl FnMut(u32, &[(&str, i64)]) -> Presence {
        let (mut history, start) = (History::new(Duration::from_secs(60)), Instant::now());
        let time = |second: i64| Timestamp::from_second(1_700_000_000 + second).expect("a time");
        move |second, leases| {
            let locks = leases.iter().filter_map(|(name, renewed)| {
                let spec = json!({"renewTime": time(*renewed)});
                Lock::of_lease(&json!({"metadata": {"name": name}, "spec": spec}))
            });
            let now = start + Duration::from_secs(second.into());
            history.observe(locks.collect(), now, time(second.into()))
        }
    }

    fn live() -> Presence {
        Presence::Live(BTreeSet::from(["default".to_owned()]))
    }

    #[test]
    fn istiod_is_live_until_its_locks_rest_for_the_delay_and_again_when_one_changes() {
        let mut at = observer();
        assert_eq!(at(0, &[("cert-manager", 0)]), Presence::Absent);
        assert_eq!(at(5, &[(DEPLOYER, 5)]), live());
        assert_eq!(at(64, &[(DEPLOYER, 5)]), live());
        assert_eq!(at(65, &[(DEPLOYER, 5)]), Presence::Gone);
        assert_eq!(at(90, &[(DEPLOYER, 88)]), live());
    }

    #[test]
    fn an_old_lock_delays_no_start_and_a_slow_clock_hides_no_renewal() {
        let mut at = observer();
        assert_eq!(at(0, &[(DEPLOYER, -900)]), Presence::Gone);
        assert_eq!(at(8, &[(DEPLOYER, -892)]), live());
    }

    #[test]
    fn a_live_istiod_lite_of_the_default_revision_is_the_successor() {
        let locks = [(DEPLOYER, -900), (leader::LEASE, 0)];
        let mut at = observer();
        assert_eq!(at(0, &locks), Presence::Absent);
        assert_eq!(at(60, &locks), Presence::Gone);
    }

    #[test]
    fn the_config_map_lock_alone_shows_an_istiod() {
        let record = r#"{"holderIdentity":"istiod-1","renewTime":"2023-11-14T22:13:20Z"}"#;
        let config_map = json!({"metadata": {"annotations": {LOCK_ANNOTATION: record}}});
        let locks = Lock::of_config_map(&config_map).into_iter().collect();
        let wall_clock = Timestamp::from_second(1_700_000_000).expect("a time");
        let mut history = History::new(Duration::from_secs(60));
        assert!(history.observe(locks, Instant::now(), wall_clock).is_live());
    }
}
