// SPDX-License-Identifier: Apache-2.0
//! The accepted version of each resource of a type, stored compactly because there is one entry per pod in the mesh.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use foldhash::HashMap;

/// Versions by resource name. The names share their allocation with those passed to the handler.
#[derive(Debug, Default)]
pub(crate) struct ResourceVersions(HashMap<Arc<str>, Version>);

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

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number:x}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

impl ResourceVersions {
    pub(crate) fn insert(&mut self, name: Arc<str>, version: Version) {
        self.0.insert(name, version);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Returns the versions as `initial_resource_versions`.
    pub(crate) fn to_map(&self) -> BTreeMap<String, String> {
        let entries = self.0.iter();
        entries
            .map(|(name, version)| (name.to_string(), version.to_string()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[track_caller]
    fn check(text: &str, expected: Version) {
        assert_eq!(Version::from(text), expected);
        assert_eq!(expected.to_string(), text);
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
    fn a_version_takes_at_most_24_bytes() {
        assert!(size_of::<Version>() <= 24);
    }

    proptest! {
        #[test]
        fn versions_round_trip(text in "[0-9a-fA-F+x]{0,18}|\\PC*") {
            prop_assert_eq!(Version::from(text.as_str()).to_string(), text);
        }
    }
}
