// SPDX-License-Identifier: Apache-2.0
//! A verified certification path, reduced to what a CRL lookup needs.

use std::sync::Arc;

use rustls::pki_types::SubjectPublicKeyInfoDer;

/// A CA, identified by name and public key. The name alone is ambiguous: a new root often reuses the old root's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Issuer {
    /// The distinguished name in DER, without the outer tag.
    pub(crate) name: Box<[u8]>,
    pub(crate) key: SubjectPublicKeyInfoDer<'static>,
}

/// One certificate of a path, identified by serial number and issuer.
#[derive(Debug, Clone)]
pub(crate) struct PathEntry {
    pub(crate) serial: Box<[u8]>,
    pub(crate) issuer: Arc<Issuer>,
}

/// The certificates of a verified chain below the root, the leaf first.
#[derive(Debug, Clone)]
pub(crate) struct CertPath(pub(crate) Box<[PathEntry]>);
