// SPDX-License-Identifier: Apache-2.0
//! Tracks the certificates that this process has issued and that may still be in use.
//!
//! Keeps the latest certificate per caller and identity. The size is bounded by the pods and WorkloadEntries: an entry is
//! dropped once its caller is no longer authorized for the identity, for example because the pod is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use spiffe::SpiffeId;

use super::{IssuedCert, TrustAnchor};
use crate::authenticate::Caller;

/// The certificates that are in use.
#[derive(Debug)]
pub(crate) struct IssuedCertificates {
    entries: Mutex<BTreeMap<(String, SpiffeId), IssuedEntry>>,
    /// How long a response may be in flight, or be lost and requested again, before the client is assumed to have it.
    settle_time: Duration,
}

#[derive(Debug)]
struct IssuedEntry {
    caller: Caller,
    cert: IssuedCert,
}

/// The details of a newly issued certificate.
pub(crate) struct Issuance {
    pub(crate) roots: Arc<BTreeSet<TrustAnchor>>,
    pub(crate) signing_root: TrustAnchor,
    pub(crate) not_after: SystemTime,
}

impl IssuedCertificates {
    pub(crate) fn new(settle_time: Duration) -> Self {
        Self {
            entries: Mutex::default(),
            settle_time,
        }
    }

    pub(crate) fn record(
        &self,
        caller: &Caller,
        identity: &SpiffeId,
        issuance: Issuance,
        now: Instant,
    ) {
        let mut entries = self.entries.lock();
        let key = (caller.key(), identity.clone());
        // A client without a previous certificate trusts no root until this one arrives, so it needs no settle time.
        let settles_at =
            entries
                .get(&key)
                .and_then(|previous| match previous.cert.roots == issuance.roots {
                    true => previous.cert.settles_at,
                    false => Some(now + self.settle_time),
                });
        let cert = IssuedCert {
            identity: identity.clone(),
            caller: caller.to_string().into(),
            roots: issuance.roots,
            signing_root: issuance.signing_root,
            not_after: issuance.not_after,
            settles_at,
        };
        let caller = caller.clone();
        entries.insert(key, IssuedEntry { caller, cert });
    }

    /// Acts as if the settle time had passed.
    #[cfg(test)]
    pub(crate) fn settle(&self) {
        for entry in self.entries.lock().values_mut() {
            entry.cert.settles_at = None;
        }
    }

    /// The unexpired certificates whose callers are still authorized. Evicts all others.
    pub(crate) fn in_use(
        &self,
        now: SystemTime,
        mut is_authorized: impl FnMut(&Caller, &SpiffeId) -> bool,
    ) -> Vec<IssuedCert> {
        let mut entries = self.entries.lock();
        entries.retain(|_, IssuedEntry { caller, cert }| {
            cert.not_after > now && is_authorized(caller, &cert.identity)
        });
        entries.values().map(|entry| entry.cert.clone()).collect()
    }
}
