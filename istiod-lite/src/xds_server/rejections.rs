// SPDX-License-Identifier: Apache-2.0
//! Which resources a client has rejected (NACK), until it is sent a newer version. Pure.
//!
//! The protocol has one error message for a whole response. Proxies write it as `name: reason; name: reason`.

use std::collections::BTreeMap;

use proto::ads::DeltaDiscoveryResponse;

use crate::catalogue::ResourceType;

/// Limits on what is kept for one stream.
const MAX_RESOURCES: usize = 256;
const MAX_REASON_CHARS: usize = 500;

/// The reason for each rejected resource.
pub type Rejections = BTreeMap<(ResourceType, String), String>;

/// Adds the resources that an error message names. `is_served` says whether the client gets a resource of a name.
pub(super) fn add(
    all: &mut Rejections,
    of: ResourceType,
    message: &str,
    is_served: impl Fn(&str) -> bool,
) {
    for part in message.split("; ").take(MAX_RESOURCES) {
        if let Some((name, reason)) = part.split_once(": ")
            && is_served(name)
            && all.len() < MAX_RESOURCES
        {
            let reason = reason.chars().take(MAX_REASON_CHARS).collect();
            all.insert((of, name.to_owned()), reason);
        }
    }
}

/// Forgets the resources that a response replaces or removes.
pub(super) fn forget(all: &mut Rejections, of: ResourceType, response: &DeltaDiscoveryResponse) {
    if all.is_empty() {
        return;
    }
    let replaced = response.resources.iter().map(|resource| &resource.name);
    for name in replaced.chain(&response.removed_resources) {
        all.remove(&(of, name.clone()));
    }
}
