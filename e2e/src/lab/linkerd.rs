// SPDX-License-Identifier: Apache-2.0
//! The objects of a Linkerd installation whose control plane istiod-lite has taken over: the trust anchor, the issuer,
//! the Services that proxies dial, and the injector's webhook.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{BasicConstraints, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};

use super::ca;
use crate::manifests::deploy;
use crate::topology::{CONTROL_PLANE_NAME, Cluster};

/// Turns the feature on in the control plane and the node agent.
pub(super) const ENABLED: &str = "LINKERD_ENABLED";
const NAMESPACE: &str = "linkerd";
pub const IDENTITY_PORT: u16 = 8080;
pub const DESTINATION_PORT: u16 = 8086;
const INJECTOR_PORT: u16 = 8443;

/// Whether a lab's mesh supports Linkerd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkerdSupport {
    Off,
    On,
}

/// A trust anchor and two issuers, in PEM.
pub(super) struct Installation {
    anchor: String,
    /// The data of the issuer's Secret.
    issuer: Value,
    /// The same for a Secret that can replace it.
    next_issuer: Value,
}

impl Installation {
    pub(super) fn generate() -> Result<Self> {
        let key = || {
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("cannot generate a key")
        };
        let anchor_key = key()?;
        let anchor = ca::params("root.linkerd.cluster.local", ca::DEFAULT_LIFETIME);
        let mut issuer = ca::params("identity.linkerd.cluster.local", ca::DEFAULT_LIFETIME);
        issuer.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        issuer.not_after = anchor.not_after;
        let signer = Issuer::from_params(&anchor, &anchor_key);
        let issue = |key: KeyPair| {
            anyhow::Ok(
                json!({"crt.pem": issuer.signed_by(&key, &signer)?.pem(), "key.pem": sec1_pem(&key)}),
            )
        };
        Ok(Self {
            anchor: anchor.self_signed(&anchor_key)?.pem(),
            issuer: issue(key()?)?,
            next_issuer: issue(key()?)?,
        })
    }

    /// The objects that the control plane needs before it starts, as a manifest.
    pub(super) fn manifest(&self) -> Result<String> {
        let metadata = |name: &str| json!({"name": name, "namespace": NAMESPACE});
        let mut objects = vec![
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}),
            json!({
                "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata("linkerd-identity-trust-roots"),
                "data": {"ca-bundle.crt": self.anchor},
            }),
            json!({
                "apiVersion": "v1", "kind": "Secret", "metadata": metadata("linkerd-identity-issuer"),
                "stringData": self.issuer,
            }),
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata("next-issuer"), "stringData": self.next_issuer}),
        ];
        for mut service in deploy::linkerd_objects()? {
            if service["kind"] != "Service" {
                continue;
            }
            // The lab's control plane has no pod that a selector could find.
            let spec = service["spec"].as_object_mut();
            if spec.and_then(|spec| spec.remove("selector")).is_some() {
                let (metadata, port) = (&service["metadata"], &service["spec"]["ports"][0]);
                objects.push(json!({
                    "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                    "metadata": {
                        "name": metadata["name"], "namespace": metadata["namespace"],
                        "labels": {"kubernetes.io/service-name": metadata["name"]},
                    },
                    "addressType": "IPv4", "ports": [{"name": port["name"], "port": port["port"]}],
                    "endpoints": [{"addresses": [Cluster::First.control_plane().v4]}],
                }));
            }
            objects.push(service);
        }
        Ok(to_manifest(&objects))
    }

    /// The injector's webhook. Unlike Linkerd's default, a pod is refused if the call fails, so that none starts outside
    /// the mesh unnoticed.
    pub(super) fn webhook(&self) -> Value {
        let excluded = ["kube-system", crate::topology::SYSTEM_NAMESPACE];
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": "linkerd-proxy-injector-webhook-config"},
            "webhooks": [{
                "name": "linkerd-proxy-injector.linkerd.io",
                "clientConfig": {
                    "url": format!("https://{CONTROL_PLANE_NAME}:{INJECTOR_PORT}/"),
                    "caBundle": BASE64.encode(&self.anchor),
                },
                "namespaceSelector": {"matchExpressions": [
                    {"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": excluded},
                ]},
                "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
                "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Fail", "timeoutSeconds": 30,
            }],
        })
    }
}

/// A P-256 key in the format that Linkerd's CLI writes: the ECPrivateKey of RFC 5915.
fn sec1_pem(key: &KeyPair) -> String {
    /// Where the scalar is in a P-256 key's PKCS #8 encoding.
    const SCALAR: std::ops::Range<usize> = 36..68;
    const VERSION: &[u8] = b"\x30\x77\x02\x01\x01\x04\x20";
    const CURVE: &[u8] = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\xa1\x44\x03\x42\x00";
    let scalar = &key.serialized_der()[SCALAR];
    let text = BASE64.encode([VERSION, scalar, CURVE, key.public_key_raw()].concat());
    let (first, rest) = text.split_at(64);
    let (second, third) = rest.split_at(64);
    let label = "EC PRIVATE KEY";
    format!("-----BEGIN {label}-----\n{first}\n{second}\n{third}\n-----END {label}-----\n")
}

pub(super) fn to_manifest(objects: &[Value]) -> String {
    let documents: Vec<String> = objects.iter().map(Value::to_string).collect();
    documents.join("\n---\n")
}
