// SPDX-License-Identifier: Apache-2.0
//! Which resources a client has rejected (NACK), until it is sent a newer version. No I/O.
//!
//! The protocol has one error message for a whole response. Proxies write it as `name: reason; name: reason`.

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
}
