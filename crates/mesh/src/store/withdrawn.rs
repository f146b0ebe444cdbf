// SPDX-License-Identifier: Apache-2.0
//! The addresses of pods that took UDP in tunnels and are gone, for as long as something still lists them.
//!
//! A terminating pod leaves the mesh before its address is removed, and an EndpointSlice may list it for longer. It
//! would then look like an endpoint outside the mesh, and a flow that has no handshake would go on in plaintext.
//! The control plane reports the pods that left before this process started.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::HashMap;

use super::workloads::WorkloadIndex;
use crate::service::Service;
use crate::workload::{HealthStatus, Workload};

/// Beyond it, the oldest is forgotten.
const MAX_UNLISTED: usize = 256;

#[derive(Debug, Default)]
pub(super) struct WithdrawnAddresses {
    /// Each with its pod. There are at most as many as workloads have addresses, and the unlisted ones.
    pods: HashMap<IpAddr, Arc<Workload>>,
    /// How many declared endpoints list each address. The workload index omits those of EndpointSlices.
    listed: HashMap<IpAddr, usize>,
    /// Those that have lost their last listing. It returns if a Service or its slice is recreated.
    unlisted: VecDeque<IpAddr>,
    /// How many services report each address.
    reported: HashMap<IpAddr, usize>,
}

impl WithdrawnAddresses {
    pub(super) fn service_added(&mut self, service: &Service) {
        for ip in &service.withdrawn_addresses {
            *self.reported.entry(*ip).or_default() += 1;
        }
    }

    /// Also for a service that is replaced.
    pub(super) fn service_removed(&mut self, service: &Service) {
        for ip in &service.withdrawn_addresses {
            if let Some(count @ 2..) = self.reported.remove(ip) {
                self.reported.insert(*ip, count - 1);
            }
        }
    }

    pub(super) fn workload_added(&mut self, workload: &Workload) {
        if workload.is_declared() {
            for ip in workload.addresses.iter() {
                *self.listed.entry(*ip).or_default() += 1;
            }
        }
    }

    /// Also for a workload that is replaced.
    pub(super) fn workload_removed(&mut self, workload: &Arc<Workload>) {
        for ip in workload.addresses.iter() {
            if workload.udp_tunnel {
                self.pods.insert(*ip, Arc::clone(workload));
            }
            if workload.is_declared()
                && let Some(count) = self.listed.get_mut(ip)
            {
                *count -= 1;
                if *count == 0 {
                    self.listed.remove(ip);
                    if self.pods.contains_key(ip) {
                        self.unlisted.push_front(*ip);
                        self.unlisted.truncate(MAX_UNLISTED);
                    }
                }
            }
        }
    }

    /// Drops the addresses that a live pod has, or that nothing lists.
    pub(super) fn prune(&mut self, workloads: &WorkloadIndex) {
        self.pods.retain(|ip, pod| {
            match workloads.by_address(&pod.network, *ip, |owner| !owner.is_declared()) {
                Some(owner) => {
                    owner.uid == pod.uid
                        && owner.status != HealthStatus::Healthy
                        && !owner.udp_tunnel
                }
                None => self.listed.contains_key(ip) || self.unlisted.contains(ip),
            }
        });
        self.unlisted
            .retain(|ip| self.pods.contains_key(ip) && !self.listed.contains_key(ip));
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.reported.contains_key(&ip)
            || self.pods.contains_key(&ip) && !self.unlisted.contains(&ip)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = IpAddr> {
        self.pods.keys().copied().filter(|ip| self.contains(*ip))
    }
}
