// SPDX-License-Identifier: Apache-2.0
//! The fields in which a null is a mistake, because it would read as absent, and that allows more than a value does.
//! A template leaves a null where its value is missing.
//!
//! The parser reports a null in these fields. The CRDs keep it, and the admission policies refuse it.

use crate::object::Kind;

/// The fields that say what a policy or a plugin applies to.
pub const SCOPE_KEYS: [&str; 3] = ["selector", "targetRef", "targetRefs"];

const SELECTOR: &[&str] = &[
    ".selector",
    ".selector.matchLabels",
    ".selector.matchLabels{}",
];

/// The paths for a route of one of Linkerd's Servers.
pub(super) const SERVER_ROUTE: [&str; 7] = [
    ".*",
    ".rules[].matches",
    ".rules[].matches[].*",
    ".rules[].matches[].path.*",
    ".rules[].matches[].method.*",
    ".rules[].matches[].headers[].*",
    ".rules[].matches[].queryParams[].*",
];

/// The paths below the spec. `[]` is each item of a list, `{}` each value of a map, and `.*` each field.
pub(crate) fn paths(kind: Kind) -> impl Iterator<Item = &'static str> {
    let own: &[&str] = match kind {
        Kind::AuthorizationPolicy => &[
            ".targetRef",
            ".targetRefs",
            ".action",
            ".rules[].from[].source.*",
            ".rules[].to[].operation.*",
            ".rules[].when",
            ".rules[].when[].values",
            ".rules[].when[].notValues",
        ],
        Kind::PeerAuthentication => &[
            ".mtls",
            ".mtls.mode",
            ".portLevelMtls",
            ".portLevelMtls{}",
            ".portLevelMtls{}.mode",
        ],
        Kind::RequestAuthentication => &[
            ".targetRef",
            ".targetRefs",
            ".jwtRules",
            ".jwtRules[].issuer",
            ".jwtRules[].audiences",
            ".jwtRules[].presence",
            ".jwtRules[].fromHeaders",
            ".jwtRules[].fromParams",
            ".jwtRules[].fromCookies",
            ".jwtRules[].outputClaimToHeaders",
            ".jwtRules[].outputPayloadToHeader",
        ],
        Kind::WasmPlugin => &[".targetRef", ".targetRefs", ".sha256", ".type"],
        Kind::TrafficExtension => &[".targetRefs", ".wasm", ".wasm.sha256", ".wasm.type"],
        Kind::GatewayPolicy => &[
            ".clientAddresses",
            ".clientAddresses.allow",
            ".clientAddresses.deny",
            ".clientCertificates",
            ".requestBody",
        ],
        Kind::LinkerdServer => &[".podSelector.matchLabels", ".podSelector.matchLabels{}"],
        Kind::ServerAuthorization => &[
            ".server.selector.matchLabels",
            ".server.selector.matchLabels{}",
            ".client.networks",
            ".client.networks[].except",
        ],
        Kind::NetworkAuthentication => &[".networks[].except"],
        Kind::EgressNetwork => &[".networks", ".networks[].except"],
        _ => &[],
    };
    let has_selector = kind.is_security() || kind.is_plugin();
    let selector = if has_selector { SELECTOR } else { &[] };
    selector.iter().chain(own).copied()
}

/// More paths, which only the parser checks: the API server drops or refuses these nulls.
pub(super) fn paths_in_files(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::DestinationRule => &[
            ".trafficPolicy.tls",
            ".trafficPolicy.tls.mode",
            ".trafficPolicy.tls.credentialName",
            ".trafficPolicy.tls.caCertificates",
            ".trafficPolicy.tls.subjectAltNames",
            ".trafficPolicy.portLevelSettings[].tls",
            ".trafficPolicy.portLevelSettings[].tls.mode",
            ".trafficPolicy.portLevelSettings[].tls.credentialName",
            ".trafficPolicy.portLevelSettings[].tls.caCertificates",
            ".trafficPolicy.portLevelSettings[].tls.subjectAltNames",
            ".subsets[].trafficPolicy.tls",
            ".subsets[].trafficPolicy.tls.mode",
            ".subsets[].trafficPolicy.tls.credentialName",
            ".subsets[].trafficPolicy.tls.caCertificates",
            ".subsets[].trafficPolicy.tls.subjectAltNames",
            ".subsets[].trafficPolicy.portLevelSettings[].tls",
            ".subsets[].trafficPolicy.portLevelSettings[].tls.mode",
            ".subsets[].trafficPolicy.portLevelSettings[].tls.credentialName",
            ".subsets[].trafficPolicy.portLevelSettings[].tls.caCertificates",
            ".subsets[].trafficPolicy.portLevelSettings[].tls.subjectAltNames",
        ],
        Kind::Gateway | Kind::ListenerSet => &[
            ".tls",
            ".tls.frontend",
            ".tls.frontend.default",
            ".tls.frontend.default.validation",
            ".tls.frontend.perPort",
            ".tls.frontend.perPort[].tls",
            ".tls.frontend.perPort[].tls.validation",
            ".listeners[].hostname",
            ".listeners[].tls.options",
            ".listeners[].tls.options{}",
            ".listeners[].allowedRoutes.namespaces.selector.*",
            ".listeners[].allowedRoutes.namespaces.selector.matchLabels{}",
            ".allowedListeners.namespaces.selector.*",
            ".allowedListeners.namespaces.selector.matchLabels{}",
        ],
        Kind::IstioGateway => &[
            ".selector",
            ".selector{}",
            ".servers[].tls.subjectAltNames",
            ".servers[].tls.verifyCertificateHash",
            ".servers[].tls.verifyCertificateSpki",
        ],
        Kind::NetworkPolicy => &[
            ".policyTypes",
            ".podSelector.matchLabels{}",
            ".ingress[].*",
            ".ingress[].from[].*",
            ".ingress[].from[].podSelector.*",
            ".ingress[].from[].podSelector.matchLabels{}",
            ".ingress[].from[].namespaceSelector.*",
            ".ingress[].from[].namespaceSelector.matchLabels{}",
            ".ingress[].from[].ipBlock.except",
            ".ingress[].ports[].port",
            ".egress[].*",
            ".egress[].to[].*",
            ".egress[].to[].podSelector.*",
            ".egress[].to[].podSelector.matchLabels{}",
            ".egress[].to[].namespaceSelector.*",
            ".egress[].to[].namespaceSelector.matchLabels{}",
            ".egress[].to[].ipBlock.except",
            ".egress[].ports[].port",
        ],
        Kind::ReferenceGrant => &[".to[].name"],
        _ => &[],
    }
}

/// Splits a path into its first step, such as `.rules` or `[]`, and the rest. `None` if it is empty.
pub(crate) fn first_step(path: &str) -> Option<(&str, &str)> {
    let length = path.get(1..)?.find(['.', '[', '{']);
    Some(path.split_at(length.map_or(path.len(), |length| length + 1)))
}
