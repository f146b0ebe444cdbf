// SPDX-License-Identifier: Apache-2.0
//! Watches one kind: discovers its API version, parses the objects of its stream, and reports failures.
//!
//! If the server is unreachable, or does not serve a kind whose CRD still exists, all objects keep their last known state.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use kinds::{Kind, PackedObject, Severity, parse};
use kube::runtime::watcher::Event;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::cache::WatchUpdate;
use super::list_watch::{ListWatch, Retry, Subscriber};
use super::spec::{Projection, WatchSpec, crd_path, group_path};
use super::stream::{ACCEPT_METADATA, RawObject, jittered};
use crate::client::{Client, RequestError};

const MAX_DISCOVERY_BYTES: usize = 4 << 20;
/// How often to check whether a missing CRD has been installed.
const CRD_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The same for advisory kinds, which most clusters never install.
const ADVISORY_CRD_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Failures that last less than this are not reported.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct KindWatcher {
    client: Client,
    spec: WatchSpec,
    updates: mpsc::Sender<(Kind, WatchUpdate)>,
    /// Whether a list has completed at least once.
    synced: bool,
    problem: Option<(Severity, String)>,
}

impl Subscriber for KindWatcher {
    /// Returns the API version in which the kind is served. If there is none, reports that and waits for the poll
    /// interval.
    async fn choose_version(&mut self) -> Result<Option<&'static str>, RequestError> {
        let kind = self.spec.kind;
        let Some(crd) = crd_path(kind) else {
            return Ok(kind.versions().first().copied());
        };
        // The CRD is authoritative: discovery can lag behind both its creation and its deletion.
        let crd_forbidden = match get(&self.client, &crd, ACCEPT_METADATA).await {
            Ok(_) => None,
            Err(error) if error.code() == Some(404) => {
                self.wait_for_crd().await;
                return Ok(None);
            }
            // Without permission to read CRDs, discovery may still find the kind.
            Err(error) if error.code() == Some(403) => Some(error),
            Err(error) => return Err(error),
        };
        for version in kind.versions() {
            match get(&self.client, &group_path(kind, version), "application/json").await {
                Ok(text) if serves(kind, &text)? => return Ok(Some(version)),
                Err(error) if error.code() != Some(404) => return Err(error),
                _ => {}
            }
        }
        if let Some(forbidden) = crd_forbidden {
            return Err(forbidden);
        }
        if !self.synced {
            self.send_empty_list().await;
        }
        let supported = kind.versions().join(", ");
        let reason = format!(
            "the CRD exists but serves no supported version ({supported}), keeping the last known state"
        );
        self.set_problem(Some((Severity::Error, reason))).await;
        tokio::time::sleep(jittered(CRD_POLL_INTERVAL)).await;
        Ok(None)
    }

    async fn on_event(&mut self, event: Event<RawObject>) {
        let kind = self.spec.kind;
        let update = match event {
            Event::Init => Ok(WatchUpdate::ListStarted),
            Event::InitDone => {
                self.synced = true;
                Ok(WatchUpdate::ListComplete)
            }
            Event::InitApply(object) | Event::Apply(object) => {
                // The server may send the full object although only metadata was requested. The rest must not count as
                // a change.
                let parsed = match self.spec.filter.projection {
                    Projection::Full => parse::object(kind, object.json.get()),
                    Projection::Metadata => parse::metadata(kind, object.json.get()),
                };
                parsed.map(|object| WatchUpdate::Applied(object.key(), PackedObject::new(&object)))
            }
            Event::Delete(object) => parse::key(kind, object.json.get()).map(WatchUpdate::Deleted),
        };
        self.send(update.unwrap_or_else(WatchUpdate::Invalid)).await;
    }

    async fn on_healthy(&mut self) {
        self.set_problem(None).await;
    }

    /// Reports the error if failures have outlasted the grace period.
    async fn on_failure(&mut self, error: RequestError, since: Instant) -> Retry {
        if since.elapsed() > FAILURE_GRACE_PERIOD {
            let problem = if self.spec.is_advisory() {
                (
                    Severity::Warning,
                    format!("can't be watched, so it is not checked: {error}"),
                )
            } else {
                (
                    Severity::Error,
                    format!("watch failed, keeping the last known state: {error}"),
                )
            };
            self.set_problem(Some(problem)).await;
        }
        Retry::AfterBackoff
    }
}

impl KindWatcher {
    /// Runs until its task is aborted.
    pub(super) async fn run(
        client: Client,
        spec: WatchSpec,
        updates: mpsc::Sender<(Kind, WatchUpdate)>,
    ) {
        let resource = spec.kind.into();
        let filter = spec.filter.clone();
        let watcher = Self {
            client: client.clone(),
            spec,
            updates,
            synced: false,
            problem: None,
        };

        ListWatch::new(client, resource, filter, watcher)
            .run()
            .await;
    }

    async fn send(&self, update: WatchUpdate) {
        // The receiver is dropped only when this task is aborted.
        _ = self.updates.send((self.spec.kind, update)).await;
    }

    async fn set_problem(&mut self, problem: Option<(Severity, String)>) {
        if self.problem == problem {
            return;
        }
        self.problem.clone_from(&problem);
        if let Some((Severity::Error, reason)) = &problem
            && !self.synced
        {
            // No batch can report the problem before the initial sync, so log it.
            tracing::warn!(kind = %self.spec.kind, reason, "initial sync is not complete");
        }
        self.send(WatchUpdate::KindProblem(problem)).await;
    }

    async fn wait_for_crd(&mut self) {
        if !matches!(self.problem, Some((Severity::Info, _))) {
            self.send_empty_list().await;
        }
        let reason = "the CRD is not installed".to_owned();
        let (problem, interval) = match self.spec.is_advisory() {
            true => (None, ADVISORY_CRD_POLL_INTERVAL),
            false => (Some((Severity::Info, reason)), CRD_POLL_INTERVAL),
        };
        self.set_problem(problem).await;
        tokio::time::sleep(jittered(interval)).await;
    }

    async fn send_empty_list(&mut self) {
        self.synced = true;
        self.send(WatchUpdate::ListStarted).await;
        self.send(WatchUpdate::ListComplete).await;
    }
}

async fn get(client: &Client, path: &str, accept: &str) -> Result<Bytes, RequestError> {
    let request = Request::get(path)
        .header(http::header::ACCEPT, accept)
        .body(Vec::new())
        .expect("broken invariant: discovery paths are constants");
    client.read(request, MAX_DISCOVERY_BYTES).await
}

/// Whether a discovery response (`APIResourceList`) contains the kind.
fn serves(kind: Kind, text: &[u8]) -> Result<bool, RequestError> {
    #[derive(Deserialize)]
    struct Resources {
        #[serde(default)]
        resources: Vec<Resource>,
    }
    #[derive(Deserialize)]
    struct Resource {
        name: String,
    }
    let list: Resources = serde_json::from_slice(text).map_err(RequestError::malformed)?;
    Ok(list.resources.iter().any(|r| r.name == kind.plural()))
}

#[cfg(test)]
mod tests;
