// SPDX-License-Identifier: Apache-2.0
//! Support for the keys and values that only another version of a program knows.

/// The keys that a type does not know, for a reader that prints the value as JSON again.
pub type UnknownFields = serde_json::Map<String, serde_json::Value>;

/// For enums whose last variant is `#[serde(untagged)] Other(String)`: `Display` gives the JSON value, and the default,
/// which stands for an absent key, is the empty string.
macro_rules! open_enums {
    ($($name:ident),*) => {$(
        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                serde::Serialize::serialize(self, f)
            }
        }
    )*};
}

pub(crate) use open_enums;
