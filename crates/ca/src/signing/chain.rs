// SPDX-License-Identifier: Apache-2.0
//! Parses the CA's material into its signing key and a validated certificate chain up to a root.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cluster::kinds::linkerd;
use identity::validation::is_issued_by;
use rcgen::{KeyPair, PublicKeyData};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use zeroize::Zeroizing;

use super::CaError;
use super::issuer::Issuer;
use super::material::{CaLocation, CaMaterial};
use crate::rotation::{RootCert, TrustAnchor};

/// The certificate chain from the signing certificate to a root.
#[derive(Clone, Debug)]
pub(crate) struct CertChain {
    /// Where the CA was loaded from.
    pub(crate) location: CaLocation,
    /// The file or Secret key of the signing certificate.
    pub(crate) path: String,
    pub(crate) signer: CertificateDer<'static>,
    pub(crate) subject: String,
    /// The signer, its issuer and so on, excluding the root. Empty when the root itself signs.
    pub(crate) intermediates: Vec<CertificateDer<'static>>,
    pub(crate) intermediates_pem: Vec<String>,
    /// The root that the chain ends at.
    pub(crate) root: TrustAnchor,
    /// All trusted roots, including `root`.
    pub(crate) roots: Vec<RootCert>,
    /// The validity periods of the chain's certificates, from the signer to the root.
    pub(crate) validity: Vec<CertValidity>,
}

impl CertChain {
    /// The earliest expiry in the chain.
    pub(crate) fn not_after(&self) -> OffsetDateTime {
        let expiries = self.validity.iter().map(|period| period.not_after);
        expiries
            .min()
            .expect("broken invariant: the chain contains the signer")
    }

    /// The latest start of a validity period in the chain.
    pub(crate) fn not_before(&self) -> OffsetDateTime {
        let starts = self.validity.iter().map(|period| period.not_before);
        starts
            .max()
            .expect("broken invariant: the chain contains the signer")
    }

    /// Checks that every certificate is within its validity period.
    pub(crate) fn check_validity(&self, now: SystemTime) -> Result<(), CaError> {
        let now = OffsetDateTime::from(now);
        self.validity
            .iter()
            .try_for_each(|validity| validity.check(now))
    }
}

/// The validity period of one certificate of the chain.
#[derive(Clone, Debug)]
pub(crate) struct CertValidity {
    location: String,
    subject: String,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
}

impl CertValidity {
    fn check(&self, now: OffsetDateTime) -> Result<(), CaError> {
        let (location, subject) = (self.location.clone(), self.subject.clone());
        if self.not_after <= now {
            return Err(CaError::Expired {
                location,
                subject,
                not_after: self.not_after,
            });
        }
        if self.not_before > now {
            return Err(CaError::NotYetValid {
                location,
                subject,
                not_before: self.not_before,
            });
        }
        Ok(())
    }
}

/// A file naming convention for CA material: Istio's, cert-manager's or Linkerd's.
pub(crate) struct FileNames {
    pub(crate) certificate: &'static str,
    pub(crate) key: &'static str,
    pub(crate) roots: &'static str,
    /// The file of the intermediates, unless they are in the certificate's file.
    pub(crate) chain: Option<&'static str>,
}

pub(crate) const ISTIO: FileNames = FileNames {
    certificate: "ca-cert.pem",
    key: "ca-key.pem",
    roots: "root-cert.pem",
    chain: Some("cert-chain.pem"),
};
const CERT_MANAGER: FileNames = FileNames {
    certificate: "tls.crt",
    key: "tls.key",
    roots: "ca.crt",
    chain: None,
};
/// Linkerd's scheme `linkerd.io/tls`.
const LINKERD: FileNames = FileNames {
    certificate: linkerd::ISSUER_CERTIFICATE_KEY,
    key: linkerd::ISSUER_PRIVATE_KEY,
    roots: linkerd::TRUST_ROOTS_KEY,
    chain: None,
};
/// Linkerd's scheme `kubernetes.io/tls`. Sidecars trust the ConfigMap, so the Secret's `ca.crt` is not used.
const LINKERD_CERT_MANAGER: FileNames = FileNames {
    roots: linkerd::TRUST_ROOTS_KEY,
    ..CERT_MANAGER
};

impl FileNames {
    /// The convention that `material` follows.
    pub(crate) fn of(material: &CaMaterial) -> &'static Self {
        let present = |name: &str| material.file(name).is_some();
        match material.location {
            CaLocation::Linkerd { .. } if present(CERT_MANAGER.certificate) => {
                &LINKERD_CERT_MANAGER
            }
            CaLocation::Linkerd { .. } => &LINKERD,
            _ if CERT_MANAGER.all().any(present) && !ISTIO.all().any(present) => &CERT_MANAGER,
            _ => &ISTIO,
        }
    }

    fn all(&self) -> impl Iterator<Item = &'static str> {
        [
            Some(self.certificate),
            Some(self.key),
            Some(self.roots),
            self.chain,
        ]
        .into_iter()
        .flatten()
    }
}

/// Certificates and the location that they were read from.
struct PemCertificates {
    location: String,
    certificates: Vec<CertificateDer<'static>>,
}

/// All files that a CA may consist of, whether or not they exist.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let names = ISTIO.all().chain(CERT_MANAGER.all());
    names.map(|name| directory.join(name)).collect()
}

/// Parses and validates everything except the validity periods.
pub(crate) fn load(material: &CaMaterial) -> Result<(CertChain, Issuer), CaError> {
    let present = |name: &str| material.file(name).is_some();
    let names = FileNames::of(material);
    if let Some(missing) = names.all().find(|name| !present(name)) {
        return Err(CaError::Incomplete {
            location: material.location.clone(),
            missing,
        });
    }
    let signing = read_certificates(material, names.certificate)?;
    let roots = read_certificates(material, names.roots)?;
    let candidates = match names.chain {
        Some(name) => read_certificates(material, name)?,
        None => PemCertificates {
            location: signing.location.clone(),
            certificates: signing.certificates.clone(),
        },
    };
    let key = read_key(material, names.key)?;
    let chain = build(&material.location, &signing, &candidates, &roots)?;
    let signer = parse(&signing.location, &chain.signer)?;
    if signer.public_key().raw != key.subject_public_key_info() {
        return Err(CaError::KeyMismatch {
            key: material.location.describe(names.key),
            certificate: signing.location,
        });
    }
    let issuer = Issuer::new(&signer, key);
    Ok((chain, issuer))
}

/// Starts each PEM block on a line of its own. It may follow a byte order mark, or a file that had no final newline.
fn pem_text(material: &CaMaterial, name: &str) -> Zeroizing<String> {
    let text = String::from_utf8_lossy(material.file(name).unwrap_or_default());
    let blocks = Vec::from_iter(text.split("-----BEGIN "));
    Zeroizing::new(blocks.join("\n-----BEGIN "))
}

fn read_certificates(material: &CaMaterial, name: &str) -> Result<PemCertificates, CaError> {
    let location = material.location.describe(name);
    let invalid = |reason: String| CaError::InvalidFile {
        location: location.clone(),
        reason,
    };
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem_text(material, name).as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(format!("not valid PEM: {error}")))?;
    if certificates.is_empty() {
        return Err(invalid("contains no certificate in PEM. Convert DER with `openssl x509 -inform der`, and PKCS #7 with `openssl pkcs7 -print_certs`".to_owned()));
    }
    Ok(PemCertificates {
        location,
        certificates,
    })
}

fn read_key(material: &CaMaterial, name: &str) -> Result<KeyPair, CaError> {
    let invalid = |reason: String| CaError::InvalidFile {
        location: material.location.describe(name),
        reason,
    };
    let text = pem_text(material, name);
    if text.contains("ENCRYPTED PRIVATE KEY") || text.contains("4,ENCRYPTED") {
        return Err(invalid(
            "the key is encrypted. Decrypt it with `openssl pkey`".to_owned(),
        ));
    }
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|error| invalid(format!("not a private key in PEM: {error}")))?;
    KeyPair::try_from(&key)
        .map_err(|error| invalid(format!("not a supported signing key: {error}")))
}

fn parse<'c>(
    location: &str,
    certificate: &'c CertificateDer<'_>,
) -> Result<X509Certificate<'c>, CaError> {
    match X509Certificate::from_der(certificate) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(CaError::InvalidFile {
            location: location.to_owned(),
            reason: "trailing bytes after a certificate".to_owned(),
        }),
        Err(error) => Err(CaError::InvalidFile {
            location: location.to_owned(),
            reason: format!("not a certificate: {error}"),
        }),
    }
}

/// A certificate, and the file that it was read from.
#[derive(Clone, Copy)]
struct Located<'a> {
    der: &'a CertificateDer<'static>,
    location: &'a str,
}

impl PemCertificates {
    /// A CA that is renewed with the same name and key may be listed beside its older certificate.
    fn latest_expiry_first(&self) -> Vec<Located<'_>> {
        let location = &self.location;
        let mut all = Vec::from_iter(
            self.certificates
                .iter()
                .map(|der| Located { der, location }),
        );
        all.sort_by_cached_key(|it| {
            let parsed = parse(location, it.der).ok();
            Reverse(parsed.map(|parsed| parsed.validity().not_after))
        });
        all
    }
}

/// A depth-first search for a path to a root, which verifies each signature.
struct PathSearch<'a> {
    roots: &'a PemCertificates,
    intermediates: &'a PemCertificates,
    /// The certificates that have been tried, which also ends a cycle.
    visited: Vec<&'a CertificateDer<'static>>,
}

impl<'a> PathSearch<'a> {
    /// The path from `start` to a root, both included. If there is none, the error is that of the first issuer.
    fn path_from(&mut self, start: Located<'a>) -> Result<Vec<Located<'a>>, CaError> {
        let certificate = parse(start.location, start.der)?;
        check_ca(start.location, &certificate)?;
        if self.roots.certificates.contains(start.der) {
            return Ok(vec![start]);
        }
        self.visited.push(start.der);

        let subject = certificate.subject().to_string();
        let invalid = |reason: String| CaError::InvalidFile {
            location: start.location.to_owned(),
            reason,
        };
        // The chain's file often repeats the root, which counts only among the roots.
        let mut intermediates = self.intermediates.latest_expiry_first();
        intermediates.retain(|it| is_issued_by(it.der, it.der) != Ok(true));

        let mut first_error = None;
        for issuer in [self.roots.latest_expiry_first(), intermediates].concat() {
            let rejected = |cause| invalid(format!("proxies would reject {subject:?}: {cause}"));
            if self.visited.contains(&issuer.der)
                || !is_issued_by(start.der, issuer.der).map_err(rejected)?
            {
                continue;
            }
            match self.path_from(issuer) {
                Ok(rest) => return Ok([vec![start], rest].concat()),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.unwrap_or_else(|| {
            invalid(format!(
                "{subject:?} is signed by {:?}, which is neither a root in {} nor an intermediate in {}",
                certificate.issuer().to_string(),
                self.roots.location,
                self.intermediates.location
            ))
        }))
    }
}

/// Builds the chain from the signer to a root.
fn build(
    ca_location: &CaLocation,
    signing: &PemCertificates,
    candidates: &PemCertificates,
    roots: &PemCertificates,
) -> Result<CertChain, CaError> {
    let signer = Located {
        der: &signing.certificates[0],
        location: &signing.location,
    };
    let mut search = PathSearch {
        roots,
        intermediates: candidates,
        visited: Vec::new(),
    };
    let path = search.path_from(signer)?;
    let (root, intermediates) = path
        .split_last()
        .expect("broken invariant: a path contains its start");

    let validity = path
        .iter()
        .map(|it| check_ca(it.location, &parse(it.location, it.der)?));
    let bundle = roots.certificates.iter().map(|der| {
        let parsed = parse(&roots.location, der)?;
        Ok(RootCert::from_certificate(&parsed, pem(der)))
    });
    Ok(CertChain {
        location: ca_location.clone(),
        path: signing.location.clone(),
        signer: signer.der.clone(),
        subject: parse(signer.location, signer.der)?.subject().to_string(),
        intermediates_pem: intermediates.iter().map(|it| pem(it.der)).collect(),
        intermediates: intermediates.iter().map(|it| it.der.clone()).collect(),
        root: TrustAnchor::from_certificate(&parse(root.location, root.der)?),
        roots: bundle.collect::<Result<_, CaError>>()?,
        validity: validity.collect::<Result<_, _>>()?,
    })
}

/// Checks that the certificate may sign certificates, and returns its validity period.
fn check_ca(location: &str, certificate: &X509Certificate<'_>) -> Result<CertValidity, CaError> {
    let subject = || certificate.subject().to_string();
    let invalid = |reason: &str| CaError::InvalidFile {
        location: location.to_owned(),
        reason: format!("{:?} {reason}", subject()),
    };
    if !certificate.is_ca() {
        return Err(invalid("is not a CA certificate"));
    }
    let usage = certificate
        .key_usage()
        .map_err(|error| invalid(&format!("has a bad key usage: {error}")))?;
    if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err(invalid(
            "may not sign certificates: its key usage lacks keyCertSign",
        ));
    }
    Ok(CertValidity {
        location: location.to_owned(),
        subject: subject(),
        not_before: certificate.validity().not_before.to_datetime(),
        not_after: certificate.validity().not_after.to_datetime(),
    })
}

/// Encodes a certificate as PEM (RFC 7468).
pub(crate) fn pem(certificate: &CertificateDer<'_>) -> String {
    pem::encode_config(
        &pem::Pem::new("CERTIFICATE", certificate.to_vec()),
        pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
    )
}
