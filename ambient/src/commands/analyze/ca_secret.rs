// SPDX-License-Identifier: Apache-2.0
//! Checks a manifest of the Secret `cacerts` with the control plane's own code, before it is applied.

use std::time::SystemTime;

use ca::signing::{Ca, CaMaterial, IssuedNames, PLUGGED_IN_SECRET};
use cluster::Document;
use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::core::v1::Secret;
use model::finding::Code;
use model::installation::Installation;
use serde::Deserialize as _;

use super::Finding;

/// `active_roots` yields the roots that the cluster's proxies trust, if a cluster is analyzed.
pub(super) fn check(
    object: &Document,
    system_namespace: &str,
    active_roots: impl FnOnce() -> Option<String>,
) -> Option<Finding> {
    // `kubectl create secret --dry-run` prints no namespace unless it is given one.
    let is_for_mesh = [system_namespace, "default"].contains(&object.namespace());
    if object.kind() != "Secret" || object.name() != PLUGGED_IN_SECRET || !is_for_mesh {
        return None;
    }
    let finding = |message: &str| Finding::new(Code::UnusableCa.into(), object, "data", message);

    // The parser's error could quote the key.
    let Ok(mut secret) = Secret::deserialize(&object.value) else {
        return Some(finding("each value must be in base64"));
    };
    let texts = secret.string_data.take().into_iter().flatten();
    let data = secret.data.get_or_insert_default();
    data.extend(texts.map(|(key, text)| (key, ByteString(text.into_bytes()))));
    let material = CaMaterial::from_ca_secret(object.namespace(), object.name(), secret);

    // Any constraint on URIs is refused, so the trust domain does not change the result.
    let hosts = Installation::new(system_namespace.to_owned(), &[]).hosts();
    let names = IssuedNames {
        trust_domain: Default::default(),
        linkerd: None,
        serving: hosts.iter().flat_map(|host| host.parse()).collect(),
    };
    match Ca::check(&material, &names, SystemTime::now()) {
        Err(refusal) => Some(finding(&refusal.to_string())),
        Ok(ca) if ca.has_a_root_of(&active_roots()?) => None,
        Ok(_) => Some(finding(
            "it has none of the roots that the mesh trusts now, so the control plane would keep its current CA. Rotate the \
             root in steps, and keep both roots until all clients trust both",
        )),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, GeneralSubtree, IsCa, KeyPair, NameConstraints,
    };
    use serde_json::json;

    use super::*;

    fn secret(domain: &str) -> Document {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain.into())],
            excluded_subtrees: Vec::new(),
        });
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let root = params.self_signed(&key).unwrap().pem();
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "cacerts", "namespace": "istio-system"},
            "data": {"tls.key": ByteString(key.serialize_pem().into())},
            "stringData": {"tls.crt": root, "ca.crt": root},
        });
        secret.into()
    }

    fn constrained_to(domain: &str) -> Option<Finding> {
        check(&secret(domain), "istio-system", || None)
    }

    #[test]
    fn a_ca_must_keep_a_root_of_the_running_mesh() {
        let [active, other] = ["istio-system.svc"; 2].map(secret);
        let roots = || Some(active.value["stringData"]["ca.crt"].as_str()?.to_owned());
        assert!(check(&active, "istio-system", roots).is_none());
        let message = check(&other, "istio-system", roots).unwrap().to_string();
        assert!(message.contains("none of the roots"), "{message}");
    }

    #[test]
    fn a_usable_ca_has_no_finding() {
        assert!(constrained_to("istio-system.svc").is_none());
    }

    #[test]
    fn an_unusable_ca_gets_the_refusal_of_the_control_plane() {
        let message = constrained_to("example.com").unwrap().to_string();
        let expected = "proxies would reject the control plane's certificate from the CA in Secret istio-system/cacerts, key tls.crt";
        assert!(message.contains(expected), "{message}");
    }
}
