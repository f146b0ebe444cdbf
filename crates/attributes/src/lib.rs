// SPDX-License-Identifier: Apache-2.0
//! The names of Envoy's attributes, and the parsers for expressions and format strings over them. No I/O.
//!
//! The control plane checks Telemetry expressions with it. The proxy looks up a plugin's properties, and has the values.

mod catalog;
pub mod cel;
pub mod format;
mod operand;
pub mod re2;

pub use self::catalog::{ALL, Attribute, Definition, TlsField, Type};
pub use self::operand::operand_path;

/// The namespace of the dynamic metadata with a JWT's claims.
pub const JWT_METADATA: &str = "envoy.filters.http.jwt_authn";
pub const PEER_PRINCIPAL: &str = "io.istio.peer_principal";
pub const LOCAL_PRINCIPAL: &str = "io.istio.local_principal";
pub const DOWNSTREAM_PEER: &str = "downstream_peer";
pub const UPSTREAM_PEER: &str = "upstream_peer";
/// The fields of both peers.
pub const PEER_FIELDS: [&str; 7] = [
    "workload",
    "namespace",
    "service",
    "revision",
    "app",
    "version",
    "cluster",
];
/// Precedes the name of a property that a plugin has set, in the filter state.
pub const PLUGIN_PREFIX: &str = "wasm.";

/// Splits a path into an attribute and the keys within its value. `None` if it can never have a value.
pub fn resolve<'p>(path: &'p [&'p str]) -> Option<(&'static Definition, &'p [&'p str])> {
    let (definition, keys) = ALL.iter().find_map(|definition| {
        let keys = match (definition.name.split_once('.'), path) {
            (Some((root, field)), [first, second, keys @ ..])
                if root == *first && field == *second =>
            {
                keys
            }
            (None, [first, keys @ ..]) if definition.name == *first => keys,

            // Older versions of Envoy had these at the top, and the SDKs still use them.
            (Some(("xds", field)), [first, keys @ ..]) if field == *first => keys,
            (Some(("connection", "id")), ["connection_id"]) => &[],
            _ => return None,
        };
        Some((definition, keys))
    })?;

    let has_keys = match (definition.attribute, keys) {
        (_, []) | (Attribute::Metadata, ["filter_metadata"]) => true,
        (Attribute::Metadata, keys) => keys.starts_with(&["filter_metadata", JWT_METADATA]),
        (Attribute::FilterState, [DOWNSTREAM_PEER | UPSTREAM_PEER, field]) => {
            PEER_FIELDS.contains(field)
        }
        (
            Attribute::FilterState,
            [PEER_PRINCIPAL | LOCAL_PRINCIPAL | DOWNSTREAM_PEER | UPSTREAM_PEER],
        ) => true,
        (Attribute::FilterState, keys) => matches!(keys, [name] if name.starts_with(PLUGIN_PREFIX)),
        (Attribute::Node, [field, ..]) => matches!(*field, "id" | "cluster" | "metadata"),
        (_, [_]) if definition.value_type == Type::Headers => true,
        _ => definition.value_type == Type::Structured,
    };
    has_keys.then_some((definition, keys))
}

/// The key in the node's metadata that has the value of one of the proxy's environment variables.
pub fn node_metadata_key(variable: &str) -> Option<&str> {
    match variable {
        "POD_NAME" => Some("NAME"),
        "POD_NAMESPACE" => Some("NAMESPACE"),
        "INSTANCE_IP" => Some("INSTANCE_IPS"),
        "SERVICE_ACCOUNT" | "NODE_NAME" => Some(variable),
        _ => variable.strip_prefix("ISTIO_META_"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_known_only_if_it_can_have_a_value() {
        for (path, expected) in [
            ("request/headers/x-a", Some("request.headers")),
            ("node/metadata/NAME", Some("xds.node")),
            ("connection_id", Some("connection.id")),
            ("filter_state/wasm.tier", Some("filter_state")),
            (
                "metadata/filter_metadata/envoy.filters.http.jwt_authn/payload/sub",
                Some("metadata"),
            ),
            ("metadata/filter_metadata/envoy.filters.http.lua", None),
            ("filter_state/downstream_peer/labels", None),
            ("request/path/more", None),
            ("request", None),
        ] {
            let path = Vec::from_iter(path.split('/'));
            assert_eq!(
                resolve(&path).map(|(found, _)| found.name),
                expected,
                "{path:?}"
            );
        }
    }
}
