// SPDX-License-Identifier: Apache-2.0
//! The annotations and labels that restrict access, and how a misspelling of one is recognized.
//!
//! No API server validates their names, and ignoring one would allow more than its author intended. So the parser never
//! drops one, and its reader treats a misspelt name like an invalid value.

use std::collections::BTreeMap;

use crate::kubernetes::ObjectMeta;
use crate::linkerd::annotations::{DEFAULT_INBOUND_POLICY, REQUIRE_IDENTITY};

/// Annotation of a Pod, Service or Namespace (mesh-wide on the root namespace): whether pods deny traffic that bypasses
/// their waypoint. A Culvert extension.
pub const REQUIRE_WAYPOINT: &str = "culvert.io/require-waypoint";
/// Label: whether ingress gateways pass through the waypoint too.
pub const INGRESS_USE_WAYPOINT: &str = "istio.io/ingress-use-waypoint";
/// Annotation of an HTTPRoute, GRPCRoute or VirtualService: its request rate limit. A Culvert extension.
pub const RATE_LIMIT: &str = "culvert.io/rate-limit";
/// Annotation of an AuthorizationPolicy: log only.
pub const DRY_RUN: &str = "istio.io/dry-run";
/// Annotation of an AuthorizationPolicy: its rules match only source addresses in these CiliumCIDRGroups.
pub const SOURCE_CIDR_GROUPS: &str = "culvert.io/source-cidr-groups";
/// Annotation of an AuthorizationPolicy: its rules match only source addresses outside these CiliumCIDRGroups.
pub const NOT_SOURCE_CIDR_GROUPS: &str = "culvert.io/not-source-cidr-groups";
/// Like [`SOURCE_CIDR_GROUPS`], for the original client's address.
pub const REMOTE_CIDR_GROUPS: &str = "culvert.io/remote-cidr-groups";
/// Like [`NOT_SOURCE_CIDR_GROUPS`], for the original client's address.
pub const NOT_REMOTE_CIDR_GROUPS: &str = "culvert.io/not-remote-cidr-groups";

const CIDR_GROUP_KEYS: [&str; 4] = [
    SOURCE_CIDR_GROUPS,
    NOT_SOURCE_CIDR_GROUPS,
    REMOTE_CIDR_GROUPS,
    NOT_REMOTE_CIDR_GROUPS,
];
const OTHER_KEYS: [&str; 6] = [
    REQUIRE_WAYPOINT,
    INGRESS_USE_WAYPOINT,
    RATE_LIMIT,
    DRY_RUN,
    DEFAULT_INBOUND_POLICY,
    REQUIRE_IDENTITY,
];

/// The value that the parser puts in the place of one that it cannot read. It is invalid for every restriction.
pub(crate) const UNREADABLE: &str = "(unreadable)";

/// Whether a key is that of a restriction, or a misspelling of one.
pub(crate) fn is_restriction(key: &str) -> bool {
    is_cidr_group_key(key) || OTHER_KEYS.iter().any(|known| resembles(key, known))
}

/// Whether a key is one of the annotations for CiliumCIDRGroups, or a misspelling of one.
pub fn is_cidr_group_key(key: &str) -> bool {
    let lower = key.to_ascii_lowercase();
    lower.starts_with("culvert") && (lower.contains("cidr") || lower.ends_with("-groups"))
        || CIDR_GROUP_KEYS.iter().any(|known| resembles(key, known))
}

/// Whether `key` is `known` or a misspelling of it. Its prefix may be missing, or be another mesh's. The same name
/// under an unrelated prefix belongs to another product.
pub fn resembles(key: &str, known: &str) -> bool {
    let (prefix, name) = key.rsplit_once('/').unwrap_or(("", key));
    let (known_prefix, known_name) = known.rsplit_once('/').unwrap_or(("", known));
    if !is_near(name, known_name) {
        // The slash itself may be missing.
        return prefix.is_empty() && is_near(key, known);
    }

    let meshes = ["culvert", "istio", "linkerd"];
    prefix.is_empty()
        || meshes.iter().any(|mesh| prefix.contains(mesh))
        || is_near(prefix, known_prefix)
}

/// Whether two words differ by one edit, or two if they are long, apart from case and punctuation.
pub(crate) fn is_near(word: &str, known: &str) -> bool {
    let allowed_edits = if known.len() < 10 { 1 } else { 2 };
    // This runs for each label of each pod, and the edit distance is costly.
    if LetterSet::of(word).min_edits(LetterSet::of(known)) > allowed_edits {
        return false;
    }
    let [word, known] = [word, known].map(|text| letters(text).collect::<String>());
    strsim::osa_distance(&word, &known) <= allowed_edits
}

/// The number of letters and digits of a word, and which ones occur in it. Some share a bit.
#[derive(Clone, Copy, Default)]
struct LetterSet {
    count: usize,
    bits: u32,
}

impl LetterSet {
    fn of(word: &str) -> Self {
        let mut set = Self::default();
        for letter in word.bytes().filter(u8::is_ascii_alphanumeric) {
            set.count += 1;
            set.bits |= 1 << (letter % 32);
        }
        set
    }

    /// A lower bound of the edit distance: one edit adds at most one letter.
    fn min_edits(self, to: Self) -> usize {
        let missing = (to.bits & !self.bits).count_ones() as usize;
        missing.max(self.count.abs_diff(to.count))
    }
}

fn letters(text: &str) -> impl Iterator<Item = char> {
    let letters = text.chars().filter(char::is_ascii_alphanumeric);
    letters.map(|letter| letter.to_ascii_lowercase())
}

/// The entries whose key resembles `known`.
pub fn resembling<'m>(
    entries: impl IntoIterator<Item = &'m BTreeMap<String, String>>,
    known: &'m str,
) -> impl Iterator<Item = (&'m str, &'m str)> {
    let entries = entries.into_iter().flatten();
    let entries = entries.map(|(key, value)| (key.as_str(), value.as_str()));
    entries.filter(move |(key, _)| resembles(key, known))
}

/// The annotations and labels whose key resembles `known`.
pub fn in_metadata<'m>(
    metadata: &'m ObjectMeta,
    known: &'m str,
) -> impl Iterator<Item = (&'m str, &'m str)> {
    resembling(metadata.annotations.iter().chain(&metadata.labels), known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_name_or_prefix_is_recognized() {
        for key in [
            "culvert.io/require-waypoint",
            "culvert.io/require-waypiont",
            "culvert.io/requireWaypoint",
            "culvret.io/requires_waypoint",
            "culvert.io.require-waypoint",
            "istio.io/require-waypoint",
            "require-waypoint",
        ] {
            assert!(resembles(key, REQUIRE_WAYPOINT), "{key}");
        }
    }

    #[test]
    fn other_keys_are_not_taken_for_restrictions() {
        for key in [
            "example.com/require-waypoint",
            "example.com/source-cidr-groups",
            "istio.io/use-waypoint",
            "config.linkerd.io/skip-inbound-ports",
            "run",
            "",
        ] {
            assert!(!is_restriction(key), "{key}");
        }
    }

    #[test]
    fn the_lower_bound_never_exceeds_the_edit_distance() {
        let words = [
            "", "ab", "BA", "a-b", "p0", "0p1", "dry-run", "Dry_Run", "dyrrun", "dérun",
            "xdryrunz", "version",
        ];
        for word in words {
            for known in words {
                let [left, right] = [word, known].map(|text| letters(text).collect::<String>());
                let bound = LetterSet::of(word).min_edits(LetterSet::of(known));
                assert!(
                    bound <= strsim::osa_distance(&left, &right),
                    "{word} {known}"
                );
            }
        }
    }
}
