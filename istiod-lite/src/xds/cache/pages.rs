// SPDX-License-Identifier: Apache-2.0
//! A sorted map of copy-on-write pages, so that many clients can each hold a snapshot of it.
//!
//! A [`Selection`] refers to pages and has one bit for each entry. It takes at most 16 bytes per page, and none if it
//! has every entry. Later changes of the map do not affect it.

use std::sync::Arc;

/// One for each bit of a selection's mask.
const MAX_PAGE_ENTRIES: usize = u64::BITS as usize;

/// Sorted by name, and never empty.
type Page<V> = Arc<Vec<(Arc<str>, V)>>;

/// Values by name.
#[derive(Debug)]
pub(crate) struct PagedMap<V> {
    pages: Arc<Vec<Page<V>>>,
    len: usize,
}

/// Some entries of a [`PagedMap`], as they were when the selection was created.
#[derive(Debug, Clone)]
pub(crate) struct Selection<V> {
    pages: Arc<Vec<Page<V>>>,
    /// One for each page. If there are none, every entry is selected.
    masks: Vec<u64>,
}

impl<V> Default for PagedMap<V> {
    fn default() -> Self {
        Self {
            pages: Arc::default(),
            len: 0,
        }
    }
}

impl<V> Default for Selection<V> {
    fn default() -> Self {
        Self {
            pages: Arc::default(),
            masks: Vec::new(),
        }
    }
}

/// The page that a name belongs in, and the result of a binary search in it.
fn locate<V>(pages: &[Page<V>], name: &str) -> (usize, Result<usize, usize>) {
    let after = pages.partition_point(|page| *page[0].0 <= *name);
    let at = after.saturating_sub(1);
    let search = |page: &Page<V>| page.binary_search_by(|(other, _)| (**other).cmp(name));
    (at, pages.get(at).map_or(Err(0), search))
}

impl<V: Clone> PagedMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, name: &str) -> Option<(&Arc<str>, &V)> {
        let (page, slot) = locate(&self.pages, name);
        let slot = slot.ok()?;
        let (name, value) = &self.pages[page][slot];
        Some((name, value))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &V)> {
        let entries = self.pages.iter().flat_map(|page| page.iter());
        entries.map(|(name, value)| (name, value))
    }

    /// Returns the value that is replaced.
    pub(crate) fn insert(&mut self, name: Arc<str>, value: V) -> Option<V> {
        let (at, slot) = locate(&self.pages, &name);
        let pages = Arc::make_mut(&mut self.pages);
        if pages.is_empty() {
            pages.push(Page::default());
        }
        let page = Arc::make_mut(&mut pages[at]);
        match slot {
            Ok(slot) => return Some(std::mem::replace(&mut page[slot], (name, value)).1),
            Err(slot) => page.insert(slot, (name, value)),
        }
        self.len += 1;
        if page.len() > MAX_PAGE_ENTRIES {
            let upper = page.split_off(MAX_PAGE_ENTRIES / 2);
            page.shrink_to_fit();
            pages.insert(at + 1, Arc::new(upper));
        }
        None
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<V> {
        let (at, slot) = locate(&self.pages, name);
        let slot = slot.ok()?;
        let pages = Arc::make_mut(&mut self.pages);
        let (_, value) = Arc::make_mut(&mut pages[at]).remove(slot);
        self.len -= 1;
        if pages[at].is_empty() {
            pages.remove(at);
        }
        self.merge_with_next(at);
        self.merge_with_next(at.saturating_sub(1));
        Some(value)
    }

    /// Merges two pages that together fill at most half a page.
    fn merge_with_next(&mut self, at: usize) {
        if let Some([first, second]) = self.pages.get(at..at + 2)
            && first.len() + second.len() <= MAX_PAGE_ENTRIES / 2
        {
            let pages = Arc::make_mut(&mut self.pages);
            let second = pages.remove(at + 1);
            Arc::make_mut(&mut pages[at]).extend_from_slice(&second);
        }
    }

    /// Selects the entries with these names, which should be sorted. Names that are not in the map are skipped.
    pub(crate) fn select<'a>(&self, names: impl Iterator<Item = &'a str>) -> Selection<V> {
        let (mut pages, mut masks) = (Vec::new(), Vec::new());
        let mut last = 0..0;
        for name in names {
            let slot = match locate(&self.pages[last.clone()], name) {
                (_, Ok(slot)) => slot,
                (_, Err(_)) => {
                    let (at, Ok(slot)) = locate(&self.pages, name) else {
                        continue;
                    };
                    last = at..at + 1;
                    pages.push(Arc::clone(&self.pages[at]));
                    masks.push(0_u64);
                    slot
                }
            };
            if let Some(mask) = masks.last_mut() {
                *mask |= 1 << slot;
            }
        }
        let pages = Arc::new(pages);
        Selection { pages, masks }
    }

    /// Selects every entry.
    pub(crate) fn select_all(&self) -> Selection<V> {
        Selection {
            pages: Arc::clone(&self.pages),
            masks: Vec::new(),
        }
    }

    /// An empty selection, to which [`Selection::insert_if`] can add any entry.
    pub(crate) fn select_none(&self) -> Selection<V> {
        Selection {
            pages: Arc::clone(&self.pages),
            masks: vec![0; self.pages.len()],
        }
    }
}

impl<V> Selection<V> {
    /// The memory that it does not share with the map.
    pub(crate) fn held_bytes(&self) -> usize {
        self.masks.len() * size_of::<(Page<V>, u64)>()
    }

    fn mask(&self, at: usize) -> u64 {
        self.masks.get(at).copied().unwrap_or(u64::MAX)
    }

    /// The selected entries of one page.
    fn page(&self, at: usize) -> impl Iterator<Item = (&Arc<str>, &V)> {
        let mask = self.mask(at);
        let entries = self.pages[at].iter().enumerate();
        entries
            .filter(move |(slot, _)| mask & (1 << slot) != 0)
            .map(|(_, (name, value))| (name, value))
    }

    /// Selects the entry of this name, if it is in the selection's pages and satisfies `condition`. Returns whether so.
    pub(crate) fn insert_if(&mut self, name: &str, condition: impl FnOnce(&V) -> bool) -> bool {
        match locate(&self.pages, name) {
            (at, Ok(slot)) if condition(&self.pages[at][slot].1) => {
                if let Some(mask) = self.masks.get_mut(at) {
                    *mask |= 1 << slot;
                }
                true
            }
            _ => false,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &V)> {
        (0..self.pages.len()).flat_map(|at| self.page(at))
    }

    /// Converts each entry when it is reached.
    pub(crate) fn into_map<T>(self, convert: impl Fn(&str, &V) -> T) -> impl Iterator<Item = T> {
        (0..self.pages.len() * MAX_PAGE_ENTRIES).filter_map(move |position| {
            let at = position / MAX_PAGE_ENTRIES;
            let slot = position % MAX_PAGE_ENTRIES;
            let (name, value) = self.pages[at].get(slot)?;
            (self.mask(at) & (1 << slot) != 0).then(|| convert(name, value))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn owned<'a>(entries: impl Iterator<Item = (&'a Arc<str>, &'a u32)>) -> Vec<(Arc<str>, u32)> {
        entries.map(|(name, n)| (name.clone(), *n)).collect()
    }

    #[test]
    fn it_behaves_like_a_btree_map_and_selections_keep_their_entries() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut map, mut model) = (PagedMap::default(), BTreeMap::new());
        let mut selections = Vec::new();
        for insert_probability in [0.9, 0.5, 0.05, 0.0, 0.0, 0.0, 0.7] {
            for value in 0..4000 {
                let name: Arc<str> = rng.random_range(0..1000).to_string().into();
                assert_eq!(map.get(&name), model.get_key_value(&name));
                match rng.random_bool(insert_probability) {
                    true => assert_eq!(map.insert(name.clone(), value), model.insert(name, value)),
                    false => assert_eq!(map.remove(&name), model.remove(&name)),
                }
            }
            assert_eq!(owned(map.iter()), owned(model.iter()));
            assert_eq!(map.len(), model.len());
            assert!(map.pages.len() <= 1 + map.len() / 16);
            let odd = owned(model.iter().filter(|(_, value)| *value % 2 == 1));
            let names = odd.iter().flat_map(|(name, _)| [&**name, "missing"]);
            selections.push((map.select(names), odd.clone()));
            let mut marked = map.select_none();
            for (name, value) in model.iter().rev() {
                assert_eq!(marked.insert_if(name, |n| n % 2 == 1), value % 2 == 1);
            }
            selections.push((marked, odd));
            selections.push((map.select_all(), owned(model.iter())));
        }
        for (selection, expected) in selections {
            assert_eq!(owned(selection.iter()), expected);
            let converted = selection.into_map(|name, value| (Arc::from(name), *value));
            assert_eq!(Vec::from_iter(converted), expected);
        }
    }

    #[test]
    fn a_selection_shares_its_pages_and_a_change_copies_one() {
        let mut map = PagedMap::default();
        for number in 0..1000 {
            map.insert(format!("{number:03}").into(), number);
        }
        let selection = map.select(map.iter().step_by(2).map(|(name, _)| &**name));
        map.insert("500".into(), 0);
        let pairs = selection.pages.iter().zip(map.pages.iter());
        assert_eq!(pairs.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        assert_eq!(selection.pages.len(), map.pages.len());
        let all = map.select_all();
        assert!(Arc::ptr_eq(&all.pages, &map.pages) && all.masks.is_empty());
    }
}
