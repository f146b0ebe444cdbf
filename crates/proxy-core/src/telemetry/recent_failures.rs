// SPDX-License-Identifier: Apache-2.0
//! Ring buffer of recent rejections and failures, so that the admin API can explain them without the logs.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// The oldest entry is evicted first.
const MAX_ENTRIES: usize = 256;

/// The latest failures. `E` is the proxy's entry in its config dump.
pub struct RecentFailures<E>(Mutex<VecDeque<E>>);

impl<E> Default for RecentFailures<E> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<E: Clone> RecentFailures<E> {
    pub fn push(&self, entry: E) {
        let mut entries = self.0.lock();
        if entries.len() == MAX_ENTRIES {
            entries.pop_front();
        }
        entries.push_back(entry);
    }

    /// Oldest first.
    pub fn latest(&self) -> Vec<E> {
        self.0.lock().iter().cloned().collect()
    }
}

/// NAMESPACE/WORKLOAD of a client, if it is known.
pub fn caller_name(source: &super::WorkloadLabels) -> Option<String> {
    (!source.workload.is_empty()).then(|| format!("{}/{}", source.namespace, source.workload))
}
