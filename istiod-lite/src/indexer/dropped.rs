// SPDX-License-Identifier: Apache-2.0
//! When each input stopped being needed. No I/O.
//!
//! Its value is forgotten then. If it is needed again, a copy from before that time may be older than what was forgotten.
//! Proxies keep these times with their copies, so they also hold after a restart.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};

use crate::inputs::storage::InputValue;
use crate::inputs::{Input, InputKind, StoredInput};

const MAX_INPUTS: usize = 1 << 16;
/// How many of the latest times each proxy keeps.
const MAX_SEALED: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct DroppedInputs {
    /// By [`id_of`] the input.
    times: HashMap<u64, SystemTime>,
    /// When `times` was last full, which then applies to all inputs.
    cleared_at: Option<SystemTime>,
}

impl DroppedInputs {
    pub(super) fn insert(&mut self, input: &Input) {
        self.insert_id(id_of(input), SystemTime::now());
    }

    /// Takes an entry of another replica's [`Self::values`], and ignores other inputs.
    pub(super) fn adopt(&mut self, other: &StoredInput) {
        if other.input.kind == InputKind::Dropped
            && let Ok(id) = other.input.name.parse()
        {
            self.insert_id(id, other.read_at);
        }
    }

    /// Refuses all values that are older than one that is not needed, and so is not kept.
    pub(super) fn pass_over(&mut self, unused: &StoredInput) {
        self.refuse_until(&unused.input, unused.read_at - Duration::from_nanos(1));
    }

    /// Refuses the values of an input that were confirmed until this time.
    pub(super) fn refuse_until(&mut self, input: &Input, time: SystemTime) {
        self.insert_id(id_of(input), time);
    }

    fn insert_id(&mut self, id: u64, time: SystemTime) {
        if self.times.len() == MAX_INPUTS {
            self.cleared_at = self.times.drain().map(|(_, time)| time).max();
        }
        let latest = self.times.entry(id).or_insert(time);
        *latest = time.max(*latest);
    }

    /// Whether a value is newer than any that was forgotten.
    pub(super) fn allows(&self, value: &StoredInput) -> bool {
        !self.was_dropped_since(&value.input, value.read_at)
            && self.cleared_at.is_none_or(|time| time < value.read_at)
    }

    pub(super) fn was_dropped_since(&self, input: &Input, read_at: SystemTime) -> bool {
        self.times
            .get(&id_of(input))
            .is_some_and(|time| *time >= read_at)
    }

    /// The latest times, in the form that is sealed.
    pub(super) fn values(&self) -> BTreeMap<Input, InputValue> {
        let mut latest: Vec<_> = self.times.iter().collect();
        if latest.len() > MAX_SEALED {
            latest.select_nth_unstable_by_key(MAX_SEALED, |(_, time)| Reverse(**time));
            latest.truncate(MAX_SEALED);
        }

        let values = latest.into_iter().map(|(id, time)| {
            // Only a change of the bytes is sealed again.
            let nanos = time
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .subsec_nanos();
            let value = InputValue {
                bytes: nanos.to_be_bytes().into(),
                read_at: Some(*time),
            };
            (Input::new(InputKind::Dropped, id), value)
        });
        values.collect()
    }
}

/// The same in every release.
fn id_of(input: &Input) -> u64 {
    let hash = digest(&SHA256, input.to_string().as_bytes());
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}
