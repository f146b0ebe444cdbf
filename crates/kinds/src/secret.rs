// SPDX-License-Identifier: Apache-2.0
//! A Secret, reduced to the keys that hold a gateway's certificates, a registry's credentials or a remote cluster's
//! kubeconfig. No value appears in `Debug` output or in a decoding error.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use k8s_openapi::ByteString;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::kubernetes::ObjectMeta;
use crate::linkerd;

/// The keys of a `kubernetes.io/tls` Secret, those of Istio's generic format and of Linkerd's issuer, and that of a
/// pull Secret.
pub(crate) const USED_KEYS: [&str; 11] = [
    "tls.crt",
    "tls.key",
    "ca.crt",
    "ca.crl",
    "cert",
    "key",
    "cacert",
    "crl",
    ".dockerconfigjson",
    linkerd::ISSUER_CERTIFICATE_KEY,
    linkerd::ISSUER_PRIVATE_KEY,
];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", from = "AllKeys")]
pub struct Secret {
    pub metadata: ObjectMeta,
    #[serde(rename = "type")]
    pub secret_type: Option<String>,
    pub immutable: Option<bool>,
    /// In base64.
    data: Values,
    string_data: Values,
}

/// A Secret before its unused keys are dropped.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct AllKeys {
    metadata: ObjectMeta,
    #[serde(rename = "type")]
    secret_type: Option<String>,
    immutable: Option<bool>,
    data: Values,
    string_data: Values,
}

impl From<AllKeys> for Secret {
    fn from(all: AllKeys) -> Self {
        let mut secret = Self {
            metadata: all.metadata,
            secret_type: all.secret_type,
            immutable: all.immutable,
            data: all.data,
            string_data: all.string_data,
        };
        if !secret.is_remote_secret() {
            for values in [&mut secret.data, &mut secret.string_data] {
                values.0.retain(|key, _| USED_KEYS.contains(&key.as_str()));
            }
        }
        secret
    }
}

impl Secret {
    /// With the value `true`, this label marks a Secret that has one kubeconfig per remote cluster.
    pub const REMOTE_LABEL: &str = "istio/multiCluster";

    /// Whether the Secret has [`Self::REMOTE_LABEL`]. All keys of such a Secret are kept.
    pub fn is_remote_secret(&self) -> bool {
        let labels = self.metadata.labels.as_ref();
        let label = labels.and_then(|labels| labels.get(Self::REMOTE_LABEL));
        label.is_some_and(|value| value == "true")
    }

    /// The kept keys.
    pub fn keys(&self) -> BTreeSet<&str> {
        let keys = self.data.0.keys().chain(self.string_data.0.keys());
        keys.map(String::as_str).collect()
    }

    /// The decoded value of a key. None if it is absent, empty or not base64, or if it is not one of the kept keys.
    pub fn get(&self, key: &str) -> Option<String> {
        let decoded = || {
            let encoded: String = self.data.0.get(key)?.split_whitespace().collect();
            let ByteString(bytes) = serde_json::from_value(encoded.into()).ok()?;
            // An export from PKCS#12 may leave Latin-1 text around the PEM blocks.
            Some(String::from_utf8_lossy(&bytes).into_owned())
        };
        let value = self.string_data.0.get(key).cloned().or_else(decoded);
        value.filter(|value| !value.is_empty())
    }
}

#[derive(Clone, Default, PartialEq, Serialize)]
struct Values(BTreeMap<String, String>);

impl fmt::Debug for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Accepts any value, because a type error would quote it.
impl<'de> Deserialize<'de> for Values {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let all = Value::deserialize(deserializer)?;
        let entries = all.as_object().into_iter().flatten();
        let entries =
            entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
        Ok(Self(entries.collect()))
    }
}
