// SPDX-License-Identifier: Apache-2.0
//! Compact lists of workloads, sorted by UID so that arrival order does not matter.

use std::borrow::Borrow;
use std::hash::Hash;
use std::sync::Arc;

use foldhash::HashMap;

use crate::workload::Workload;

/// Adds a workload unless its UID is already present.
pub(super) fn insert(list: &mut Vec<Arc<Workload>>, workload: &Arc<Workload>) {
    if let Err(index) = list.binary_search_by(|other| other.uid.cmp(&workload.uid)) {
        if list.is_empty() {
            // Most lists only ever hold one workload; default growth would reserve four slots.
            list.reserve_exact(1);
        }
        list.insert(index, workload.clone());
    }
}

/// Removes the workload with a uid.
pub(super) fn remove(list: &mut Vec<Arc<Workload>>, uid: &str) {
    if let Ok(index) = list.binary_search_by(|other| (*other.uid).cmp(uid)) {
        list.remove(index);
    }
}

/// Removes the workload with a uid from the list under a key, and the list once it is empty.
pub(super) fn remove_from<K, Q>(lists: &mut HashMap<K, Vec<Arc<Workload>>>, key: &Q, uid: &str)
where
    K: Borrow<Q> + Hash + Eq,
    Q: Hash + Eq + ?Sized,
{
    if let Some(list) = lists.get_mut(key) {
        remove(list, uid);
        if list.is_empty() {
            lists.remove(key);
        }
    }
}
