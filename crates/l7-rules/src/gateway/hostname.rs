// SPDX-License-Identifier: Apache-2.0
//! Hostname matching by hash lookups. The key of `a.example` is itself, that of `*.example` is `.example`, and that of
//! any host is empty.

use std::borrow::Cow;

/// The longest DNS name. It bounds the work for a request with a longer host.
const MAX_NAME_BYTES: usize = 253;

/// The key of a configured hostname.
pub(super) fn key(hostname: &str) -> Box<str> {
    normalize(hostname.strip_prefix('*').unwrap_or(hostname)).into()
}

/// A name in lower case, without the trailing dot.
pub(super) fn normalize(name: &str) -> Cow<'_, str> {
    let name = name.strip_suffix('.').unwrap_or(name);
    match name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        true => name.to_ascii_lowercase().into(),
        false => name.into(),
    }
}

/// The keys that match a normalized name, most specific first. A wildcard matches one or more labels.
pub(super) fn matching_keys(name: &str) -> impl Iterator<Item = &str> {
    let exact = Some(name).filter(|name| !name.is_empty() && !name.starts_with('.'));
    let first = name.len().saturating_sub(MAX_NAME_BYTES).max(1);
    let dots = (first..name.len()).filter(move |index| name.as_bytes()[*index] == b'.');
    let wildcards = dots.map(move |index| &name[index..]);
    exact.into_iter().chain(wildcards).chain([""])
}
