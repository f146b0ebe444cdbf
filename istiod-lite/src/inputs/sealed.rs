// SPDX-License-Identifier: Apache-2.0
//! The copies of inputs that proxies keep: one for each owner, in the stored format, encrypted and authenticated. No I/O.
//!
//! A proxy can neither read nor change a copy. It can return an old one, which loses to any newer value.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use bytes::Bytes;
use prost::Message as _;
use proto::ads::{DeltaDiscoveryResponse, InputCopies};
use tokio::time::Instant;

use super::format::{self, MAX_DOCUMENT_BYTES, StoredInput};
use super::storage::{Document, InputValue, Values, hash_of, owners};
use super::{Input, UnknownInputs};

/// Every proxy gets each copy, so an owner's changes are sent at 1 kB/s on average, after a burst of 64 kB.
const TIME_PER_BYTE: Duration = Duration::from_millis(1);
const BURST: Duration = Duration::from_secs(64);

/// Identifies a copy: the start of its random nonce.
pub(crate) fn id_of(copy: &[u8]) -> Option<u64> {
    copy.first_chunk().copied().map(u64::from_be_bytes)
}

/// The inputs in a copy. `None` if another key has sealed it, or if it was changed.
pub(crate) fn open(key: &LessSafeKey, mut copy: Vec<u8>) -> Option<Vec<StoredInput>> {
    let (nonce, sealed) = copy.split_first_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    format::decode(key.open_in_place(nonce, Aad::empty(), sealed).ok()?).ok()
}

fn seal(key: &LessSafeKey, mut document: Vec<u8>) -> Option<Vec<u8>> {
    let mut nonce = [0; NONCE_LEN];
    aws_lc_rs::rand::fill(&mut nonce).ok()?;
    let unique = Nonce::assume_unique_for_key(nonce);
    key.seal_in_place_append_tag(unique, Aad::empty(), &mut document)
        .ok()?;
    Some([&nonce[..], &document].concat())
}

/// The copies of one document's owners.
pub(crate) struct SealedCopies {
    document: Document,
    owners: BTreeMap<String, OwnerCopy>,
}

struct OwnerCopy {
    /// Of the values that were sealed last. `None` if they must be sealed again.
    hash: Option<u64>,
    /// Of each value at the last update, sealed or not.
    seen: BTreeMap<Input, u64>,
    /// The id of the copy, and an encoded response that adds it.
    sealed: Option<(u64, Bytes)>,
    /// When the bytes that were sent are paid for.
    paid_at: Instant,
}

/// What an update could not pass on to the proxies.
#[derive(Debug, Default)]
pub(crate) struct Unsealed {
    /// Whether the rate limit has held back any value.
    pub(crate) is_delayed: bool,
    /// The inputs that have changed since the last update, and whose new value no copy has.
    pub(crate) superseded: Vec<Input>,
}

/// What sealing depends on, apart from the values.
pub(crate) struct SealContext<'a> {
    pub(crate) key: &'a LessSafeKey,
    pub(crate) unknown: &'a UnknownInputs,
    /// The inputs that were just taken from a proxy. No rate limit may give it older ones back.
    pub(crate) adopted: &'a BTreeSet<Input>,
    pub(crate) now: Instant,
}

impl SealedCopies {
    pub(crate) fn new(document: Document) -> Self {
        let owners = BTreeMap::new();
        Self { document, owners }
    }

    /// The id of each copy, with an encoded response that adds it.
    pub(crate) fn responses(&self) -> impl Iterator<Item = (u64, Bytes)> {
        self.owners
            .values()
            .filter_map(|owner| owner.sealed.clone())
    }

    /// Has unchanged values sealed again, with the current time and key.
    pub(crate) fn expire(&mut self) {
        self.owners.values_mut().for_each(|owner| owner.hash = None);
    }

    /// Seals the values that have changed.
    pub(crate) fn update(&mut self, values: Values, context: &SealContext<'_>) -> Unsealed {
        let now = context.now;
        self.owners.retain(|name, owner| {
            let exists = values.contains_key(name);
            if !exists {
                owner.withdraw();
            }
            exists || owner.paid_at > now
        });

        let mut unsealed = Unsealed::default();
        let mut changes = Vec::new();
        for (name, inputs) in values {
            let owner = self.owners.entry(name.clone()).or_insert(OwnerCopy {
                hash: None,
                seen: BTreeMap::new(),
                sealed: None,
                paid_at: now,
            });
            let hash = Some(hash_of(&inputs));
            if owner.hash == hash {
                continue;
            }
            let changed = owner.see(&inputs);
            let is_adopted = inputs.keys().any(|input| context.adopted.contains(input));
            if owner.paid_at > now + BURST && !is_adopted {
                unsealed.is_delayed = true;
                unsealed.superseded.extend(changed);
                continue;
            }

            changes.push((name.clone(), changed));
            owner.hash = hash;
            owner.sealed = response(self.document, [(name, inputs)].into(), context);
            let bytes = u32::try_from(owner.bytes()).unwrap_or(u32::MAX);
            owner.paid_at = owner.paid_at.max(now) + TIME_PER_BYTE * bytes;
        }

        self.withdraw_largest();
        let left_out = changes
            .into_iter()
            .filter(|(name, _)| self.owners[name].sealed.is_none());
        unsealed
            .superseded
            .extend(left_out.flat_map(|(_, changed)| changed));
        unsealed
    }

    /// Keeps the smallest copies that fit in one document.
    fn withdraw_largest(&mut self) {
        let mut owners: Vec<_> = self.owners.values_mut().collect();
        owners.sort_by_key(|owner| owner.bytes());
        let mut total = 0;
        for owner in owners {
            total += owner.bytes();
            if total > MAX_DOCUMENT_BYTES {
                owner.withdraw();
            }
        }
    }
}

impl OwnerCopy {
    /// Returns the inputs that had another value at the last call.
    fn see(&mut self, inputs: &BTreeMap<Input, InputValue>) -> Vec<Input> {
        let hashes = inputs
            .iter()
            .map(|(input, value)| (input.clone(), hash_of(&value.bytes)));
        let before = std::mem::replace(&mut self.seen, hashes.collect());
        let changed = before
            .into_iter()
            .filter(|(input, old)| self.seen.get(input).is_some_and(|new| new != old));
        changed.map(|(input, _)| input).collect()
    }

    fn bytes(&self) -> usize {
        self.sealed
            .as_ref()
            .map_or(0, |(_, response)| response.len())
    }

    fn withdraw(&mut self) {
        self.hash = None;
        self.sealed = None;
    }
}

/// `None` if the values are too large.
fn response(document: Document, values: Values, context: &SealContext<'_>) -> Option<(u64, Bytes)> {
    let encoded = format::encode(owners(values, context.unknown), document.max_owner_bytes());
    let encoded = encoded.ok().filter(|encoded| encoded.left_out.is_empty())?;
    let copy = seal(context.key, encoded.bytes)?;
    let id = id_of(&copy)?;

    let response = DeltaDiscoveryResponse {
        input_copies: Some(InputCopies {
            added: [(id, copy)].into(),
            ..InputCopies::default()
        }),
        ..DeltaDiscoveryResponse::default()
    };
    Some((id, response.encode_to_vec().into()))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::aead::{AES_256_GCM, UnboundKey};

    use super::super::InputKind;
    use super::*;

    fn key(byte: u8) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[byte; 32]).unwrap())
    }

    /// Gives each owner a new value of this many KiB, which does not compress.
    fn seal_new_values(copies: &mut SealedCopies, sizes: &[usize], now: Instant) -> Unsealed {
        let values = sizes.iter().enumerate().map(|(owner, size)| {
            let mut value = vec![0; size << 10];
            aws_lc_rs::rand::fill(&mut value).unwrap();
            let input = Input::new(InputKind::Jwks, &owner);
            (owner.to_string(), [(input, value.into())].into())
        });
        let context = SealContext {
            key: &key(1),
            unknown: &UnknownInputs::default(),
            adopted: &BTreeSet::new(),
            now,
        };
        copies.update(values.collect(), &context)
    }

    /// Returns the ids of the copies.
    fn update(copies: &mut SealedCopies, sizes: &[usize], now: Instant) -> Vec<u64> {
        seal_new_values(copies, sizes, now);
        copies.responses().map(|(id, _)| id).collect()
    }

    #[test]
    fn only_an_unchanged_copy_of_the_same_key_opens() {
        let copy = seal(&key(1), Vec::new()).unwrap();
        assert!(open(&key(1), copy.clone()).is_some());
        assert!(open(&key(2), copy.clone()).is_none());
        for position in 0..copy.len() {
            let mut changed = copy.clone();
            changed[position] ^= 1;
            assert!(open(&key(1), changed).is_none());
            assert!(open(&key(1), copy[..position].to_vec()).is_none());
        }
    }

    #[test]
    fn the_rate_limit_delays_only_the_owner_that_exceeds_it() {
        let mut copies = SealedCopies::new(Document::Keys);
        let now = Instant::now();
        let first = update(&mut copies, &[100, 1], now);
        let second = update(&mut copies, &[100, 1], now);
        assert_eq!(first[0], second[0]);
        assert_ne!(first[1], second[1]);
        assert_ne!(first[0], update(&mut copies, &[100, 1], now + BURST)[0]);
    }

    #[test]
    fn a_value_that_is_delayed_or_too_large_supersedes_the_one_before_it() {
        let now = Instant::now();
        for (first, second) in [(100, 100), (1, 1100)] {
            let mut copies = SealedCopies::new(Document::Keys);
            assert_eq!(
                seal_new_values(&mut copies, &[first, 1], now).superseded,
                []
            );

            let superseded = seal_new_values(&mut copies, &[second, 1], now).superseded;

            assert_eq!(superseded, [Input::new(InputKind::Jwks, "0")]);
        }
    }

    #[test]
    fn the_largest_copy_is_left_out_when_not_all_fit() {
        let mut copies = SealedCopies::new(Document::Keys);
        update(&mut copies, &[600, 500, 1], Instant::now());
        let sizes = copies.responses().map(|(_, response)| response.len() >> 10);
        assert!(sizes.eq([500, 1]));
    }
}
