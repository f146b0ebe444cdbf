// SPDX-License-Identifier: Apache-2.0
//! Tracks open downstream connections, to report them and to close those that a policy change denies.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use hbone::StopToken;
use l7_rules::settings::TrafficKind;
use parking_lot::Mutex;

use crate::policy::{ConnectionAttrs, ConnectionVerdict};

#[derive(Default)]
pub struct ConnectionTracker {
    open: Mutex<HashMap<u64, Arc<TrackedState>>>,
    next_id: AtomicU64,
}

/// State shared by the tracker and the connection's task.
struct TrackedState {
    attrs: ConnectionAttrs,
    stop: StopToken,
    /// Set once the connection is known to be relayed as opaque TCP.
    is_opaque: AtomicBool,
}

/// Keeps a connection in the tracker until it is dropped.
pub struct TrackedConnection {
    tracker: Arc<ConnectionTracker>,
    id: u64,
    state: Arc<TrackedState>,
}

impl ConnectionTracker {
    pub fn track(self: &Arc<Self>, attrs: ConnectionAttrs) -> TrackedConnection {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(TrackedState {
            attrs,
            stop: StopToken::new(),
            is_opaque: AtomicBool::new(false),
        });
        self.open.lock().insert(id, Arc::clone(&state));
        TrackedConnection {
            tracker: Arc::clone(self),
            id,
            state,
        }
    }

    /// Authorizes all connections again, closes the denied ones and returns their count. A missing policy closes
    /// nothing.
    pub fn reauthorize(
        &self,
        decide: impl Fn(&ConnectionAttrs, TrafficKind) -> ConnectionVerdict,
    ) -> usize {
        let open = self.open.lock();
        let denied = open.values().filter_map(|open| {
            let kind = match open.is_opaque.load(Ordering::Acquire) {
                true => TrafficKind::Opaque,
                false => TrafficKind::Http,
            };
            match decide(&open.attrs, kind) {
                ConnectionVerdict::Denied(denial) => Some((&open.stop, denial.text)),
                ConnectionVerdict::Allowed | ConnectionVerdict::Missing(_) => None,
            }
        });
        denied.map(|(stop, reason)| stop.stop(reason)).count()
    }

    pub(crate) fn open(&self) -> Vec<ConnectionAttrs> {
        let open = self.open.lock();
        open.values().map(|open| open.attrs.clone()).collect()
    }

    pub fn count(&self) -> usize {
        self.open.lock().len()
    }
}

impl TrackedConnection {
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub fn stop(&self) -> &StopToken {
        &self.state.stop
    }

    pub(crate) fn attrs(&self) -> &ConnectionAttrs {
        &self.state.attrs
    }

    /// Marks the connection as opaque TCP. Call this before authorizing it, so that a concurrent policy change is not
    /// missed.
    pub(crate) fn mark_opaque(&self) {
        self.state.is_opaque.store(true, Ordering::Release);
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        self.tracker.open.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Denial;

    #[test]
    fn closes_only_denied_connections_and_untracks_dropped_ones() {
        let tracker = Arc::<ConnectionTracker>::default();
        let attrs = |port| ConnectionAttrs {
            address_owner: None,
            detour: None,
            flow: Default::default(),
            opaque: Default::default(),
            protocol: network_policy::Protocol::Tcp,
            source_ip: [10, 0, 0, 1].into(),
            identity: Some("spiffe://cluster.local/ns/a/sa/b".parse().unwrap()),
            destination: ([10, 0, 0, 2], port).into(),
            destination_ips: [[10, 0, 0, 2].into()].into(),
            service: None,
            server_name: std::sync::OnceLock::new(),
            routed: std::sync::OnceLock::new(),
            endpoint: std::sync::OnceLock::new(),
        };
        let (kept, closed) = (tracker.track(attrs(1)), tracker.track(attrs(2)));
        closed.mark_opaque();
        let count = tracker.reauthorize(|attrs, kind| match attrs.destination.port() {
            2 if kind == TrafficKind::Http => ConnectionVerdict::Allowed,
            2 => ConnectionVerdict::Denied(Denial::other("no")),
            _ => ConnectionVerdict::Missing(Denial::other("late")),
        });
        assert_eq!((count, tracker.count()), (1, 2));
        assert_eq!(closed.stop().reason().as_deref(), Some("no"));
        assert_eq!(kept.stop().reason(), None);
        drop(kept);
        assert_eq!(tracker.count(), 1);
    }
}
