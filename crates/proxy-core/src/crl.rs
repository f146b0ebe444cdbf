// SPDX-License-Identifier: Apache-2.0
//! Watches the `CRL_PATH` file, reloads it on change, and checks whether this proxy's own certificates are revoked.
//!
//! Supplies the CRLs that the `identity` crate enforces, and updates metrics and readiness. If the file cannot be read,
//! the previous CRLs stay active. A file that does not exist yet revokes nothing.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use identity::{
    CertificateState, Certificates, PeerRole, RevocationChecker, RevocationList,
    RevocationObserver, WorkloadCertificate,
};
use metrics::{Counter, Gauge};
use ops::file_watcher::FileWatcher;
use ops::health::{Readiness, ReadyHandle};
use ops::metrics::Metrics;
use spiffe::SpiffeId;
use tracing::{error, info, warn};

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
        "The number of certificates that CRL_PATH revokes (unstable)",
    ),
    (
        "culvert_own_certificates_revoked",
        "The number of this proxy's own certificates that CRL_PATH revokes (unstable)",
    ),
];

/// The CRL file watcher, with its metrics and readiness handles.
pub(crate) struct CrlWatcher {
    path: PathBuf,
    file: FileWatcher,
    revocation: RevocationChecker,
    loaded_ready: ReadyHandle,
    own_ready: ReadyHandle,
    failures: Counter,
    certificates: Gauge,
    own_revoked: Gauge,
    /// Own certificates whose revocation has already been logged.
    logged: HashMap<SpiffeId, Weak<WorkloadCertificate>>,
}

/// Why the file could not be loaded.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    List(#[from] identity::RevocationListError),
}

impl CrlWatcher {
    /// Loads the file for the first time. If it exists but is invalid, the proxy is not ready until it is fixed, since
    /// it would otherwise accept revoked peers.
    pub(crate) fn open(path: PathBuf, metrics: &Metrics, readiness: &Readiness) -> Self {
        for (name, help) in METRIC_HELP {
            metrics.describe(name, help);
        }
        let mut crl = Self {
            file: FileWatcher::new([path.clone()]),
            path,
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
            if self.file.poll_once().await {
                self.load();
            }
            self.check_own_certificates(&certificates);
        }
    }

    fn load(&mut self) {
        let path = self.path.display();
        match self.read() {
            Ok(list) => {
                let issuers = list.issuers().collect::<Vec<_>>().join("; ");
                let certificates = list.certificates();
                let ended = self.revocation.replace(list);
                self.certificates.set(certificates as f64);
                self.loaded_ready.ready();
                info!(%path, issuers, certificates, ended, "revocation lists loaded");
            }
            Err(LoadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                // The default manifests name a file that exists only once the CA has a list.
                if self.revocation.list().is_empty() {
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

    fn read(&self) -> Result<RevocationList, LoadError> {
        let length = std::fs::metadata(&self.path)?.len();
        if length > identity::MAX_LIST_BYTES as u64 {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }
        Ok(RevocationList::parse(&std::fs::read(&self.path)?)?)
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
