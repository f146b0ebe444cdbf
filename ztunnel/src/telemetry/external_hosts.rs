// SPDX-License-Identifier: Apache-2.0
//! The destinations outside the mesh that the node's pods call, with the names that they resolved.
//!
//! These are not metrics: any pod could add series, and any pod can read the metrics port.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use admin_api::ztunnel::ExternalHost;
use parking_lot::Mutex;

use super::{ConnectionLabels, Reporter};

/// Each table has the entries that were used last: between this many and twice as many.
const GENERATION_SIZE: usize = 1024;
const MAX_ADDRESSES_PER_NAME: usize = 16;

type NamespacedAddress = (Arc<str>, IpAddr);

#[derive(Default)]
pub(crate) struct ExternalHosts {
    /// By namespace, so that one tenant's DNS server cannot rename another's destinations.
    names: Mutex<Recent<NamespacedAddress, Option<Arc<str>>>>,
    calls: Mutex<Recent<Callee, Counts>>,
}

#[derive(PartialEq, Eq, Hash)]
struct Callee {
    namespace: Arc<str>,
    workload: Arc<str>,
    host: Host,
    port: u16,
}

#[derive(PartialEq, Eq, Hash)]
enum Host {
    Name(Arc<str>),
    Address(IpAddr),
}

#[derive(Default)]
struct Counts {
    connections: u64,
    failed: u64,
    last_opened: Option<Instant>,
}

impl ExternalHosts {
    pub(crate) fn resolved(&self, namespace: &str, name: &str, addresses: &[IpAddr]) {
        let namespace = Arc::<str>::from(namespace);
        let name = Arc::<str>::from(name);
        let mut names = self.names.lock();
        for address in addresses.iter().take(MAX_ADDRESSES_PER_NAME) {
            *names.entry((Arc::clone(&namespace), *address)) = Some(Arc::clone(&name));
        }
    }

    pub(super) fn opened(&self, labels: &ConnectionLabels, destination: SocketAddr) {
        if let Some(callee) = self.callee(labels, destination) {
            let mut calls = self.calls.lock();
            let counts = calls.entry(callee);
            counts.connections += 1;
            counts.last_opened = Some(Instant::now());
        }
    }

    pub(super) fn failed(&self, labels: &ConnectionLabels, destination: SocketAddr) {
        if let Some(callee) = self.callee(labels, destination) {
            self.calls.lock().entry(callee).failed += 1;
        }
    }

    fn callee(&self, labels: &ConnectionLabels, destination: SocketAddr) -> Option<Callee> {
        let is_known =
            labels.service.is_some() || !labels.destination.standard.namespace.is_empty();
        if is_known || labels.reporter != Reporter::Source {
            return None;
        }

        let client = &labels.source.standard;
        let address = destination.ip().to_canonical();
        let name = self
            .names
            .lock()
            .entry((Arc::clone(&client.namespace), address))
            .clone();
        Some(Callee {
            namespace: Arc::clone(&client.namespace),
            workload: Arc::clone(&client.workload),
            host: name.map_or(Host::Address(address), Host::Name),
            port: destination.port(),
        })
    }

    pub(crate) fn list(&self) -> Vec<ExternalHost> {
        let calls = self.calls.lock();
        let entries = calls
            .current
            .iter()
            .chain(&calls.previous)
            .filter_map(|(callee, counts)| {
                Some(ExternalHost {
                    namespace: callee.namespace.to_string(),
                    workload: callee.workload.to_string(),
                    host: match &callee.host {
                        Host::Name(name) => name.to_string(),
                        Host::Address(address) => address.to_string(),
                    },
                    port: callee.port,
                    connections: counts.connections,
                    failed: counts.failed,
                    idle_seconds: counts.last_opened?.elapsed().as_secs(),
                })
            });
        entries.collect()
    }
}

/// A bounded map. When the current generation is full, it replaces the previous one.
struct Recent<K, V> {
    current: HashMap<K, V>,
    previous: HashMap<K, V>,
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
        }
    }
}

impl<K: Hash + Eq, V: Default> Recent<K, V> {
    fn entry(&mut self, key: K) -> &mut V {
        if self.current.len() >= GENERATION_SIZE {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current
            .entry(key)
            .or_insert_with_key(|key| self.previous.remove(key).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_in_use_outlasts_any_number_of_others() {
        let mut recent = Recent::<usize, usize>::default();
        for other in 1..=GENERATION_SIZE * 5 {
            *recent.entry(0) += 1;
            recent.entry(other);
        }
        assert_eq!(*recent.entry(0), GENERATION_SIZE * 5);
        assert!(recent.current.len() + recent.previous.len() <= GENERATION_SIZE * 2);
    }
}
