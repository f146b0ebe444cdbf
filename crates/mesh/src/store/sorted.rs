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

/// A non-empty sorted list that does not allocate in the common case of one workload.
#[derive(Debug)]
#[expect(
    clippy::box_collection,
    reason = "the box keeps the single-workload case small"
)]
pub(super) enum SmallList {
    One(Arc<Workload>),
    Many(Box<Vec<Arc<Workload>>>),
}

/// The state of a list after a removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterRemoval {
    Empty,
    NonEmpty,
}

impl SmallList {
    pub(super) fn as_slice(&self) -> &[Arc<Workload>] {
        match self {
            Self::One(workload) => std::slice::from_ref(workload),
            Self::Many(list) => list,
        }
    }

    /// Adds a workload unless its UID is already present.
    pub(super) fn insert(&mut self, workload: &Arc<Workload>) {
        match self {
            Self::One(first) => {
                let mut list = vec![Arc::clone(first)];
                insert(&mut list, workload);
                if list.len() > 1 {
                    *self = Self::Many(Box::new(list));
                }
            }
            Self::Many(list) => insert(list, workload),
        }
    }

    /// Removes the workload with this UID. If the result is `Empty`, the caller must drop the list.
    pub(super) fn remove(&mut self, uid: &str) -> AfterRemoval {
        match self {
            Self::One(only) if *only.uid == *uid => AfterRemoval::Empty,
            Self::One(_) => AfterRemoval::NonEmpty,
            Self::Many(list) => {
                remove(list, uid);
                if let [only] = &list[..] {
                    *self = Self::One(Arc::clone(only));
                }
                AfterRemoval::NonEmpty
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(uid: &str) -> Arc<Workload> {
        let identity = "spiffe://td/ns/shop/sa/cart".parse().unwrap();
        Arc::new(Workload::new(uid, "shop", identity))
    }

    #[test]
    fn small_list_stays_sorted_as_it_grows_and_shrinks() {
        let mut list = SmallList::One(workload("b"));
        let uids = |list: &SmallList| {
            let uids = list
                .as_slice()
                .iter()
                .map(|workload| workload.uid.to_string());
            uids.collect::<Vec<_>>()
        };
        list.insert(&workload("b"));
        assert_eq!(uids(&list), ["b"]);
        list.insert(&workload("c"));
        list.insert(&workload("a"));
        assert_eq!(uids(&list), ["a", "b", "c"]);
        assert_eq!(list.remove("x"), AfterRemoval::NonEmpty);
        assert_eq!(list.remove("b"), AfterRemoval::NonEmpty);
        assert_eq!(list.remove("a"), AfterRemoval::NonEmpty);
        assert!(matches!(list, SmallList::One(_)));
        assert_eq!(list.remove("a"), AfterRemoval::NonEmpty);
        assert_eq!(list.remove("c"), AfterRemoval::Empty);
    }

    #[test]
    fn small_list_is_two_pointers_wide() {
        assert_eq!(size_of::<SmallList>(), 2 * size_of::<usize>());
    }
}
