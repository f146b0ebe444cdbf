// SPDX-License-Identifier: Apache-2.0
//! Lets the CA's authorization look up pods in the index.

use ca::authenticate::{PodInfo, PodLiveness, PodLookup};
use model::index::Index;
use model::input::kubernetes::pod::PodPhase;

pub(super) struct IndexedPods<'a>(pub(super) &'a Index);

impl PodLookup for IndexedPods<'_> {
    fn pod(&self, namespace: &str, name: &str) -> Option<PodInfo> {
        let pod = self.0.pod(namespace, name)?;
        Some(PodInfo {
            uid: pod.uid.clone(),
            service_account: pod.service_account.to_string(),
            node: (!pod.node.is_empty()).then(|| pod.node.to_string()),
            liveness: match pod.phase {
                PodPhase::Active => PodLiveness::Live,
                PodPhase::Terminated => PodLiveness::Terminated,
            },
        })
    }

    fn machine_service_account(&self, namespace: &str, entry: &str) -> Option<&str> {
        self.0.machine_service_account(namespace, entry)
    }

    fn has_live_pod(&self, node: &str, namespace: &str, service_account: &str) -> bool {
        self.0.has_live_pod(node, namespace, service_account)
    }
}
