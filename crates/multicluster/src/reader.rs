// SPDX-License-Identifier: Apache-2.0
//! Reads one remote cluster, and publishes what it exports.
//!
//! A new session, after a failure or with new credentials, replaces the previous one only once it has read the whole
//! cluster. Its first update replaces the cluster's exports, and the index pushes only the differences.

use std::sync::Arc;
use std::time::Duration;

use admin_api::istiod::clusters::SyncStatus;
use futures_util::FutureExt as _;
use futures_util::future::{Fuse, FusedFuture as _};
use model::Mesh;
use model::index::remote::{Interest, Reducer, Update};
use ops::metrics::Metrics;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::kubeconfig::Kubeconfig;
use crate::session::{Failure, Session};
use crate::status::{ReaderState, State};

/// Changes within this time go into one update.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The delay after a failure that may come late in a full read of the cluster.
const RELIST_DELAY: Duration = Duration::from_secs(10);
/// An error may quote a response of any size.
const MAX_ERROR_BYTES: usize = 512;

/// A change for the index.
#[derive(Debug)]
pub enum RemoteChange {
    /// What the named cluster exports has changed.
    Updated(String, Box<Update>),
    /// No Secret names the cluster any more.
    Removed(String),
}

/// What all readers share.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) mesh: Mesh,
    pub(crate) trust_domains: spiffe::RemoteTrustDomains,
    pub(crate) namespace: String,
    pub(crate) sync_timeout: Duration,
    pub(crate) interest: watch::Receiver<Option<Interest>>,
    pub(crate) changes: mpsc::Sender<RemoteChange>,
    pub(crate) state: watch::Sender<State>,
    pub(crate) metrics: Metrics,
}

pub(crate) struct Reader {
    pub(crate) cluster: String,
    pub(crate) context: Arc<Context>,
}

impl Reader {
    /// Runs until the kubeconfig's sender is dropped.
    pub(crate) async fn run(self, mut kubeconfig: watch::Receiver<Kubeconfig>) {
        let connect = |kubeconfig: &mut watch::Receiver<Kubeconfig>, delay| {
            Box::pin(
                self.connect(kubeconfig.borrow_and_update().clone(), delay)
                    .fuse(),
            )
        };
        let mut next = connect(&mut kubeconfig, Duration::ZERO);
        let mut current = Box::pin(Fuse::terminated());
        let mut timeout = Box::pin(tokio::time::sleep(self.context.sync_timeout).fuse());
        loop {
            tokio::select! {
                session = &mut next => {
                    timeout.set(Fuse::terminated());
                    current.set(self.follow(session).fuse());
                }
                failure = &mut current => {
                    self.update_state(|state| state.sync = SyncStatus::Disconnected);
                    self.report(failure);
                    if next.is_terminated() {
                        next = connect(&mut kubeconfig, RECONNECT_DELAY);
                    }
                }
                changed = kubeconfig.changed() => match changed {
                    Ok(()) => next = connect(&mut kubeconfig, Duration::ZERO),
                    Err(_) => return,
                },
                () = &mut timeout => {
                    tracing::warn!("remote cluster is not synced in time, continuing without it");
                    let labels = [("cluster", self.cluster.as_str())];
                    self.context.metrics.counter("remote_cluster_sync_timeouts_total", &labels).increment(1);
                    self.update_state(|state| state.sync = SyncStatus::Timeout);
                }
            }
        }
    }

    /// Tries until a session has read the whole cluster.
    async fn connect(&self, kubeconfig: Kubeconfig, mut delay: Duration) -> Session {
        let Context {
            mesh,
            namespace,
            interest,
            trust_domains,
            ..
        } = &*self.context;
        let mut mesh = mesh.clone();
        if let Some(domain) = trust_domains.of(&self.cluster) {
            mesh.trust_domain = domain.clone();
        }
        loop {
            tokio::time::sleep(delay).await;
            let interest = interest.borrow().clone().unwrap_or_default();
            let reducer = Reducer::new(&self.cluster, &mesh, namespace, interest);
            let failure = match Box::pin(Session::open(&kubeconfig, reducer)).await {
                Ok(session) => return session,
                Err(failure) => failure,
            };
            delay = match failure {
                Failure::Unreachable(_) => RECONNECT_DELAY,
                Failure::Watch(_) => RELIST_DELAY,
            };
            self.report(failure);
        }
    }

    /// Publishes a session's exports and their changes, until it fails.
    async fn follow(&self, mut session: Session) -> Failure {
        let mut interest = self.context.interest.clone();
        let mut is_first = true;
        loop {
            // The interest may also have changed while the session was opened.
            if is_first || interest.has_changed().unwrap_or(false) {
                session
                    .reducer
                    .set_interest(interest.borrow_and_update().clone().unwrap_or_default());
            }
            if let Err(failure) = session.complete().await {
                return failure;
            }
            let update = session.reducer.take_update();
            if is_first || !update.is_empty() {
                let change = RemoteChange::Updated(self.cluster.clone(), Box::new(update));
                // The receiver is dropped only at shutdown.
                _ = self.context.changes.send(change).await;
            }
            if std::mem::take(&mut is_first) {
                tracing::info!("remote cluster synced");
                self.update_state(|state| (state.sync, state.error) = (SyncStatus::Synced, None));
            }
            self.update_state(|state| state.problems = session.problems());
            if let Err(failure) = debounce(&mut session, interest.clone()).await {
                return failure;
            }
        }
    }

    fn report(&self, failure: Failure) {
        let (Failure::Unreachable(mut error) | Failure::Watch(mut error)) = failure;
        error.truncate(error.floor_char_boundary(MAX_ERROR_BYTES));
        let error = error.replace(char::is_control, " ");
        self.update_state(|state| {
            if state.error.as_ref() != Some(&error) {
                tracing::warn!(error, status = %state.sync, "failed to read remote cluster, retrying");
                state.error = Some(error);
            }
        });
    }

    fn update_state(&self, update: impl FnOnce(&mut ReaderState)) {
        self.context.state.send_if_modified(|state| {
            state.readers.get_mut(&self.cluster).is_some_and(|reader| {
                let before = reader.clone();
                update(reader);
                *reader != before
            })
        });
    }
}

/// Waits for a change of the cluster or of the interest, and applies the cluster's changes that follow closely.
async fn debounce(
    session: &mut Session,
    mut interest: watch::Receiver<Option<Interest>>,
) -> Result<(), Failure> {
    tokio::select! {
        result = session.advance() => result?,
        Ok(()) = interest.changed() => {}
    }
    let deadline = Instant::now() + DEBOUNCE_DELAY;
    while Instant::now() < deadline
        && let Ok(result) = tokio::time::timeout_at(deadline, session.advance()).await
    {
        result?;
    }
    Ok(())
}
