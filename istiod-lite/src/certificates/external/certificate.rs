// SPDX-License-Identifier: Apache-2.0
//! The control plane's serving certificate from an external signer, verified as a proxy would verify it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use admin_api::istiod::ca::{CaReport, RootReport, SignerReport};
use identity::validation::{ChainRejection, has_san, verify_chain};
use identity::{PeerRole, WorkloadCertificate};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::parse_x509_certificate;

pub(super) const ROOTS_FILE: &str = "root-cert.pem";
const PEM_END: &str = "-----END CERTIFICATE-----";

#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableCertificate {
    #[error("{} is missing or is not valid PEM", .0.display())]
    File(PathBuf),
    #[error(transparent)]
    Invalid(#[from] rustls::Error),
    #[error("proxies would reject it: {0}")]
    Chain(#[from] ChainRejection),
    #[error("it lacks the DNS name {0}. Add the name to its Certificate or registration entry")]
    Name(String),
}

#[derive(Debug)]
pub(in crate::certificates) struct ExternalCertificate {
    pub(super) key: Arc<CertifiedKey>,
    pub(super) not_after: OffsetDateTime,
    issuer: String,
    roots_pem: String,
}

impl ExternalCertificate {
    pub(super) fn from_files(directory: &Path, host: &str) -> Result<Self, UnusableCertificate> {
        // A parser's error could quote the key.
        let [chain, key, roots] =
            ["tls.crt", "tls.key", ROOTS_FILE].map(|name| directory.join(name));
        let chain = CertificateDer::pem_file_iter(&chain)
            .and_then(Iterator::collect)
            .map_err(|_| UnusableCertificate::File(chain.clone()))?;
        let key = PrivateKeyDer::from_pem_file(&key).map_err(|_| UnusableCertificate::File(key))?;
        let roots =
            std::fs::read_to_string(&roots).map_err(|_| UnusableCertificate::File(roots))?;

        let key = CertifiedKey::from_der(chain, key, &identity::tls::public_provider())?;
        Self::verified(Arc::new(key), roots, host)
    }

    pub(super) fn from_svid(
        svid: &WorkloadCertificate,
        host: &str,
    ) -> Result<Self, UnusableCertificate> {
        Self::verified(Arc::clone(svid.certified_key()), svid.roots_pem(), host)
    }

    fn verified(
        key: Arc<CertifiedKey>,
        roots_pem: String,
        host: &str,
    ) -> Result<Self, UnusableCertificate> {
        verify_chain(&key.cert, &roots_pem, PeerRole::Server, SystemTime::now())?;
        let leaf = key.end_entity_cert()?;
        if !has_san(leaf, host) {
            return Err(UnusableCertificate::Name(host.to_owned()));
        }

        let (_, leaf) = parse_x509_certificate(leaf)
            .map_err(|_| rustls::Error::from(rustls::CertificateError::BadEncoding))?;
        Ok(Self {
            not_after: leaf.validity().not_after.to_datetime(),
            issuer: leaf.issuer().to_string(),
            key: Arc::clone(&key),
            roots_pem,
        })
    }

    pub(in crate::certificates) fn roots_pem(&self) -> String {
        self.roots_pem.clone()
    }

    pub(in crate::certificates) fn signing_root_pem(&self) -> Option<String> {
        let mut roots = self.roots_pem.split_inclusive(PEM_END);
        let root = roots.find(|root| {
            verify_chain(&self.key.cert, root, PeerRole::Server, SystemTime::now()).is_ok()
        });
        root.map(str::to_owned)
    }

    /// The signer does not say who has which root, so the counts stay zero.
    pub(super) fn report(&self) -> CaReport {
        let signing_root = describe_roots(&self.signing_root_pem().unwrap_or_default()).pop();
        CaReport {
            can_sign: true,
            signer: SignerReport {
                subject: self.issuer.clone(),
                not_after: self.not_after.format(&Rfc3339).unwrap_or_default(),
                root_serial: signing_root.unwrap_or_default().serial,
            },
            roots: describe_roots(&self.roots_pem),
            ..CaReport::default()
        }
    }
}

fn describe_roots(pem: &str) -> Vec<RootReport> {
    let describe = |der: CertificateDer<'_>| {
        let (_, root) = parse_x509_certificate(&der).ok()?;
        Some(RootReport {
            subject: root.subject().to_string(),
            serial: root.serial.to_string(),
            not_after: root
                .validity()
                .not_after
                .to_datetime()
                .format(&Rfc3339)
                .ok()?,
            ..RootReport::default()
        })
    };
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .flatten()
        .filter_map(describe)
        .collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    const HOST: &str = "istiod.istio-system.svc";

    fn root(name: &str) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap()
    }

    fn read(
        name: &str,
        issuer: &CertifiedIssuer<'_, KeyPair>,
        roots: String,
    ) -> Result<ExternalCertificate, UnusableCertificate> {
        let directory = tempfile::tempdir().unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = CertificateParams::new([name.to_owned()])
            .unwrap()
            .signed_by(&key, issuer)
            .unwrap();
        for (file, text) in [
            ("tls.crt", leaf.pem()),
            ("tls.key", key.serialize_pem()),
            (ROOTS_FILE, roots),
        ] {
            std::fs::write(directory.path().join(file), text).unwrap();
        }
        ExternalCertificate::from_files(directory.path(), HOST)
    }

    #[test]
    fn the_report_names_the_signing_root_among_several() {
        let new = root("new");
        let report = read(HOST, &new, root("old").pem() + &new.pem())
            .unwrap()
            .report();
        assert_eq!(report.roots[1].subject, "CN=new");
        assert_eq!(report.signer.root_serial, report.roots[1].serial);
    }

    #[test]
    fn a_certificate_that_proxies_would_reject_is_not_used() {
        let issuer = root("issuer");
        assert!(matches!(
            read("other.svc", &issuer, issuer.pem()),
            Err(UnusableCertificate::Name(_))
        ));
        assert!(matches!(
            read(HOST, &issuer, root("other").pem()),
            Err(UnusableCertificate::Chain(ChainRejection::UnknownRoot))
        ));
    }
}
