// SPDX-License-Identifier: Apache-2.0
//! The trust anchors that running sidecars were injected with.

use std::fmt;

use crate::index::Index;
use crate::input::kubernetes::pod::PodPhase;

const TRUST_ROOT_SHA256: &str = "linkerd.io/trust-root-sha256";

impl Index {
    /// Each pod with a running sidecar, as `namespace/name`, and the hash of its trust anchors. A pod without the
    /// annotation is left out.
    pub fn sidecar_trust_roots(&self) -> impl Iterator<Item = (impl fmt::Display, &str)> {
        self.store
            .namespaces
            .iter()
            .flat_map(|(namespace, objects)| {
                objects.pods.iter().filter_map(move |(name, pod)| {
                    pod.sidecar().filter(|_| pod.phase == PodPhase::Active)?;
                    let hash = pod.linkerd_annotations().get(TRUST_ROOT_SHA256)?;
                    Some((fmt::from_fn(move |f| write!(f, "{namespace}/{name}")), hash))
                })
            })
    }
}
