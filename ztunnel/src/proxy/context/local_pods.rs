// SPDX-License-Identifier: Apache-2.0
//! Index of the pods that this process serves, for same-node connections.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use mesh::Workload;
use parking_lot::RwLock;

use super::PodContext;

type ByName = HashMap<Arc<str>, Weak<PodContext>>;

/// Keyed by namespace and name. A pod that is no longer served is never returned, even while its entry remains.
#[derive(Default)]
pub(crate) struct LocalPods(RwLock<HashMap<Arc<str>, ByName>>);

impl LocalPods {
    pub(crate) fn add(&self, pod: &Arc<PodContext>) {
        let mut pods = self.0.write();
        // Pods are added rarely enough for a full scan.
        pods.retain(|_, names| {
            names.retain(|_, pod| pod.strong_count() > 0);
            !names.is_empty()
        });
        let namespace = pods.entry(Arc::clone(&pod.info.namespace)).or_default();
        namespace.insert(Arc::clone(&pod.info.name), Arc::downgrade(pod));
    }

    /// The proxy of the pod that has the workload's name.
    pub(crate) fn named_like(&self, workload: &Workload) -> Option<Arc<PodContext>> {
        let pods = self.0.read();
        pods.get(&workload.namespace)?
            .get(&*workload.name)?
            .upgrade()
    }

    /// The proxy of exactly this workload at this address, if it is served here and accepts connections.
    pub(crate) fn find(&self, workload: &Workload, address: IpAddr) -> Option<Arc<PodContext>> {
        let pod = self.named_like(workload).filter(|pod| pod.is_accepting())?;
        let bound = pod.try_workload_for_address(address).ok()?;
        (bound.uid == workload.uid).then_some(pod)
    }
}
