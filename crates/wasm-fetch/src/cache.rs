// SPDX-License-Identifier: Apache-2.0
//! Downloaded modules in memory, bounded in number and bytes. The least recently used is evicted first.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::registry::Credentials;

const MAX_ENTRIES: usize = 256;

/// A fetched module.
#[derive(Clone, PartialEq, Eq)]
pub struct Module {
    pub bytes: bytes::Bytes,
    /// What a plugin's `sha256` refers to: the digest of the module, or of its image's manifest.
    pub sha256: String,
}

impl std::fmt::Debug for Module {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Module({} bytes, {})", self.bytes.len(), self.sha256)
    }
}

/// It includes the credentials, so that a plugin without the pull secret gets no private image from the cache.
#[derive(PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) url: String,
    pub(crate) sha256: Option<String>,
    pub(crate) credentials: Option<Credentials>,
}

struct Entry {
    key: Key,
    module: Module,
    used: Instant,
}

pub(crate) struct Cache {
    max_bytes: usize,
    /// The least recently used first.
    entries: VecDeque<Entry>,
}

impl Cache {
    pub(crate) fn new(max_bytes: usize) -> Self {
        let entries = VecDeque::new();
        Self { max_bytes, entries }
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Module> {
        let entry = self.entries.iter().find(|entry| entry.key == *key)?;
        Some(entry.module.clone())
    }

    /// Adds or replaces an entry, as the most recently used.
    pub(crate) fn insert(&mut self, key: Key, module: Module) {
        self.entries.retain(|entry| entry.key != key);
        if module.bytes.len() <= self.max_bytes {
            let used = Instant::now();
            self.entries.push_back(Entry { key, module, used });
        }
        while self.entries.len() > MAX_ENTRIES || self.bytes() > self.max_bytes {
            self.entries.pop_front();
        }
    }

    pub(crate) fn purge(&mut self, unused_for: Duration) {
        self.entries.retain(|e| e.used.elapsed() < unused_for);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.entries.iter().map(|e| e.module.bytes.len()).sum()
    }
}
