// SPDX-License-Identifier: Apache-2.0
//! Identifies the object in a YAML document with a syntax error, so that its absence opens nothing.

use super::known::{KindSupport, classify};
use super::names::key_of;
use super::{ListDefaults, SecurityImpact, type_of};
use crate::object::ObjectKey;
use crate::packed::PackedObject;
use crate::tree::{self, DecodeError};

const HEADER_KEYS: [&str; 3] = ["apiVersion:", "kind:", "metadata:"];

/// What the `apiVersion`, `kind` and `metadata` of a document with a syntax error say, when read on their own.
#[derive(Debug)]
pub enum BrokenDocument {
    /// A security resource, with its placeholder.
    Policy(ObjectKey, PackedObject),
    /// A route, listener or traffic policy that may require external authorization, client certificates or TLS. It has
    /// no placeholder, because its hosts are unknown.
    Guard(ObjectKey),
    /// Such an object may be in the text, but has no readable name.
    UnnamedGuard,
    /// Anything else.
    Other,
}

impl BrokenDocument {
    pub fn identify(text: &str) -> Self {
        let lowercase = text.to_ascii_lowercase();
        let may_guard = lowercase.contains("tls") || lowercase.contains("externalauth");
        match from_header(text) {
            Some(Self::Guard(_)) | None if !may_guard => Self::Other,
            found => found.unwrap_or(Self::UnnamedGuard),
        }
    }
}

fn from_header(text: &str) -> Option<BrokenDocument> {
    let mut is_in_header = false;
    let header_lines = text.split_inclusive('\n').filter(|line| {
        if !line.starts_with([' ', '\t', '\r', '\n', '#']) {
            is_in_header = HEADER_KEYS.iter().any(|key| line.starts_with(key));
        }
        is_in_header
    });
    let header: String = header_lines.collect();

    let documents = tree::from_yaml(&header, &mut 0).ok()?;
    let node = documents.nodes.first()?;
    let (api_version, name) = type_of(node, ListDefaults::default()).ok()?;
    let (KindSupport::Supported(kind) | KindSupport::UnknownVersion(kind)) =
        classify(api_version, name)
    else {
        return Some(BrokenDocument::Other);
    };

    let failure = DecodeError::at(node, &["spec"], "is in a document that cannot be read");
    let key = key_of(node, kind).ok()?;
    Some(match SecurityImpact::assess(node, kind, &failure) {
        SecurityImpact::Policy(placeholder) => BrokenDocument::Policy(key, placeholder),
        _ if kind.directs_traffic() => BrokenDocument::Guard(key),
        _ => BrokenDocument::Other,
    })
}
