// SPDX-License-Identifier: Apache-2.0
//! A set of resource names that knows its size in memory.

use std::collections::BTreeSet;
use std::ops::Deref;

use crate::xds::budget::text_bytes;

#[derive(Debug, Default)]
pub(super) struct Names {
    names: BTreeSet<String>,
    bytes: usize,
}

impl Names {
    pub(super) fn insert(&mut self, name: String) {
        let bytes = text_bytes(&name);
        if self.names.insert(name) {
            self.bytes += bytes;
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        if self.names.remove(name) {
            self.bytes -= text_bytes(name);
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn into_set(self) -> BTreeSet<String> {
        self.names
    }
}

impl Extend<String> for Names {
    fn extend<I: IntoIterator<Item = String>>(&mut self, names: I) {
        for name in names {
            self.insert(name);
        }
    }
}

impl Deref for Names {
    type Target = BTreeSet<String>;

    fn deref(&self) -> &Self::Target {
        &self.names
    }
}
