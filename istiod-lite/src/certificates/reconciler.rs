// SPDX-License-Identifier: Apache-2.0
//! The CA's reconcile loop. Reloads the CA and updates what depends on it: the published root bundle and
//! revocation lists, the serving certificate and readiness.
//!
//! Once a second it checks the files or the Secret, the progress of a root rotation, and the clock, which may have
//! jumped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use admin_api::istiod::ca::CaReport;
use ca::authenticate::{Caller, IdentityDenial, NodeAuthorizer};
use ca::signing::ServingName;
use ca::{CaSource, ReloadableCa, ReplicaRecord};
use model::index::Index;
use model::output::xds::{Content, ResourceChange, ResourceKey, ResourceType};
use ops::health::ReadyHandle;
use parking_lot::RwLock;
use prost::Message as _;
use proto::machine::RevocationLists;
use rustls::sign::CertifiedKey;
use spiffe::SpiffeId;

use super::delayed::DelayedCa;
use super::pods::IndexedPods;
use crate::serving::ServingCertResolver;

/// The CA, and what is needed to authorize requests to it.
#[derive(Debug, Clone)]
pub(crate) struct CaContext {
    pub ca: Arc<ReloadableCa>,
    pub authorizer: Arc<NodeAuthorizer>,
    pub index: Arc<RwLock<Index>>,
}

impl CaContext {
    /// The state for `/debug/ca`.
    pub(crate) fn report(&self) -> CaReport {
        self.ca
            .report(SystemTime::now(), self.is_authorized(&self.index.read()))
    }

    /// The state to share with other replicas.
    pub(crate) fn record(&self) -> ReplicaRecord {
        self.ca
            .record(SystemTime::now(), self.is_authorized(&self.index.read()))
    }

    /// The caller's own identity, if its pod or WorkloadEntry matches its credentials.
    pub(crate) fn own_identity(&self, caller: &Caller) -> Result<SpiffeId, IdentityDenial> {
        self.authorizer
            .own_identity(caller, &IndexedPods(&self.index.read()))
    }

    fn is_authorized(&self, index: &Index) -> impl FnMut(&Caller, &SpiffeId) -> bool {
        |caller, identity| {
            let own = self.authorizer.own_identity(caller, &IndexedPods(index));
            own.is_ok_and(|own| own == *identity)
                || self
                    .authorizer
                    .may_impersonate(caller, identity, &IndexedPods(index))
                    .is_ok()
        }
    }
}

/// The inputs and outputs of the reconcile loop.
pub(crate) struct CaReconciler {
    pub context: CaContext,
    /// Where the CA is loaded from.
    pub source: CaSource,
    pub delayed: DelayedCa,
    /// The file that the root bundle is published to.
    pub roots_path: PathBuf,
    /// The file that the revocation lists are published to. None if they are not read.
    pub crl_path: Option<PathBuf>,
    /// Serves the lists by xDS, to machines.
    pub push: Box<dyn Fn(ResourceChange) + Send + Sync>,
    pub resolver: Arc<ServingCertResolver>,
    pub names: Vec<ServingName>,
    pub ready: ReadyHandle,
    /// Fires when another certificate starts to sign.
    pub new_signers: tokio::sync::watch::Sender<()>,
}

impl CaReconciler {
    /// Reconciles once, then continues in the background. A failure to publish the roots is retried and is not fatal:
    /// the previous file is still there, and workloads still need certificates.
    pub(crate) fn start(mut self) {
        let mut renewal = ServingRenewal::default();
        self.advance();
        let valid = self
            .context
            .ca
            .active()
            .check_validity(SystemTime::now())
            .is_ok();
        let mut unpublished = valid && !self.publish();
        let mut crl_unpublished = !self.publish_crl();
        self.push_crl();
        self.renew_serving(&mut renewal, false);
        ops::task::spawn("CA reconciler", async move {
            loop {
                if let Some(material) = self.source.poll().await {
                    if let (Ok(material), Some(_)) = (&material, &self.crl_path) {
                        self.context.ca.revocations().load(material);
                        self.push_crl();
                        crl_unpublished = true;
                    }
                    self.context.ca.set_desired(material);
                }
                crl_unpublished = crl_unpublished && !self.publish_crl();

                let changes = self.advance();
                if changes.signer {
                    self.new_signers.send_replace(());
                }
                // Retry until it succeeds: the disk may be full temporarily.
                unpublished |= changes.roots;
                unpublished = unpublished && !self.publish();
                self.renew_serving(&mut renewal, changes.roots || changes.signer);
                self.delayed.set(self.context.ca.delayed()).await;
            }
        });
    }

    fn advance(&self) -> ca::CaChanges {
        let index = self.context.index.read();
        if self.context.ca.linkerd().is_some() {
            self.context
                .ca
                .observe_sidecars(index.sidecar_trust_roots());
        }
        let is_authorized = self.context.is_authorized(&index);
        self.context.ca.advance(SystemTime::now(), is_authorized)
    }

    /// Writes the active root bundle. Logs a failure and returns false.
    fn publish(&self) -> bool {
        let path = &self.roots_path;
        let written = write_if_changed(path, self.context.ca.active().root_bundle_pem());
        if let Err(error) = &written {
            let path = path.display();
            tracing::error!(%path, %error, "the root certificates can't be written: clients will not see them");
        }
        written.is_ok()
    }

    /// Writes the revocation lists, unless there have never been any. Logs a failure and returns false.
    fn publish_crl(&self) -> bool {
        let (Some(path), Some(pem)) = (&self.crl_path, self.context.ca.revocations().pem()) else {
            return true;
        };
        if pem.is_empty() && !path.exists() {
            return true;
        }

        let written = write_if_changed(path, &pem);
        if let Err(error) = &written {
            let path = path.display();
            tracing::error!(%path, %error, "the revocation list can't be written");
        }
        written.is_ok()
    }

    /// Sends the revocation lists to machines. While no valid ones are known, machines keep theirs.
    fn push_crl(&self) {
        let content = match self.context.ca.revocations().pem() {
            Some(pem) if pem.is_empty() => Content::Absent,
            Some(pem) => {
                let pem = pem.to_string();
                Content::Present(RevocationLists { pem }.encode_to_vec().into())
            }
            None if self.crl_path.is_none() => Content::Absent,
            None => Content::Unknown,
        };
        let key = ResourceKey::new(
            ResourceType::RevocationLists,
            None,
            ca::revocation::CRL_FILE,
        );
        (self.push)(ResourceChange { key, content });
    }

    /// Renews the serving certificate if needed, and updates readiness.
    fn renew_serving(&self, renewal: &mut ServingRenewal, outdated: bool) {
        let now = SystemTime::now();
        if outdated || renewal.needs_renewal(now) {
            match self.issue_serving(now) {
                Ok((certificate, next)) => {
                    self.resolver.replace(Some(certificate));
                    *renewal = next;
                    tracing::info!("issued a new serving certificate");
                }
                // The cause was already logged as an error.
                Err(error) if renewal.failed => {
                    tracing::debug!(%error, "still no serving certificate")
                }
                Err(error) => {
                    renewal.failed = true;
                    tracing::error!(%error, "failed to renew the serving certificate");
                }
            }
        }
        match self.context.ca.active().check_validity(now) {
            Ok(()) => self.ready.ready(),
            Err(_) => self.ready.not_ready(),
        }
    }

    fn issue_serving(
        &self,
        now: SystemTime,
    ) -> anyhow::Result<(Arc<CertifiedKey>, ServingRenewal)> {
        let issued = self.context.ca.issue_serving(&self.names, now)?;
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let certified = CertifiedKey::from_der(issued.chain, issued.key, &provider)?;
        let renewal = ServingRenewal {
            issued: Some((now, issued.renew_at)),
            failed: false,
        };
        Ok((Arc::new(certified), renewal))
    }
}

/// The renewal state of the serving certificate.
#[derive(Debug, Default)]
struct ServingRenewal {
    /// The time of issuance and the time of renewal.
    issued: Option<(SystemTime, SystemTime)>,
    failed: bool,
}

impl ServingRenewal {
    /// Also true if the clock was set back, which leaves the certificate not yet valid.
    fn needs_renewal(&self, now: SystemTime) -> bool {
        self.issued
            .is_none_or(|(issued, renew_at)| now < issued || renew_at <= now)
    }
}

/// Writes a file atomically, and only if it has changed.
fn write_if_changed(path: &Path, pem: &str) -> io::Result<()> {
    // The usual case on a restart, which must also work on a full disk.
    if fs::read(path).is_ok_and(|current| current == pem.as_bytes()) {
        return Ok(());
    }
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let partial = path.with_extension("pem.new");
    fs::write(&partial, pem)
        .and_then(|()| fs::rename(&partial, path))
        .inspect_err(|_| {
            let _leftover = fs::remove_file(&partial);
        })
}
