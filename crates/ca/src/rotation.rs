// SPDX-License-Identifier: Apache-2.0
//! Root certificate rotation: decides which steps are safe to take now. No I/O.
//!
//! ```text
//!  desired files                        takes effect
//!  (a) root-cert.pem: old and new       at once; certificates are delivered with both roots from now on
//!  (b) ca-cert.pem and so on under new  once every client has received the new root with its certificate
//!  (c) root-cert.pem: new               once no certificate in use chains to the old root
//! ```
//! The inputs are the active and the desired CA, and the certificates in use, including those of other replicas. A
//! blocked step leaves the active state unchanged, so updating the files too early does no harm.

pub(crate) mod issued;
pub(crate) mod replicas;
pub(crate) mod sidecars;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use spiffe::SpiffeId;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use xxhash_rust::xxh64::Xxh64;

pub use self::replicas::ReplicaRecord;
use self::replicas::{Blocker, PeerReplica, PeerReplicas};
use self::sidecars::SidecarRoots;

/// A root as verifiers identify it: by subject and public key. A root reissued with the same key is the same anchor.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TrustAnchor {
    subject: Box<[u8]>,
    key: Box<[u8]>,
}

impl TrustAnchor {
    pub(crate) fn from_certificate(certificate: &X509Certificate<'_>) -> Self {
        Self {
            subject: certificate.subject().as_raw().into(),
            key: certificate.public_key().raw.into(),
        }
    }

    /// A short identifier that is the same in every process.
    pub(crate) fn id(&self) -> String {
        let mut hasher = Xxh64::new(0);
        // Length prefixes keep different splits of the same bytes distinct.
        for part in [&self.subject, &self.key] {
            hasher.update(&(part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
        format!("{:016x}", hasher.digest())
    }

    #[cfg(test)]
    pub(crate) fn named(name: &str) -> Self {
        Self {
            subject: name.as_bytes().into(),
            key: Box::from(&b"key"[..]),
        }
    }
}

/// One certificate of the root bundle.
#[derive(Clone, Debug)]
pub(crate) struct RootCert {
    pub(crate) anchor: TrustAnchor,
    pub(crate) pem: String,
    pub(crate) subject: String,
    /// In decimal, as proxies show it.
    pub(crate) serial: String,
    pub(crate) not_after: OffsetDateTime,
}

impl RootCert {
    pub(crate) fn from_certificate(certificate: &X509Certificate<'_>, pem: String) -> Self {
        Self {
            anchor: TrustAnchor::from_certificate(certificate),
            pem,
            subject: certificate.subject().to_string(),
            serial: certificate.tbs_certificate.serial.to_string(),
            not_after: certificate.validity().not_after.to_datetime(),
        }
    }

    pub(crate) fn label(&self) -> String {
        format!("{:?} (serial {})", self.subject, self.serial)
    }
}

/// A CA's signing root and root bundle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrustConfig<'a> {
    /// The root that its certificates chain to.
    pub(crate) signing_root: &'a TrustAnchor,
    pub(crate) roots: &'a [RootCert],
}

impl TrustConfig<'_> {
    fn root(&self, anchor: &TrustAnchor) -> Option<&RootCert> {
        self.roots.iter().find(|root| root.anchor == *anchor)
    }
}

/// The latest certificate that a client received, and the roots delivered with it.
#[derive(Clone, Debug)]
pub(crate) struct IssuedCert {
    pub(crate) identity: SpiffeId,
    /// The pod that requested it.
    pub(crate) caller: Arc<str>,
    pub(crate) roots: Arc<BTreeSet<TrustAnchor>>,
    pub(crate) signing_root: TrustAnchor,
    pub(crate) not_after: SystemTime,
    /// If its roots differ from the previous certificate's: when the client is assumed to have received it.
    pub(crate) settles_at: Option<Instant>,
}

impl IssuedCert {
    pub(crate) fn trusts(&self, anchor: &TrustAnchor, now: Instant) -> bool {
        self.roots.contains(anchor) && self.is_settled(now)
    }

    /// Whether the client is assumed to have received it.
    pub(crate) fn is_settled(&self, now: Instant) -> bool {
        self.settles_at.is_none_or(|settles_at| now >= settles_at)
    }

    pub(crate) fn label(&self) -> String {
        format!("{} by {}", self.identity, self.caller)
    }
}

/// Which CA signs after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignerChoice {
    Active,
    Desired,
}

/// The state to activate.
#[derive(Debug)]
pub(crate) struct RotationStep {
    pub(crate) signer: SignerChoice,
    pub(crate) roots: Vec<RootCert>,
    /// Empty once the desired state is fully active.
    pub(crate) blocked: Vec<BlockedStep>,
}

/// A rotation step that has to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlockedStep {
    pub(crate) kind: StepKind,
    /// The root that it concerns.
    pub(crate) root: String,
    /// How many certificates or replicas block it.
    pub(crate) count: usize,
    /// Their descriptions.
    pub(crate) blockers: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepKind {
    /// Signing under this root, which some clients do not trust yet.
    SwitchSigner,
    /// Removing this root, which some certificates still chain to.
    RemoveRoot,
}

impl std::fmt::Display for BlockedStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { root, count, .. } = self;
        match self.kind {
            StepKind::SwitchSigner => write!(
                f,
                "signing under {root} waits for {count} client(s) that do not trust it yet"
            )?,
            StepKind::RemoveRoot => write!(
                f,
                "dropping {root} waits for {count} client(s) whose certificates are signed under it"
            )?,
        }
        match self.blockers.first() {
            Some(first) => write!(f, ", such as {first}"),
            None => Ok(()),
        }
    }
}

/// The desired bundle both adds and removes roots in one step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the root bundle lacks {lacks} and adds {adds}: clients that trust only the former could not connect to those that trust only the latter; keep both until all clients trust both"
)]
pub(crate) struct RootsSwapped {
    lacks: String,
    adds: String,
}

/// Counts and describes the local and remote blockers of a step. Unknown replicas count as one blocker.
fn collect_blockers(
    local: impl Iterator<Item = String>,
    peers: &PeerReplicas,
    select: impl Fn(&PeerReplica) -> Vec<Blocker>,
) -> (usize, Vec<String>) {
    let mut blockers: Vec<String> = local.collect();
    let mut count = blockers.len();
    match peers {
        PeerReplicas::Known(peers) => {
            for (more, description) in peers.iter().flat_map(select) {
                count += more;
                blockers.push(description);
            }
        }
        PeerReplicas::Unknown => {
            count += 1;
            blockers.push("other or earlier replicas, whose state can't be read".to_owned());
        }
    }
    (count, blockers)
}

/// Decides how far the CA may move from `active` towards `desired`.
pub(crate) fn step(
    active: TrustConfig<'_>,
    desired: TrustConfig<'_>,
    certs: &[IssuedCert],
    sidecars: &SidecarRoots,
    peers: &PeerReplicas,
    now: Instant,
) -> Result<RotationStep, RootsSwapped> {
    let removed = difference(active, desired);
    let added = difference(desired, active);
    if !removed.is_empty() && !added.is_empty() {
        return Err(RootsSwapped {
            lacks: labels(&removed),
            adds: labels(&added),
        });
    }
    let mut blocked = Vec::new();
    let mut signer = SignerChoice::Desired;
    if desired.signing_root != active.signing_root {
        let clients = certs
            .iter()
            .filter(|cert| !cert.trusts(desired.signing_root, now))
            .map(IssuedCert::label);
        let local = clients.chain(sidecars.not_trusting(desired.signing_root));
        let (count, untrusting) =
            collect_blockers(local, peers, |peer| peer.not_trusting(desired.signing_root));
        if !untrusting.is_empty() {
            signer = SignerChoice::Active;
            let root = desired.root(desired.signing_root);
            blocked.push(BlockedStep {
                kind: StepKind::SwitchSigner,
                root: root.map(RootCert::label).unwrap_or_default(),
                count,
                blockers: untrusting,
            });
        }
    }
    let signing_root = match signer {
        SignerChoice::Desired => desired.signing_root,
        SignerChoice::Active => active.signing_root,
    };
    let mut roots = desired.roots.to_vec();
    for root in removed {
        let local = certs
            .iter()
            .filter(|cert| cert.signing_root == root.anchor)
            .map(IssuedCert::label);
        let (count, dependents) =
            collect_blockers(local, peers, |peer| peer.signed_under(&root.anchor));
        if dependents.is_empty() && *signing_root != root.anchor {
            continue;
        }
        roots.push(root.clone());
        blocked.push(BlockedStep {
            kind: StepKind::RemoveRoot,
            root: root.label(),
            count,
            blockers: dependents,
        });
    }
    Ok(RotationStep {
        signer,
        roots,
        blocked,
    })
}

/// The roots that are in `trust` but not in `other`.
fn difference<'a>(trust: TrustConfig<'a>, other: TrustConfig<'_>) -> Vec<&'a RootCert> {
    let is_missing = |root: &&RootCert| other.root(&root.anchor).is_none();
    trust.roots.iter().filter(is_missing).collect()
}

fn labels(roots: &[&RootCert]) -> String {
    let labels: Vec<_> = roots.iter().map(|root| root.label()).collect();
    labels.join(", ")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn anchor(name: &str) -> TrustAnchor {
        TrustAnchor::named(name)
    }

    fn no_peers() -> PeerReplicas {
        PeerReplicas::Known(Vec::new())
    }

    fn root(name: &str) -> RootCert {
        RootCert {
            anchor: anchor(name),
            pem: name.into(),
            subject: name.into(),
            serial: "1".into(),
            not_after: OffsetDateTime::UNIX_EPOCH,
        }
    }

    fn roots(names: &[&str]) -> Vec<RootCert> {
        names.iter().map(|name| root(name)).collect()
    }

    fn cert(account: &str, trusts: &[&str], signing_root: &str) -> IssuedCert {
        IssuedCert {
            identity: format!("spiffe://cluster.local/ns/shop/sa/{account}")
                .parse()
                .unwrap(),
            caller: "istio-system/ztunnel (pod ztunnel-a)".into(),
            roots: Arc::new(trusts.iter().map(|name| anchor(name)).collect()),
            signing_root: anchor(signing_root),
            not_after: SystemTime::UNIX_EPOCH,
            settles_at: None,
        }
    }

    /// Each state is a pair of signer and roots.
    fn check(
        active: (&str, &[&str]),
        desired: (&str, &[&str]),
        certs: &[IssuedCert],
        expected: (&str, &[&str], &[StepKind]),
    ) {
        let (signers, bundles) = (
            [anchor(active.0), anchor(desired.0)],
            [roots(active.1), roots(desired.1)],
        );
        let [before, after] = [0, 1].map(|side: usize| TrustConfig {
            signing_root: &signers[side],
            roots: &bundles[side],
        });
        let step = step(
            before,
            after,
            certs,
            &SidecarRoots::default(),
            &no_peers(),
            Instant::now(),
        )
        .unwrap();
        let signer = match step.signer {
            SignerChoice::Active => active.0,
            SignerChoice::Desired => desired.0,
        };
        let names: BTreeSet<_> = step.roots.iter().map(|root| root.pem.as_str()).collect();
        let blocked: Vec<_> = step.blocked.iter().map(|step| step.kind).collect();
        assert_eq!(
            (signer, names, &blocked[..]),
            (expected.0, expected.1.iter().copied().collect(), expected.2),
            "{active:?} to {desired:?} with {certs:?}"
        );
    }

    const OLD: (&str, &[&str]) = ("old", &["old"]);
    const BOTH: (&str, &[&str]) = ("old", &["old", "new"]);
    const SIGNED: (&str, &[&str]) = ("new", &["old", "new"]);
    const NEW: (&str, &[&str]) = ("new", &["new"]);

    #[test]
    fn an_added_root_is_trusted_at_once() {
        let certs = [cert("web", &["old"], "old")];
        check(OLD, BOTH, &certs, ("old", &["new", "old"], &[]));
    }

    #[test]
    fn the_new_root_signs_once_all_clients_trust_it() {
        let mut certs = vec![
            cert("web", &["old", "new"], "old"),
            cert("db", &["old"], "old"),
        ];
        check(
            BOTH,
            SIGNED,
            &certs,
            ("old", &["new", "old"], &[StepKind::SwitchSigner]),
        );
        certs[1] = cert("db", &["old", "new"], "old");
        check(BOTH, SIGNED, &certs, ("new", &["new", "old"], &[]));
        // The response with the new root may still be in flight.
        certs[1].settles_at = Some(Instant::now() + Duration::from_secs(3600));
        check(
            BOTH,
            SIGNED,
            &certs,
            ("old", &["new", "old"], &[StepKind::SwitchSigner]),
        );
    }

    #[test]
    fn the_old_root_is_removed_once_no_certificate_chains_to_it() {
        let mut certs = vec![
            cert("web", &["old", "new"], "new"),
            cert("db", &["old", "new"], "old"),
        ];
        check(
            SIGNED,
            NEW,
            &certs,
            ("new", &["new", "old"], &[StepKind::RemoveRoot]),
        );
        certs[1] = cert("db", &["old", "new"], "new");
        check(SIGNED, NEW, &certs, ("new", &["new"], &[]));
    }

    #[test]
    fn combined_steps_are_applied_in_order() {
        let certs = [cert("web", &["old"], "old")];
        check(
            OLD,
            SIGNED,
            &certs,
            ("old", &["new", "old"], &[StepKind::SwitchSigner]),
        );
        check(
            BOTH,
            NEW,
            &certs,
            (
                "old",
                &["new", "old"],
                &[StepKind::SwitchSigner, StepKind::RemoveRoot],
            ),
        );
    }

    #[test]
    fn each_step_can_be_rolled_back() {
        let certs = [cert("web", &["old", "new"], "new")];
        check(SIGNED, BOTH, &certs, ("old", &["new", "old"], &[]));
        check(
            BOTH,
            OLD,
            &certs,
            ("old", &["new", "old"], &[StepKind::RemoveRoot]),
        );
        let certs = [cert("web", &["old", "new"], "old")];
        check(BOTH, OLD, &certs, ("old", &["old"], &[]));
    }

    #[test]
    fn unknown_replicas_block_every_step_except_adding_a_root() {
        let (old, new) = (anchor("old"), anchor("new"));
        let bundles = [roots(&["old"]), roots(&["old", "new"]), roots(&["new"])];
        let trust = |signer, bundle: usize| TrustConfig {
            signing_root: signer,
            roots: &bundles[bundle],
        };
        let check = |before, after, expected: &[StepKind]| {
            let step = step(
                before,
                after,
                &[],
                &SidecarRoots::default(),
                &PeerReplicas::Unknown,
                Instant::now(),
            )
            .unwrap();
            let blocked: Vec<_> = step.blocked.iter().map(|step| step.kind).collect();
            assert_eq!(blocked, expected);
        };
        check(trust(&old, 0), trust(&old, 1), &[]);
        check(trust(&old, 1), trust(&new, 1), &[StepKind::SwitchSigner]);
        check(trust(&new, 1), trust(&new, 2), &[StepKind::RemoveRoot]);
    }

    #[test]
    fn disjoint_root_bundles_are_rejected_by_name() {
        let (old, new) = (roots(&["old"]), roots(&["new"]));
        let trust = |roots: &'static str, bundle| (anchor(roots), bundle);
        let ((old_signer, old), (new_signer, new)) = (trust("old", old), trust("new", new));
        let [before, after] =
            [(&old_signer, &old), (&new_signer, &new)].map(|(signer, roots)| TrustConfig {
                signing_root: signer,
                roots: &roots[..],
            });
        let error = step(
            before,
            after,
            &[],
            &SidecarRoots::default(),
            &no_peers(),
            Instant::now(),
        )
        .unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("lacks \"old\" (serial 1) and adds \"new\" (serial 1)"),
            "{text}"
        );
    }
}
