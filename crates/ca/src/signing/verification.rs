// SPDX-License-Identifier: Apache-2.0
//! Verifies sample certificates of a CA with the proxies' verifier, before the CA is used.
//!
//! Valid signatures are not enough: name constraints, extended key usages, path lengths and algorithms anywhere in the chain
//! can make every handshake fail.

use std::time::{Duration, SystemTime};

use identity::PeerRole;
use rcgen::{ExtendedKeyUsagePurpose, SanType};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use spiffe::{LinkerdDomain, SpiffeId, TrustDomain};

use super::{
    Ca, CaError, CaMaterial, CertLifetimes, ServingName, SignError, WORKLOAD_USAGES, serving_names,
    workload_names,
};
use crate::rotation::TrustAnchor;

/// The names that the control plane puts into certificates.
#[derive(Debug, Clone)]
pub struct IssuedNames {
    pub trust_domain: TrustDomain,
    /// Set while Linkerd support is on. Workload certificates then also carry their Linkerd name, and sidecars can get certificates.
    pub linkerd: Option<LinkerdDomain>,
    pub serving: Vec<ServingName>,
}

impl Ca {
    /// Checks a CA as the control plane does before it uses one.
    ///
    /// # Errors
    /// What the control plane would report.
    pub fn check(
        material: &CaMaterial,
        names: &IssuedNames,
        now: SystemTime,
    ) -> Result<Self, CaError> {
        let ca = Self::load(material, CertLifetimes::default())?;
        ca.verify(names)?;
        ca.check_validity(now)?;
        Ok(ca)
    }

    /// Whether one of its roots has the name and the key of a certificate in `pem`.
    pub fn has_a_root_of(&self, pem: &str) -> bool {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .flatten()
            .any(|der| {
                x509_parser::parse_x509_certificate(&der).is_ok_and(|(_, root)| {
                    self.bundle
                        .anchors
                        .contains(&TrustAnchor::from_certificate(&root))
                })
            })
    }

    /// Checks that proxies accept a workload's certificate in both roles, and the serving certificate. The validity period is
    /// checked separately, so this verifies them as of just before the chain expires.
    pub(crate) fn verify(&self, names: &IssuedNames) -> Result<(), CaError> {
        // There is no such time if one certificate expired before another was issued.
        self.check_validity(self.signing.chain.not_before().into())?;

        let location = &self.signing.chain.path;
        let not_issued = |error: SignError| CaError::SelfTest {
            location: location.clone(),
            reason: error.to_string(),
        };
        let identity = SpiffeId::new(&names.trust_domain, "default", "default")
            .map_err(|error| not_issued(SignError::Signing(error.to_string())))?;
        let at = self.not_after() - Duration::from_secs(1);

        let workload = workload_names(&identity, names.linkerd.as_ref())
            .and_then(|names| self.sample_chain(names, &WORKLOAD_USAGES, at))
            .map_err(not_issued)?;
        let serving = serving_names(&names.serving)
            .and_then(|names| self.sample_chain(names, &[ExtendedKeyUsagePurpose::ServerAuth], at))
            .map_err(not_issued)?;

        for (certificate, chain, role) in [
            ("a client's certificate", &workload, PeerRole::Client),
            ("a server's certificate", &workload, PeerRole::Server),
            (
                "the control plane's certificate",
                &serving,
                PeerRole::Server,
            ),
        ] {
            identity::validation::verify_chain(chain, self.root_bundle_pem(), role, at).map_err(
                |cause| CaError::Unverifiable {
                    location: location.clone(),
                    certificate,
                    cause,
                },
            )?;
        }
        Ok(())
    }

    /// A leaf and the intermediates. The leaf never leaves this process, so it needs no key of its own.
    fn sample_chain(
        &self,
        names: Vec<SanType>,
        usages: &[ExtendedKeyUsagePurpose],
        at: SystemTime,
    ) -> Result<Vec<CertificateDer<'static>>, SignError> {
        let leaf = self.issue(
            self.signing.issuer.key(),
            names,
            usages.to_vec(),
            super::Validity::of(Duration::ZERO),
            at,
        )?;
        let mut chain = vec![leaf];
        chain.extend(self.signing.chain.intermediates.iter().cloned());
        Ok(chain)
    }
}
