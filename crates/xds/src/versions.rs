// SPDX-License-Identifier: Apache-2.0
//! The accepted version of each resource of a type, stored compactly because there is one entry per pod in the mesh.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::HashMap;

/// Versions by resource name. The names share their allocation with those passed to the handler.
#[derive(Debug, Default)]
pub(crate) struct ResourceVersions {
    /// A name is in at most one of the maps. Entries of [`Version`] would be a third larger.
    numbers: HashMap<Arc<str>, u64>,
    texts: HashMap<Arc<str>, Box<str>>,
}

/// A resource version. Formats back to the exact text that the control plane sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Version {
    /// The common case, a hash or counter: lowercase hexadecimal without leading zeros.
    Number(u64),
    /// Anything else.
    Text(Box<str>),
}

impl From<&str> for Version {
    fn from(text: &str) -> Self {
        let digits = text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let round_trips = digits && (text == "0" || !text.starts_with('0'));
        match u64::from_str_radix(text, 16) {
            Ok(number) if round_trips => Self::Number(number),
            _ => Self::Text(text.into()),
        }
    }
}

impl ResourceVersions {
    pub(crate) fn insert(&mut self, name: Arc<str>, version: Version) {
        match version {
            Version::Number(number) => {
                if !self.texts.is_empty() {
                    self.texts.remove(&name);
                }
                self.numbers.insert(name, number);
            }
            Version::Text(text) => {
                self.numbers.remove(&name);
                self.texts.insert(name, text);
            }
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.numbers.remove(name);
        self.texts.remove(name);
    }

    /// Returns the versions as `initial_resource_versions`.
    pub(crate) fn to_map(&self) -> BTreeMap<String, String> {
        let (numbers, texts) = (self.numbers.iter(), self.texts.iter());
        let numbers = numbers.map(|(name, number)| (name.to_string(), format!("{number:x}")));
        let texts = texts.map(|(name, text)| (name.to_string(), text.to_string()));
        numbers.chain(texts).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What is listed for one resource after it had these versions.
    fn stored(texts: &[&str]) -> Vec<String> {
        let mut versions = ResourceVersions::default();
        for text in texts {
            versions.insert("name".into(), Version::from(*text));
        }
        let listed = versions.to_map().into_values().collect();
        versions.remove("name");
        assert!(versions.to_map().is_empty());
        listed
    }

    #[track_caller]
    fn check(text: &str, expected: Version) {
        assert_eq!(Version::from(text), expected);
        assert_eq!(stored(&[text]), [text]);
    }

    #[test]
    fn only_versions_that_round_trip_are_stored_as_numbers() {
        check("0", Version::Number(0));
        check("7f", Version::Number(0x7f));
        check("ffffffffffffffff", Version::Number(u64::MAX));
        for text in [
            "",
            "00",
            "07f",
            "7F",
            "+7",
            "-1",
            "0x7",
            "1ffffffffffffffff",
            "v1",
            "2026-01-01/7",
        ] {
            check(text, Version::Text(text.into()));
        }
    }

    #[test]
    fn a_version_replaces_one_of_the_other_form() {
        assert_eq!(stored(&["7f", "v1"]), ["v1"]);
        assert_eq!(stored(&["v1", "7f"]), ["7f"]);
    }

    proptest! {
        #[test]
        fn versions_round_trip(text in "[0-9a-fA-F+x]{0,18}|\\PC*") {
            prop_assert_eq!(stored(&[&text]), [text]);
        }
    }
}
