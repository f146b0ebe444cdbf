// SPDX-License-Identifier: Apache-2.0
//! HPACK index space: the 61 static entries, followed by the dynamic table, newest first.
//!
//! All dynamic entries share one byte buffer, oldest first. Evicted bytes stay at its front until they equal the live
//! bytes, and then the buffer is compacted. The cost per byte is amortized constant, and the buffer stays below three
//! times the table limit. HPACK's 32 bytes of overhead per entry cover the entry list.

use std::collections::VecDeque;
use std::ops::Range;

/// Size of an entry or header list field beyond its name and value (RFC 7541 §4.1, RFC 9113 §6.5.2).
pub(super) const OVERHEAD: usize = 32;

/// Index of the newest dynamic entry.
const FIRST_DYNAMIC: usize = STATIC.len() + 1;

/// Maximum buffer size as a multiple of the table limit: live bytes, evicted bytes and the new entry.
const MAX_BUFFER_FACTOR: usize = 3;

/// The name of an entry that is about to be inserted.
pub(super) enum EntryName<'a> {
    Literal(&'a [u8]),
    /// The range of an existing dynamic entry's name in the buffer.
    Dynamic(Range<usize>),
}

pub(super) struct Table {
    /// Newest first.
    entries: VecDeque<Entry>,
    bytes: Vec<u8>,
    /// Total bytes removed from the front of `bytes`. Wraps, as do all positions.
    removed: usize,
    size: usize,
    limit: usize,
}

struct Entry {
    /// Absolute position of the name, counting removed bytes. The value follows it.
    position: usize,
    name: usize,
    value: usize,
}

impl Table {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: Vec::new(),
            removed: 0,
            size: 0,
            limit,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn get(&self, index: usize) -> Option<(&[u8], &[u8])> {
        if let Some((name, value)) = static_entry(index) {
            return Some((name.as_bytes(), value.as_bytes()));
        }
        let entry = self.dynamic_entry(index)?;
        let name = self.name_of(entry);
        let value = name.end..name.end + entry.value;
        Some((&self.bytes[name], &self.bytes[value]))
    }

    /// Returns an entry's name, valid until the table is next modified.
    pub(super) fn name(&self, index: usize) -> Option<EntryName<'static>> {
        if let Some((name, _)) = static_entry(index) {
            return Some(EntryName::Literal(name.as_bytes()));
        }
        let entry = self.dynamic_entry(index)?;
        Some(EntryName::Dynamic(self.name_of(entry)))
    }

    pub(super) fn resolve<'a>(&'a self, name: &EntryName<'a>) -> &'a [u8] {
        match name {
            EntryName::Literal(name) => name,
            EntryName::Dynamic(range) => &self.bytes[range.clone()],
        }
    }

    /// Evicts as needed and inserts. An entry larger than the table only empties it (RFC 7541 §4.4).
    pub(super) fn insert(&mut self, name: EntryName<'_>, value: &[u8]) {
        let name_length = self.resolve(&name).len();
        let length = name_length + value.len();
        let size = length + OVERHEAD;
        // The name may belong to an evicted entry, whose bytes remain until `reclaim`.
        self.evict(self.limit.saturating_sub(size));
        if size <= self.limit {
            self.reserve(length);
            self.entries.push_front(Entry {
                position: self.removed.wrapping_add(self.bytes.len()),
                name: name_length,
                value: value.len(),
            });
            match name {
                EntryName::Literal(name) => self.bytes.extend_from_slice(name),
                EntryName::Dynamic(range) => self.bytes.extend_from_within(range),
            }
            self.bytes.extend_from_slice(value);
            self.size += size;
        }
        self.reclaim();
    }

    pub(super) fn resize(&mut self, limit: usize) {
        self.limit = limit;
        self.evict(limit);
        self.reclaim();
        self.bytes.shrink_to(MAX_BUFFER_FACTOR * limit);
        self.entries.shrink_to(limit / OVERHEAD);
    }

    /// Bytes allocated.
    #[cfg(test)]
    pub(super) fn allocated(&self) -> usize {
        self.bytes.capacity() + self.entries.capacity() * size_of::<Entry>()
    }

    /// Evicts the oldest entries until at most `size` is used.
    fn evict(&mut self, size: usize) {
        while self.size > size
            && let Some(entry) = self.entries.pop_back()
        {
            self.size -= entry.name + entry.value + OVERHEAD;
        }
    }

    /// Removes the bytes of evicted entries once they are at least as many as the live bytes.
    fn reclaim(&mut self) {
        let dead = match self.entries.back() {
            Some(oldest) => self.offset(oldest),
            None => self.bytes.len(),
        };
        if dead > 0 && dead >= self.bytes.len() - dead {
            self.bytes.drain(..dead);
            self.removed = self.removed.wrapping_add(dead);
        }
    }

    /// Grows by doubling, like `Vec`, but not beyond the maximum buffer size.
    fn reserve(&mut self, additional: usize) {
        let needed = self.bytes.len() + additional;
        if needed > self.bytes.capacity() {
            let doubled = (2 * self.bytes.capacity()).min(MAX_BUFFER_FACTOR * self.limit);
            self.bytes
                .reserve_exact(doubled.max(needed) - self.bytes.len());
        }
    }

    fn dynamic_entry(&self, index: usize) -> Option<&Entry> {
        self.entries.get(index.checked_sub(FIRST_DYNAMIC)?)
    }

    fn name_of(&self, entry: &Entry) -> Range<usize> {
        let start = self.offset(entry);
        start..start + entry.name
    }

    fn offset(&self, entry: &Entry) -> usize {
        entry.position.wrapping_sub(self.removed)
    }
}

fn static_entry(index: usize) -> Option<(&'static str, &'static str)> {
    STATIC.get(index.checked_sub(1)?).copied()
}

/// Number of pseudo-header entries, all of which are at the start of [`STATIC`].
pub(super) const STATIC_PSEUDO: usize = 14;

/// The static table, starting at index 1 (RFC 7541 Appendix A).
pub(super) static STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];
