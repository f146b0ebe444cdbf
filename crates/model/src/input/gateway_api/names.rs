// SPDX-License-Identifier: Apache-2.0
//! The names and the label of the objects that are deployed for a Gateway.

use xxhash_rust::xxh64::xxh64;

use crate::object::annotation;
use crate::wellknown;

/// The maximum length of a Service's name and of a label's value.
const MAX_LENGTH: usize = 63;

/// The name of a Gateway's Deployment and Service. As in Istio, an ingress gateway's ends in its class.
pub(crate) fn common_name(gateway: &kinds::Gateway) -> String {
    let name = gateway.metadata.name.as_deref().unwrap_or_default();
    let class = &gateway.spec.gateway_class_name;
    annotated(gateway, wellknown::GATEWAY_NAME_OVERRIDE).unwrap_or_else(|| {
        let full = format!("{name}-{class}");
        let starts_with_letter = full.starts_with(|c: char| c.is_ascii_lowercase());
        if class == wellknown::WAYPOINT_CLASS || class == wellknown::EAST_WEST_CLASS {
            name.to_owned()
        } else if !starts_with_letter {
            shorten(&format!("gateway-{full}"))
        } else if full.len() > MAX_LENGTH || full.contains('.') {
            shorten(&full)
        } else {
            full
        }
    })
}

/// The service account that a Gateway's pods run as.
pub(crate) fn service_account(gateway: &kinds::Gateway) -> String {
    annotated(gateway, wellknown::GATEWAY_SERVICE_ACCOUNT).unwrap_or_else(|| common_name(gateway))
}

/// The value of [`wellknown::GATEWAY_NAME`] on the pods of the Gateway with this name.
pub fn label_value(gateway: &str) -> String {
    match gateway.len() > MAX_LENGTH {
        true => shorten(gateway),
        false => gateway.to_owned(),
    }
}

fn annotated(gateway: &kinds::Gateway, key: &str) -> Option<String> {
    let value = annotation(&gateway.metadata, key);
    value.filter(|name| !name.is_empty()).map(str::to_owned)
}

/// A DNS label that consists of the start of `name` and a hash of all of it.
fn shorten(name: &str) -> String {
    let hash = format!("-{:016x}", xxh64(name.as_bytes(), 0));
    let start: String = name.chars().take(MAX_LENGTH - hash.len()).collect();
    start.replace('.', "-") + &hash
}
