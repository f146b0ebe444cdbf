// SPDX-License-Identifier: Apache-2.0
//! Names what replaces an EnvoyFilter, where its patches mention a known filter or field of Envoy.

use serde_json::Value;

/// Words of a patch, in lower case and without `_`, and the replacement. Envoy takes field names in two spellings.
const REPLACEMENTS: [(&[&str], &str); 9] = [
    (
        &["http.compressor", "http.gzip"],
        "a GatewayPolicy's compression",
    ),
    (&["http.buffer"], "a GatewayPolicy's requestBody"),
    (
        &["localreplyconfig", "customresponse"],
        "a GatewayPolicy's errorPages",
    ),
    (
        &["remoteip\"", "sourceip\""],
        "a GatewayPolicy's clientAddresses",
    ),
    (
        &["preserveexternalrequestid"],
        "a GatewayPolicy's requestId",
    ),
    (&["\"crl\""], "a GatewayPolicy's clientCertificates"),
    (
        &["localratelimit", "http.ratelimit"],
        "a route's rate limit (docs/guides/rate-limiting.md)",
    ),
    (
        &["listener.proxyprotocol", "xffnumtrustedhops"],
        "gatewayTopology",
    ),
    (&["grpcweb"], "a server of protocol GRPC-WEB"),
];

/// A clause such as "; at an ingress gateway, use …". Empty if nothing is recognized.
pub(super) fn replacement(filter: &Value) -> String {
    let patches = filter["spec"]["configPatches"]
        .as_array()
        .into_iter()
        .flatten();
    // A match may name any filter, only to say where the patch goes.
    let text: String = patches
        .map(|patch| {
            patch["patch"]
                .to_string()
                .to_ascii_lowercase()
                .replace('_', "")
        })
        .collect();

    let known = REPLACEMENTS
        .iter()
        .filter(|(words, _)| words.iter().any(|word| text.contains(word)));
    let names: Vec<_> = known.map(|(_, name)| *name).collect();
    if names.is_empty() {
        return String::new();
    }
    format!("; at an ingress gateway, use {}", names.join(", and "))
}
