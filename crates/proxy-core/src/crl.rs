// SPDX-License-Identifier: Apache-2.0
//! Follows the revocation lists in the `CRL_PATH` file and those that a machine gets by xDS, and checks whether this proxy's own
//! certificates are revoked.
//!
//! Supplies the CRLs that the `identity` crate enforces, and updates metrics and readiness. If the file cannot be read,
//! the previous CRLs stay active. A file that does not exist yet revokes nothing.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use identity::{
    CertificateState, Certificates, PeerRole, RevocationChecker, RevocationList,
    RevocationObserver, WorkloadCertificate,
};
use metrics::{Counter, Gauge};
use ops::file_watcher::FileWatcher;
use ops::health::{Readiness, ReadyHandle};
use ops::metrics::Metrics;
use prost::Message as _;
use proto::machine::RevocationLists;
use spiffe::SpiffeId;
use tokio::sync::watch;
use tracing::{error, info, warn};
use xds::{Handler, Rejection, Resource};

use crate::xds_handlers::log_rejections;

const METRIC_HELP: &[(&str, &str)] = &[
    (
        "istio_crl_policy_rejections_total",
        "The total number of handshakes and live connections rejected for a revoked certificate (unstable)",
    ),
    (
        "istio_crl_untracked_connections_total",
        "The total number of connections that a later revocation will not end (unstable)",
    ),
    (
        "culvert_crl_load_failures_total",
        "The total number of times that CRL_PATH could not be read (unstable)",
    ),
    (
        "culvert_crl_certificates",
        "The number of certificates that the revocation lists name (unstable)",
    ),
    (
        "culvert_own_certificates_revoked",
        "The number of this proxy's own certificates that are revoked (unstable)",
    ),
];

/// Receives the control plane's lists, in PEM. A machine mounts no ConfigMap with them.
#[derive(Default)]
pub struct PushedLists(watch::Sender<String>);

impl Handler for PushedLists {
    fn type_url(&self) -> &'static str {
        proto::REVOCATION_LISTS_TYPE_URL
    }

    fn is_required(&self) -> bool {
        false
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        if !removed.is_empty() {
            self.0.send_replace(String::new());
        }
        let mut rejections = Vec::new();
        for resource in resources {
            match decode(&resource.body) {
                Ok(pem) => _ = self.0.send_replace(pem),
                Err(error) => rejections.push(Rejection {
                    name: resource.name.to_string(),
                    reason: error.to_string(),
                }),
            }
        }
        log_rejections(rejections)
    }
}

fn decode(body: &[u8]) -> Result<String, LoadError> {
    let RevocationLists { pem } = RevocationLists::decode(body)?;
    Ok(RevocationList::parse(pem.as_bytes())?.to_pem())
}

/// The CRL watcher, with its metrics and readiness handles.
pub(crate) struct CrlWatcher {
    path: Option<PathBuf>,
    file: FileWatcher,
    /// The file's last valid lists, in PEM.
    from_file: String,
    pushed: watch::Receiver<String>,
    revocation: RevocationChecker,
    loaded_ready: ReadyHandle,
    own_ready: ReadyHandle,
    failures: Counter,
    certificates: Gauge,
    own_revoked: Gauge,
    /// Own certificates whose revocation has already been logged.
    logged: HashMap<SpiffeId, Weak<WorkloadCertificate>>,
}

/// Why lists could not be loaded.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    List(#[from] identity::RevocationListError),
    #[error("{0}")]
    Message(#[from] prost::DecodeError),
}

impl CrlWatcher {
    /// Loads the file for the first time. If it exists but is invalid, the proxy is not ready until it is fixed, since
    /// it would otherwise accept revoked peers.
    pub(crate) fn open(
        path: Option<PathBuf>,
        pushed: Option<&PushedLists>,
        metrics: &Metrics,
        readiness: &Readiness,
    ) -> Self {
        for (name, help) in METRIC_HELP {
            metrics.describe(name, help);
        }
        let mut crl = Self {
            file: FileWatcher::new(path.clone()),
            path,
            from_file: String::new(),
            pushed: pushed.unwrap_or(&PushedLists::default()).0.subscribe(),
            revocation: RevocationChecker::new(CrlMetrics::new(metrics)),
            loaded_ready: readiness.register("revocation list"),
            own_ready: readiness.register("own certificates, one of which is revoked"),
            failures: metrics.counter("culvert_crl_load_failures_total", &[]),
            certificates: metrics.gauge("culvert_crl_certificates", &[]),
            own_revoked: metrics.gauge("culvert_own_certificates_revoked", &[]),
            logged: HashMap::new(),
        };
        crl.own_ready.ready();
        crl.load();
        crl
    }

    /// The checker that enforces the loaded CRLs.
    pub(crate) fn revocation(&self) -> RevocationChecker {
        self.revocation.clone()
    }

    /// Watches the file and the proxy's own certificates. Never returns.
    pub(crate) async fn run(mut self, certificates: Certificates) {
        loop {
            tokio::select! {
                has_changed = self.file.poll_once() => {
                    if has_changed {
                        self.load();
                    }
                }
                Ok(()) = self.pushed.changed() => self.activate(),
            }
            self.check_own_certificates(&certificates);
        }
    }

    /// Enforces the lists of both sources.
    fn activate(&mut self) {
        let pem = format!("{}{}", self.from_file, *self.pushed.borrow_and_update());
        match RevocationList::parse(pem.as_bytes()) {
            Ok(list) => {
                let issuers = list.issuers().collect::<Vec<_>>().join("; ");
                let certificates = list.certificates();
                let ended = self.revocation.replace(list);
                self.certificates.set(certificates as f64);
                info!(issuers, certificates, ended, "revocation lists loaded");
            }
            Err(error) => {
                self.failures.increment(1);
                error!(%error, "the revocation lists cannot be used; keeping the previous ones");
            }
        }
    }

    fn load(&mut self) {
        let Some(path) = &self.path else {
            return self.loaded_ready.ready();
        };
        let result = read(path);
        let path = path.display();
        match result {
            Ok(list) => {
                self.from_file = list.to_pem();
                self.activate();
                self.loaded_ready.ready();
            }
            Err(LoadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                // The default manifests name a file that exists only once the CA has a list.
                if self.from_file.is_empty() {
                    info!(%path, "CRL_PATH: file not found; nothing is revoked");
                } else {
                    warn!(%path, "CRL_PATH: file not found; keeping the previous CRLs");
                }
                self.loaded_ready.ready();
            }
            Err(error) => {
                self.failures.increment(1);
                error!(%path, %error, "CRL_PATH: cannot be read; keeping the previous CRLs");
            }
        }
    }

    /// Peers reject a revoked certificate of ours, so renew it. Until that helps, log an error and report not ready.
    fn check_own_certificates(&mut self, certificates: &Certificates) {
        let mut revoked = HashMap::new();
        if !self.revocation.list().is_empty() {
            for status in certificates.states() {
                let CertificateState::Available { certificate, .. } = status.state else {
                    continue;
                };
                let Some(entry) = certificate.revoked() else {
                    continue;
                };
                let logged = self.logged.get(&status.identity).and_then(Weak::upgrade);
                if logged.is_none_or(|logged| !Arc::ptr_eq(&logged, &certificate)) {
                    error!(identity = %status.identity, revoked = %entry, "own certificate is revoked: peers will reject it; requesting a new one");
                    certificates.renew(&status.identity);
                }
                revoked.insert(status.identity, Arc::downgrade(&certificate));
            }
        }
        self.own_revoked.set(revoked.len() as f64);
        match revoked.is_empty() {
            true => self.own_ready.ready(),
            false => self.own_ready.not_ready(),
        }
        self.logged = revoked;
    }
}

fn read(path: &Path) -> Result<RevocationList, LoadError> {
    if std::fs::metadata(path)?.len() > identity::MAX_LIST_BYTES as u64 {
        return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
    }
    Ok(RevocationList::parse(&std::fs::read(path)?)?)
}

/// The `istio_crl_*` counters, indexed by reporter (source or destination).
struct CrlMetrics {
    rejections: [Counter; 2],
    untracked: [Counter; 2],
}

impl CrlMetrics {
    fn new(metrics: &Metrics) -> Self {
        let per_reporter = |name: &str| {
            ["source", "destination"]
                .map(|reporter| metrics.counter(name, &[("reporter", reporter)]))
        };
        Self {
            rejections: per_reporter("istio_crl_policy_rejections_total"),
            untracked: per_reporter("istio_crl_untracked_connections_total"),
        }
    }
}

impl RevocationObserver for CrlMetrics {
    fn rejected(&self, peer: PeerRole) {
        self.rejections[reporter_index(peer)].increment(1);
    }

    fn untracked(&self, peer: PeerRole) {
        self.untracked[reporter_index(peer)].increment(1);
    }
}

/// If the peer is the server, this proxy reports as the source.
fn reporter_index(peer: PeerRole) -> usize {
    match peer {
        PeerRole::Server => 0,
        PeerRole::Client => 1,
    }
}
