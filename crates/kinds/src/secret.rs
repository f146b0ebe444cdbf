// SPDX-License-Identifier: Apache-2.0
//! A Secret, reduced to the keys that hold a gateway's certificates or a registry's credentials. No value appears in
//! `Debug` output or in a decoding error.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::ByteString;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::kubernetes::ObjectMeta;

/// The keys of a `kubernetes.io/tls` Secret, those of Istio's generic format, and that of a pull Secret.
pub(crate) const USED_KEYS: [&str; 9] = [
    "tls.crt",
    "tls.key",
    "ca.crt",
    "ca.crl",
    "cert",
    "key",
    "cacert",
    "crl",
    ".dockerconfigjson",
];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Secret {
    pub metadata: ObjectMeta,
    #[serde(rename = "type")]
    pub secret_type: Option<String>,
    pub immutable: Option<bool>,
    /// In base64.
    data: Values,
    string_data: Values,
}

impl Secret {
    /// The decoded value of a key. None if it is absent, empty, not base64 or not text, or if it is not one of the kept keys.
    pub fn get(&self, key: &str) -> Option<String> {
        let decoded = || {
            let encoded: String = self.data.0.get(key)?.split_whitespace().collect();
            let ByteString(bytes) = serde_json::from_value(encoded.into()).ok()?;
            String::from_utf8(bytes).ok()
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
        let entry = |key: &&str| Some(((*key).to_owned(), all.get(key)?.as_str()?.to_owned()));
        Ok(Self(USED_KEYS.iter().filter_map(entry).collect()))
    }
}
