// SPDX-License-Identifier: Apache-2.0
//! The certification paths of the latest handshakes.
//!
//! rustls does not expose the path that a handshake has verified, and building it again would double the signature
//! checks of every connection.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use crate::cert_path::CertPath;

/// With more handshakes in progress than this, some paths are built twice.
const MAX_PATHS: usize = 64;

#[derive(Default)]
pub(crate) struct RecentPaths(Mutex<VecDeque<VerifiedChain>>);

struct VerifiedChain {
    /// Leaf first.
    chain: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    path: CertPath,
}

impl RecentPaths {
    pub(crate) fn insert(
        &self,
        chain: Vec<CertificateDer<'static>>,
        roots: Arc<RootCertStore>,
        path: CertPath,
    ) {
        let mut recent = self.0.lock();
        recent.truncate(MAX_PATHS - 1);
        recent.push_front(VerifiedChain { chain, roots, path });
    }

    /// Removes and returns the path of this chain to these roots.
    pub(crate) fn take(
        &self,
        chain: &[CertificateDer<'_>],
        roots: &Arc<RootCertStore>,
    ) -> Option<CertPath> {
        let mut recent = self.0.lock();
        let is_same = |verified: &VerifiedChain| {
            Arc::ptr_eq(&verified.roots, roots) && verified.chain == chain
        };
        let position = recent.iter().position(is_same)?;
        Some(recent.remove(position)?.path)
    }
}
