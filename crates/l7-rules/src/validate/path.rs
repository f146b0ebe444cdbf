// SPDX-License-Identifier: Apache-2.0
//! Path normalization. It runs before authorization and routing, so that policies, routes and the application all see
//! the same path.
//!
//! The modes are those of MeshConfig's `pathNormalization`. Dot segments are removed as in RFC 3986 §5.2.4.

use std::borrow::Cow;

/// The path normalization mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Normalization {
    /// The path is left unchanged.
    None,
    /// Decodes unreserved characters, removes dot segments and converts backslashes to slashes.
    #[default]
    Base,
    /// Like [`Self::Base`], and merges consecutive slashes.
    MergeSlashes,
    /// Decodes `%2F` and `%5C`, then continues like [`Self::MergeSlashes`].
    DecodeAndMergeSlashes,
}

/// Why a path is rejected with 400.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// It does not begin with a slash, and is not the `*` of OPTIONS.
    #[error("the path does not begin with a slash")]
    Relative,
    /// Some servers truncate the path at a NUL.
    #[error("the path contains an encoded NUL")]
    Nul,
    /// A request target must not have a fragment.
    #[error("the path contains a fragment")]
    Fragment,
}

/// Normalizes a path without its query. The result is borrowed if nothing changes.
///
/// # Errors
/// In every mode, for a path that servers are known to interpret differently.
pub fn normalize(path: &str, mode: Normalization) -> Result<Cow<'_, str>, PathError> {
    if path == "*" {
        return Ok(Cow::Borrowed(path));
    }
    let root: &[char] = match mode {
        Normalization::None => &['/'],
        _ => &['/', '\\'],
    };
    if !path.starts_with(root) {
        return Err(PathError::Relative);
    }
    if path.contains("%00") {
        return Err(PathError::Nul);
    }
    if path.contains('#') {
        return Err(PathError::Fragment);
    }
    if mode == Normalization::None || is_normalized(path, mode) {
        return Ok(Cow::Borrowed(path));
    }
    let decodes_slashes = mode == Normalization::DecodeAndMergeSlashes;
    let decoded = decode(path, |byte| {
        is_unreserved(byte) || decodes_slashes && is_slash(byte)
    });
    let mut normalized = remove_dot_segments(&decoded.replace('\\', "/"));
    if mode != Normalization::Base {
        // Merge after removing dot segments, as Istio's proxies do: "/a//../b" is "/a/b".
        normalized = merge_slashes(normalized);
    }
    Ok(match normalized == path {
        true => Cow::Borrowed(path),
        false => Cow::Owned(normalized),
    })
}

/// Fast check for the common case of a path that needs no normalization.
fn is_normalized(path: &str, mode: Normalization) -> bool {
    let mut after_slash = false;
    for byte in path.as_bytes() {
        match byte {
            b'\\' | b'%' => return false,
            // A segment that starts with a dot takes the slow path.
            b'.' if after_slash => return false,
            b'/' if after_slash && mode != Normalization::Base => return false,
            _ => {}
        }
        after_slash = *byte == b'/';
    }
    true
}

/// RFC 3986 §2.3: these mean the same whether or not they are percent-encoded.
pub(crate) fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

pub(crate) fn is_slash(byte: u8) -> bool {
    matches!(byte, b'/' | b'\\')
}

/// The byte that a `%HH` at the start of `bytes` encodes.
pub(crate) fn escape(bytes: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = bytes else {
        return None;
    };
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

/// Decodes the escapes of the `wanted` bytes, once. A stray `%` that would form a new escape with decoded digits
/// (`%%36%31`) becomes `%25`, as in Envoy, so that the server does not decode a second time.
pub(crate) fn decode(path: &str, wanted: impl Fn(u8) -> bool) -> String {
    let next = |bytes: &[u8]| match escape(bytes).filter(|byte| wanted(*byte)) {
        Some(byte) => Some((byte, 3)),
        None => Some((*bytes.first()?, 1)),
    };
    let digit = |bytes: &[u8]| next(bytes).filter(|(byte, _)| byte.is_ascii_hexdigit());
    let mut decoded = Vec::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some((byte, length)) = next(rest) {
        let is_stray = byte == b'%' && escape(rest).is_none();
        rest = &rest[length..];
        decoded.push(byte);
        if is_stray && digit(rest).is_some_and(|(_, length)| digit(&rest[length..]).is_some()) {
            decoded.extend_from_slice(b"25");
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

/// A path as some server reads it.
pub(crate) struct Reading {
    pub path: String,
    /// Whether it comes from the removal of dot segments.
    pub is_resolved: bool,
}

/// What else servers take a path for. They decode escapes, drop the parameters of segments, merge slashes and remove dot
/// segments, in several orders. Empty for a path to which none of that applies.
pub(crate) fn readings(path: &str) -> Vec<Reading> {
    let mut readings = Vec::new();
    if !path.starts_with('/')
        || is_normalized(path, Normalization::MergeSlashes)
            && memchr::memchr(b';', path.as_bytes()).is_none()
    {
        return readings;
    }

    let decoded = |path: &str| decode(path, |_| true).replace('\\', "/");
    let without_parameters =
        |path: &str| Vec::from_iter(path.split('/').map(segment_name)).join("/");
    let forms = [
        decode(path, |byte| !is_slash(byte)),
        without_parameters(path),
        decoded(path),
        decoded(&without_parameters(path)),
        without_parameters(&decoded(path)),
    ];
    for form in forms {
        let merged = merge_slashes(form.clone());
        for unresolved in [form, merged] {
            let resolved = remove_dot_segments(&unresolved);
            if resolved != unresolved {
                readings.push(Reading {
                    path: merge_slashes(resolved),
                    is_resolved: true,
                });
            }
            readings.push(Reading {
                path: unresolved,
                is_resolved: false,
            });
        }
    }
    readings
}

fn merge_slashes(mut path: String) -> String {
    let mut after_slash = false;
    path.retain(|byte| {
        let is_repeated = after_slash && byte == '/';
        after_slash = byte == '/';
        !is_repeated
    });
    path
}

/// A segment without its parameters: servlet containers read `..;x` as `..`, and so does Envoy.
fn segment_name(segment: &str) -> &str {
    segment.split_once(';').map_or(segment, |(name, _)| name)
}

fn remove_dot_segments(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    // A path that ends in a dot segment gets a trailing slash.
    let mut segments = path[1..].split('/').peekable();
    while let Some(segment) = segments.next() {
        let is_last = segments.peek().is_none();
        match segment_name(segment) {
            "." => {}
            ".." => {
                kept.pop();
            }
            _ => {
                kept.push(segment);
                continue;
            }
        }
        if is_last {
            kept.push("");
        }
    }
    let mut normalized = String::with_capacity(path.len());
    for segment in &kept {
        normalized.push('/');
        normalized.push_str(segment);
    }
    if normalized.is_empty() {
        normalized.push('/');
    }
    normalized
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Normalization::{Base, DecodeAndMergeSlashes, MergeSlashes, None};
    use super::*;

    #[test]
    fn normalizes_paths_in_each_mode() {
        // path, none, base, merged, decoded and merged
        const TABLE: [[&str; 5]; 27] = [
            ["/%61dm%69n", "/%61dm%69n", "/admin", "/admin", "/admin"],
            ["/%7e%2D%3a", "/%7e%2D%3a", "/~-%3a", "/~-%3a", "/~-%3a"],
            ["/%2561", "/%2561", "/%2561", "/%2561", "/%2561"],
            ["/%%36%31", "/%%36%31", "/%2561", "/%2561", "/%2561"],
            ["/x/..;/a", "/x/..;/a", "/a", "/a", "/a"],
            ["/x/.;p/a;q", "/x/.;p/a;q", "/x/a;q", "/x/a;q", "/x/a;q"],
            ["/", "/", "/", "/", "/"],
            ["/a/b", "/a/b", "/a/b", "/a/b", "/a/b"],
            ["/a/", "/a/", "/a/", "/a/", "/a/"],
            ["/a/./b", "/a/./b", "/a/b", "/a/b", "/a/b"],
            ["/a/../b", "/a/../b", "/b", "/b", "/b"],
            ["/a/b/..", "/a/b/..", "/a/", "/a/", "/a/"],
            ["/a/.", "/a/.", "/a/", "/a/", "/a/"],
            ["/..", "/..", "/", "/", "/"],
            ["/../../a", "/../../a", "/a", "/a", "/a"],
            ["/a/%2e%2E/b", "/a/%2e%2E/b", "/b", "/b", "/b"],
            ["/a/.%2e/b", "/a/.%2e/b", "/b", "/b", "/b"],
            ["/.../a", "/.../a", "/.../a", "/.../a", "/.../a"],
            ["/.a/..b", "/.a/..b", "/.a/..b", "/.a/..b", "/.a/..b"],
            [r"/a\b", r"/a\b", "/a/b", "/a/b", "/a/b"],
            [r"/a\..\b", r"/a\..\b", "/b", "/b", "/b"],
            ["//a///b//", "//a///b//", "//a///b//", "/a/b/", "/a/b/"],
            ["/a//../b", "/a//../b", "/a/b", "/a/b", "/a/b"],
            ["/a%2Fb", "/a%2Fb", "/a%2Fb", "/a%2Fb", "/a/b"],
            ["/a%5cb%2f", "/a%5cb%2f", "/a%5cb%2f", "/a%5cb%2f", "/a/b/"],
            [
                "/a%2F..%2Fb",
                "/a%2F..%2Fb",
                "/a%2F..%2Fb",
                "/a%2F..%2Fb",
                "/b",
            ],
            ["/a%252Fb", "/a%252Fb", "/a%252Fb", "/a%252Fb", "/a%252Fb"],
        ];
        for [path, expected @ ..] in TABLE {
            let modes = [None, Base, MergeSlashes, DecodeAndMergeSlashes];
            for (mode, expected) in modes.into_iter().zip(expected) {
                let normalized = normalize(path, mode);
                assert_eq!(normalized.as_deref(), Ok(expected), "{path} {mode:?}");
            }
        }
    }

    #[test]
    fn an_unchanged_path_is_borrowed() {
        for path in ["*", "/", "/a/b.c/d..", "/a%20b/~x"] {
            let normalized = normalize(path, DecodeAndMergeSlashes);
            assert!(matches!(normalized, Ok(Cow::Borrowed(_))), "{path}");
        }
    }

    #[test]
    fn ambiguous_paths_are_rejected() {
        assert_eq!(normalize("a/b", Base), Err(PathError::Relative));
        assert_eq!(normalize("", Base), Err(PathError::Relative));
        assert_eq!(normalize(r"\a", None), Err(PathError::Relative));
        assert_eq!(normalize(r"\a", Base).as_deref(), Ok("/a"));
        assert_eq!(normalize("/a%00b", None), Err(PathError::Nul));
        assert_eq!(normalize("/a#b", Base), Err(PathError::Fragment));
    }

    proptest! {
        #[test]
        fn normalization_is_idempotent_and_leaves_no_dot_segments(path in r"/([./\\a%2fFeEcC5;]|%2[eEfF]|%5[cC]|%32|%65){0,24}") {
            for mode in [Base, MergeSlashes, DecodeAndMergeSlashes] {
                let Ok(normalized) = normalize(&path, mode) else { continue };
                prop_assert!(normalized.starts_with('/'));
                prop_assert!(!normalized.contains('\\'));
                prop_assert!(!normalized.split('/').any(|segment| matches!(segment_name(segment), "." | "..")));
                if mode != Base {
                    prop_assert!(!normalized.contains("//"));
                }
                let again = normalize(&normalized, mode);
                prop_assert_eq!(again.as_deref(), Ok(&*normalized));
            }
        }
    }
}
