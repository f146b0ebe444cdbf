// SPDX-License-Identifier: Apache-2.0
//! What to look at for a result that names no field. Pure.

use std::collections::BTreeSet;

use admin_api::cause::{Code, ObjectRef};
use admin_api::explain::Payload;
use admin_api::ztunnel::HopTarget;

use super::path::{Path, Step, Verdict};
use super::{Explanation, excerpts};

fn for_code(code: &Code) -> Option<&'static str> {
    Some(match code {
        Code::NoReadyEndpoint => {
            "the Service's pods fail their readiness probe, or are starting or terminating"
        }
        Code::NotListening => {
            "the application must listen on the Service's targetPort, and not only on loopback"
        }
        Code::TokenOutOfDate => "compare the token's exp and nbf with the time",
        Code::TokenNotAccepted => {
            "the token's iss and aud must equal an issuer and one of its audiences in the RequestAuthentication"
        }
        Code::TokenNotVerified => {
            "the RequestAuthentication's jwks or jwksUri does not provide the key of this token"
        }
        Code::BackendNameMismatch => {
            "the backend's certificate is for another name: correct tls.sni or subjectAltNames in the DestinationRule, or the BackendTLSPolicy's hostname"
        }
        Code::BackendUntrusted => {
            "the proxy does not trust the backend's certificate: give it the CA with tls.caCertificates or credentialName in the DestinationRule, or with the BackendTLSPolicy's caCertificateRefs"
        }
        Code::BackendNotTls => {
            "the backend does not serve TLS on this port: correct the targetPort, or remove tls from the DestinationRule, or the BackendTLSPolicy"
        }
        Code::BackendTlsSettings => {
            "a DestinationRule's credentialName and paths name files: mount the Secret in the proxy's pod"
        }
        Code::BackendProtocol => {
            "the backend may not speak the protocol that the name or appProtocol of the Service's port, or the DestinationRule's h2UpgradePolicy, declares; one that serves HTTPS needs a BackendTLSPolicy, and one that requires a client certificate needs tls.mode MUTUAL and credentialName in the DestinationRule"
        }
        Code::Timeout => {
            "the backend is slower than the timeout of the route's rule, or of one of its tries"
        }
        Code::EgressDenied => "list the host and the port in such a ServiceEntry",
        Code::Overflow => "the DestinationRule's connectionPool is too small for the load",
        _ => return None,
    })
}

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

    let cause = match path.verdict() {
        Verdict::Unknown => &deciding.last_failure_cause,
        Verdict::Allowed | Verdict::NotAllowed => &deciding.decision.cause,
    };
    hints.extend(for_code(&cause.code).map(str::to_owned));
    hints.extend(path.steps.iter().find_map(on_plaintext));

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

/// Says which PeerAuthentications decide whether a pod of the mesh takes this hop's plaintext.
fn on_plaintext(step: &Step) -> Option<String> {
    let hop = step.hop.as_ref()?;
    if hop.client_identity.is_some()
        || !hop.server.as_ref()?.in_mesh
        || step.decision.cause.is_absent()
    {
        return None;
    }

    let objects = step.decision.policy_objects.iter();
    let deciding = Vec::from_iter(
        objects
            .filter(|object| object.kind == "PeerAuthentication")
            .map(ObjectRef::title),
    );
    if deciding.is_empty() {
        return (!step.fails_with(&Code::PlaintextRefused)).then(|| {
            "the pod takes plaintext, because no PeerAuthentication with a mode applies to this connection"
                .to_owned()
        });
    }
    Some(format!(
        "plaintext is decided by {}: a narrower policy overrides a wider one, and among equals only the oldest counts",
        deciding.join(" and ")
    ))
}
