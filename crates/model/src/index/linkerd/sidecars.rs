// SPDX-License-Identifier: Apache-2.0
//! Running sidecars: the trust anchors that they were injected with, and the waypoints that they do not protect.

use std::fmt;

use kinds::Kind;

use crate::index::Index;
use crate::index::findings::Findings;
use crate::input::kubernetes::pod::PodPhase;
use crate::object::{NamespacedName, Problem};

const TRUST_ROOT_SHA256: &str = "linkerd.io/trust-root-sha256";

impl Index {
    /// Reports pods with a sidecar behind a waypoint. They have no ztunnel that would report or refuse a bypass.
    pub(in crate::index) fn check_sidecars_behind_waypoints(&self, findings: &mut Findings) {
        for (namespace, ns) in &self.store.namespaces {
            let running = ns
                .pods
                .iter()
                .filter(|(_, pod)| pod.sidecar().is_some() && pod.phase == PodPhase::Active);
            for (name, pod) in running {
                let name = NamespacedName::new(namespace.clone(), name.clone());
                if let Some(waypoint) = self.waypoints_of((&name, pod), ns, &mut Vec::new()).first()
                {
                    let reason = format!(
                        "until this pod has no Linkerd sidecar, a call to its address bypasses the waypoint {waypoint}, and only Linkerd's policies apply to it"
                    );
                    findings
                        .entry(name.key(Kind::Pod))
                        .or_default()
                        .push(Problem::new("spec", reason));
                }
            }
        }
    }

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
