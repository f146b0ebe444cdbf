// SPDX-License-Identifier: Apache-2.0
//! Certificate revocation lists (CRLs, RFC 5280 §5): parses a file and checks certification paths against it. No I/O.
//!
//! A CRL applies to a CA only if that CA's key signed it. A CRL with a matching issuer name but another key is ignored,
//! rather than failing every certificate under that name. A CRL past its `nextUpdate` still applies: revocation is
//! permanent.

use std::collections::HashMap;
use std::fmt;

use parking_lot::Mutex;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::{Error as PemError, PemObject};
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::revocation_list::CertificateRevocationList;

use crate::cert_path::{CertPath, Issuer};

/// The largest file that is read, in bytes.
pub const MAX_LIST_BYTES: usize = 64 << 20;
/// Maximum cached signature checks per CRL; there is one for each root or intermediate with the CRL's issuer name.
const MAX_CACHED_SIGNERS: usize = 64;

/// Why a CRL file is invalid. The whole file is then rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevocationListError {
    /// Larger than [`MAX_LIST_BYTES`].
    #[error("has {0} bytes, more than {MAX_LIST_BYTES}")]
    TooLarge(usize),
    /// Starts like PEM but is malformed.
    #[error("not valid PEM: {0}")]
    Pem(String),
    /// One of its CRLs cannot be parsed.
    #[error("list {number} cannot be read: {reason}")]
    List {
        /// Counted from 1.
        number: usize,
        /// The parser's message.
        reason: String,
    },
}

/// A certificate of a path that a CRL lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokedCertificate {
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// The issuer of the CRL.
    pub issuer: String,
    /// Whether it is a CA certificate, so that all certificates below it are revoked too.
    pub is_ca: bool,
}

impl fmt::Display for RevokedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.is_ca {
            true => "CA certificate",
            false => "certificate",
        };
        write!(
            f,
            "{kind} with serial {} was revoked by {:?}",
            self.serial, self.issuer
        )
    }
}

/// A snapshot of all CRLs in one file.
#[derive(Default)]
pub struct RevocationList {
    lists: Vec<ParsedCrl>,
    /// Positions in `lists`, by the issuer's name.
    by_issuer: HashMap<Box<[u8]>, Vec<usize>>,
}

struct ParsedCrl {
    der: Box<[u8]>,
    entries: CertRevocationList<'static>,
    count: usize,
    issuer: String,
    /// Cached signature checks: CAs with this issuer name, and whether each signed the CRL.
    signers: Mutex<Vec<(Issuer, bool)>>,
}

impl RevocationList {
    /// Parses a file: any number of CRLs in PEM (other blocks are ignored), or one CRL in DER. An empty file is valid.
    ///
    /// # Errors
    /// Names the invalid CRL.
    pub fn parse(bytes: &[u8]) -> Result<Self, RevocationListError> {
        if bytes.len() > MAX_LIST_BYTES {
            return Err(RevocationListError::TooLarge(bytes.len()));
        }
        let mut all = Self::default();
        let content = bytes.trim_ascii();
        if content.is_empty() {
            return Ok(all);
        }
        // Text may precede the first block (RFC 7468 §2), as in the output of `openssl crl -text`.
        let is_pem = content.starts_with(b"-----BEGIN")
            || str::from_utf8(content).is_ok_and(|text| text.contains("\n-----BEGIN"));
        if !is_pem {
            all.add(bytes)?;
            return Ok(all);
        }
        for der in CertificateRevocationListDer::pem_slice_iter(content) {
            let der = der.map_err(|error| RevocationListError::Pem(describe(&error)))?;
            all.add(&der)?;
        }
        Ok(all)
    }

    /// Whether nothing is revoked.
    pub fn is_empty(&self) -> bool {
        self.lists.iter().all(|list| list.count == 0)
    }

    /// How many certificates are revoked.
    pub fn certificates(&self) -> usize {
        self.lists.iter().map(|list| list.count).sum()
    }

    /// The issuers of the lists, in the file's order.
    pub fn issuers(&self) -> impl Iterator<Item = &str> {
        self.lists.iter().map(|list| &*list.issuer)
    }

    /// The lists in PEM, without anything else that their file has.
    pub fn to_pem(&self) -> String {
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        let blocks = self
            .lists
            .iter()
            .map(|list| pem::Pem::new("X509 CRL", &*list.der));
        blocks
            .map(|block| pem::encode_config(&block, config))
            .collect()
    }

    fn add(&mut self, der: &[u8]) -> Result<(), RevocationListError> {
        let number = self.lists.len() + 1;
        let invalid = |reason: String| RevocationListError::List { number, reason };
        let entries = OwnedCertRevocationList::from_der(der)
            .map_err(|error| invalid(error.to_string()))?
            .into();
        let (_, list) =
            CertificateRevocationList::from_der(der).map_err(|error| invalid(error.to_string()))?;
        let list = ParsedCrl {
            count: list.iter_revoked_certificates().count(),
            issuer: list.issuer().to_string(),
            der: der.into(),
            entries,
            signers: Mutex::default(),
        };
        let slot = self.by_issuer.entry(list.entries.issuer().into());
        slot.or_default().push(self.lists.len());
        self.lists.push(list);
        Ok(())
    }

    /// The first certificate of a path that its issuer has revoked.
    pub(crate) fn find(&self, path: &CertPath) -> Option<RevokedCertificate> {
        path.0.iter().enumerate().find_map(|(index, entry)| {
            let indices = self.by_issuer.get(&entry.issuer.name)?;
            let list = indices
                .iter()
                .map(|position| &self.lists[*position])
                .find(|list| {
                    matches!(list.entries.find_serial(&entry.serial), Ok(Some(_)))
                        && list.is_signed_by(&entry.issuer)
                })?;
            Some(RevokedCertificate {
                serial: hex(&entry.serial),
                issuer: list.issuer.clone(),
                is_ca: index > 0,
            })
        })
    }
}

impl ParsedCrl {
    /// Whether this CA's key signed the CRL. The result is cached.
    fn is_signed_by(&self, issuer: &Issuer) -> bool {
        let mut signers = self.signers.lock();
        if let Some((_, signed)) = signers.iter().find(|(known, _)| known == issuer) {
            return *signed;
        }
        let signed = self.verify(issuer);
        if !signed {
            tracing::warn!(
                issuer = self.issuer,
                "ignoring CRL entry: the CRL is signed by a different CA with the same name"
            );
        }
        if signers.len() < MAX_CACHED_SIGNERS {
            signers.push((issuer.clone(), signed));
        }
        signed
    }

    fn verify(&self, issuer: &Issuer) -> bool {
        let (Ok((_, list)), Ok((_, key))) = (
            CertificateRevocationList::from_der(&self.der),
            SubjectPublicKeyInfo::from_der(&issuer.key),
        ) else {
            return false;
        };
        list.verify_signature(&key).is_ok()
    }
}

impl fmt::Debug for RevocationList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevocationList")
            .field("issuers", &self.issuers().collect::<Vec<_>>())
            .field("certificates", &self.certificates())
            .finish()
    }
}

fn describe(error: &PemError) -> String {
    match error {
        // The library quotes the marker as a list of numbers.
        PemError::MissingSectionEnd { end_marker } => format!(
            "truncated before the end of its {}",
            String::from_utf8_lossy(end_marker)
        ),
        other => other.to_string(),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
