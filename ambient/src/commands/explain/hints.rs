// SPDX-License-Identifier: Apache-2.0
//! What to look at for a result that names no field. Pure.

use std::collections::BTreeSet;

use admin_api::explain::Payload;
use admin_api::ztunnel::HopTarget;

use super::path::{Path, Step, Verdict};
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

    let backend = |path: &Path| {
        path.steps.iter().rev().find_map(|step| {
            step.decision
                .destination
                .clone()
                .map(|backend| (backend, step.decision.subset.clone()))
        })
    };
    let same = explanation
        .paths
        .iter()
        .filter(|other| backend(other) == backend(path))
        .filter_map(|path| path.steps.last());
    let pods = BTreeSet::from_iter(
        same.filter(|step| {
            step.hop
                .as_ref()
                .is_some_and(|hop| hop.to == HopTarget::Endpoint)
        })
        .map(Step::place),
    );
    if pods.len() > 1 {
        hints.push(format!("the service's selector or endpoints cover several workloads, which share its calls: {}", Vec::from_iter(pods).join(", ")));
    }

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
    if has_authentication && !has_token && path.verdict() == Verdict::Allowed {
        hints.push("the request has no token: a RequestAuthentication requires none, unless an AuthorizationPolicy requires requestPrincipals".to_owned());
    }
    if payload.method == "OPTIONS" && deciding.decision.status == Some(403) {
        hints.push("policies come before a route's CORS settings, and a preflight request has no token: allow the method OPTIONS".to_owned());
    }
    hints
}
