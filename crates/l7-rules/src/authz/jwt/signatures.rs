// SPDX-License-Identifier: Apache-2.0
//! Remembers the valid signatures that a thread has seen. A client sends one token many times, and its signature costs as much as the
//! rest of a request.
//!
//! An entry is a digest of the key set's serial number and the whole token, so it holds no credential and counts for no other keys. The
//! claims, the validity period among them, are checked for every request.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use identity::jwks::Jwks;

/// An entry replaces the one with the same first bits.
const SLOTS: usize = 4096;

type Digest = [u8; SHA256_OUTPUT_LEN];

thread_local! {
    static VALID: RefCell<Vec<Option<Digest>>> = RefCell::new(vec![None; SLOTS]);
}

#[derive(Debug)]
pub(super) struct KeySet {
    pub(super) jwks: Jwks,
    /// Unique in this process.
    serial: u64,
}

impl KeySet {
    pub(super) fn new(jwks: Jwks) -> Self {
        static CREATED: AtomicU64 = AtomicU64::new(0);
        let serial = CREATED.fetch_add(1, Ordering::Relaxed);
        Self { jwks, serial }
    }

    /// Whether one of the keys is known to have signed `token`, or else `verify` finds that one has.
    pub(super) fn has_signed(&self, token: &str, verify: impl FnOnce() -> bool) -> bool {
        let mut context = Context::new(&SHA256);
        context.update(&self.serial.to_le_bytes());
        context.update(token.as_bytes());
        let mut digest = Digest::default();
        digest.copy_from_slice(context.finish().as_ref());
        let slot = usize::from(u16::from_le_bytes([digest[0], digest[1]])) % SLOTS;

        VALID.with_borrow_mut(|valid| {
            let is_valid = valid[slot] == Some(digest) || verify();
            if is_valid {
                valid[slot] = Some(digest);
            }
            is_valid
        })
    }
}
