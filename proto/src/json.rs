// SPDX-License-Identifier: Apache-2.0
//! Converts JSON to protobuf's `Struct` and `Value`.

use prost_types::value::Kind;
use prost_types::{ListValue, Struct, Value};
use serde_json::{Map, Value as Json};

pub fn to_struct(object: &Map<String, Json>) -> Struct {
    let fields = object
        .iter()
        .map(|(key, json)| (key.clone(), to_value(json)));
    Struct {
        fields: fields.collect(),
    }
}

pub fn to_value(json: &Json) -> Value {
    let kind = match json {
        Json::Null => Kind::NullValue(0),
        Json::Bool(value) => Kind::BoolValue(*value),
        Json::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Json::String(text) => Kind::StringValue(text.clone()),
        Json::Array(items) => Kind::ListValue(ListValue {
            values: items.iter().map(to_value).collect(),
        }),
        Json::Object(object) => Kind::StructValue(to_struct(object)),
    };
    Value { kind: Some(kind) }
}
