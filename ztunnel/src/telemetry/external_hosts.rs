// SPDX-License-Identifier: Apache-2.0
//! The destinations outside the cluster that the node's pods call.
//!
//! These are not metrics: any pod could add series, and any pod can read the metrics port.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::ztunnel::ExternalHost;
use mesh::Workload;
use mesh::egress::Outside;
use mesh::workload::EgressMode;
use network_policy::Protocol;
use parking_lot::Mutex;

/// The table has the entries that were used last: between this many and twice as many.
const GENERATION_SIZE: usize = 1024;

#[derive(Default)]
pub(crate) struct ExternalHosts(Mutex<Recent<Callee, Counts>>);

/// A workload, and a destination that it calls.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Callee {
    namespace: Arc<str>,
    workload: Arc<str>,
    host: String,
    port: u16,
    protocol: Protocol,
    /// NAMESPACE/NAME of a ServiceEntry or Service that lists it.
    listed_by: Option<String>,
}

impl Callee {
    pub(crate) fn new(client: &Workload, destination: &Outside, protocol: Protocol) -> Self {
        let services = destination.listed_by.iter();
        let listed_by = services.min_by_key(|service| service.namespace != client.namespace);
        Self {
            namespace: Arc::clone(&client.namespace),
            workload: Arc::clone(&client.workload_name),
            host: destination.host.clone(),
            port: destination.port,
            protocol,
            listed_by: listed_by.map(|service| format!("{}/{}", service.namespace, service.name)),
        }
    }

    /// Its entry in the admin API, without counts.
    pub(crate) fn describe(&self) -> ExternalHost {
        ExternalHost {
            namespace: self.namespace.to_string(),
            workload: self.workload.to_string(),
            host: self.host.clone(),
            port: self.port,
            protocol: (self.protocol == Protocol::Udp).then(|| "udp".to_owned()),
            listed_by: self.listed_by.clone(),
            ..ExternalHost::default()
        }
    }
}

/// How the opening of a connection has ended.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outcome {
    pub has_failed: bool,
    /// The mode that it violates.
    pub violation: Option<EgressMode>,
}

#[derive(Default)]
struct Counts {
    connections: u64,
    failed: u64,
    denied: u64,
    is_denied: bool,
    would_deny: u64,
    last_opened: Option<Instant>,
}

impl ExternalHosts {
    pub(crate) fn record(&self, callee: Callee, outcome: Outcome) {
        let mut calls = self.0.lock();
        let counts = calls.entry(callee);
        counts.connections += 1;
        counts.failed += u64::from(outcome.has_failed);
        counts.is_denied = outcome.violation == Some(EgressMode::Deny);
        counts.denied += u64::from(counts.is_denied);
        counts.would_deny += u64::from(outcome.violation == Some(EgressMode::Audit));
        counts.last_opened = Some(Instant::now());
    }

    pub(crate) fn list(&self) -> Vec<ExternalHost> {
        let calls = self.0.lock();
        let entries = calls.current.iter().chain(&calls.previous);
        let hosts = entries.filter_map(|(callee, counts)| {
            Some(ExternalHost {
                connections: counts.connections,
                failed: counts.failed,
                denied: counts.denied,
                is_denied: counts.is_denied,
                would_deny: counts.would_deny,
                idle_seconds: counts.last_opened?.elapsed().as_secs(),
                ..callee.describe()
            })
        });
        hosts.collect()
    }

    /// Whether an entry that was used within this time may have been evicted.
    pub(crate) fn has_lost_within(&self, period: Duration) -> bool {
        let lost_until = self.0.lock().lost_until;
        lost_until.is_some_and(|time| time.elapsed() < period)
    }
}

/// A bounded map. When the current generation is full, it replaces the previous one.
struct Recent<K, V> {
    current: HashMap<K, V>,
    previous: HashMap<K, V>,
    /// When `previous` was last used.
    replaced_at: Option<Instant>,
    /// The evicted entries were last used before this time.
    lost_until: Option<Instant>,
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
            replaced_at: None,
            lost_until: None,
        }
    }
}

impl<K: Hash + Eq, V: Default> Recent<K, V> {
    fn entry(&mut self, key: K) -> &mut V {
        if self.current.len() >= GENERATION_SIZE {
            self.previous = std::mem::take(&mut self.current);
            self.lost_until = self.replaced_at.replace(Instant::now());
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

    #[test]
    fn a_loss_is_reported_from_the_first_eviction() {
        let mut recent = Recent::<usize, usize>::default();
        for key in 0..GENERATION_SIZE * 2 {
            recent.entry(key);
        }
        assert_eq!(recent.lost_until, None);

        recent.entry(GENERATION_SIZE * 2);
        assert!(recent.lost_until.is_some());
    }
}
