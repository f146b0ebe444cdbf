// SPDX-License-Identifier: Apache-2.0
//! The value of an attribute or an expression, as text and in the encoding that plugins read.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prost::Message as _;
use prost_types::Struct;
use serde_json::Value as Json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// It need not be UTF-8.
    Text(Vec<u8>),
    Integer(u64),
    Number(f64),
    Bool(bool),
    Time(SystemTime),
    Duration(Duration),
    List(Vec<Self>),
    Map(Vec<(Vec<u8>, Self)>),
    /// An encoded protobuf message.
    Message(Vec<u8>),
}

/// Envoy's `Metadata`.
#[derive(prost::Message)]
struct Metadata {
    #[prost(btree_map = "string, message", tag = "1")]
    filter_metadata: BTreeMap<String, Struct>,
}

/// Envoy's `Node`.
#[derive(prost::Message)]
struct Node {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    cluster: String,
    #[prost(message, tag = "3")]
    metadata: Option<Struct>,
}

/// Envoy's `Locality`.
#[derive(prost::Message)]
struct Locality {
    #[prost(string, tag = "1")]
    region: String,
    #[prost(string, tag = "2")]
    zone: String,
    #[prost(string, tag = "3")]
    sub_zone: String,
}

impl Value {
    pub fn text(text: impl AsRef<[u8]>) -> Self {
        Self::Text(text.as_ref().to_vec())
    }

    fn from_json(json: &Json) -> Self {
        match json {
            Json::Null => Self::text(""),
            Json::Bool(value) => Self::Bool(*value),
            Json::Number(number) => Self::Number(number.as_f64().unwrap_or_default()),
            Json::String(text) => Self::text(text),
            Json::Array(items) => Self::List(items.iter().map(Self::from_json).collect()),
            Json::Object(fields) => Self::Map(
                fields
                    .iter()
                    .map(|(name, value)| (name.clone().into(), Self::from_json(value)))
                    .collect(),
            ),
        }
    }

    pub(super) fn of_json(json: &Json, keys: &[&str]) -> Option<Self> {
        let part = keys.iter().try_fold(json, |json, key| match json {
            Json::Array(items) => items.get(key.parse::<usize>().ok()?),
            _ => json.get(key),
        });
        part.map(Self::from_json)
    }

    /// A part of a `Metadata` message. `namespaces` is an object of objects.
    pub(super) fn of_metadata(namespaces: &Json, keys: &[&str]) -> Option<Self> {
        if !keys.is_empty() {
            return Self::of_json(namespaces, keys.strip_prefix(&["filter_metadata"])?);
        }
        let all = namespaces.as_object()?.iter().filter_map(|(name, fields)| {
            Some((name.clone(), proto::json::to_struct(fields.as_object()?)))
        });
        Some(Self::Message(
            Metadata {
                filter_metadata: all.collect(),
            }
            .encode_to_vec(),
        ))
    }

    /// A part of a `Node` message.
    pub fn of_node(node: &Json, keys: &[&str]) -> Option<Self> {
        if !keys.is_empty() {
            return Self::of_json(node, keys);
        }
        let message = Node {
            id: node["id"].as_str()?.to_owned(),
            cluster: node["cluster"].as_str()?.to_owned(),
            metadata: node["metadata"].as_object().map(proto::json::to_struct),
        };
        Some(Self::Message(message.encode_to_vec()))
    }

    pub(super) fn of_locality(locality: &mesh::workload::Locality, keys: &[&str]) -> Option<Self> {
        let message = Locality {
            region: locality.region.to_string(),
            zone: locality.zone.to_string(),
            sub_zone: locality.subzone.to_string(),
        };
        match keys {
            [] => Some(Self::Message(message.encode_to_vec())),
            ["region"] => Some(Self::text(message.region)),
            ["zone"] => Some(Self::text(message.zone)),
            ["sub_zone"] => Some(Self::text(message.sub_zone)),
            _ => None,
        }
    }

    /// For comparisons. A time or a duration is in nanoseconds.
    pub(super) fn as_number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            other => other.as_integer().map(|number| number as f64),
        }
    }

    fn as_integer(&self) -> Option<u64> {
        match self {
            Self::Integer(number) => Some(*number),
            Self::Duration(duration) => duration.as_nanos().try_into().ok(),
            Self::Time(time) => Self::Duration(time.duration_since(UNIX_EPOCH).ok()?).as_integer(),
            _ => None,
        }
    }

    /// For a log or a metric's label. A list or a map is JSON.
    pub fn to_text(&self) -> String {
        match (self, self.to_json()) {
            (Self::Number(number), _) => number.to_string(),
            (_, Json::String(text)) => text,
            (_, json) => json.to_string(),
        }
    }

    fn to_json(&self) -> Json {
        match self {
            Self::Text(bytes) | Self::Message(bytes) => String::from_utf8_lossy(bytes).into(),
            Self::Integer(number) => (*number).into(),
            Self::Number(number) => (*number).into(),
            Self::Bool(value) => (*value).into(),
            Self::Time(time) => OffsetDateTime::from(*time).format(&Rfc3339).ok().into(),
            Self::Duration(duration) => format!("{}s", duration.as_secs_f64()).into(),
            Self::List(items) => items.iter().map(Self::to_json).collect(),
            Self::Map(pairs) => pairs
                .iter()
                .map(|(name, value)| (String::from_utf8_lossy(name), value.to_json()))
                .collect(),
        }
    }

    /// As Envoy gives it to a plugin. A number has 8 bytes in little-endian order. A map has the encoding of a header map,
    /// and a list is a map with empty values.
    pub fn encode(self) -> Vec<u8> {
        let pairs: Vec<_> = match self {
            Self::Text(bytes) | Self::Message(bytes) => return bytes,
            Self::Bool(value) => return vec![value.into()],
            Self::Number(number) => return number.to_le_bytes().into(),
            Self::Integer(_) | Self::Time(_) | Self::Duration(_) => {
                return self.as_integer().unwrap_or_default().to_le_bytes().into();
            }
            Self::List(items) => items
                .into_iter()
                .map(|item| [item.encode(), Vec::new()])
                .collect(),
            Self::Map(pairs) => pairs
                .into_iter()
                .map(|(name, value)| [name, value.encode()])
                .collect(),
        };

        let mut encoded = Vec::from((pairs.len() as u32).to_le_bytes());
        for part in pairs.iter().flatten() {
            encoded.extend((part.len() as u32).to_le_bytes());
        }
        for part in pairs.iter().flatten() {
            encoded.extend_from_slice(part);
            encoded.push(0);
        }
        encoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_values_have_envoys_encodings() {
        let value = serde_json::json!({ "m": { "a": "bc" }, "l": ["x"], "n": 2, "t": true });
        let at = |path: &[&str]| Value::of_json(&value, path).map(Value::encode);
        let pairs = b"\x01\0\0\0\x01\0\0\0\x02\0\0\0a\0bc\0";
        assert_eq!(at(&["m"]).unwrap(), pairs);
        assert_eq!(at(&["m", "a"]).unwrap(), b"bc");
        assert_eq!(at(&["l"]).unwrap(), b"\x01\0\0\0\x01\0\0\0\0\0\0\0x\0\0");
        assert_eq!(at(&["l", "0"]).unwrap(), b"x");
        assert_eq!(at(&["n"]).unwrap(), 2.0_f64.to_le_bytes());
        assert_eq!(at(&["t"]).unwrap(), [1]);
        assert_eq!(at(&["m", "a", "deeper"]), None);
        assert_eq!(at(&["missing"]), None);
    }
}
