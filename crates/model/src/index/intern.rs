// SPDX-License-Identifier: Apache-2.0
//! Interns values that many pods have in common: labels, node names, service accounts, ports.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

use crate::input::kubernetes::pod::Pod;
use crate::input::linkerd::workload::LinkerdPod;
use crate::object::Labels;

/// Never sweep below this size: it costs more than it frees.
const MIN_SWEEP_SIZE: usize = 1024;

/// The intern pools for pod fields.
#[derive(Debug, Default)]
pub(crate) struct Interner {
    strings: Pool<str>,
    labels: Pool<Labels>,
    ports: Pool<[(String, u16)]>,
    linkerd: Pool<LinkerdPod>,
}

impl Interner {
    /// Replaces a pod's commonly repeated fields with interned copies.
    pub(crate) fn intern_pod(&mut self, pod: Pod) -> Pod {
        Pod {
            labels: self.labels.intern(pod.labels),
            node: self.strings.intern(pod.node),
            service_account: self.strings.intern(pod.service_account),
            ports: self.ports.intern(pod.ports),
            workload_name: self.strings.intern(pod.workload_name),
            linkerd: pod.linkerd.map(|linkerd| self.linkerd.intern(linkerd)),
            ..pod
        }
    }
}

/// A set of interned values. Unreferenced values are dropped each time the pool doubles, so its size stays proportional
/// to the live values.
#[derive(Debug)]
pub(crate) struct Pool<T: ?Sized> {
    values: HashSet<Arc<T>>,
    sweep_at: usize,
}

impl<T: ?Sized> Default for Pool<T> {
    fn default() -> Self {
        Self {
            values: HashSet::new(),
            sweep_at: MIN_SWEEP_SIZE,
        }
    }
}

impl Pool<str> {
    /// Allocates only for a new string.
    pub(crate) fn intern_str(&mut self, text: &str) -> Arc<str> {
        match self.values.get(text) {
            Some(shared) => Arc::clone(shared),
            None => self.intern(text.into()),
        }
    }
}

impl<T: Eq + Hash + ?Sized> Pool<T> {
    pub(crate) fn intern(&mut self, value: Arc<T>) -> Arc<T> {
        if let Some(shared) = self.values.get(&*value) {
            return Arc::clone(shared);
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.sweep_at = MIN_SWEEP_SIZE.max(self.values.len() * 2);
        }
        self.values.insert(Arc::clone(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_share_one_allocation() {
        let mut interner = Pool::default();
        let (first, second) = (interner.intern_str("shop"), interner.intern_str("shop"));
        assert!(Arc::ptr_eq(&first, &second));
        assert!(!Arc::ptr_eq(&first, &interner.intern_str("other")));
    }

    #[test]
    fn unreferenced_values_are_swept() {
        let mut interner = Pool::default();
        let kept = interner.intern_str("kept");
        for number in 0..100_000 {
            interner.intern_str(&number.to_string());
        }
        assert!(interner.values.len() <= MIN_SWEEP_SIZE);
        assert!(Arc::ptr_eq(&kept, &interner.intern_str("kept")));
    }
}
