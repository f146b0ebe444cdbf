// SPDX-License-Identifier: Apache-2.0
//! When each input stopped being needed. No I/O.
//!
//! Its value is forgotten then. If it is needed again, a copy from before that time may be older than what was forgotten.

use std::collections::HashMap;
use std::time::SystemTime;

use crate::inputs::storage::hash_of;
use crate::inputs::{Input, StoredInput};

const MAX_INPUTS: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct DroppedInputs {
    /// By a hash of the input.
    times: HashMap<u64, SystemTime>,
    /// When `times` was last full, which then applies to all inputs.
    cleared_at: Option<SystemTime>,
}

impl DroppedInputs {
    pub(super) fn insert(&mut self, input: &Input, now: SystemTime) {
        if self.times.len() == MAX_INPUTS {
            self.times.clear();
            self.cleared_at = Some(now);
        }
        self.times.insert(hash_of(input), now);
    }

    /// Whether a value is newer than any that was forgotten.
    pub(super) fn allows(&self, value: &StoredInput) -> bool {
        let dropped_at = self.times.get(&hash_of(&value.input)).copied();
        dropped_at
            .or(self.cleared_at)
            .is_none_or(|time| time < value.read_at)
    }
}
