// SPDX-License-Identifier: Apache-2.0
//! Identifies the object in a YAML document that cannot be read, so that its absence opens nothing.

use super::known::{KindSupport, classify};
use super::names::key_of;
use super::{ListDefaults, SecurityImpact, type_of};
use crate::object::ObjectKey;
use crate::packed::PackedObject;
use crate::tree::{self, DecodeError};

const HEADER_KEYS: [&str; 3] = ["apiVersion:", "kind:", "metadata:"];

/// The placeholder of the security resource that the document's `apiVersion`, `kind` and `metadata` name, if these
/// can be read on their own.
pub fn placeholder_from_header(text: &str) -> Option<(ObjectKey, PackedObject)> {
    // Without a namespace that has lost its indentation, the placeholder would close `default`.
    let text = text.replace("\nnamespace:", "\n  namespace:");
    let mut is_in_header = false;
    let header_lines = text.split_inclusive('\n').filter(|line| {
        if !line.starts_with([' ', '\t', '\r', '\n', '#']) {
            is_in_header = HEADER_KEYS.iter().any(|key| line.starts_with(key));
        }
        is_in_header
    });
    let mut header: String = header_lines.collect();

    // The Server's name cannot be read, so the route counts for all Servers of its namespace.
    let words = Vec::from_iter(
        text.split(|c: char| !c.is_alphanumeric())
            .filter(|word| !word.is_empty()),
    );
    if words.contains(&"parentRefs") && words.windows(2).any(|pair| pair == ["kind", "Server"]) {
        header.push_str("\nspec: {parentRefs: [{group: policy.linkerd.io, kind: Server}]}\n");
    }

    let documents = tree::from_yaml(&header, &mut 0).ok()?;
    let node = documents.nodes.first()?;
    let (api_version, name) = type_of(node, ListDefaults::default()).ok()?;
    let (KindSupport::Supported(kind) | KindSupport::UnknownVersion(kind)) =
        classify(api_version, name)
    else {
        return None;
    };

    let failure = DecodeError::at(node, &["spec"], "is in a document that cannot be read");
    match SecurityImpact::assess(node, kind, &failure) {
        SecurityImpact::Policy(placeholder) => Some((key_of(node, kind).ok()?, placeholder)),
        SecurityImpact::None | SecurityImpact::Unknown => None,
    }
}

/// Whether a document may require TLS origination, client certificates or external authorization for traffic that other
/// objects route. This reads only words, so it cannot say for which hosts.
pub fn may_protect_routes(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    mentions(&["externalauth", "backendtlspolicy"])
        || mentions(&["tls"])
            && mentions(&["destinationrule", "trafficpolicy", "servers", "listeners"])
}
