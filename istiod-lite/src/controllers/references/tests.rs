// SPDX-License-Identifier: Apache-2.0
//! The limits, the schedule and the contents, without an API server.

use serde_json::json;

use super::contents::{Content, MAX_BYTES_PER_NAMESPACE};
use super::schedule::SLOTS_PER_NAMESPACE;
use super::watches::Notice;
use super::*;

fn version(number: u64) -> ReadResult {
    ReadResult::Version(Some(number.to_string()))
}

/// The seconds at which one Secret is read. `event` may tell the schedule something first, and returns the result of a read.
fn read_times(seconds: u64, event: impl Fn(u64, &mut PollSchedule) -> ReadResult) -> Vec<u64> {
    let start = Instant::now();
    let mut schedule = PollSchedule::new(Duration::from_secs(5));
    schedule.set_wanted([secrets("shop", 1)].into(), start);

    let is_read = |second: &u64| {
        let now = start + Duration::from_secs(*second);
        let result = event(*second, &mut schedule);
        schedule.start_rounds(now);
        let read = schedule.take_ready().pop();
        read.map(|object| schedule.finish(&object, result, now))
            .is_some()
    };
    (0..seconds).filter(is_read).collect()
}

#[test]
fn an_unchanged_secret_backs_off_to_30_seconds_until_it_changes() {
    let times = read_times(125, |second, _| version(u64::from(second >= 100)));
    assert_eq!(times, [0, 1, 2, 4, 8, 16, 32, 62, 92, 122, 123, 124]);
}

#[test]
fn a_failed_read_is_repeated_in_each_round() {
    assert_eq!(read_times(5, |_, _| ReadResult::Failed), [0, 1, 2, 3, 4]);
}

#[test]
fn a_watched_secret_is_read_when_it_changes_and_polled_once_the_watch_is_lost() {
    let times = read_times(405, |second, schedule| {
        match second {
            0 => schedule.notify(&secret("shop", 0), Notice::Opened),
            50 => schedule.notify(&secret("shop", 0), Notice::Changed),
            400 => schedule.notify(&secret("shop", 0), Notice::Lost),
            _ => {}
        }
        version(0)
    });
    assert_eq!(times, [0, 50, 350, 400, 401, 402, 404]);
}

#[test]
fn a_change_during_a_read_causes_another() {
    let start = Instant::now();
    let mut schedule = PollSchedule::new(Duration::from_secs(5));
    schedule.set_wanted([secrets("shop", 1)].into(), start);
    let object = schedule.take_ready().remove(0);

    schedule.notify(&object, Notice::Changed);
    schedule.finish(&object, version(0), start);
    schedule.start_rounds(start + Duration::from_secs(1));
    assert_eq!(schedule.take_ready(), [object]);
}

fn secret(namespace: &str, number: usize) -> ObjectKey {
    ObjectKey::namespaced(Kind::Secret, namespace, format!("s{number:04}"))
}

fn secrets(namespace: &str, count: usize) -> (Arc<str>, BTreeSet<ObjectKey>) {
    let objects = (0..count).map(|number| secret(namespace, number));
    (namespace.into(), objects.collect())
}

/// Records a Secret of 1 MiB.
fn record_large(contents: &mut Contents, object: ObjectKey) {
    let json = json!({
        "metadata": {"namespace": object.namespace, "name": object.name, "resourceVersion": "1"},
        "stringData": {"tls.crt": "x".repeat(1 << 20)},
    });
    contents.record(object, Ok(Some(json)));
}

fn take_refused(contents: &mut Contents) -> Vec<ObjectKey> {
    let updates = contents.take_updates().0.into_iter();
    let refused = updates.filter(|(_, content)| matches!(content, Content::Refused(_)));
    refused.map(|(object, _)| object).collect()
}

#[test]
fn a_namespace_with_many_slow_references_does_not_delay_another() {
    let start = Instant::now();
    let mut schedule = PollSchedule::new(Duration::from_secs(5));
    schedule.set_wanted([secrets("many", 2000), secrets("shop", 1)].into(), start);
    let first = schedule.take_ready();
    assert_eq!(first.len(), SLOTS_PER_NAMESPACE + 1);
    assert!(first.contains(&secret("shop", 0)));

    // No read of the large namespace ever ends.
    for second in 1..=3 {
        let now = start + Duration::from_secs(second);
        schedule.finish(&secret("shop", 0), version(second), now);
        assert_eq!(
            schedule.start_rounds(now),
            Some(now + Duration::from_secs(1))
        );
        assert_eq!(schedule.take_ready(), [secret("shop", 0)]);
    }
}

#[test]
fn a_large_namespace_is_read_at_100_objects_per_second() {
    let start = Instant::now();
    let mut schedule = PollSchedule::new(Duration::from_secs(5));
    schedule.set_wanted([secrets("many", 2000)].into(), start);
    assert_eq!(
        schedule.start_rounds(start),
        Some(start + Duration::from_secs(20))
    );
}

#[test]
fn objects_over_the_limit_are_refused_once() {
    let limit = MAX_OBJECTS_PER_NAMESPACE;
    let wanted = Wanted::within_limits([secrets("many", limit + 1), secrets("shop", 1)].into());
    assert_eq!(wanted.objects().len(), limit + 1);

    let mut contents = Contents::new(Arc::default(), Arc::default());
    contents.set_wanted(&wanted);
    assert_eq!(take_refused(&mut contents), [secret("many", limit)]);
    contents.set_wanted(&wanted);
    assert!(!contents.has_updates());
}

#[test]
fn a_tenant_that_names_a_gateways_secrets_displaces_none_of_its_owner() {
    let limit = MAX_OBJECTS_PER_NAMESPACE;
    let own = secret("edge", limit);
    let of_tenant = ("tenant".into(), secrets("edge", limit + 1).1);
    let wanted = Wanted::within_limits([of_tenant, ("edge".into(), [own.clone()].into())].into());
    assert!(wanted.objects().contains(&own) && wanted.refused.is_empty());
}

#[test]
fn an_object_over_the_budget_is_refused_until_there_is_room() {
    let fitting = MAX_BYTES_PER_NAMESPACE >> 20;
    let mut referenced = ByNamespace::from([secrets("many", fitting + 1), secrets("shop", 1)]);
    let mut contents = Contents::new(Arc::default(), Arc::default());
    contents.set_wanted(&Wanted::within_limits(referenced.clone()));
    for object in referenced.values().flatten() {
        record_large(&mut contents, object.clone());
    }
    let last = secret("many", fitting);
    assert_eq!(take_refused(&mut contents), std::slice::from_ref(&last));

    referenced.entry("many".into()).or_default().pop_first();
    contents.set_wanted(&Wanted::within_limits(referenced));
    record_large(&mut contents, last.clone());
    assert!(matches!(
        contents.take_updates().0[&last],
        Content::Secret(_)
    ));
}
