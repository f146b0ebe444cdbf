// SPDX-License-Identifier: Apache-2.0
//! Certificate cache and rotation: one certificate per identity, renewed before it expires.
//!
//! One task per identity fetches, publishes, sleeps and fetches again. Callers on any thread read the latest published
//! state, or wait for the first one. With a [`CertificateFeed`], the task only publishes what the feed sends.
//!
//! ```text
//!              fetched                          renewed
//! Initializing ────────► Available ◄──────────────────────┐
//!      │                     │  half-life: renew ─────────┤
//!      │ failed              │  failed, still valid: keep ┘
//!      ▼                     ▼  failed, expired
//! Unavailable ◄──────────────┘     (retries with backoff, may become Available)
//! ```

mod clock;
mod feed;
mod renewal;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::RwLock;
use spiffe::SpiffeId;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::AbortHandle;

pub use self::feed::{CertificateFeed, FeedSender};
use self::renewal::{FetchContext, Renewer};
use crate::{BoxFuture, CaClient, CertificateError, RevocationChecker, WorkloadCertificate};

/// How many of the [`Config::concurrency`] fetches are reserved for waiting connections.
const RESERVED_FOR_WAITING: usize = 2;

/// The window over which renewals are spread after a clock step. Short, since peers may already reject the
/// certificates.
const CLOCK_STEP_RENEWAL_WINDOW: Duration = Duration::from_secs(1);

/// How certificates are fetched.
#[derive(Debug, Clone)]
pub struct Config {
    /// The requested certificate lifetime.
    pub ttl: Duration,
    /// Maximum concurrent fetches.
    pub concurrency: usize,
    /// Timeout of one request to the CA.
    pub fetch_timeout: Duration,
    /// The backoff after the first failure; it doubles with each further one.
    pub backoff_min: Duration,
    /// The maximum backoff.
    pub backoff_max: Duration,
    /// The maximum backoff while connections are failing for lack of the certificate.
    pub backoff_max_urgent: Duration,
    /// CRLs that the workloads' peers are checked against.
    pub revocation: Option<RevocationChecker>,
    /// Wraps each background task, so that the program notices its panic.
    pub supervise: Supervise,
}

/// Wraps a background task, given its name.
pub type Supervise = fn(&'static str, BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;

impl Default for Config {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(24 * 60 * 60),
            concurrency: 8,
            fetch_timeout: Duration::from_secs(10),
            backoff_min: Duration::from_secs(1),
            backoff_max: Duration::from_secs(30),
            backoff_max_urgent: Duration::from_secs(5),
            revocation: None,
            supervise: |_, task| task,
        }
    }
}

/// What issues the certificates of a cache.
#[derive(Clone)]
pub enum Signer {
    /// This process creates the keys, and decides when to renew.
    Ca(Arc<dyn CaClient>),
    /// An agent does both.
    Feed(Arc<dyn CertificateFeed>),
}

/// Where certificates come from.
pub trait CertificateSource: Send + Sync {
    /// The current certificate of an identity.
    fn certificate(
        &self,
        id: &SpiffeId,
    ) -> BoxFuture<'_, Result<Arc<WorkloadCertificate>, CertificateError>>;
}

/// A set of certificates that never changes.
#[derive(Debug, Default)]
pub struct FixedCertificates(HashMap<SpiffeId, Arc<WorkloadCertificate>>);

impl FromIterator<Arc<WorkloadCertificate>> for FixedCertificates {
    fn from_iter<I: IntoIterator<Item = Arc<WorkloadCertificate>>>(certificates: I) -> Self {
        let by_identity = certificates
            .into_iter()
            .map(|certificate| (certificate.identity().clone(), certificate));
        Self(by_identity.collect())
    }
}

impl CertificateSource for FixedCertificates {
    fn certificate(
        &self,
        id: &SpiffeId,
    ) -> BoxFuture<'_, Result<Arc<WorkloadCertificate>, CertificateError>> {
        let found = self.0.get(id).cloned();
        let found = found.ok_or_else(|| CertificateError::Unknown(id.clone()));
        Box::pin(std::future::ready(found))
    }
}

/// The state of one identity's certificate.
#[derive(Debug, Clone)]
pub enum CertificateState {
    /// The first fetch is in flight.
    Initializing,
    /// A certificate has been fetched, or read from [`CaClient::output`].
    Available {
        /// The latest certificate.
        certificate: Arc<WorkloadCertificate>,
        /// Why it could not be renewed, if the last attempt failed.
        renewal_failure: Option<CertificateError>,
    },
    /// There is no certificate, because of this error.
    Unavailable(CertificateError),
}

impl CertificateState {
    /// Whether the certificate is missing only because no pod with the identity runs.
    pub fn awaits_process(&self) -> bool {
        matches!(self, Self::Unavailable(CertificateError::NoProcess))
    }
}

/// An identity and the state of its certificate.
#[derive(Debug, Clone)]
pub struct CertificateStatus {
    pub identity: SpiffeId,
    pub state: CertificateState,
}

/// The wall clock; injectable for tests.
pub type Clock = Arc<dyn Fn() -> SystemTime + Send + Sync>;

/// The certificate cache for a node's workloads. Clones share their state.
#[derive(Clone)]
pub struct Certificates {
    context: Arc<FetchContext>,
    runtime: Handle,
    entries: Arc<RwLock<HashMap<SpiffeId, Entry>>>,
}

/// One cached identity. Dropping it aborts the renewal task, which releases the private key.
struct Entry {
    state: watch::Receiver<CertificateState>,
    waiting: Arc<Notify>,
    /// Requests an early renewal within the given duration.
    renew: watch::Sender<Duration>,
    task: AbortHandle,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Certificates {
    /// An empty cache. Fetches run on `runtime`, regardless of the caller's runtime.
    pub fn new(ca: Arc<dyn CaClient>, config: Config, runtime: Handle) -> Self {
        Self::with_signer(Signer::Ca(ca), config, runtime)
    }

    /// Like [`Self::new`], for either kind of signer.
    pub fn with_signer(signer: Signer, config: Config, runtime: Handle) -> Self {
        Self::with_clock(signer, config, runtime, Arc::new(SystemTime::now))
    }

    /// The checker that enforces CRLs, if any are configured.
    pub fn revocation(&self) -> Option<&RevocationChecker> {
        self.context.config.revocation.as_ref()
    }

    /// Renews all cached certificates within `spread`, after a root change or a revocation. The current certificates
    /// stay in use until then.
    pub fn renew_all(&self, spread: Duration) {
        for entry in self.entries.read().values() {
            entry.renew.send_replace(spread);
        }
    }

    /// Like [`Self::renew_all`], for one identity and immediately.
    pub fn renew(&self, id: &SpiffeId) {
        if let Some(entry) = self.entries.read().get(id) {
            entry.renew.send_replace(Duration::ZERO);
        }
    }

    /// Like [`Self::new`], with a custom clock.
    pub fn with_clock(signer: Signer, config: Config, runtime: Handle, clock: Clock) -> Self {
        let permits = config.concurrency.max(1);
        let background = permits.saturating_sub(RESERVED_FOR_WAITING).max(1);
        let certificates = Self {
            context: Arc::new(FetchContext {
                signer,
                config,
                clock,
                permits: Arc::new(Semaphore::new(permits)),
                background_permits: Arc::new(Semaphore::new(background)),
            }),
            runtime,
            entries: Arc::default(),
        };
        certificates.watch_clock();
        certificates
    }

    /// Renews all certificates after a wall clock step, since their validity and renewal times were computed with the
    /// old time.
    fn watch_clock(&self) {
        let clock = Arc::clone(&self.context.clock);
        let spread = self.renewal_window(CLOCK_STEP_RENEWAL_WINDOW);
        let entries = Arc::downgrade(&self.entries);
        self.spawn("clock steps", async move {
            let mut detector = clock::StepDetector::new(clock());
            loop {
                tokio::time::sleep(clock::POLL_INTERVAL).await;
                let Some(entries) = entries.upgrade() else {
                    return;
                };
                if let Some(step) = detector.observe(clock()) {
                    tracing::warn!(%step, "system clock stepped, renewing all certificates");
                    for entry in entries.read().values() {
                        entry.renew.send_replace(spread);
                    }
                }
            }
        });
    }

    /// The window over which to spread simultaneous renewals: `max`, capped at 5 % of the TTL. That window yields 10
    /// times the usual renewal rate.
    pub fn renewal_window(&self, max: Duration) -> Duration {
        max.min(self.context.config.ttl / 20)
    }

    /// The current certificate of `id`, fetched on first use.
    ///
    /// Concurrent callers share one fetch. While an identity is unavailable, callers get the last error immediately
    /// instead of waiting for the next attempt, and their call shortens the backoff.
    pub async fn certificate(
        &self,
        id: &SpiffeId,
    ) -> Result<Arc<WorkloadCertificate>, CertificateError> {
        let mut state = self.watch(id, Priority::Waiting);
        let settled = state
            .wait_for(|state| self.is_settled(state))
            .await
            .map_err(|_| CertificateError::Evicted(id.clone()))?;
        let error = match &*settled {
            CertificateState::Available {
                certificate,
                renewal_failure,
            } => {
                if certificate.not_after() > (self.context.clock)() {
                    return Ok(Arc::clone(certificate));
                }
                CertificateError::Expired {
                    identity: id.clone(),
                    reason: match renewal_failure {
                        Some(failure) => failure.to_string(),
                        None => "renewal is in progress".into(),
                    },
                }
            }
            CertificateState::Unavailable(error) => error.clone(),
            CertificateState::Initializing => CertificateError::Evicted(id.clone()),
        };
        drop(settled);
        if let Some(entry) = self.entries.read().get(id) {
            entry.waiting.notify_one();
        }
        Err(error)
    }

    /// Whether a waiting caller can return. Not if the certificate expired between renewals, as after a clock step: a
    /// new certificate or an error is about to be published.
    fn is_settled(&self, state: &CertificateState) -> bool {
        match state {
            CertificateState::Initializing => false,
            CertificateState::Available {
                certificate,
                renewal_failure,
            } => renewal_failure.is_some() || certificate.not_after() > (self.context.clock)(),
            CertificateState::Unavailable(_) => true,
        }
    }

    /// The cached certificate of `id`, unless it has expired. Neither waits nor fetches.
    pub fn cached(&self, id: &SpiffeId) -> Option<Arc<WorkloadCertificate>> {
        let entries = self.entries.read();
        match &*entries.get(id)?.state.borrow() {
            CertificateState::Available { certificate, .. }
                if certificate.not_after() > (self.context.clock)() =>
            {
                Some(Arc::clone(certificate))
            }
            _ => None,
        }
    }

    /// Fetches a certificate in the background, at lower priority than fetches for waiting connections.
    pub fn prefetch(&self, id: SpiffeId) {
        drop(self.watch(&id, Priority::Prefetch));
    }

    /// Drops an identity's key and certificate, and cancels any fetch in flight.
    pub fn evict(&self, id: &SpiffeId) {
        if self.entries.write().remove(id).is_some() {
            tracing::debug!(identity = %id, "certificate evicted");
        }
    }

    /// Every identity and its certificate, ordered by identity.
    pub fn states(&self) -> Vec<CertificateStatus> {
        let mut states: Vec<_> = self
            .entries
            .read()
            .iter()
            .map(|(identity, entry)| CertificateStatus {
                identity: identity.clone(),
                state: entry.state.borrow().clone(),
            })
            .collect();
        states.sort_by(|a, b| a.identity.cmp(&b.identity));
        states
    }

    fn watch(&self, id: &SpiffeId, priority: Priority) -> watch::Receiver<CertificateState> {
        if let Some(entry) = self.entries.read().get(id).filter(|entry| entry.is_alive()) {
            return entry.watch(priority);
        }
        let mut entries = self.entries.write();
        // Another thread may have inserted the entry between the two locks.
        if let Some(entry) = entries.get(id).filter(|entry| entry.is_alive()) {
            return entry.watch(priority);
        }
        let entry = self.start(id.clone());
        let state = entry.watch(priority);
        entries.insert(id.clone(), entry);
        state
    }

    fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let supervised = (self.context.config.supervise)(name, Box::pin(task));
        self.runtime.spawn(supervised).abort_handle()
    }

    fn start(&self, identity: SpiffeId) -> Entry {
        let (publish, state) = watch::channel(CertificateState::Initializing);
        let waiting = Arc::new(Notify::new());
        let (renew, renewal) = watch::channel(Duration::ZERO);
        let context = Arc::clone(&self.context);
        let task = match context.signer.clone() {
            Signer::Ca(ca) => {
                let waiting = Arc::clone(&waiting);
                let renewer = Renewer {
                    identity,
                    ca,
                    context,
                    waiting,
                    renewal,
                    publish,
                };
                self.spawn("certificate renewal", renewer.run())
            }
            Signer::Feed(feed) => self.spawn(
                "certificate feed",
                feed::follow(feed, identity, context, Arc::clone(&waiting), publish),
            ),
        };
        Entry {
            state,
            waiting,
            renew,
            task,
        }
    }
}

impl CertificateSource for Certificates {
    fn certificate(
        &self,
        id: &SpiffeId,
    ) -> BoxFuture<'_, Result<Arc<WorkloadCertificate>, CertificateError>> {
        let id = id.clone();
        Box::pin(async move { Self::certificate(self, &id).await })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    /// No connection is waiting yet.
    Prefetch,
    /// A connection is waiting.
    Waiting,
}

impl Entry {
    fn watch(&self, priority: Priority) -> watch::Receiver<CertificateState> {
        if priority == Priority::Waiting
            && matches!(*self.state.borrow(), CertificateState::Initializing)
        {
            self.waiting.notify_one();
        }
        self.state.clone()
    }

    /// False once the task has ended, which happens only on runtime shutdown or a panic.
    fn is_alive(&self) -> bool {
        self.state.has_changed().is_ok()
    }
}
