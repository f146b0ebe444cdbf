// SPDX-License-Identifier: Apache-2.0

use super::*;
use kinds::{Event, parse};

const PODS: [Kind; 1] = [Kind::Pod];

fn pod(name: &str, label: &str) -> WatchUpdate {
    let json = format!(r#"{{"metadata": {{"name": "{name}", "labels": {{"v": "{label}"}}}}}}"#);
    let object = parse::object(Kind::Pod, &json).expect("a pod");
    WatchUpdate::Applied(object.key(), PackedObject::new(&object))
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::namespaced(Kind::Pod, "default", name)
}

fn invalid(name: &str) -> WatchUpdate {
    let json = format!(r#"{{"metadata": {{"name": "{name}"}}, "spec": 1}}"#);
    WatchUpdate::Invalid(parse::object(Kind::Pod, &json).expect_err("an invalid pod"))
}

/// Commits and formats the batch, as in `+web -api !web`.
fn commit_summary(cache: &mut ObjectCache) -> Option<String> {
    let batch = cache.commit()?;
    let events = batch.events.into_iter().map(|event| match event {
        Event::Applied(object) => format!("+{}", object.name()),
        Event::Deleted(key) => format!("-{}", key.name),
    });
    let problems = batch.problems.iter().map(|problem| match &problem.object {
        Some(key) => format!("!{}", key.name),
        None => format!("!{}", problem.reason),
    });
    Some(events.chain(problems).collect::<Vec<_>>().join(" "))
}

#[track_caller]
fn check(
    cache: &mut ObjectCache,
    updates: impl IntoIterator<Item = WatchUpdate>,
    expected: Option<&str>,
) {
    for update in updates {
        cache.apply(Kind::Pod, update);
    }
    assert_eq!(commit_summary(cache).as_deref(), expected);
}

/// A cache that has published `web` and `api`.
fn synced_cache() -> ObjectCache {
    let mut cache = ObjectCache::new(&PODS.map(crate::api::WatchSpec::all));
    let first = [
        WatchUpdate::ListStarted,
        pod("web", "1"),
        pod("api", "1"),
        WatchUpdate::ListComplete,
    ];
    check(&mut cache, first, Some("+api +web"));
    cache
}

#[test]
fn nothing_is_published_until_every_kind_has_synced() {
    let mut cache = ObjectCache::new(&[Kind::Pod, Kind::Service].map(crate::api::WatchSpec::all));
    check(
        &mut cache,
        [
            WatchUpdate::ListStarted,
            pod("web", "1"),
            WatchUpdate::ListComplete,
        ],
        None,
    );
    cache.apply(Kind::Service, WatchUpdate::ListStarted);
    assert!(!cache.has_pending());
    cache.apply(Kind::Service, WatchUpdate::ListComplete);
    assert!(cache.has_pending());
    assert_eq!(commit_summary(&mut cache).as_deref(), Some("+web"));
    assert_eq!(commit_summary(&mut cache), None);
}

#[test]
fn the_first_batch_is_published_even_if_empty() {
    let mut cache = ObjectCache::new(&PODS.map(crate::api::WatchSpec::all));
    check(
        &mut cache,
        [WatchUpdate::ListStarted, WatchUpdate::ListComplete],
        Some(""),
    );
}

#[test]
fn only_changes_are_published() {
    let mut cache = synced_cache();
    check(&mut cache, [pod("web", "1")], None);
    check(
        &mut cache,
        [pod("web", "2"), WatchUpdate::Deleted(key("api"))],
        Some("-api +web"),
    );
}

#[test]
fn a_relist_deletes_missing_objects() {
    let mut cache = synced_cache();
    check(
        &mut cache,
        [WatchUpdate::ListStarted, pod("web", "1")],
        None,
    );
    check(&mut cache, [WatchUpdate::ListComplete], Some("-api"));
    check(
        &mut cache,
        [WatchUpdate::ListStarted, WatchUpdate::ListComplete],
        Some("-web"),
    );
}

#[test]
fn an_interrupted_list_deletes_nothing() {
    let mut cache = synced_cache();
    let interrupted = [WatchUpdate::ListStarted, pod("web", "1")];
    let complete = [
        WatchUpdate::ListStarted,
        pod("api", "1"),
        pod("web", "1"),
        WatchUpdate::ListComplete,
    ];
    check(&mut cache, interrupted.into_iter().chain(complete), None);
}

#[test]
fn an_invalid_object_keeps_its_last_valid_version_until_deleted() {
    let mut cache = synced_cache();
    check(&mut cache, [invalid("web")], Some("!web"));
    let again = [
        WatchUpdate::ListStarted,
        invalid("web"),
        pod("api", "1"),
        WatchUpdate::ListComplete,
    ];
    check(&mut cache, again, None);
    check(&mut cache, [pod("web", "1")], Some(""));
    check(&mut cache, [invalid("web")], Some("!web"));
    check(&mut cache, [WatchUpdate::Deleted(key("web"))], Some("-web"));
}

#[test]
fn an_object_that_was_never_valid_is_only_a_problem() {
    let mut cache = synced_cache();
    check(&mut cache, [invalid("odd")], Some("!odd"));
    check(&mut cache, [WatchUpdate::Deleted(key("odd"))], Some(""));
}

#[test]
fn changes_between_two_batches_are_coalesced() {
    let mut cache = synced_cache();
    check(
        &mut cache,
        [pod("new", "1"), WatchUpdate::Deleted(key("new"))],
        None,
    );
    // A recreated object is published as applied only, and a later deletion is still published.
    check(
        &mut cache,
        [WatchUpdate::Deleted(key("web")), pod("web", "1")],
        Some("+web"),
    );
    let again = [
        WatchUpdate::Deleted(key("web")),
        pod("web", "2"),
        WatchUpdate::Deleted(key("web")),
    ];
    check(&mut cache, again, Some("-web"));
}

#[test]
fn a_watch_problem_is_published_once() {
    let mut cache = synced_cache();
    let unreachable =
        || WatchUpdate::KindProblem(Some((Severity::Error, "no response".to_owned())));
    check(&mut cache, [unreachable()], Some("!Pod: no response"));
    check(&mut cache, [unreachable()], None);
    check(&mut cache, [WatchUpdate::KindProblem(None)], Some(""));
}

#[test]
fn the_first_batch_does_not_wait_for_an_advisory_kind() {
    let mut cache =
        ObjectCache::new(&[Kind::Pod, Kind::NetworkPolicy].map(crate::api::WatchSpec::all));
    cache.apply(Kind::NetworkPolicy, WatchUpdate::ListStarted);
    check(
        &mut cache,
        [WatchUpdate::ListStarted, pod("web", "1")],
        None,
    );
    check(&mut cache, [WatchUpdate::ListComplete], Some("+web"));
}
