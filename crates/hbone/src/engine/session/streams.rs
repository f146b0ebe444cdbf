// SPDX-License-Identifier: Apache-2.0
//! Stream table of one connection. A stream is indexed by ID while it is open, and keeps its slot until it is released.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use super::super::flow_control::RecvWindow;

/// Minimum number of slots by which the table grows.
const MIN_GROWTH: usize = 10;

/// Index of a stream in the table; valid until the stream's owner releases it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Slot(u32);

/// State of a stream's sending half.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendState {
    /// No 2xx response yet, so only headers may be sent.
    AwaitingResponse,
    Open,
    Ended,
}

/// State of a stream's receiving half.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecvState {
    /// The peer has not responded yet.
    AwaitingResponse,
    Open,
    Ended,
}

/// Why a stream was reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResetCause {
    /// By this side.
    Local,
    /// By this side, because the peer violated the protocol on it.
    StreamError { code: u32 },
    /// By the peer, with RST_STREAM.
    Peer { code: u32 },
    /// The peer sent GOAWAY and did not process the stream.
    GoAway { code: u32 },
}

/// One stream and its owner's data.
pub(crate) struct StreamEntry<U> {
    pub(super) id: u32,
    pub(super) sending: SendState,
    pub(super) receiving: RecvState,
    pub(super) reset_cause: Option<ResetCause>,
    /// Bytes that this side may still send. The peer's SETTINGS can make it negative.
    pub(super) send_window: i64,
    pub(in crate::engine) window: RecvWindow,
    pub(crate) data: U,
}

impl<U> StreamEntry<U> {
    pub(super) fn new(id: u32, send_window: i64, window: RecvWindow, data: U) -> Self {
        Self {
            id,
            sending: SendState::AwaitingResponse,
            receiving: RecvState::AwaitingResponse,
            reset_cause: None,
            send_window,
            window,
            data,
        }
    }

    pub(crate) fn sending(&self) -> SendState {
        self.sending
    }

    pub(crate) fn receiving(&self) -> RecvState {
        self.receiving
    }

    pub(crate) fn reset_cause(&self) -> Option<ResetCause> {
        self.reset_cause
    }

    /// Whether the stream has ended in both directions or was reset.
    pub(crate) fn is_closed(&self) -> bool {
        self.reset_cause.is_some()
            || self.sending == SendState::Ended && self.receiving == RecvState::Ended
    }
}

/// Stream IDs increase by two, so a cheap hash is enough.
#[derive(Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, id: u32) {
        self.0 = (self.0 ^ u64::from(id))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(20);
    }
}

pub(super) struct StreamTable<U> {
    entries: Vec<Option<StreamEntry<U>>>,
    free: Vec<u32>,
    by_id: HashMap<u32, Slot, BuildHasherDefault<IdHasher>>,
}

impl<U> StreamTable<U> {
    pub(super) fn new() -> Self {
        Self {
            entries: Vec::new(),
            free: Vec::new(),
            by_id: HashMap::default(),
        }
    }

    pub(super) fn insert(&mut self, entry: StreamEntry<U>) -> Slot {
        let id = entry.id;
        let slot = match self.free.pop() {
            Some(free) => {
                self.entries[free as usize] = Some(entry);
                Slot(free)
            }
            None => {
                if self.entries.len() == self.entries.capacity() {
                    // Do not double: a full tunnel would leave 25 % of its slots unused.
                    self.entries
                        .reserve_exact(MIN_GROWTH.max(self.entries.len() / 10));
                }
                self.entries.push(Some(entry));
                Slot((self.entries.len() - 1) as u32)
            }
        };
        self.by_id.insert(id, slot);
        slot
    }

    /// Number of streams that their owners have not released.
    pub(super) fn allocated(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Number of streams that can still send or receive frames.
    pub(super) fn active(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn slot(&self, id: u32) -> Option<Slot> {
        self.by_id.get(&id).copied()
    }

    /// # Panics
    /// If the slot was released. Each slot is released once, by its only owner.
    pub(super) fn get_mut(&mut self, slot: Slot) -> &mut StreamEntry<U> {
        self.entries[slot.0 as usize]
            .as_mut()
            .expect("broken invariant: a slot lives until its owner releases it")
    }

    pub(super) fn get(&self, slot: Slot) -> &StreamEntry<U> {
        self.entries[slot.0 as usize]
            .as_ref()
            .expect("broken invariant: a slot lives until its owner releases it")
    }

    /// Removes the ID from the index, so later frames do not reach the stream. The slot stays allocated.
    pub(super) fn close(&mut self, id: u32) {
        self.by_id.remove(&id);
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Option<StreamEntry<U>> {
        let entry = self.entries[slot.0 as usize].take()?;
        self.by_id.remove(&entry.id);
        self.free.push(slot.0);
        if self.allocated() <= self.entries.len() / 4 {
            self.shrink();
        }
        Some(entry)
    }

    /// Frees the capacity left by a burst. Slots cannot move, so only those after the last used one can go. They go
    /// once they are half of the table, so that it is not copied for every stream that ends.
    fn shrink(&mut self) {
        let last_used = self.entries.iter().rposition(Option::is_some);
        let needed = last_used.map_or(0, |index| index + 1);
        if needed > self.entries.len() / 2 {
            return;
        }

        self.entries.truncate(needed);
        self.entries.shrink_to_fit();
        self.free.retain(|index| (*index as usize) < needed);
        self.free.shrink_to_fit();
        self.by_id.shrink_to_fit();
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (Slot, &mut StreamEntry<U>)> {
        self.entries
            .iter_mut()
            .enumerate()
            .filter_map(|(index, entry)| Some((Slot(index as u32), entry.as_mut()?)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn open(table: &mut StreamTable<()>, id: u32) -> Slot {
        let window = RecvWindow::new(0, Instant::now());
        table.insert(StreamEntry::new(id, 0, window, ()))
    }

    #[test]
    fn capacity_of_a_burst_is_freed_while_earlier_streams_stay_open() {
        let mut table = StreamTable::new();
        let slots: Vec<Slot> = (0..100).map(|id| open(&mut table, id)).collect();
        for id in (1..100).filter(|id| *id != 3) {
            table.remove(slots[id]).expect("is open");
        }
        assert_eq!((table.allocated(), table.entries.capacity()), (2, 4));

        let new_slots = [100, 101, 102].map(|id| open(&mut table, id).0);
        assert_eq!(new_slots, [2, 1, 4], "free slots are used first");
        for id in [0, 3, 100, 101, 102] {
            let slot = table.slot(id).expect("is open");
            assert_eq!(table.remove(slot).map(|entry| entry.id), Some(id));
        }
        assert_eq!(table.entries.capacity(), 0);
    }
}
