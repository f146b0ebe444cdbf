// SPDX-License-Identifier: Apache-2.0
//! Which key pairs a new gateway pod waits for: those that it cannot be sent, and that a ready pod may be serving.

use std::collections::{BTreeMap, BTreeSet};

use crate::index::engine::Table;
use crate::index::state::{Component, State};
use crate::input::kubernetes::pod::Health;
use crate::object::NamespacedName;

/// The unread or invalid Secrets that each gateway pod has no key pair of, by the pod's UID.
pub type MissingKeys = BTreeMap<String, BTreeSet<String>>;

/// What the xDS streams of all replicas show of the gateway pods.
#[derive(Debug, Default)]
pub(crate) struct Rollouts {
    pub(crate) missing_keys: Table<String, BTreeSet<String>>,
}

impl Component for Rollouts {}

/// Whether a new pod without a Secret's key pair must not replace a ready one. A pod counts as having it until its
/// stream shows otherwise.
pub(super) fn is_awaited(state: &State, gateway: &NamespacedName, secret: &NamespacedName) -> bool {
    if !state.ingress.secrets.is_unavailable(secret) {
        return false;
    }

    // A pod with another service account has no stream, and no new pod waits for it.
    let object = state.ingress.gateways.objects().get(gateway);
    let pods = state.ingress.workloads.pods_of(gateway);
    let mut ready = pods
        .filter_map(|pod| state.workloads.pods.get(pod))
        .filter(|pod| pod.health == Health::Ready)
        .filter(|pod| object.is_none_or(|object| *object.service_account == *pod.service_account))
        .peekable();

    // The proxy itself checks that another pod is ready, and also sees those that are not known as gateway pods.
    let secret = secret.to_string();
    ready.peek().is_none()
        || ready.any(|pod| {
            let missing = state.ingress.rollouts.missing_keys.get(&pod.uid);
            missing.is_none_or(|missing| !missing.contains(&secret))
        })
}
