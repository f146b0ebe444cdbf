// SPDX-License-Identifier: Apache-2.0
//! Divides a gateway's UDP flows and queues among the namespaces of its listeners, so that none can exhaust the descriptors or the memory.

use std::collections::HashMap;
use std::sync::Arc;

use hbone::datagrams::QueueBudget;
use l7_rules::gateway::Listener;

#[derive(Default)]
pub(super) struct UdpShares(HashMap<Box<str>, Share>);

struct Share {
    listeners: usize,
    queues: QueueBudget,
}

impl UdpShares {
    /// Open flows still count towards the queue budgets of `previous`.
    pub(super) fn new<'l>(
        listeners: impl Iterator<Item = &'l Arc<Listener>>,
        previous: &Self,
    ) -> Self {
        let mut shares = HashMap::new();
        for listener in listeners {
            let share = shares
                .entry(listener.namespace().into())
                .or_insert_with(|| Share {
                    listeners: 0,
                    queues: previous.queues(listener),
                });
            share.listeners += 1;
        }
        Self(shares)
    }

    pub(super) fn queues(&self, listener: &Listener) -> QueueBudget {
        let share = self.0.get(listener.namespace());
        share.map(|share| share.queues.clone()).unwrap_or_default()
    }

    /// A listener's part of `total` flows.
    pub(super) fn flows(&self, listener: &Listener, total: usize) -> usize {
        let share = self.0.get(listener.namespace());
        share
            .map_or(0, |share| total / self.0.len() / share.listeners)
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use l7_rules::gateway::Listeners;
    use proto::waypoint as wire;

    use super::*;

    #[test]
    fn a_namespace_gains_no_flows_by_adding_listeners() {
        let names = ["dns", "acme/set/a", "acme/set/b", "acme/other/c"];
        let listeners = names
            .into_iter()
            .zip(53..)
            .map(|(name, port)| wire::Listener {
                name: name.to_owned(),
                port,
                kind: wire::listener::Kind::Udp.into(),
                ..wire::Listener::default()
            });
        let listeners = Listeners::compile(&wire::Gateway {
            listeners: listeners.collect(),
            ..wire::Gateway::default()
        });

        let shares = UdpShares::new(listeners.udp_listeners(), &UdpShares::default());
        let flows =
            [53, 54, 55, 56].map(|port| shares.flows(listeners.udp_listener(port).unwrap(), 600));
        assert_eq!(flows, [300, 100, 100, 100]);
    }
}
