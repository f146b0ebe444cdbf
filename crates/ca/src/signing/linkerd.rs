// SPDX-License-Identifier: Apache-2.0
//! Linkerd's certificate requests, and the check that a running mesh can move to Linkerd's trust anchors.

use std::time::SystemTime;

use rcgen::SubjectPublicKeyInfo;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;

use super::{Ca, CaError, CaMaterial, CertLifetimes, SignError, csr};
use crate::rotation::RootCert;

/// A sidecar's CSR with a valid signature, for exactly one DNS name.
#[derive(Debug)]
pub struct SidecarRequest {
    pub(super) key: SubjectPublicKeyInfo,
}

impl SidecarRequest {
    /// Parses a CSR in DER, which must request `name` and nothing else.
    ///
    /// # Errors
    /// The CSR is invalid, or has other names.
    pub fn parse(der: &[u8], name: &str) -> Result<Self, SignError> {
        let request = csr::parse(der)?;
        let extensions = request.requested_extensions().into_iter().flatten();
        let sans = extensions.flat_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(san) => san.general_names.as_slice(),
            _ => &[],
        });
        if !sans.eq([&GeneralName::DNSName(name)]) {
            let reason = "must have exactly one SAN, the requested identity as a DNS name";
            return Err(SignError::RequestedNames(reason));
        }
        let subject = &request.certification_request_info.subject;
        let mut common_names = subject.iter_common_name().map(|common| common.as_str());
        if !common_names.all(|common| common.is_ok_and(|text| text.is_empty() || text == name)) {
            let reason = "the common name must be empty or the requested identity";
            return Err(SignError::RequestedNames(reason));
        }
        let key = csr::verified_key(&request)?;
        Ok(Self { key })
    }
}

/// A certificate for a sidecar.
#[derive(Debug)]
pub struct SidecarCertificate {
    pub leaf: CertificateDer<'static>,
    /// The issuer, its issuer and so on, excluding the root.
    pub intermediates: Vec<CertificateDer<'static>>,
    pub not_after: SystemTime,
}

impl Ca {
    /// Checks that this CA can replace the mesh's `own` CA without breaking connections. `published` is the root
    /// bundle that the mesh's proxies were last given.
    ///
    /// # Errors
    /// The proxies trust none of this CA's roots, or their certificates are signed under a root that it lacks.
    pub fn check_replaces(&self, own: Option<&CaMaterial>, published: &str) -> Result<(), CaError> {
        let published = CertificateDer::pem_slice_iter(published.as_bytes()).flatten();
        let published = published.filter_map(|der| {
            let (_, certificate) = X509Certificate::from_der(&der).ok()?;
            Some(RootCert::from_certificate(&certificate, String::new()))
        });
        let (shared, foreign): (Vec<_>, Vec<_>) =
            published.partition(|root| self.bundle.anchors.contains(&root.anchor));
        let own = own.and_then(|own| Self::load(own, CertLifetimes::default()).ok());
        let signs = |root: &&RootCert| {
            own.as_ref()
                .is_some_and(|own| own.signing.chain.root == root.anchor)
        };
        match foreign.iter().find(|root| shared.is_empty() || signs(root)) {
            Some(root) => Err(CaError::OtherRoot { root: root.label() }),
            None => Ok(()),
        }
    }
}
