// SPDX-License-Identifier: Apache-2.0
//! Compares the objects in the cluster with the rendered ones: who owns them, and whether they differ. No I/O.

use serde_json::{Value, json};

use super::class::Role;
use super::plan::APPLIED_HASH;
use crate::input::gateway_api::names::label_value;
use crate::wellknown;

/// Whether an object has the managed label, or has lost it but is still owned by the Gateway.
pub(super) fn may_apply(object: &Value, gateway: &kinds::Gateway, role: Role) -> bool {
    object["metadata"]["labels"][wellknown::GATEWAY_MANAGED] == role.managed_label()
        || is_owned(object, gateway)
}

pub(super) fn is_owned(object: &Value, gateway: &kinds::Gateway) -> bool {
    let uid = json!(gateway.metadata.uid);
    owners(object).any(|owner| owner["uid"] == uid)
}

/// Whether an object was deployed for a Gateway of another name, by the controller or by hand. A recreated Gateway takes
/// over its objects.
pub(super) fn belongs_to_another(object: &Value, gateway: &kinds::Gateway) -> bool {
    let name = json!(gateway.metadata.name);
    let has_other_owner =
        owners(object).any(|owner| owner["kind"] == "Gateway" && owner["name"] != name);

    let own_label = label_value(name.as_str().unwrap_or_default());
    let selector = &object["spec"]["selector"];
    let has_other_label = [
        &object["metadata"]["labels"],
        selector,
        &selector["matchLabels"],
    ]
    .iter()
    .filter_map(|labels| labels[wellknown::GATEWAY_NAME].as_str())
    .any(|label| label != own_label);

    !is_owned(object, gateway) && (has_other_owner || has_other_label)
}

/// Whether a Deployment or Service selects the Gateway's pods, and was not deployed for another Gateway.
pub(super) fn selects_its_pods(object: &Value, gateway: &kinds::Gateway) -> bool {
    let own_label = label_value(gateway.metadata.name.as_deref().unwrap_or_default());
    let selector = &object["spec"]["selector"];
    let mut selectors = [selector, &selector["matchLabels"]].into_iter();
    selectors.any(|labels| labels[wellknown::GATEWAY_NAME] == *own_label)
        && !belongs_to_another(object, gateway)
}

fn owners(object: &Value) -> impl Iterator<Item = &Value> {
    let owners = object["metadata"]["ownerReferences"].as_array();
    owners.into_iter().flatten()
}

/// What the API server has made of a write. A webhook may have changed it, and would do so again.
#[derive(Debug, PartialEq)]
pub(super) struct Applied {
    hash: Value,
    resource_version: Value,
}

impl Applied {
    pub(super) fn new(desired: &Value, stored: &Value) -> Self {
        Self {
            hash: desired["metadata"]["annotations"][APPLIED_HASH].clone(),
            resource_version: stored["metadata"]["resourceVersion"].clone(),
        }
    }

    /// Whether neither has changed since.
    pub(super) fn is_current(&self, desired: &Value, actual: &Value) -> bool {
        self.resource_version.is_string() && *self == Self::new(desired, actual)
    }
}

/// Whether `desired` is a subset of `actual`. A field that is no longer desired shows in the hash annotation.
pub(super) fn is_subset(desired: &Value, actual: &Value) -> bool {
    match (desired, actual) {
        (Value::Object(desired), _) => desired.iter().all(|(name, field)| {
            // The API server may omit these two, because the request path implies them.
            matches!(name.as_str(), "apiVersion" | "kind") && actual.get(name).is_none()
                || actual
                    .get(name)
                    .map_or(is_zero_value(field), |actual| is_subset(field, actual))
        }),
        (Value::Array(desired), Value::Array(actual)) => {
            desired.iter().enumerate().all(|(position, item)| {
                // The order is usually the same.
                let (before, from) = actual.split_at(position.min(actual.len()));
                from.iter()
                    .chain(before)
                    .any(|actual| is_subset(item, actual))
            })
        }
        _ => desired == actual || is_same_quantity(desired, actual),
    }
}

/// The API server writes `1000m` as `1`, and a number as a string.
fn is_same_quantity(desired: &Value, actual: &Value) -> bool {
    let quantity = |value: &Value| {
        value
            .as_f64()
            .or_else(|| kinds::quantity::parse(value.as_str()?))
    };
    let both = quantity(desired)
        .zip(quantity(actual))
        .filter(|_| actual.is_string());
    both.is_some_and(|(desired, actual)| (desired - actual).abs() <= desired.abs() * 1e-12)
}

/// Whether this is a zero value, which the API server omits.
fn is_zero_value(value: &Value) -> bool {
    *value == json!({})
        || *value == json!([])
        || *value == json!("")
        || value.is_null()
        || *value == json!(false)
}
