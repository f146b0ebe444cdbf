// SPDX-License-Identifier: Apache-2.0
//! The revocation lists (CRLs) that are stored with the CA, which the control plane enforces and distributes.
//!
//! A list that is invalid changes nothing and is reported. Removing the file or key revokes nothing any more.

use std::sync::Arc;

use admin_api::istiod::ca::RevocationReport;
use identity::{
    PeerRole, RevocationChecker, RevocationList, RevocationListError, RevocationObserver,
};
use parking_lot::Mutex;

pub use crate::signing::material::CRL_FILE;
use crate::signing::material::CaMaterial;

/// The lists must fit into a ConfigMap.
const MAX_PEM_BYTES: usize = 1_000_000;

/// Why the stored lists are not used.
#[derive(Debug, thiserror::Error)]
enum InvalidList {
    #[error("{0}")]
    Unreadable(String),
    #[error(transparent)]
    Parse(#[from] RevocationListError),
    #[error("has no revocation list")]
    NoList,
    #[error("has {0} bytes as PEM, and at most {MAX_PEM_BYTES} can be distributed")]
    TooLarge(usize),
}

/// The last valid revocation lists.
#[derive(Debug)]
pub struct Revocations {
    checker: RevocationChecker,
    state: Mutex<ListState>,
}

#[derive(Debug, Default)]
struct ListState {
    pem: Option<Arc<str>>,
    problem: Option<String>,
}

/// The services count their own refusals.
struct Uncounted;

impl RevocationObserver for Uncounted {
    fn rejected(&self, _: PeerRole) {}

    fn untracked(&self, _: PeerRole) {}
}

impl Default for Revocations {
    fn default() -> Self {
        Self {
            checker: RevocationChecker::new(Uncounted),
            state: Mutex::default(),
        }
    }
}

impl Revocations {
    /// Checks client certificates against the lists.
    pub fn checker(&self) -> &RevocationChecker {
        &self.checker
    }

    /// The lists to distribute, which are empty if the CA has none. `None` if no valid ones have been loaded.
    pub fn pem(&self) -> Option<Arc<str>> {
        self.state.lock().pem.clone()
    }

    /// Takes the lists of the CA's source, if they are valid.
    pub fn load(&self, material: &CaMaterial) {
        let loaded = match &material.crl_error {
            Some(error) => Err(InvalidList::Unreadable(error.clone())),
            None => self.activate(material.file(CRL_FILE).unwrap_or_default()),
        };
        let location = material.location.describe(CRL_FILE);
        let problem = loaded.err().map(|error| format!("{location}: {error}"));

        metrics::gauge!("culvert_ca_crl_problem").set(f64::from(problem.is_some()));
        if let Some(problem) = &problem {
            tracing::error!(
                problem,
                "the revocation list is invalid; keeping the last valid one"
            );
        }
        self.state.lock().problem = problem;
    }

    /// Takes the lists that an earlier process has distributed, for a start at which those of the source are invalid.
    pub fn restore(&self, pem: &str) {
        if let Err(error) = self.activate(pem.as_bytes()) {
            tracing::error!(%error, "the revocation list that was last distributed is invalid too");
        }
    }

    pub(crate) fn report(&self) -> RevocationReport {
        let list = self.checker.list();
        RevocationReport {
            issuers: list.issuers().map(str::to_owned).collect(),
            certificates: list.certificates(),
            problem: self.state.lock().problem.clone(),
        }
    }

    fn activate(&self, bytes: &[u8]) -> Result<(), InvalidList> {
        let list = RevocationList::parse(bytes)?;
        // Encoded again, so that a key in the same file is not published.
        let pem = list.to_pem();
        if pem.is_empty() && !bytes.trim_ascii().is_empty() {
            return Err(InvalidList::NoList);
        }
        if pem.len() > MAX_PEM_BYTES {
            return Err(InvalidList::TooLarge(pem.len()));
        }

        let certificates = list.certificates();
        self.checker.replace(list);
        metrics::gauge!("culvert_ca_crl_certificates").set(certificates as f64);

        let previous = self.state.lock().pem.replace(pem.as_str().into());
        if previous.as_deref().unwrap_or_default() != pem {
            tracing::info!(certificates, "loaded the revocation list");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use identity::testing::TestCa;

    use super::*;

    fn load(revocations: &Revocations, content: Option<&[u8]>) {
        let directory = tempfile::tempdir().unwrap();
        if let Some(content) = content {
            fs::write(directory.path().join(CRL_FILE), content).unwrap();
        }
        revocations.load(&CaMaterial::from_directory(directory.path()).unwrap());
    }

    fn crl() -> String {
        TestCa::new("root").crl(&[vec![7]])
    }

    #[test]
    fn an_invalid_list_keeps_the_last_valid_one() {
        let crl = crl();
        let revocations = Revocations::default();
        load(&revocations, Some(crl.as_bytes()));
        let valid = revocations.pem();

        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem();
        let many = crl.repeat(1 + MAX_PEM_BYTES / crl.len());
        let huge = " ".repeat(2 << 20);
        for invalid in ["text", &crl[..crl.len() / 2], &key, &many, &huge] {
            load(&revocations, Some(invalid.as_bytes()));
            let report = revocations.report();
            assert!(
                report
                    .problem
                    .is_some_and(|problem| problem.contains(CRL_FILE))
            );
            assert_eq!((report.certificates, revocations.pem()), (1, valid.clone()));
        }
    }

    #[test]
    fn a_removed_list_revokes_nothing() {
        let revocations = Revocations::default();
        load(&revocations, Some(crl().as_bytes()));
        load(&revocations, None);
        assert_eq!(revocations.pem().as_deref(), Some(""));
        assert!(revocations.checker().list().is_empty());
    }

    #[test]
    fn only_the_lists_are_distributed_and_always_as_pem() {
        let crl = crl();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem();
        let der = pem::parse(&crl).unwrap().into_contents();
        for stored in [(key + &crl).into_bytes(), der] {
            let revocations = Revocations::default();
            load(&revocations, Some(&stored));
            assert_eq!(revocations.pem().as_deref(), Some(&*crl));
        }
    }
}
