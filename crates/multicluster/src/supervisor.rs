// SPDX-License-Identifier: Apache-2.0
//! Keeps one reader running per cluster that a remote Secret names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use admin_api::istiod::clusters::SyncStatus;
use cluster::{Batch, Severity, Source};
use model::Mesh;
use model::index::remote::Interest;
use ops::metrics::Metrics;
use ops::task;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use crate::kubeconfig::{Directories, Kubeconfig};
use crate::reader::{Context, Reader, RemoteChange};
use crate::secrets::{Link, RemoteSecrets};
use crate::status::{Clusters, State};

/// While this many changes wait for the index, the readers stop reading.
const QUEUE_SIZE: usize = 16;

/// How remote clusters are read.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The settings of the control plane's own cluster.
    pub mesh: Mesh,
    /// The control plane's namespace, which is also that of the other clusters' control planes.
    pub namespace: String,
    pub trust_domains: spiffe::RemoteTrustDomains,
    pub directories: Directories,
    /// How long a cluster may take to sync before it is reported.
    pub sync_timeout: Duration,
}

/// The changes of all remote clusters. Dropping it stops reading them.
#[derive(Debug)]
pub struct RemoteClusters {
    changes: mpsc::Receiver<RemoteChange>,
    interest: watch::Sender<Option<Interest>>,
    clusters: Clusters,
}

impl RemoteClusters {
    /// Starts the thread that reads the remote clusters. It waits for the first call of [`Self::set_interest`]. `secrets`
    /// may also yield other objects.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(secrets: Source, settings: Settings, metrics: &Metrics) -> io::Result<Self> {
        let (changes_sender, changes) = mpsc::channel(QUEUE_SIZE);
        let (interest, interest_receiver) = watch::channel(None);
        let (state, state_receiver) = watch::channel(State::default());
        let clusters = Clusters(state_receiver);
        register_metrics(metrics, clusters.clone());
        let own_cluster = settings.mesh.cluster_id.clone();
        let supervisor = Supervisor {
            secrets: RemoteSecrets::new(
                settings.namespace.clone(),
                own_cluster,
                settings.directories,
            ),
            readers: BTreeMap::new(),
            context: Arc::new(Context {
                mesh: settings.mesh,
                trust_domains: settings.trust_domains,
                namespace: settings.namespace,
                sync_timeout: settings.sync_timeout,
                interest: interest_receiver,
                changes: changes_sender,
                state,
                metrics: metrics.clone(),
            }),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let running = task::supervised("remote clusters", supervisor.run(secrets));
        let thread = std::thread::Builder::new().name("remote-clusters".to_owned());
        thread.spawn(move || runtime.block_on(running))?;
        Ok(Self {
            changes,
            interest,
            clusters,
        })
    }

    /// A view of the clusters' state.
    pub fn clusters(&self) -> Clusters {
        self.clusters.clone()
    }

    /// Sets what this cluster needs of the others.
    pub fn set_interest(&self, interest: &Interest) {
        if self.interest.borrow().as_ref() != Some(interest) {
            self.interest.send_replace(Some(interest.clone()));
        }
    }

    /// Waits for the next change. A cluster counts as synced only once its first one is queued. Cancel safe.
    pub async fn next(&mut self) -> Option<RemoteChange> {
        self.changes.recv().await
    }

    /// The changes that are queued now.
    pub fn queued(&mut self) -> Vec<RemoteChange> {
        let queued = std::iter::from_fn(|| self.changes.try_recv().ok());
        queued.take(QUEUE_SIZE).collect()
    }
}

struct Supervisor {
    secrets: RemoteSecrets,
    readers: BTreeMap<String, (watch::Sender<Kubeconfig>, JoinHandle<()>)>,
    context: Arc<Context>,
}

impl Supervisor {
    async fn run(mut self, mut source: Source) {
        if self
            .context
            .interest
            .clone()
            .wait_for(Option::is_some)
            .await
            .is_err()
        {
            return;
        }
        let mut is_waiting = true;
        loop {
            let batch = tokio::select! {
                batch = source.next() => batch,
                () = tokio::time::sleep(self.context.sync_timeout), if is_waiting => {
                    is_waiting = false;
                    let namespace = &self.context.namespace;
                    self.set_secrets_error(Some(format!(
                        "remote Secrets are not listed yet: the control plane needs the right to list and watch \
                         Secrets in {namespace}"
                    )));
                    continue;
                }
                () = self.context.changes.closed() => return,
            };
            is_waiting = false;
            self.apply(batch, source.has_atomic_changes()).await;
        }
    }

    async fn apply(&mut self, batch: Batch, is_api_server: bool) {
        // The problems of a directory are those of the local cluster, which reports them.
        let mut problems = batch.problems.iter().filter(|_| is_api_server);
        let error = problems.find(|problem| problem.severity == Severity::Error);
        let error = error.map(|problem| format!("remote Secrets: {problem}"));
        // An error is set before the links and cleared after them, so that a partial list never passes for a whole one.
        if error.is_some() {
            self.set_secrets_error(error.clone());
        }
        for action in batch
            .events
            .into_iter()
            .filter_map(|event| self.secrets.apply(event))
        {
            let labels = [("event", action)];
            self.context
                .metrics
                .counter("remote_cluster_secret_events_total", &labels)
                .increment(1);
        }
        self.reconcile(self.secrets.links()).await;
        self.set_secrets_error(error);
    }

    fn set_secrets_error(&self, error: Option<String>) {
        self.context.state.send_modify(|state| {
            if error.is_some() && error != state.secrets_error {
                tracing::warn!(error, "failed to read remote Secrets");
            }
            state.secrets_error = error;
        });
    }

    async fn reconcile(&mut self, links: Vec<Link>) {
        let wanted = links
            .iter()
            .filter_map(|link| Some((link.cluster.clone(), link.kubeconfig.clone()?)));
        let wanted: BTreeMap<String, Kubeconfig> = wanted.collect();
        let removed = self
            .readers
            .extract_if(.., |cluster, _| !wanted.contains_key(cluster));
        for (cluster, (kubeconfig, reader)) in removed.collect::<Vec<_>>() {
            tracing::info!(cluster, "remote cluster removed");
            // No update may follow the removal.
            drop(kubeconfig);
            _ = reader.await;
            _ = self
                .context
                .changes
                .send(RemoteChange::Removed(cluster))
                .await;
        }
        self.context.state.send_modify(|state| {
            let known = state
                .links
                .iter()
                .flatten()
                .filter_map(|link| link.refused.as_ref());
            let known: BTreeSet<_> = known.collect();
            let refusals = links.iter().filter_map(|link| link.refused.as_ref());
            for reason in refusals.filter(|reason| !known.contains(reason)) {
                tracing::warn!(reason, "remote Secret refused");
            }
            state
                .readers
                .retain(|cluster, _| wanted.contains_key(cluster));
            for cluster in wanted.keys() {
                state.readers.entry(cluster.clone()).or_default();
            }
            state.links = Some(links);
        });
        for (cluster, kubeconfig) in wanted {
            let server = kubeconfig.server();
            match self.readers.get(&cluster) {
                Some((current, _)) if *current.borrow() == kubeconfig => {}
                Some((current, _)) => {
                    tracing::info!(cluster, server, "kubeconfig of remote cluster changed");
                    current.send_replace(kubeconfig);
                }
                None => {
                    tracing::info!(cluster, server, "remote cluster added");
                    let (sender, receiver) = watch::channel(kubeconfig);
                    let span = tracing::warn_span!("remote", cluster);
                    let reader = Reader {
                        cluster: cluster.clone(),
                        context: Arc::clone(&self.context),
                    };
                    let running =
                        task::spawn("remote cluster", reader.run(receiver).instrument(span));
                    self.readers.insert(cluster, (sender, running));
                }
            }
        }
    }
}

/// Describes the metrics, and computes the gauges at each scrape. All but the refusals have istiod's names.
fn register_metrics(metrics: &Metrics, clusters: Clusters) {
    const MANAGED: &str = "istiod_managed_clusters";
    const STATUS: &str = "istiod_remote_cluster_sync_status";
    const REFUSED: &str = "culvert_remote_secrets_refused";
    for (name, help) in [
        (MANAGED, "Clusters that the control plane reads"),
        (STATUS, "1 for the current state of each remote cluster"),
        (
            REFUSED,
            "Keys of remote Secrets whose current value is refused",
        ),
        (
            "remote_cluster_secret_events_total",
            "Changes of remote Secrets",
        ),
        (
            "remote_cluster_sync_timeouts_total",
            "Remote clusters that did not sync in time",
        ),
    ] {
        metrics.describe(name, help);
    }
    metrics
        .gauge(MANAGED, &[("cluster_type", "local")])
        .set(1.0);
    let remote = metrics.gauge(MANAGED, &[("cluster_type", "remote")]);
    let refused = metrics.gauge(REFUSED, &[]);
    // A gauge is never removed, so the series of a removed cluster are set to 0.
    let previous = Mutex::new(BTreeSet::new());
    let registry = metrics.clone();
    metrics.before_scrape(move || {
        use SyncStatus::{Disconnected, Refused, Synced, Syncing, Timeout};
        let statuses = clusters.statuses();
        refused.set(
            statuses
                .iter()
                .filter(|status| status.refused.is_some())
                .count() as f64,
        );
        let read = statuses
            .into_iter()
            .filter(|status| status.sync_status != Refused);
        let current: BTreeMap<_, _> = read.map(|status| (status.id, status.sync_status)).collect();
        remote.set(current.len() as f64);
        let mut previous = previous.lock();
        for cluster in previous.iter().chain(current.keys()) {
            for status in [Synced, Syncing, Timeout, Disconnected] {
                let gauge = registry.gauge(
                    STATUS,
                    &[("cluster", cluster), ("status", &status.to_string())],
                );
                gauge.set(u8::from(current.get(cluster) == Some(&status)));
            }
        }
        *previous = current.into_keys().collect();
    });
}
