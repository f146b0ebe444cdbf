// SPDX-License-Identifier: Apache-2.0
//! Deployment controller. For each waypoint, ingress or east-west Gateway it maintains, by server-side apply, a Deployment, a
//! Service, a ServiceAccount, an optional HorizontalPodAutoscaler and PodDisruptionBudget, and the status of the
//! Gateway and its ListenerSets. It creates the GatewayClasses that are missing. Modified or deleted objects are
//! restored; the Gateway owns them, so they are garbage-collected with it. Only the leader writes. While an istiod is
//! live, only Gateways labelled with our revision are managed.
//!
//! [`model::deployment`] decides what to write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::{Client, Kind, ObjectKey, RequestError, Source, WatchSpec};
use http::{Request, header};
use model::deployment::{Reconciler, WriteTask, managed_selector};
use model::index::Index;
use model::wellknown;
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::api_reads::get;
use crate::clock::now;
use crate::controllers::istiod_detector::IstiodDetector;
use crate::controllers::leader::Leadership;
use crate::controllers::status::StatusQueue;

/// Istio's field manager for these objects, so that field ownership survives a migration in either direction.
const FIELD_MANAGER: &str = "istio.io/gateway-controller";
/// How often to reconcile without an event, which retries failed writes.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a write, and after a change of the index. It merges the status writes for many new routes.
const REPORT_DELAY: Duration = Duration::from_millis(100);
/// How often to poll the objects that are not watched: ConfigMaps and Services that Gateways reference.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// How long the reads and the writes of one round may take before new events are looked at. Each namespace has
/// [`MIN_TURNS`] of each anyway, which is enough for one Gateway.
const MAX_ROUND: Duration = Duration::from_secs(1);
const MIN_TURNS: usize = 6;

/// The watches that the controller needs.
pub(crate) fn watch_specs(root_namespace: &str) -> [WatchSpec; 9] {
    let managed = |spec: WatchSpec| spec.with_labels(managed_selector());
    [
        WatchSpec::metadata(Kind::Namespace),
        WatchSpec::all(Kind::ConfigMap)
            .in_namespace(root_namespace)
            .with_labels(wellknown::CLASS_DEFAULTS),
        WatchSpec::all(Kind::GatewayClass),
        WatchSpec::all(Kind::Gateway),
        managed(WatchSpec::all(Kind::Service)),
        managed(WatchSpec::all(Kind::Deployment)),
        managed(WatchSpec::all(Kind::HorizontalPodAutoscaler)),
        managed(WatchSpec::all(Kind::PodDisruptionBudget)),
        managed(WatchSpec::metadata(Kind::ServiceAccount)),
    ]
}

/// Runs the reconcile loop until the drain. `source` yields the events of [`watch_specs`], and `changed` signals new
/// reports in the index.
pub(crate) async fn run(
    mut source: Source,
    client: Client,
    mut state: Reconciler,
    (leadership, istiod, statuses): (Leadership, IstiodDetector, Arc<StatusQueue>),
    (index, changed): (Arc<RwLock<Index>>, Arc<Notify>),
    drain: DrainSignal,
) {
    state.apply_batch(source.next().await);
    let mut failing = BTreeSet::new();
    let mut reported = Vec::new();
    let mut last_poll: Option<Instant> = None;
    loop {
        if state.set_istiod(istiod.presence()) {
            last_poll = None;
        }
        state.observe(&index.read());
        let unmanaged = state.unmanaged();
        if unmanaged != reported {
            statuses.add(index.write().set_unmanaged(unmanaged.clone()).conditions);
            reported = unmanaged;
        }
        if leadership.is_held() {
            let poll = last_poll.is_none_or(|at| at.elapsed() > POLL_INTERVAL);
            if poll {
                last_poll = Some(Instant::now());
            }
            let deadline = Instant::now() + MAX_ROUND;
            for (turn, object) in in_turns(state.lookups(poll), |object| object) {
                // The next round has the others, unless they are only refreshed.
                if !poll && turn >= MIN_TURNS && Instant::now() > deadline {
                    break;
                }
                let found = get(&client, &path(&object)).await;
                record_result(&mut failing, &object, found.as_ref().err());
                if let Ok(found) = found {
                    state.cache_lookup(object, found);
                }
            }
            let tasks = state.reconcile(now(), poll);
            if !tasks.is_empty() {
                // The drift may have been caused by an istiod that has just started.
                istiod.refresh().await;
                if state.set_istiod(istiod.presence()) {
                    last_poll = None;
                    continue;
                }
            }
            let has_tasks = !tasks.is_empty();
            let deadline = Instant::now() + MAX_ROUND;
            for (turn, task) in in_turns(tasks, WriteTask::object) {
                if !leadership.is_held() || turn >= MIN_TURNS && Instant::now() > deadline {
                    break;
                }
                let result = execute(&client, &task).await;
                if let Err(error) = &result
                    && state.omit_refused_features(&task, &error.to_string())
                {
                    tracing::info!(object = %task.object(), %error, "the GatewayClass CRD is too old to list the supported features");
                    continue;
                }
                record_result(&mut failing, task.object(), result.as_ref().err());
                match result {
                    Ok(Some(updated)) => {
                        report_refusal(&task);
                        state.cache_write(task, updated);
                    }
                    Err(error) if is_refusal(&error) => {
                        state.cache_failure(task, &error.to_string());
                    }
                    Ok(None) | Err(_) => {}
                }
            }
            if has_tasks {
                tokio::time::sleep(REPORT_DELAY).await;
            }
        }
        tokio::select! {
            batch = source.next() => state.apply_batch(batch),
            () = changed.notified() => tokio::time::sleep(REPORT_DELAY).await,
            () = tokio::time::sleep(RECONCILE_INTERVAL) => {}
            () = drain.requested() => return,
        }
    }
}

/// Interleaves the requests of the namespaces, and keeps the order within each. Returns each with its position there.
fn in_turns<T>(requests: Vec<T>, object: impl Fn(&T) -> &ObjectKey) -> Vec<(usize, T)> {
    let mut counts = BTreeMap::<_, usize>::new();
    let mut turns = Vec::new();
    for request in requests {
        let count = counts
            .entry(object(&request).namespace.clone())
            .or_default();
        turns.push((*count, request));
        *count += 1;
    }
    turns.sort_by_key(|(turn, _)| *turn);
    turns
}

/// Whether the API server objects to the request itself. It answers an apply with a field of the wrong type with 500.
fn is_refusal(error: &RequestError) -> bool {
    matches!(error.code(), Some(400 | 403 | 404 | 413 | 422 | 500))
}

/// Logs and counts a status that refuses a Gateway for lack of consent. A status is written only when it changes.
fn report_refusal(task: &WriteTask) {
    if let Some(reason) = task.refusal() {
        metrics::counter!("culvert_waypoint_write_failures_total").increment(1);
        tracing::warn!(object = %task.object(), reason, "refused a Gateway that lacks the operator's consent");
    }
}

/// Counts each failure, and logs it once per object until a request succeeds.
fn record_result(
    failing: &mut BTreeSet<ObjectKey>,
    object: &ObjectKey,
    error: Option<&RequestError>,
) {
    // Kubernetes empties a deleted namespace in any order, so a Gateway can outlast its objects.
    let Some(error) = error.filter(|error| {
        !error
            .to_string()
            .ends_with("because it is being terminated")
    }) else {
        failing.remove(object);
        return;
    };
    metrics::counter!("culvert_waypoint_write_failures_total").increment(1);
    if failing.insert(object.clone()) {
        tracing::warn!(%object, %error, "failed to read or write waypoint resource");
    }
}

/// Executes a task and returns the resulting object. `None` if the object was deleted or replaced; the next reconcile
/// handles that.
async fn execute(client: &Client, task: &WriteTask) -> Result<Option<Value>, RequestError> {
    let (path, body) = match task {
        WriteTask::Apply { object, body } => (path(object), body),
        WriteTask::ApplyStatus { object, body } => (format!("{}/status", path(object)), body),
        WriteTask::Delete { object, uid } => return remove(client, object, uid).await.map(Some),
    };
    match (client.apply(&path, FIELD_MANAGER, body).await, task) {
        (Ok(updated), WriteTask::Apply { object, .. }) => {
            tracing::info!(%object, "applied waypoint resource");
            Ok(Some(updated))
        }
        (Ok(updated), _) => Ok(Some(updated)),
        // An API server without the GatewayClass CRD has no Gateways either.
        (Err(error), WriteTask::Apply { object, .. })
            if object.kind == Kind::GatewayClass && error.code() == Some(404) =>
        {
            Ok(None)
        }
        (Err(error), WriteTask::ApplyStatus { .. }) if matches!(error.code(), Some(404 | 409)) => {
            Ok(None)
        }
        (Err(error), _) => Err(error),
    }
}

/// Deletes the object with this UID. Succeeds if it is already deleted or was replaced.
async fn remove(client: &Client, object: &ObjectKey, uid: &str) -> Result<Value, RequestError> {
    let path = path(object);
    let options = json!({"preconditions": {"uid": uid}});
    let request = Request::delete(&path)
        .header(header::CONTENT_TYPE, "application/json")
        .body(options.to_string().into_bytes());
    let request = request.map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
    match client.call(request).await {
        Ok(_) => {
            tracing::info!(%object, "deleted waypoint resource that its Gateway no longer configures")
        }
        Err(error) if matches!(error.code(), Some(404 | 409)) => {}
        Err(error) => return Err(error),
    }
    Ok(Value::Null)
}

/// The object's API path in the first version of its group. The name must be a valid object name.
fn path(object: &ObjectKey) -> String {
    WatchSpec::all(object.kind).path_of(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_does_not_wait_for_all_requests_of_another() {
        let keys = [("acme", "a"), ("acme", "b"), ("acme", "c"), ("shop", "d")];
        let keys =
            keys.map(|(namespace, name)| ObjectKey::namespaced(Kind::Service, namespace, name));

        let turns = in_turns(keys.into(), |key| key);
        let turns = Vec::from_iter(turns.iter().map(|(turn, key)| (*turn, &*key.name)));
        assert_eq!(turns, [(0, "a"), (0, "d"), (1, "b"), (2, "c")]);
    }
}
