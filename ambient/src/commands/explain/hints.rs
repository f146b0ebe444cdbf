// SPDX-License-Identifier: Apache-2.0
//! What to look at for a result that names no field. Pure.

use admin_api::explain::Payload;

use super::path::Verdict;
use super::{Explanation, excerpts};

/// Words in a proxy's reason, and the hint. The first match counts.
const BY_REASON: [(&[&str], &str); 14] = [
    (
        &["endpoints is ready"],
        "the Service's pods fail their readiness probe, or are starting or terminating",
    ),
    (
        &["Jwt is expired", "Jwt not yet"],
        "compare the token's exp and nbf with the time",
    ),
    (
        &["http2 error"],
        "the proxy speaks HTTP/2 to the backend, which may not: correct the name or appProtocol of the Service's port, or the DestinationRule's h2UpgradePolicy",
    ),
    (
        &["not valid for name", "NotValidForName", "subjectAltName"],
        "the backend's certificate is for another name: correct tls.sni or subjectAltNames in the DestinationRule, or the BackendTLSPolicy's hostname",
    ),
    (
        &["CertificateRequired"],
        "the backend requires a client certificate: set tls.mode MUTUAL and credentialName in the DestinationRule",
    ),
    (
        &["UnknownIssuer", "CaUsedAsEndEntity", "BadSignature"],
        "the proxy does not trust the backend's certificate: give it the CA with tls.caCertificates or credentialName in the DestinationRule, or with the BackendTLSPolicy's caCertificateRefs",
    ),
    (
        &["InvalidContentType"],
        "the backend does not serve TLS on this port: correct the targetPort, or remove tls from the DestinationRule, or the BackendTLSPolicy",
    ),
    (
        &["cannot originate TLS"],
        "a DestinationRule's credentialName and paths name files: mount the Secret in the proxy's pod",
    ),
    (
        &["route timeout"],
        "the backend is slower than the timeout of the route's rule, or of one of its tries",
    ),
    (
        &["in-flight requests", "circuit breaker", "pending requests"],
        "the DestinationRule's connectionPool is too small for the load",
    ),
    (
        &[
            "connection broke",
            "invalid HTTP",
            "connection closed before",
            "connection error",
        ],
        "the backend may not speak the protocol that the name or appProtocol of the Service's port declares; one that serves HTTPS needs a BackendTLSPolicy",
    ),
    (
        &["Jwt issuer", "Audiences in Jwt"],
        "the token's iss and aud must equal an issuer and one of its audiences in the RequestAuthentication",
    ),
    (
        &["Jwks", "Jwt verification"],
        "the RequestAuthentication's jwks or jwksUri does not provide the key of this token",
    ),
    (
        &["nothing listens"],
        "the application must listen on the Service's targetPort, and not only on loopback",
    ),
];

pub(super) fn all(explanation: &Explanation, payload: &Payload) -> Vec<String> {
    let path = &explanation.paths[0];
    let deciding = path.deciding_step();
    let mut hints = excerpts::tokens(payload);
    let has_token = !hints.is_empty();

    let causes = [
        Some(deciding.reason()),
        deciding
            .last_failure
            .clone()
            .filter(|_| path.verdict() == Verdict::Unknown),
    ];
    let matches = |words: &&str| causes.iter().flatten().any(|cause| cause.contains(words));
    hints.extend(
        BY_REASON
            .iter()
            .find(|(words, _)| words.iter().any(matches))
            .map(|(_, hint)| hint.to_string()),
    );

    let has_authentication = explanation
        .excerpts
        .iter()
        .any(|excerpt| excerpt.object.starts_with("RequestAuthentication "));
    let hint = match path.verdict() {
        Verdict::Allowed if !has_token => {
            "the request has no token: a RequestAuthentication requires none, unless an AuthorizationPolicy requires requestPrincipals"
        }
        Verdict::NotAllowed if has_token && deciding.decision.reason.contains("policy") => {
            "a token is read only from the RequestAuthentication's fromHeaders, fromParams and fromCookies, or by default from `authorization: Bearer`"
        }
        _ => return hints,
    };
    hints.extend(has_authentication.then(|| hint.to_owned()));
    hints
}
