// SPDX-License-Identifier: Apache-2.0

use ResourceType::{Waypoint, WaypointService};
use prost::Message as _;
use prost_reflect::{Kind, Value as Field};

use super::*;

/// A message with every field set, except recursive ones. A string holds its field's name. `variant` selects
/// the field of each oneof.
fn filled(descriptor: &MessageDescriptor, variant: usize, parents: &[&str]) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    let parents = [parents, &[descriptor.full_name()]].concat();
    for field in descriptor.fields() {
        let is_unselected = field.containing_oneof().is_some_and(|oneof| {
            oneof.fields().nth(variant % oneof.fields().len()).as_ref() != Some(&field)
        });
        if is_unselected || field.name() == "extensions" {
            continue;
        }
        let value = match field.kind() {
            Kind::Message(inner) if parents.contains(&inner.full_name()) => continue,
            Kind::Message(inner) if field.is_map() => {
                let entry = filled(&inner, variant, &parents);
                let key = prost_reflect::MapKey::String("key".to_owned());
                let value = entry.get_field(&inner.map_entry_value_field()).into_owned();
                Field::Map([(key, value)].into())
            }
            Kind::Message(inner) => Field::Message(filled(&inner, variant, &parents)),
            Kind::String => Field::String(field.full_name().to_owned()),
            Kind::Bytes => Field::Bytes(vec![10, 0, 0, 1].into()),
            Kind::Bool => Field::Bool(true),
            Kind::Enum(_) => Field::EnumNumber(1),
            Kind::Uint32 => Field::U32(1),
            Kind::Int32 => Field::I32(1),
            Kind::Int64 => Field::I64(1),
            _ => continue,
        };
        let value = match field.is_list() {
            true => Field::List(vec![value]),
            false => value,
        };
        message.set_field(&field, value);
    }
    message
}

fn rendered(kind: ResourceType) -> String {
    let bodies = (0..2).map(|variant| filled(&descriptor(kind), variant, &[]).encode_to_vec());
    bodies
        .map(|body| resource(kind, &body).unwrap().to_string())
        .collect()
}

#[test]
fn jwt_signing_keys_are_not_rendered() {
    for kind in [Waypoint, WaypointService] {
        let text = rendered(kind);
        assert!(text.contains("TokenRule.issuer"), "{text}");
        assert!(!text.contains("TokenRule.keys\""), "{text}");
    }
}

#[test]
fn secrets_of_a_plugin_are_not_rendered() {
    let text = rendered(ResourceType::Plugin);
    assert!(text.contains("PluginVariable.name"), "{text}");
    for secret in [
        "RegistryCredentials",
        "PluginVariable.value",
        "Plugin.configuration",
    ] {
        assert!(!text.contains(secret), "{text}");
    }
    for (url, shown) in [
        (
            "https://me:hush@a.com/b.wasm?key=hush",
            "https://a.com/b.wasm",
        ),
        ("oci://a.com/b@sha256:00", "oci://a.com/b@sha256:00"),
    ] {
        assert_eq!(without_secrets(url), shown);
    }
}
