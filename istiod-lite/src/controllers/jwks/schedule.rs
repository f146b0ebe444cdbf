// SPDX-License-Identifier: Apache-2.0
//! The refresh and retry schedule for JWKS fetches. No I/O: the caller passes the time.
//!
//! A source that several namespaces use is fetched once, in a free slot of any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use model::input::istio::request_authentication::{JwksSource, JwksSources};
use proto::JWKS_REFETCH_INTERVAL;
use tokio::time::Instant;

/// How many fetches one namespace can have in progress.
const SLOTS_PER_NAMESPACE: usize = 8;

/// The refresh interval without a `max-age`, and the bounds on `max-age`.
const DEFAULT_TTL: Duration = Duration::from_secs(5 * 60);
const MIN_TTL: Duration = Duration::from_secs(60);
const MAX_TTL: Duration = Duration::from_secs(20 * 60);

const MAX_BACKOFF: Duration = Duration::from_secs(60);
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(MAX_BACKOFF)
    .without_max_times();

#[derive(Debug, Default)]
pub(super) struct FetchSchedule {
    wanted: JwksSources,
    sources: BTreeMap<JwksSource, SourceState>,
    /// The fetches in progress, with the namespace whose slot each has. One keeps its slot when it is no longer wanted.
    running: BTreeMap<JwksSource, Arc<str>>,
}

#[derive(Debug)]
struct SourceState {
    next_fetch: Instant,
    /// The earliest time of a fetch that a proxy asks for.
    next_refetch: Instant,
    /// A proxy has asked since the last fetch started, which may thus have missed the key.
    is_outdated: bool,
    backoff: ExponentialBackoff,
}

impl SourceState {
    fn due(&self) -> Instant {
        if self.is_outdated {
            self.next_fetch.min(self.next_refetch)
        } else {
            self.next_fetch
        }
    }
}

impl FetchSchedule {
    /// Schedules new sources at once, and drops those that are no longer wanted.
    pub(super) fn set_wanted(&mut self, wanted: JwksSources, now: Instant) {
        let all: BTreeSet<_> = wanted.values().flatten().collect();
        self.sources.retain(|source, _| all.contains(source));
        for source in all {
            let new = || SourceState {
                next_fetch: now,
                next_refetch: now,
                is_outdated: false,
                backoff: BACKOFF.build(),
            };
            self.sources.entry(source.clone()).or_insert_with(new);
        }
        self.wanted = wanted;
    }

    /// Fetches the sources with these ids as early as [`JWKS_REFETCH_INTERVAL`] allows. Any client can cause this with a token.
    pub(super) fn fetch_soon(&mut self, ids: &BTreeSet<String>) {
        for (source, state) in &mut self.sources {
            state.is_outdated |= ids.contains(&source.id());
        }
    }

    /// The time of the next fetch that has a free slot.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let with_slots = self.free_slots().filter(|(_, free)| *free > 0);
        let waiting = with_slots.flat_map(|(namespace, _)| self.waiting(namespace));
        waiting.map(|(at, _)| at).min()
    }

    /// Takes the sources that are due now and have a free slot, the most overdue of each namespace first.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<JwksSource> {
        let slots = self.free_slots();
        let slots: Vec<_> = slots
            .map(|(namespace, free)| (Arc::clone(namespace), free))
            .collect();

        let mut taken = Vec::new();
        for (namespace, free) in slots {
            let due = self.waiting(&namespace).filter(|(at, _)| *at <= now);
            let mut due: Vec<_> = due.map(|(at, source)| (at, source.clone())).collect();
            due.sort_unstable();
            for (_, source) in due.into_iter().take(free) {
                if let Some(state) = self.sources.get_mut(&source) {
                    state.is_outdated = false;
                }
                self.running.insert(source.clone(), Arc::clone(&namespace));
                taken.push(source);
            }
        }
        taken
    }

    /// The namespace whose slot a fetch in progress has.
    pub(super) fn namespace_of(&self, source: &JwksSource) -> &str {
        self.running.get(source).map_or("", |namespace| namespace)
    }

    /// Records a fetch's result (its `max-age` on success) and schedules the next fetch. `jitter`, a random number
    /// below 1, spreads out fetches that started together.
    pub(super) fn record(
        &mut self,
        source: &JwksSource,
        result: Result<Option<Duration>, ()>,
        now: Instant,
        jitter: f64,
    ) {
        self.running.remove(source);
        let Some(entry) = self.sources.get_mut(source) else {
            return;
        };

        let delay = match result {
            Ok(max_age) => {
                entry.backoff = BACKOFF.build();
                max_age.map_or(DEFAULT_TTL, |max_age| max_age.clamp(MIN_TTL, MAX_TTL))
            }
            Err(()) => entry.backoff.next().unwrap_or(MAX_BACKOFF),
        };
        entry.next_refetch = now + JWKS_REFETCH_INTERVAL;
        entry.next_fetch = now + delay.mul_f64(0.75 + jitter / 4.0);
    }

    /// Each namespace, with how many more fetches it may start.
    fn free_slots(&self) -> impl Iterator<Item = (&Arc<str>, usize)> {
        let mut used: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
        for namespace in self.running.values() {
            *used.entry(namespace).or_default() += 1;
        }

        self.wanted.keys().map(move |namespace| {
            let used = used.get(namespace).copied().unwrap_or_default();
            (namespace, SLOTS_PER_NAMESPACE - used)
        })
    }

    /// The sources of a namespace that are not being fetched, with the time of their next fetch.
    fn waiting(&self, namespace: &str) -> impl Iterator<Item = (Instant, &JwksSource)> {
        let sources = self.wanted.get(namespace).into_iter().flatten();
        let waiting = sources.filter(|source| !self.running.contains_key(source));
        waiting.filter_map(|source| Some((self.sources.get(source)?.due(), source)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(name: &str) -> JwksSource {
        JwksSource::uri(name, Duration::from_secs(5))
    }

    fn of_shop<const N: usize>(sources: [&JwksSource; N]) -> JwksSources {
        [("shop".into(), sources.into_iter().cloned().collect())].into()
    }

    /// More sources than a namespace has slots.
    fn many(prefix: &str) -> BTreeSet<JwksSource> {
        (0..64)
            .map(|number| source(&format!("{prefix}{number}")))
            .collect()
    }

    #[test]
    fn a_source_is_fetched_at_once_and_refreshed_while_wanted() {
        let now = Instant::now();
        let mut schedule = FetchSchedule::default();
        let (a, b) = (source("a"), source("b"));
        schedule.set_wanted(of_shop([&a, &b]), now);
        assert_eq!(schedule.take_due(now), [a.clone(), b.clone()]);
        assert_eq!(
            (schedule.take_due(now), schedule.next_deadline()),
            (vec![], None)
        );

        schedule.record(&a, Ok(None), now, 0.999);
        let next = schedule.next_deadline().map(|at| at - now);
        assert!(next.is_some_and(|delay| delay <= DEFAULT_TTL && delay > DEFAULT_TTL * 9 / 10));

        schedule.set_wanted(of_shop([&a]), now);
        schedule.record(&b, Ok(None), now, 0.0);
        assert_eq!(schedule.take_due(now + DEFAULT_TTL), [a]);
    }

    #[test]
    fn a_missing_key_causes_one_early_fetch_per_interval() {
        let now = Instant::now();
        let mut schedule = FetchSchedule::default();
        let (a, b) = (source("a"), source("b"));
        schedule.set_wanted(of_shop([&a, &b]), now);
        for source in schedule.take_due(now) {
            schedule.record(&source, Ok(None), now, 1.0);
        }

        let later = now + JWKS_REFETCH_INTERVAL;
        schedule.fetch_soon(&[a.id()].into());
        assert_eq!(schedule.next_deadline(), Some(later));
        assert_eq!(schedule.take_due(later), std::slice::from_ref(&a));
        schedule.record(&a, Ok(None), later, 1.0);
        assert_eq!(schedule.next_deadline(), Some(now + DEFAULT_TTL));
    }

    #[test]
    fn max_age_is_clamped_and_failures_back_off_exponentially() {
        let start = Instant::now();
        let a = source("a");
        let delay = |schedule: &mut FetchSchedule, result| {
            schedule.record(&a, result, start, 1.0);
            schedule.next_deadline().map(|at| (at - start).as_secs())
        };
        let mut schedule = FetchSchedule::default();
        schedule.set_wanted(of_shop([&a]), start);
        for (seconds, expected) in [(0, 60), (90, 90), (86_400, 1200)] {
            let max_age = Some(Duration::from_secs(seconds));
            assert_eq!(delay(&mut schedule, Ok(max_age)), Some(expected));
        }
        let delays: Vec<_> = (0..9)
            .filter_map(|_| delay(&mut schedule, Err(())))
            .collect();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(delay(&mut schedule, Ok(None)), Some(300));
        assert_eq!(delay(&mut schedule, Err(())), Some(1));
    }

    #[test]
    fn silent_issuers_of_many_namespaces_delay_no_other() {
        let now = Instant::now();
        let mut schedule = FetchSchedule::default();
        let tenants = (0..20).map(|number| format!("tenant{number}"));
        let mut wanted: JwksSources = tenants
            .map(|name| (name.as_str().into(), many(&format!("{name}/"))))
            .collect();
        schedule.set_wanted(wanted.clone(), now);
        assert_eq!(schedule.take_due(now).len(), 20 * SLOTS_PER_NAMESPACE);
        assert_eq!(schedule.next_deadline(), None);

        // The second source also waits for a slot of a tenant.
        let (own, shared) = (source("own"), source("tenant0/9"));
        wanted.extend(of_shop([&own, &shared]));
        schedule.set_wanted(wanted, now);
        assert_eq!(schedule.take_due(now), [own, shared]);
    }

    #[test]
    fn replacing_its_sources_gives_a_namespace_no_more_slots() {
        let now = Instant::now();
        let mut schedule = FetchSchedule::default();
        schedule.set_wanted([("shop".into(), many("a"))].into(), now);
        let running = schedule.take_due(now);
        schedule.set_wanted([("shop".into(), many("b"))].into(), now);
        assert_eq!(schedule.take_due(now), []);

        schedule.record(&running[0], Err(()), now, 0.0);
        assert_eq!(schedule.take_due(now).len(), 1);
    }
}
