// SPDX-License-Identifier: Apache-2.0
//! Hot reload of the CA: tracks the active CA while its files or Secret change and its certificates expire.
//!
//! A new CA is activated as far as the certificates in use allow (see `rotation`). One that is invalid, is not yet
//! valid, or whose certificates the proxies would reject, changes nothing and is reported. An expired CA signs nothing until it is replaced.

mod report;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use admin_api::istiod::ca::CaReport;
use parking_lot::{Mutex, RwLock};
use spiffe::{LinkerdDomain, SpiffeId};
use time::OffsetDateTime;

use crate::authenticate::Caller;
use crate::revocation::Revocations;
use crate::rotation;
use crate::rotation::issued::{Issuance, IssuedCertificates};
use crate::rotation::replicas::{ReplicaCache, ReplicaRecord};
use crate::rotation::sidecars::SidecarRoots;
use crate::rotation::{BlockedStep, SignerChoice};
use crate::signing::chain::FileNames;
use crate::signing::material::CaMaterial;
use crate::signing::serving::{ServingCertificate, ServingName};
use crate::signing::{
    Ca, CaError, CertLifetimes, EXPIRY_WARNING_PERIOD, IssuedNames, SidecarCertificate,
    SidecarRequest, SignError,
};

/// The active CA, and the desired one that it moves towards.
#[derive(Debug)]
pub struct ReloadableCa {
    lifetimes: CertLifetimes,
    names: IssuedNames,
    active: RwLock<Ca>,
    desired: Mutex<DesiredCa>,
    issued: IssuedCertificates,
    replicas: Mutex<ReplicaCache>,
    revocations: Revocations,
    /// From Linkerd's values.
    linkerd_validity: Mutex<Option<crate::signing::Validity>>,
}

/// The desired state, from the files or the Secret.
#[derive(Debug)]
struct DesiredCa {
    /// The CA last loaded, or the active one if loading failed.
    target: Ca,
    /// Why the last load failed.
    load_error: Option<String>,
    /// The problem last logged.
    problem: Option<String>,
    blocked: Vec<BlockedStep>,
    sidecars: SidecarRoots,
}

/// What changed in the active CA.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CaChanges {
    /// The root bundle changed.
    pub roots: bool,
    /// The signing certificate changed.
    pub signer: bool,
}

impl ReloadableCa {
    /// Loads the CA, even if it has expired or is not valid yet.
    ///
    /// # Errors
    /// The material is incomplete or invalid, or proxies would reject certificates with these names.
    pub fn open(
        material: &CaMaterial,
        names: IssuedNames,
        lifetimes: CertLifetimes,
        settle_time: Duration,
        now: SystemTime,
    ) -> Result<Self, CaError> {
        let ca = Ca::load(material, lifetimes)?;
        ca.verify(&names)?;
        if ca.check_validity(now).is_ok() {
            ca.log_activation(now);
        }
        let mut sidecars = SidecarRoots::default();
        remember_bundle(&mut sidecars, material, &ca);
        Ok(Self {
            lifetimes,
            names,
            active: RwLock::new(ca.clone()),
            desired: Mutex::new(DesiredCa {
                target: ca,
                load_error: None,
                problem: None,
                blocked: Vec::new(),
                sidecars,
            }),
            issued: IssuedCertificates::new(settle_time),
            replicas: Mutex::new(ReplicaCache::single_replica()),
            revocations: Revocations::default(),
            linkerd_validity: Mutex::new(None),
        })
    }

    /// The active CA, while a step of a rotation is delayed. The next process needs it for [`Self::resume`].
    pub fn delayed(&self) -> Option<CaMaterial> {
        let desired = self.desired.lock();
        let active = self.active();
        let material = &active.signing.material;
        (!desired.blocked.is_empty()).then(|| material.with_roots(active.root_bundle_pem()))
    }

    /// Goes on with the CA that an earlier process had active, so that its delayed steps still wait. Call it before the first
    /// certificate is issued. A CA without a common root is no rotation, and is taken as it is.
    ///
    /// # Errors
    /// The material is unusable.
    pub fn resume(&self, delayed: &CaMaterial, now: SystemTime) -> Result<(), CaError> {
        let earlier = Ca::load(delayed, self.lifetimes)?;
        earlier.verify(&self.names)?;
        earlier.check_validity(now)?;

        let (own, desired) = (&earlier.bundle.anchors, self.desired().bundle);
        if own.is_subset(&desired.anchors) || own.is_superset(&desired.anchors) {
            earlier.log_activation(now);
            *self.active.write() = earlier;
            self.replicas.lock().inherited_until = Some(now + self.lifetimes.default);
        }
        Ok(())
    }

    /// The revocation lists. They are empty until they are loaded.
    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// The domain of Linkerd's names, while Linkerd support is on.
    pub fn linkerd(&self) -> Option<&LinkerdDomain> {
        self.names.linkerd.as_ref()
    }

    /// Sets the validity of sidecars' certificates. Its lifetime also limits that of all other workloads, which have Linkerd
    /// names too.
    pub fn set_linkerd_validity(&self, validity: Option<crate::signing::Validity>) {
        *self.linkerd_validity.lock() = validity;
    }

    /// Replaces the pods that have a Linkerd sidecar, each given with its `linkerd.io/trust-root-sha256`. Call it
    /// between [`Self::set_desired`] and [`Self::advance`].
    pub fn observe_sidecars<'a>(&self, pods: impl Iterator<Item = (impl Display, &'a str)>) {
        let DesiredCa {
            target, sidecars, ..
        } = &mut *self.desired.lock();
        sidecars.observe(pods, &target.bundle.anchors);
        metrics::gauge!("culvert_linkerd_sidecars_with_other_roots")
            .set(sidecars.behind().len() as f64);
    }

    /// Declares that other replicas may exist. Rotation steps that could affect them wait until their records are read.
    pub fn expect_replicas(&self) {
        *self.replicas.lock() = ReplicaCache::default();
    }

    /// Stores the records of all other replicas, by name. Returns the names of those that can be deleted.
    pub fn update_replicas(
        &self,
        records: BTreeMap<String, ReplicaRecord>,
        now: SystemTime,
    ) -> Vec<String> {
        let mut replicas = self.replicas.lock();
        replicas.update(records, Instant::now());
        replicas.obsolete(now, Instant::now())
    }

    /// This replica's record, to share with the others.
    pub fn record(
        &self,
        now: SystemTime,
        is_authorized: impl FnMut(&Caller, &SpiffeId) -> bool,
    ) -> ReplicaRecord {
        // The order matters: a certificate issued between these two reads is signed by this CA or a later one.
        let active = self.active();
        let certs = self.issued.in_use(now, is_authorized);
        let (signing_root, roots) = (&active.signing.chain.root, &active.bundle.anchors);
        ReplicaRecord::new(signing_root, roots, &certs, Instant::now())
    }

    pub fn active(&self) -> Ca {
        self.active.read().clone()
    }

    /// The CA of the files or the Secret. During a rotation it may not be active yet.
    pub fn desired(&self) -> Ca {
        self.desired.lock().target.clone()
    }

    /// As [`Ca::sign`], and records the issued certificate.
    ///
    /// # Errors
    /// See [`Ca::sign`].
    pub fn sign(
        &self,
        csr_pem: &str,
        identity: &SpiffeId,
        caller: &Caller,
        validity_seconds: i64,
        now: SystemTime,
    ) -> Result<Vec<String>, SignError> {
        let ca = self.active();
        let limit = self
            .linkerd_validity
            .lock()
            .map_or(Duration::MAX, |validity| validity.lifetime);
        let ttl = ca.ttl(validity_seconds)?.min(limit);
        let (chain, not_after) =
            ca.sign_with_expiry(csr_pem, identity, self.linkerd(), ttl, now)?;
        self.record_issued(&ca, caller, identity, not_after);
        Ok(chain)
    }

    /// Issues a certificate that has only the Linkerd name of `identity`, and records it.
    ///
    /// # Errors
    /// The identity has no such name, or the CA is outside its validity period.
    pub fn sign_sidecar(
        &self,
        request: &SidecarRequest,
        identity: &SpiffeId,
        caller: &Caller,
        now: SystemTime,
    ) -> Result<SidecarCertificate, SignError> {
        let name = self.linkerd().and_then(|domain| domain.name(identity));
        let name = name.ok_or(SignError::RequestedNames(
            "the identity has no Linkerd name",
        ))?;
        let ca = self.active();
        let validity = *self.linkerd_validity.lock();
        let certificate = ca.sign_sidecar(request, &name, validity, now)?;
        self.record_issued(&ca, caller, identity, certificate.not_after);
        Ok(certificate)
    }

    fn record_issued(&self, ca: &Ca, caller: &Caller, identity: &SpiffeId, not_after: SystemTime) {
        let issuance = Issuance {
            roots: Arc::clone(&ca.bundle.anchors),
            signing_root: ca.signing.chain.root.clone(),
            not_after,
        };
        self.issued
            .record(caller, identity, issuance, Instant::now());
    }

    /// As [`Ca::issue_serving`].
    ///
    /// # Errors
    /// See [`Ca::issue_serving`].
    pub fn issue_serving(
        &self,
        names: &[ServingName],
        now: SystemTime,
    ) -> Result<ServingCertificate, SignError> {
        self.active().issue_serving(names, now)
    }

    /// Sets the desired CA, or records why it failed to load. [`Self::advance`] decides when it becomes active.
    pub fn set_desired(&self, material: Result<CaMaterial, CaError>) {
        let loaded = material.and_then(|material| {
            let ca = Ca::load(&material, self.lifetimes)?;
            ca.verify(&self.names)?;
            Ok((ca, material))
        });
        let mut desired = self.desired.lock();
        match loaded {
            Ok((ca, material)) => {
                remember_bundle(&mut desired.sidecars, &material, &ca);
                tracing::info!(location = %ca.signing.chain.location, ?ca, "loaded the CA");
                desired.target = ca;
                desired.load_error = None;
            }
            Err(error) => {
                desired.target = self.active();
                desired.load_error = Some(error.to_string());
            }
        }
    }

    /// Activates as much of the desired CA as is safe now. `is_authorized` returns whether a caller may still request
    /// an identity.
    pub fn advance(
        &self,
        now: SystemTime,
        is_authorized: impl FnMut(&Caller, &SpiffeId) -> bool,
    ) -> CaChanges {
        let mut desired = self.desired.lock();
        let active = self.active();
        let expired = active.check_validity(now).err();
        let (next, blocked, problem) = match self.plan(&desired, &active, now, is_authorized) {
            Ok((next, blocked)) => (next, blocked, None),
            Err(problem) => (active.clone(), Vec::new(), Some(problem)),
        };
        let problem = problem
            .or_else(|| desired.load_error.clone())
            .or_else(|| Some(expired.filter(|_| next.same_as(&active))?.to_string()));
        metrics::gauge!("culvert_ca_problem").set(f64::from(problem.is_some()));
        desired.set_problem(problem);
        desired.set_blocked(blocked);
        let changes = CaChanges {
            roots: !next.bundle.same_roots(&active.bundle),
            signer: !next.same_signer(&active),
        };
        if changes != CaChanges::default() {
            next.log_activation(now);
            *self.active.write() = next;
        }
        changes
    }

    /// The CA to activate and the blocked steps, or why the desired CA cannot be used.
    fn plan(
        &self,
        desired: &DesiredCa,
        active: &Ca,
        now: SystemTime,
        is_authorized: impl FnMut(&Caller, &SpiffeId) -> bool,
    ) -> Result<(Ca, Vec<BlockedStep>), String> {
        let target = &desired.target;
        if target.same_as(active) {
            return Ok((active.clone(), Vec::new()));
        }
        target
            .check_validity(now)
            .map_err(|error| error.to_string())?;
        if active.check_validity(now).is_err() {
            // Certificates of an expired CA are unusable anyway, so a gradual rotation would protect nothing.
            return Ok((target.clone(), Vec::new()));
        }
        let certs = self.issued.in_use(now, is_authorized);
        let replicas = self.replicas.lock().peers(now, Instant::now());
        let (before, after) = (active.trust_config(), target.trust_config());
        let step = rotation::step(
            before,
            after,
            &certs,
            &desired.sidecars,
            &replicas,
            Instant::now(),
        )
        .map_err(|swapped| format!("{}: {swapped}", target.signing.chain.location))?;
        let signer = match step.signer {
            SignerChoice::Desired => target,
            SignerChoice::Active => active,
        };

        // A step can combine the active signer with a reissued form of its root.
        let next = signer.with_roots(step.roots);
        if !next.same_as(active) {
            next.verify(&self.names)
                .map_err(|error| error.to_string())?;
        }
        Ok((next, step.blocked))
    }

    /// The progress of the root rotation, and the clients that block it.
    pub fn report(
        &self,
        now: SystemTime,
        is_authorized: impl FnMut(&Caller, &SpiffeId) -> bool,
    ) -> CaReport {
        let certs = self.issued.in_use(now, is_authorized);
        let desired = self.desired.lock();
        let blocked = desired.blocked.iter().map(ToString::to_string).collect();
        let replicas = self.replicas.lock().peers(now, Instant::now());
        let active = self.active();
        CaReport {
            problem: desired.problem.clone(),
            blocked_steps: blocked,
            revocation: self.revocations.report(),
            linkerd: self
                .linkerd()
                .map(|_| report::of_linkerd(&active, &desired.sidecars)),
            ..report::of_ca(&active, &certs, &replicas, now)
        }
    }
}

/// Remembers a bundle as it is stored, which Linkerd's injector uses, and as this CA distributes it.
fn remember_bundle(sidecars: &mut SidecarRoots, material: &CaMaterial, ca: &Ca) {
    let stored = material
        .file(FileNames::of(material).roots)
        .unwrap_or_default();
    sidecars.remember(&String::from_utf8_lossy(stored), &ca.bundle.anchors);
    sidecars.remember(ca.root_bundle_pem(), &ca.bundle.anchors);
}

impl DesiredCa {
    fn set_problem(&mut self, problem: Option<String>) {
        if self.problem == problem {
            return;
        }
        match &problem {
            Some(problem) => {
                tracing::error!(
                    problem,
                    "the configured CA is unusable or cannot be activated"
                );
            }
            None => tracing::info!("the configured CA is usable again"),
        }
        self.problem = problem;
    }

    fn set_blocked(&mut self, blocked: Vec<BlockedStep>) {
        let kinds = |blocked: &[BlockedStep]| -> Vec<_> {
            let kind = |step: &BlockedStep| (step.kind, step.root.clone());
            blocked.iter().map(kind).collect()
        };
        // Log when the blocked steps change, not for each client: there may be thousands.
        if kinds(&self.blocked) != kinds(&blocked) {
            for step in &blocked {
                tracing::info!("root rotation: {step}");
            }
        }
        let blocking: usize = blocked.iter().map(|step| step.count).sum();
        metrics::gauge!("culvert_ca_waits_for_certificates").set(blocking as f64);
        self.blocked = blocked;
    }
}

impl Ca {
    /// Whether both sign with the same certificate chain.
    pub fn same_signer(&self, other: &Self) -> bool {
        let (own, other) = (&self.signing.chain, &other.signing.chain);
        own.signer == other.signer && own.intermediates == other.intermediates
    }

    /// The root of the bundle that the signer chains to. Of a renewed one, the certificate that expires last.
    pub(crate) fn signing_root(&self) -> Option<&rotation::RootCert> {
        let roots = self.bundle.roots.iter();
        let copies = roots.filter(|root| root.anchor == self.signing.chain.root);
        copies.max_by_key(|root| root.not_after)
    }

    /// Whether both have the same signer and the same roots.
    fn same_as(&self, other: &Self) -> bool {
        self.same_signer(other) && self.bundle.same_roots(&other.bundle)
    }

    /// Logs that this CA is now active, and updates the metrics.
    fn log_activation(&self, now: SystemTime) {
        let chain = &self.signing.chain;
        let roots: Vec<_> = self
            .bundle
            .roots
            .iter()
            .map(rotation::RootCert::label)
            .collect();
        tracing::info!(subject = chain.subject, not_after = %chain.not_after(), ?roots, "activated the CA");
        if chain.not_after() < OffsetDateTime::from(now + EXPIRY_WARNING_PERIOD) {
            tracing::warn!(
                location = chain.path,
                subject = chain.subject,
                not_after = %chain.not_after(),
                "the CA expires soon, and no certificate outlives it"
            );
        }
        self.update_metrics();
    }

    /// Sets Istio's expiry gauges.
    fn update_metrics(&self) {
        let chain = &self.signing.chain;
        if let Some(root) = self.signing_root() {
            metrics::gauge!("citadel_server_root_cert_expiry_timestamp")
                .set(root.not_after.unix_timestamp() as f64);
        }
        metrics::gauge!("citadel_server_cert_chain_expiry_timestamp")
            .set(chain.not_after().unix_timestamp() as f64);
    }
}

#[cfg(test)]
mod tests;
