// SPDX-License-Identifier: Apache-2.0
//! Derives OpenAPI schemas from Rust types. The tests in `crds` use them to generate the CRDs of `deploy/chart`.
//!
//! Unlike `schemars`, the schemas add no code outside tests.

/// Declares the structs unchanged, and derives a schema for each from its fields. A field's JSON key is its name in
/// camel case.
macro_rules! with_schema {
    ($(
        $(#[$attribute:meta])*
        pub struct $name:ident {
            $( $(#[$field_attribute:meta])* pub $field:ident: $type:ty, )*
        }
    )+) => { $(
        $(#[$attribute])*
        pub struct $name {
            $( $(#[$field_attribute])* pub $field: $type, )*
        }

        #[cfg(test)]
        impl $crate::schema::OpenApiSchema for $name {
            fn schema() -> serde_json::Value {
                $crate::schema::object([
                    $( (stringify!($field), <$type as $crate::schema::OpenApiSchema>::schema()), )*
                ])
            }
        }
    )+ };
}

pub(crate) use with_schema;

/// The name of a protobuf field, or of a Rust field, in `lowerCamelCase`.
pub(crate) fn json_name(name: &str) -> impl Iterator<Item = char> {
    let mut starts_word = false;
    name.trim_start_matches("r#")
        .chars()
        .filter_map(move |letter| {
            let is_first = std::mem::replace(&mut starts_word, letter == '_');
            (letter != '_').then(|| {
                if is_first {
                    letter.to_ascii_uppercase()
                } else {
                    letter
                }
            })
        })
}

#[cfg(test)]
pub(crate) use open_api::{OpenApiSchema, object};

#[cfg(test)]
mod open_api {
    use std::collections::BTreeMap;

    use serde_json::{Map, Value, json};

    /// A type with an OpenAPI schema.
    pub(crate) trait OpenApiSchema {
        fn schema() -> Value;
    }

    /// The schema of an object with these fields. Unknown fields are preserved, because pruning a misspelt one would
    /// change the object's meaning.
    pub(crate) fn object<'a>(fields: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
        let fields = fields.into_iter();
        let known = fields.filter(|(name, _)| *name != "unknown_fields");
        let properties: Map<String, Value> = known
            .map(|(name, schema)| (super::json_name(name).collect(), schema))
            .collect();
        json!({
            "type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": properties,
        })
    }

    macro_rules! plain {
        ($( $type:ty => $schema:tt, )+) => {
            $( impl OpenApiSchema for $type {
                fn schema() -> Value {
                    json!($schema)
                }
            } )+
        };
    }

    plain! {
        String => {"type": "string"},
        bool => {"type": "boolean"},
        // The API server checks only the range; other invalid numbers are reported in the object's status.
        i64 => {"type": "integer"},
        u32 => {"type": "integer", "minimum": 0, "maximum": 4294967295u32},
        f64 => {"type": "number"},
        // Any JSON value.
        Value => {"x-kubernetes-preserve-unknown-fields": true},
    }

    impl<T: OpenApiSchema> OpenApiSchema for Option<T> {
        fn schema() -> Value {
            T::schema()
        }
    }

    impl<T: OpenApiSchema> OpenApiSchema for Vec<T> {
        fn schema() -> Value {
            json!({ "type": "array", "items": T::schema() })
        }
    }

    impl<K, T: OpenApiSchema> OpenApiSchema for BTreeMap<K, T> {
        fn schema() -> Value {
            json!({ "type": "object", "additionalProperties": T::schema() })
        }
    }
}
