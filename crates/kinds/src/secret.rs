// SPDX-License-Identifier: Apache-2.0
//! A Secret, reduced to the keys that hold a gateway's certificates. No value appears in `Debug` output or in a
//! decoding error.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::ByteString;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::kubernetes::ObjectMeta;

/// The keys of a `kubernetes.io/tls` Secret, and those of Istio's generic format.
pub(crate) const TLS_KEYS: [&str; 8] = [
    "tls.crt", "tls.key", "ca.crt", "ca.crl", "cert", "key", "cacert", "crl",
];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Secret {
    pub metadata: ObjectMeta,
    #[serde(rename = "type")]
    pub secret_type: Option<String>,
    pub immutable: Option<bool>,
    /// In base64.
    data: TlsValues,
    string_data: TlsValues,
}

impl Secret {
    /// The decoded value of a key. None if it is absent, empty, not base64 or not text, or if it is not a TLS key.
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
struct TlsValues(BTreeMap<String, String>);

impl fmt::Debug for TlsValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Accepts any value, because a type error would quote it.
impl<'de> Deserialize<'de> for TlsValues {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let all = Value::deserialize(deserializer)?;
        let entry = |key: &&str| Some(((*key).to_owned(), all.get(key)?.as_str()?.to_owned()));
        Ok(Self(TLS_KEYS.iter().filter_map(entry).collect()))
    }
}

#[cfg(test)]
mod tests {
    use crate::Object;
    use crate::parse::{Format, ParsedItem, parse};

    fn read(fields: &str) -> Vec<ParsedItem> {
        let text = format!("{{apiVersion: v1, kind: Secret, metadata: {{name: a}}, {fields}}}");
        parse(&text, Format::Yaml)
    }

    #[test]
    fn only_tls_keys_are_kept_and_none_is_printed() {
        let items = read(
            "data: {tls.crt: Y2hhaW4=, ca.crt: '!', password: aHVzaA==}, stringData: {tls.key: hush}",
        );
        let [ParsedItem::Object { object, .. }] = &items[..] else {
            panic!("{items:?}")
        };
        let Object::Secret(secret) = object else {
            panic!("{object:?}")
        };
        let values = ["tls.crt", "tls.key", "ca.crt", "password"].map(|key| secret.get(key));
        assert_eq!(
            values,
            [Some("chain".into()), Some("hush".into()), None, None]
        );
        let printed = format!("{object:?} {:?}", crate::PackedObject::new(object));
        for value in ["hush", "Y2hhaW4", "104, 117, 115, 104"] {
            assert!(!printed.contains(value), "{printed}");
        }
    }

    #[test]
    fn a_secret_without_tls_keys_is_read_without_values_or_findings() {
        for fields in ["stringData: {password: hush}", "data: hush", "sops: {}"] {
            let items = read(fields);
            assert!(
                matches!(items[..], [ParsedItem::Object { .. }]),
                "{items:?}"
            );
            assert!(!format!("{items:?}").contains("password"), "{items:?}");
        }
        assert_eq!(read("immutable: hush"), []);
    }
}
