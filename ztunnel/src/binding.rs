// SPDX-License-Identifier: Apache-2.0
//! Pod-to-workload binding: verifies that a pod is the workload whose identity and policies it would use. No I/O.
//!
//! Three sources describe a pod, and they must agree:
//!
//! ```text
//!  source         name, namespace, service account  pod UID  IP addresses
//!  node agent     yes                               yes      -
//!  control plane  yes                               optional those of the workload
//!  kernel         -                                 -        those in the pod's network namespace
//! ```
//! The workload's pod UID is a Culvert extension that istiod-lite sends and Istio's istiod does not. Without it, a pod
//! cannot be distinguished from an earlier one with the same name, service account and address. With it, a workload
//! that has no address yet, as during a `postStart` hook, is bound without the address check, but only as a client.
//!
//! The checks use the current state and the connection's source or destination address. They catch a network namespace
//! added under the wrong name, a stale workload for a reused name or address, and another workload's address, before
//! any certificate is used, policy is evaluated or data is sent.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use capture::contract::OUTBOUND_PORT;
use mesh::{PodUid, Store, Workload};

/// A pod's name, namespace and service account, from the node agent. They must match a workload before the pod gets an
/// identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodInfo {
    pub name: Arc<str>,
    pub namespace: Arc<str>,
    pub service_account: Arc<str>,
}

impl fmt::Display for PodInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Why a pod must not use the identity of the workload with its name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BindingError {
    /// The control plane has no workload with this name and service account on this node.
    #[error("workload {0} is not known to the mesh on this node")]
    UnknownWorkload(PodInfo),
    /// The workload has other addresses: it is an earlier or later pod of that name, or the network namespace that
    /// the node agent sent ("handed over") with the pod over ZDS is another pod's.
    #[error(
        "the network namespace handed over as pod {pod} has none of the addresses of that workload ({addresses})"
    )]
    NetnsMismatch {
        pod: PodInfo,
        /// The workload's addresses, formatted for display.
        addresses: String,
    },
    /// The workload is an earlier or later pod with the same name, service account and address.
    #[error(
        "the node agent handed over pod {pod} with UID {agent_uid}, but the workload has pod UID {workload_uid}"
    )]
    UidMismatch {
        pod: PodInfo,
        agent_uid: PodUid,
        workload_uid: Box<PodUid>,
    },
    #[error("address {address} does not belong to workload {pod}")]
    UnlistedAddress { address: IpAddr, pod: PodInfo },
    #[error("address {address} belongs to workload {owner}, not to {pod}")]
    AddressConflict {
        address: IpAddr,
        owner: String,
        pod: PodInfo,
    },
    /// No interface of the pod has the address.
    #[error("address {address} is not configured in the network namespace of pod {pod}")]
    UnconfiguredAddress { address: IpAddr, pod: PodInfo },
}

impl BindingError {
    /// Whether a later xDS push may resolve the error.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::UnknownWorkload(_)
            | Self::NetnsMismatch { .. }
            | Self::UidMismatch { .. }
            | Self::UnlistedAddress { .. }
            | Self::AddressConflict { .. } => true,
            Self::UnconfiguredAddress { .. } => false,
        }
    }
}

/// A pod as added by the node agent, with the addresses that the kernel reports in its network namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EnrolledPod<'a> {
    pub uid: &'a PodUid,
    pub info: &'a PodInfo,
    /// The addresses of the pod's interfaces.
    pub addresses: &'a BTreeSet<IpAddr>,
}

impl EnrolledPod<'_> {
    /// Returns the pod's workload.
    ///
    /// # Errors
    /// No workload matches the pod.
    pub(crate) fn workload(&self, store: &Store) -> Result<Arc<Workload>, BindingError> {
        let info = self.info;
        let candidates = store.local_workloads(&info.namespace, &info.service_account, &info.name);
        let (mut address_mismatch, mut uid_mismatch) = (None, None);
        for workload in candidates {
            let by_uid = workload.addresses.is_empty() && workload.pod_uid.is_some();
            let mut addresses = workload.addresses.iter();
            if !by_uid && !addresses.any(|ip| self.addresses.contains(ip)) {
                address_mismatch.get_or_insert(workload);
                continue;
            }
            match &workload.pod_uid {
                Some(uid) if **uid != *self.uid => _ = uid_mismatch.get_or_insert(uid),
                _ => return Ok(workload.clone()),
            }
        }
        let pod = info.clone();
        Err(match (uid_mismatch, address_mismatch) {
            (Some(uid), _) => BindingError::UidMismatch {
                pod,
                agent_uid: self.uid.clone(),
                workload_uid: uid.clone(),
            },
            (None, Some(workload)) => BindingError::NetnsMismatch {
                pod,
                addresses: format_addresses(&workload.addresses),
            },
            (None, None) => BindingError::UnknownWorkload(pod),
        })
    }

    /// Returns the pod's workload, for a connection that uses its identity at `address`.
    ///
    /// # Errors
    /// No workload matches, or the address is not both the workload's and configured in the pod.
    pub(crate) fn workload_for_address(
        &self,
        store: &Store,
        address: IpAddr,
    ) -> Result<Arc<Workload>, BindingError> {
        let workload = self.workload(store)?;
        if !workload.addresses.contains(&address) {
            return Err(self.unlisted(address));
        }
        if !self.addresses.contains(&address) {
            return Err(self.unconfigured(address));
        }
        Ok(workload)
    }

    /// Returns the pod's workload, for an outbound connection. The source may be an address that the control plane does
    /// not list: that of a second interface, or of a VM or nested container in the pod, whose traffic is captured
    /// through `istio.io/reroute-virtual-interfaces`.
    ///
    /// # Errors
    /// No workload matches, or a client outside the pod connected directly to the outbound listener.
    pub(crate) fn workload_for_outbound(
        &self,
        store: &Store,
        source: IpAddr,
        destination: SocketAddr,
    ) -> Result<Arc<Workload>, BindingError> {
        // A redirected connection keeps its original destination, so the listener's own port means that the client
        // dialled the listener itself.
        if destination.port() == OUTBOUND_PORT && !self.addresses.contains(&source) {
            return Err(self.unconfigured(source));
        }
        self.workload(store)
    }

    /// Returns the pod's workload and a source address that both the workload and the pod have, preferably of the
    /// destination's IP family. For SOCKS5, whose clients connect over loopback and so have no usable source address.
    ///
    /// # Errors
    /// No workload matches, or it shares no address with the pod.
    pub(crate) fn workload_and_source_ip(
        &self,
        store: &Store,
        destination: IpAddr,
    ) -> Result<(Arc<Workload>, IpAddr), BindingError> {
        let workload = self.workload(store)?;
        let source = workload
            .addresses
            .iter()
            .filter(|ip| self.addresses.contains(ip));
        let source = source.max_by_key(|ip| ip.is_ipv4() == destination.is_ipv4());
        let source = *source.ok_or_else(|| BindingError::NetnsMismatch {
            pod: self.info.clone(),
            addresses: format_addresses(&workload.addresses),
        })?;
        Ok((workload, source))
    }

    /// Returns the pod's workload, for inbound plaintext to `address`. The address must be configured in the pod and
    /// must not be another workload's. The control plane need not list it: it may be on a second interface.
    ///
    /// # Errors
    /// No workload matches, or the address is not the pod's.
    pub(crate) fn workload_for_plaintext(
        &self,
        store: &Store,
        address: IpAddr,
    ) -> Result<Arc<Workload>, BindingError> {
        if !self.addresses.contains(&address) {
            return Err(self.unconfigured(address));
        }
        let workload = self.workload(store)?;
        if workload.addresses.is_empty() {
            return Err(self.unlisted(address));
        }
        if !workload.addresses.contains(&address)
            && let Some(owner) = store.workload_by_ip(&workload.network, address)
        {
            return Err(BindingError::AddressConflict {
                address,
                owner: format!("{}/{}", owner.namespace, owner.name),
                pod: self.info.clone(),
            });
        }
        Ok(workload)
    }

    fn unlisted(&self, address: IpAddr) -> BindingError {
        let pod = self.info.clone();
        BindingError::UnlistedAddress { address, pod }
    }

    fn unconfigured(&self, address: IpAddr) -> BindingError {
        let pod = self.info.clone();
        BindingError::UnconfiguredAddress { address, pod }
    }
}

fn format_addresses(addresses: &[IpAddr]) -> String {
    match addresses {
        [] => "none".to_owned(),
        all => all
            .iter()
            .map(IpAddr::to_string)
            .collect::<Vec<_>>()
            .join(", "),
    }
}

#[cfg(test)]
pub(crate) mod tests;
