// SPDX-License-Identifier: Apache-2.0
//! A workload's name, which shares the allocation of a UID that ends with it.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

/// A name that is cheap to clone. Dereferences to, compares and hashes as its text.
#[derive(Clone, Default)]
pub struct WorkloadName {
    text: Arc<str>,
    /// Where the name starts in `text`.
    start: usize,
}

impl WorkloadName {
    /// A pod's UID is `cluster//Pod/namespace/name`. Other names are copied.
    pub(crate) fn sharing(uid: &Arc<str>, name: &str) -> Self {
        match uid.strip_suffix(name) {
            Some(prefix) => Self {
                text: Arc::clone(uid),
                start: prefix.len(),
            },
            None => name.into(),
        }
    }
}

impl Deref for WorkloadName {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text[self.start..]
    }
}

impl<T: Into<Arc<str>>> From<T> for WorkloadName {
    fn from(name: T) -> Self {
        Self {
            text: name.into(),
            start: 0,
        }
    }
}

impl PartialEq for WorkloadName {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for WorkloadName {}

impl Hash for WorkloadName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        str::hash(self, state);
    }
}

impl fmt::Display for WorkloadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&**self, f)
    }
}

impl fmt::Debug for WorkloadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, RandomState};

    use super::*;

    #[test]
    fn a_shared_name_equals_a_copied_one() {
        let (uid, state) = (Arc::from("c1//Pod/shop/cärt-0"), RandomState::new());
        for (text, owners) in [("cärt-0", 2), ("", 2), ("cärt", 1)] {
            let (name, copy) = (WorkloadName::sharing(&uid, text), WorkloadName::from(text));
            assert_eq!((&*name, Arc::strong_count(&uid)), (text, owners));
            assert_eq!(name, copy);
            assert_eq!(state.hash_one(name), state.hash_one(copy));
        }
    }
}
