// SPDX-License-Identifier: Apache-2.0
//! The delta xDS subscription state of one resource type, without I/O. Tracks accepted versions, and builds requests,
//! ACKs and NACKs from responses and the handler's rejections.
//!
//! ```text
//! open() ──request──► ... response ──► receive() ─DeltaUpdate─► handler
//!    ▲                                                            │ rejections
//!    └─ new stream ──────── ACK or NACK ◄── reply() ◄─────────────┘
//! ```
//!
//! A subscription is either wildcard (the request names no resources) or on demand. An on-demand stream's initial
//! request lists the keys along with the accepted versions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node, Status};

use crate::versions::{ResourceVersions, Version};

/// The most names per type that [`Subscription::out_of_sync`] counts.
const MAX_OUT_OF_SYNC: usize = 1024;

const WILDCARD: &str = "*";

/// Maximum number of rejection reasons in one NACK.
const MAX_NACK_REASONS: usize = 20;

/// A resource as received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// The name that versions and removals refer to. The subscription keeps it too, so clone the `Arc` to share it.
    pub name: Arc<str>,
    /// The version, which may be empty.
    pub version: String,
    /// The resource, serialised.
    pub body: Bytes,
}

/// A rejected resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub name: String,
    /// The reason, written for the control plane's operator.
    pub reason: String,
}

/// A response, split into the handler's input and the state needed for the ACK.
#[derive(Debug)]
pub(crate) struct DeltaUpdate {
    /// Added or updated resources, applied first.
    pub(crate) resources: Vec<Resource>,
    /// Names to remove afterwards.
    pub(crate) removed: Vec<String>,
    pub(crate) pending: PendingAck,
}

/// A response that has not been ACKed or NACKed yet.
#[derive(Debug)]
#[must_use = "each response must be ACKed or NACKed"]
pub(crate) struct PendingAck {
    nonce: String,
    versions: Vec<(Arc<str>, Version)>,
    removed: Vec<String>,
    rejected: Vec<Rejection>,
}

impl PendingAck {
    /// The number of resources rejected before they reached the handler.
    pub(crate) fn rejected_count(&self) -> usize {
        self.rejected.len()
    }
}

/// The subscription to one resource type. It outlives streams.
#[derive(Debug)]
pub(crate) struct Subscription {
    type_url: &'static str,
    versions: ResourceVersions,
    acknowledged: bool,
    /// Whether a whole response has arrived on this stream.
    has_response: bool,
    /// The resources whose latest version on this stream was rejected.
    out_of_sync: BTreeSet<String>,
}

impl Subscription {
    /// Creates a subscription without any accepted resources.
    pub(crate) fn new(type_url: &'static str) -> Self {
        Self {
            type_url,
            versions: ResourceVersions::default(),
            acknowledged: false,
            has_response: false,
            out_of_sync: BTreeSet::new(),
        }
    }

    pub(crate) fn type_url(&self) -> &'static str {
        self.type_url
    }

    /// The number of resources whose latest version on this stream was rejected.
    pub(crate) fn out_of_sync(&self) -> usize {
        self.out_of_sync.len()
    }

    /// Drops the rejections of the stream that ended. The next stream resends those resources that still exist.
    pub(crate) fn stream_ended(&mut self) {
        self.out_of_sync.clear();
        self.has_response = false;
    }

    /// Whether a whole response has arrived on this stream.
    pub(crate) fn has_response(&self) -> bool {
        self.has_response
    }

    /// The accepted versions by resource name.
    #[cfg(test)]
    fn versions(&self) -> std::collections::BTreeMap<String, String> {
        self.versions.to_map()
    }

    /// True once a whole response was accepted. Losing the stream does not undo it.
    pub(crate) fn acknowledged(&self) -> bool {
        self.acknowledged
    }

    /// Builds a stream's initial request. It lists the accepted versions, so that the server sends only the difference.
    pub(crate) fn open(&self, node: &Node) -> DeltaDiscoveryRequest {
        DeltaDiscoveryRequest {
            node: Some(node.clone()),
            type_url: self.type_url.into(),
            initial_resource_versions: self.versions.to_map(),
            ..DeltaDiscoveryRequest::default()
        }
    }

    /// Builds the initial request of an on-demand subscription. Subscribing to and unsubscribing from `*` at once
    /// selects only the listed resources. A key without an accepted resource of that name is listed with an empty
    /// version.
    pub(crate) fn open_keys(&self, node: &Node, keys: &[Arc<str>]) -> DeltaDiscoveryRequest {
        let mut request = self.open(node);
        for key in keys {
            let versions = &mut request.initial_resource_versions;
            versions.entry(key.to_string()).or_default();
        }
        request.resource_names_subscribe = vec![WILDCARD.into()];
        request.resource_names_unsubscribe = vec![WILDCARD.into()];
        request
    }

    /// Splits a response. Rejects resources that have no body or a body of another type.
    pub(crate) fn receive(&self, response: DeltaDiscoveryResponse) -> DeltaUpdate {
        let mut resources = Vec::with_capacity(response.resources.len());
        let mut pending = PendingAck {
            nonce: response.nonce,
            versions: Vec::with_capacity(response.resources.len()),
            removed: response.removed_resources.clone(),
            rejected: Vec::new(),
        };
        for resource in response.resources {
            let Some(body) = resource.resource else {
                pending.rejected.push(Rejection {
                    name: resource.name,
                    reason: "resource has no body".into(),
                });
                continue;
            };
            // The bytes might decode successfully as the wrong type.
            if !body.type_url.is_empty() && body.type_url != self.type_url {
                pending.rejected.push(Rejection {
                    name: resource.name,
                    reason: format!("its body is a {:?}", body.type_url),
                });
                continue;
            }
            let name = Arc::<str>::from(resource.name);
            let version = Version::from(resource.version.as_str());
            pending.versions.push((Arc::clone(&name), version));
            resources.push(Resource {
                name,
                version: resource.version,
                body: body.value,
            });
        }
        DeltaUpdate {
            resources,
            removed: response.removed_resources,
            pending,
        }
    }

    /// Records the accepted versions and the removals of an update. Returns all its rejections.
    pub(crate) fn record(
        &mut self,
        pending: PendingAck,
        rejections: Vec<Rejection>,
    ) -> Vec<Rejection> {
        let mut rejected = pending.rejected;
        rejected.extend(rejections);
        let names: BTreeSet<&str> = rejected
            .iter()
            .map(|rejection| rejection.name.as_str())
            .collect();
        for (name, version) in pending.versions {
            if !names.contains(&*name) {
                self.out_of_sync.remove(&*name);
                self.versions.insert(name, version);
            }
        }
        for name in names {
            if self.out_of_sync.len() < MAX_OUT_OF_SYNC {
                self.out_of_sync.insert(name.to_owned());
            }
        }
        for name in &pending.removed {
            self.out_of_sync.remove(name);
            self.versions.remove(name);
        }
        rejected
    }

    /// Records that the handler denies the traffic of these resources. They are stored with an empty version, so that a
    /// new stream receives them again, or their removal.
    pub(crate) fn fail_closed(&mut self, rejections: &[Rejection]) {
        for rejection in rejections {
            self.versions
                .insert(rejection.name.as_str().into(), Version::from(""));
        }
        self.acknowledged = true;
    }

    /// Records the handler's result and builds the ACK or NACK.
    ///
    /// A rejected resource keeps its previously accepted version, if any, so the control plane resends it on a new
    /// stream.
    pub(crate) fn reply(
        &mut self,
        pending: PendingAck,
        rejections: Vec<Rejection>,
    ) -> DeltaDiscoveryRequest {
        let nonce = pending.nonce.clone();
        let rejected = self.record(pending, rejections);
        let error_detail = (!rejected.is_empty()).then(|| nack(&rejected));
        self.has_response = true;
        self.acknowledged |= error_detail.is_none();
        DeltaDiscoveryRequest {
            type_url: self.type_url.into(),
            response_nonce: nonce,
            error_detail,
            ..DeltaDiscoveryRequest::default()
        }
    }
}

/// Builds a request that subscribes to or unsubscribes from keys of a type.
pub(crate) fn change_keys(
    type_url: &str,
    subscribe: &[Arc<str>],
    unsubscribe: &[Arc<str>],
) -> DeltaDiscoveryRequest {
    let to_strings = |keys: &[Arc<str>]| keys.iter().map(ToString::to_string).collect();
    DeltaDiscoveryRequest {
        type_url: type_url.into(),
        resource_names_subscribe: to_strings(subscribe),
        resource_names_unsubscribe: to_strings(unsubscribe),
        ..DeltaDiscoveryRequest::default()
    }
}

/// Builds the NACK for a response of a type that was not subscribed to, so that the control plane's operator sees the
/// problem. The stream continues.
pub(crate) fn nack_unknown_type(response: DeltaDiscoveryResponse) -> DeltaDiscoveryRequest {
    let rejection = Rejection {
        name: response.type_url.clone(),
        reason: "type was not subscribed to".into(),
    };
    DeltaDiscoveryRequest {
        type_url: response.type_url,
        response_nonce: response.nonce,
        error_detail: Some(nack(&[rejection])),
        ..DeltaDiscoveryRequest::default()
    }
}

/// Builds the NACK's error detail from the first [`MAX_NACK_REASONS`] rejections.
fn nack(rejected: &[Rejection]) -> Status {
    let reasons: Vec<_> = rejected
        .iter()
        .take(MAX_NACK_REASONS)
        .map(|rejection| format!("{}: {}", rejection.name, rejection.reason))
        .collect();
    let mut message = reasons.join("; ");
    if let Some(more @ 1..) = rejected.len().checked_sub(MAX_NACK_REASONS) {
        message.push_str(&format!("; and {more} more"));
    }
    Status {
        message,
        ..Status::default()
    }
}

#[cfg(test)]
mod tests;
