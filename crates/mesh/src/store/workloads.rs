// SPDX-License-Identifier: Apache-2.0
//! The workload index: by UID, address, hostname and, for local workloads, pod name.

use std::borrow::Borrow;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use super::addresses::AddressIndex;
use super::sorted;
use crate::workload::{NetworkMode, TunnelProtocol, Workload};

/// Which workloads count as local.
#[derive(Debug, Clone, Default)]
pub(super) enum LocalScope {
    /// All of them, because no node name is set.
    #[default]
    All,
    /// The workloads on this node.
    Node(Arc<str>),
}

impl LocalScope {
    pub(super) fn includes(&self, workload: &Workload) -> bool {
        match self {
            Self::All => true,
            Self::Node(node) => **node == *workload.node,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct WorkloadIndex {
    local: LocalScope,
    by_uid: HashSet<ByUid>,
    /// By network.
    by_address: HashMap<Arc<str>, AddressIndex>,
    /// Those that do not own their address: the pods in a node's network, and declared endpoints.
    by_shared_address: AddressIndex,
    by_hostname: HashMap<Arc<str>, Vec<Arc<Workload>>>,
    local_by_name: HashMap<Arc<str>, Vec<Arc<Workload>>>,
}

/// A workload that is hashed and compared by its UID.
#[derive(Debug)]
struct ByUid(Arc<Workload>);

impl Borrow<str> for ByUid {
    fn borrow(&self) -> &str {
        &self.0.uid
    }
}

impl PartialEq for ByUid {
    fn eq(&self, other: &Self) -> bool {
        self.0.uid == other.0.uid
    }
}

impl Eq for ByUid {}

impl Hash for ByUid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Must hash like the `str` that it is looked up by.
        str::hash(&self.0.uid, state);
    }
}

impl WorkloadIndex {
    pub(super) fn new(local: LocalScope) -> Self {
        Self {
            local,
            ..Self::default()
        }
    }

    /// An empty index with the same local scope.
    pub(super) fn empty_clone(&self) -> Self {
        Self::new(self.local.clone())
    }

    /// Adds a workload. Its UID must not be present.
    pub(super) fn insert(&mut self, workload: &Arc<Workload>) {
        if workload.network_mode == NetworkMode::Standard && !workload.addresses.is_empty() {
            let network = self.by_address.entry(workload.network.clone()).or_default();
            network.insert(workload);
        }
        if workload.network_mode == NetworkMode::HostNetwork {
            self.by_shared_address.insert(workload);
        }
        if !workload.hostname.is_empty() {
            let list = self.by_hostname.entry(workload.hostname.clone());
            sorted::insert(list.or_default(), workload);
        }
        if self.local.includes(workload) {
            let list = self.local_by_name.entry((*workload.name).into());
            sorted::insert(list.or_default(), workload);
        }
        self.by_uid.insert(ByUid(Arc::clone(workload)));
    }

    pub(super) fn remove(&mut self, uid: &str) -> Option<Arc<Workload>> {
        let ByUid(workload) = self.by_uid.take(uid)?;
        if let Some(network) = self.by_address.get_mut(&workload.network) {
            network.remove(&workload);
            if network.is_empty() {
                self.by_address.remove(&workload.network);
            }
        }
        self.by_shared_address.remove(&workload);
        sorted::remove_from(&mut self.by_hostname, &*workload.hostname, uid);
        sorted::remove_from(&mut self.local_by_name, &*workload.name, uid);
        Some(workload)
    }

    pub(super) fn get(&self, uid: &str) -> Option<&Arc<Workload>> {
        self.by_uid.get(uid).map(|ByUid(workload)| workload)
    }

    pub(super) fn is_local(&self, workload: &Workload) -> bool {
        self.local.includes(workload)
    }

    /// Whether the node name is set.
    pub(super) fn has_node_name(&self) -> bool {
        matches!(self.local, LocalScope::Node(_))
    }

    /// The workload with this address. If there are several, prefers pods, then WorkloadEntries over ServiceEntry
    /// endpoints, then HBONE workloads.
    pub(super) fn by_address(
        &self,
        network: &str,
        address: IpAddr,
        is_visible: impl Fn(&Workload) -> bool,
    ) -> Option<&Arc<Workload>> {
        let candidates = self.by_address.get(network)?.get(address);
        if let [only] = candidates {
            return is_visible(only).then_some(only);
        }
        let visible = candidates.iter().filter(|workload| is_visible(workload));
        visible.min_by_key(|workload| {
            (
                !workload.uid.contains("//Pod/"),
                workload.is_declared(),
                workload.is_entry_endpoint(),
                workload.protocol != TunnelProtocol::Hbone,
            )
        })
    }

    pub(super) fn sharing_address(
        &self,
        network: &str,
        address: IpAddr,
    ) -> impl Iterator<Item = &Arc<Workload>> {
        let all = self.by_shared_address.get(address).iter();
        all.filter(move |workload| *workload.network == *network)
    }

    pub(super) fn by_hostname(&self, namespace: &str, hostname: &str) -> Option<&Arc<Workload>> {
        self.by_hostname
            .get(hostname)?
            .iter()
            .find(|workload| *workload.namespace == *namespace)
    }

    pub(super) fn local(
        &self,
        namespace: &str,
        service_account: &str,
        name: &str,
    ) -> impl Iterator<Item = &Arc<Workload>> {
        let list = self.local_by_name.get(name).into_iter().flatten();
        list.filter(move |workload| {
            *workload.namespace == *namespace
                && workload.identity.service_account() == service_account
        })
    }

    pub(super) fn all_local(&self) -> impl Iterator<Item = &Arc<Workload>> {
        self.local_by_name.values().flatten()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Workload>> {
        self.by_uid.iter().map(|ByUid(workload)| workload)
    }

    pub(super) fn len(&self) -> usize {
        self.by_uid.len()
    }
}
