// SPDX-License-Identifier: Apache-2.0
//! An API server as a remote cluster. Each object goes to the reducer as it arrives, and is not cached.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use cluster::{
    Client, Connection, Event, Kind, ObjectKey, RequestError, Severity, Watch, WatchSpec,
    WatchUpdate,
};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use model::index::remote::{KINDS, Reducer};

use super::{Failure, MAX_PROBLEMS, Relists, take_relists};

/// A watch is silent both when nothing changes and when packets are dropped, so the server is also polled. Two failures
/// in a row end the session, at most 20 s after a partition began.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// If the reducer needs a kind in more namespaces than this, it is listed once for all.
const MAX_NAMESPACE_LISTS: usize = 8;

pub(super) struct ServerSession {
    client: Client,
    watches: Vec<(Kind, Watch)>,
    /// Completes when the server is lost.
    health: BoxFuture<'static, Failure>,
    /// For each kind that is being listed, the known objects that the list has not had yet.
    unlisted: BTreeMap<Kind, BTreeSet<ObjectKey>>,
    relists: Relists,
    invalid: BTreeMap<ObjectKey, String>,
}

impl ServerSession {
    pub(super) async fn open(
        connection: &Connection,
        reducer: &mut Reducer,
    ) -> Result<Self, Failure> {
        let client = connection
            .client()
            .map_err(|error| Failure::Unreachable(error.to_string()))?;
        check_health(&client).await?;
        let mut session = Self {
            health: monitor_health(client.clone()).boxed(),
            client,
            watches: Vec::new(),
            unlisted: BTreeMap::new(),
            relists: Relists::new(),
            invalid: BTreeMap::new(),
        };
        // One kind after the other, so that the reducer knows which objects it needs when they arrive.
        for kind in KINDS {
            let watch = Watch::start(session.client.clone(), watch_spec(kind));
            session.watches.push((kind, watch));
            session.unlisted.insert(kind, BTreeSet::new());
            while !session.unlisted.is_empty() {
                session.advance(reducer).await?;
            }
        }
        Ok(session)
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.invalid.values().cloned().collect()
    }

    pub(super) async fn advance(&mut self, reducer: &mut Reducer) -> Result<(), Failure> {
        let (kind, update) = poll_fn(|context| self.poll_update(context)).await?;
        match update {
            WatchUpdate::ListStarted => {
                self.unlisted
                    .insert(kind, reducer.keys(kind).into_iter().collect());
                self.invalid.retain(|key, _| key.kind != kind);
                self.relists.append(&mut take_relists(reducer));
                self.relists.retain(|(needed, _)| *needed != kind);
            }
            WatchUpdate::ListComplete => {
                let gone = self.unlisted.remove(&kind).into_iter().flatten();
                reducer.apply(gone.map(Event::Deleted));
            }
            update => self.apply(kind, update, reducer)?,
        }
        Ok(())
    }

    fn poll_update(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<(Kind, WatchUpdate), Failure>> {
        if let Poll::Ready(failure) = self.health.poll_unpin(context) {
            return Poll::Ready(Err(failure));
        }
        for (kind, watch) in &mut self.watches {
            if let Poll::Ready(update) = watch.poll_next(context) {
                return Poll::Ready(Ok((*kind, update)));
            }
        }
        Poll::Pending
    }

    fn apply(
        &mut self,
        kind: Kind,
        update: WatchUpdate,
        reducer: &mut Reducer,
    ) -> Result<(), Failure> {
        match update {
            WatchUpdate::Applied(key, object) => {
                self.mark_seen(&key);
                reducer.apply([Event::Applied(object.unpack())]);
            }
            WatchUpdate::Deleted(key) => {
                self.mark_seen(&key);
                reducer.apply([Event::Deleted(key)]);
            }
            WatchUpdate::Invalid(finding) => {
                if let Some(key) = &finding.object {
                    self.mark_seen(key);
                    if self.invalid.len() < MAX_PROBLEMS {
                        self.invalid
                            .insert(key.clone(), finding.to_diagnostic("", None).to_string());
                    }
                }
            }
            // The reader's role of release 0.2.0 lacks this kind, and the cluster's Services must stay shared.
            WatchUpdate::KindProblem(problem) if kind == Kind::ServiceEntry => {
                let has_failed = matches!(problem, Some((Severity::Error, _)));
                reducer.set_entries_unreadable(has_failed);
                if has_failed {
                    self.unlisted.remove(&kind);
                }
            }
            WatchUpdate::KindProblem(Some((Severity::Error, reason))) => {
                return Err(Failure::Watch(format!("{kind}: {reason}")));
            }
            WatchUpdate::KindProblem(_) | WatchUpdate::ListStarted | WatchUpdate::ListComplete => {}
        }
        Ok(())
    }

    fn mark_seen(&mut self, key: &ObjectKey) {
        self.invalid.remove(key);
        if let Some(unlisted) = self.unlisted.get_mut(&key.kind) {
            unlisted.remove(key);
        }
    }

    pub(super) async fn complete(&mut self, reducer: &mut Reducer) -> Result<(), Failure> {
        while !self.unlisted.is_empty() {
            self.advance(reducer).await?;
        }
        loop {
            self.relists.append(&mut take_relists(reducer));
            let is_needed = |kind: &Kind| self.relists.iter().any(|(needed, _)| needed == kind);
            let Some(kind) = KINDS.into_iter().find(is_needed) else {
                return Ok(());
            };
            let needed = self.relists.extract_if(.., |(needed, _)| *needed == kind);
            let namespaces: Vec<String> = needed.map(|(_, namespace)| namespace).collect();
            if namespaces.len() > MAX_NAMESPACE_LISTS || namespaces.contains(&String::new()) {
                self.list(watch_spec(kind), reducer).await?;
                continue;
            }
            for namespace in namespaces {
                self.list(watch_spec(kind).in_namespace(namespace), reducer)
                    .await?;
            }
        }
    }

    /// Applies the current objects. The watches are not read meanwhile: they then replay every change up to this list
    /// and beyond, so the list cannot undo a newer change.
    async fn list(&mut self, spec: WatchSpec, reducer: &mut Reducer) -> Result<(), Failure> {
        let kind = spec.kind();
        let mut list = Watch::start(self.client.clone(), spec);
        loop {
            let update = tokio::select! {
                failure = &mut self.health => return Err(failure),
                update = poll_fn(|context| list.poll_next(context)) => update,
            };
            match update {
                WatchUpdate::ListComplete => return Ok(()),
                update => self.apply(kind, update, reducer)?,
            }
        }
    }
}

fn watch_spec(kind: Kind) -> WatchSpec {
    match kind {
        Kind::Namespace | Kind::Node => WatchSpec::metadata(kind),
        kind => WatchSpec::all(kind),
    }
}

/// The request needs the reader's rights, so it also notices revoked credentials, which do not end an open watch.
async fn check_health(client: &Client) -> Result<(), Failure> {
    let mut request = http::Request::new(Vec::new());
    *request.uri_mut() = http::Uri::from_static("/api/v1/namespaces?limit=1");
    let response = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, client.call(request)).await;
    let response = response.unwrap_or(Err(RequestError::Timeout(HEALTH_CHECK_TIMEOUT)));
    response
        .map(drop)
        .map_err(|error| Failure::Unreachable(error.to_string()))
}

async fn monitor_health(client: Client) -> Failure {
    let mut has_failed = false;
    loop {
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
        match check_health(&client).await {
            Err(failure) if has_failed => return failure,
            result => has_failed = result.is_err(),
        }
    }
}
