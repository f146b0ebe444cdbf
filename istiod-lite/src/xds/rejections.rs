// SPDX-License-Identifier: Apache-2.0
//! Which resources a client has rejected (NACK), until it is sent a newer version. No I/O.
//!
//! The protocol has one error message for a whole response. Proxies write it as `name: reason; name: reason`.

use std::collections::HashSet;

use model::output::xds::{Rejections, ResourceType};

use super::budget::text_bytes;
use super::response::Response;

/// Limits on the rejections stored for one stream.
const MAX_RESOURCES: usize = 256;
const MAX_REASON_CHARS: usize = 500;

/// Adds the resources that an error message names. `is_served` returns whether the client receives the resource of that
/// name.
pub(super) fn add(
    rejections: &mut Rejections,
    kind: ResourceType,
    message: &str,
    is_served: impl Fn(&str) -> bool,
) {
    for part in message.split("; ").take(MAX_RESOURCES) {
        if let Some((name, reason)) = part.split_once(": ")
            && is_served(name)
            && rejections.len() < MAX_RESOURCES
        {
            let reason = reason.chars().take(MAX_REASON_CHARS).collect();
            rejections.insert((kind, name.to_owned()), reason);
        }
    }
}

/// The memory of a stream's rejections, and of their copy in the registry of connections.
pub(super) fn held_bytes(rejections: &Rejections) -> usize {
    let entries = rejections.iter();
    let sizes = entries.map(|((_, name), reason)| text_bytes(name) + text_bytes(reason));
    2 * sizes.sum::<usize>()
}

/// Clears the rejections of the resources that a response replaces or removes.
pub(super) fn clear(rejections: &mut Rejections, response: &Response) {
    if rejections.is_empty() {
        return;
    }
    for name in response.names() {
        rejections.remove(&(response.kind, name.to_owned()));
    }

    // The routes of a namespace share a gateway's budgets. After a change, it names again all that exceed one.
    if response.kind == ResourceType::GatewayRoute {
        let changed: HashSet<_> = response.names().map(route_namespace).collect();
        rejections.retain(|(kind, name), _| {
            *kind != response.kind || !changed.contains(&route_namespace(name))
        });
    }
}

/// A GatewayRoute's name starts with `kind/namespace/`.
fn route_namespace(name: &str) -> Option<&str> {
    name.split('/').nth(1)
}

#[cfg(test)]
mod tests {
    use proto::ads::DeltaDiscoveryResponse;

    use super::*;

    #[test]
    fn a_changed_gateway_route_clears_the_rejections_of_its_namespace() {
        let kind = ResourceType::GatewayRoute;
        let mut rejections = Rejections::new();
        let message = "HTTPRoute/acme/b/80: over budget; HTTPRoute/shop/a/80: over budget";
        add(&mut rejections, kind, message, |_| true);

        let response = Response {
            kind,
            fields: DeltaDiscoveryResponse {
                removed_resources: vec!["GRPCRoute/acme/a/80".into()],
                ..DeltaDiscoveryResponse::default()
            },
            updated: Default::default(),
            aliases: Default::default(),
            tombstones: Default::default(),
        };
        clear(&mut rejections, &response);

        let names: Vec<_> = rejections.keys().map(|(_, name)| name).collect();
        assert_eq!(names, ["HTTPRoute/shop/a/80"]);
    }
}
