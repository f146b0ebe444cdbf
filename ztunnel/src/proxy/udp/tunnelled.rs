// SPDX-License-Identifier: Apache-2.0
//! The addresses to which a pod has tunnelled UDP. A client keeps sending after such a pod or Service is deleted, and its datagrams
//! would then leave in plaintext, as for any unknown address.

use std::io;
use std::net::SocketAddr;

use capture::Netns;
use capture::contract::UDP_TUNNELLED_FLOW;
use foldhash::HashMap;
use nftables::conntrack::udp_flows;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::UdpConfig;

pub(super) struct TunnelledAddresses {
    config: UdpConfig,
    last_used: Mutex<HashMap<SocketAddr, Instant>>,
}

impl TunnelledAddresses {
    pub(super) fn new(config: UdpConfig) -> Self {
        Self {
            config,
            last_used: Mutex::default(),
        }
    }

    /// A flow has two. At the limit, forgets the address that was used longest ago.
    pub(super) fn record(&self, address: SocketAddr) {
        let mut last_used = self.last_used.lock();
        last_used.insert(address, Instant::now());
        if last_used.len() > 2 * self.config.max_flows
            && let Some((&oldest, _)) = last_used.iter().min_by_key(|(_, used)| **used)
        {
            last_used.remove(&oldest);
        }
    }

    /// Adds the destinations of a process that has crashed, from the pod's connection tracking.
    pub(super) async fn recover(&self, netns: Netns) -> io::Result<()> {
        let read = || {
            udp_flows(|flow, _| {
                (flow.mark & UDP_TUNNELLED_FLOW.mask == UDP_TUNNELLED_FLOW.value)
                    .then_some(flow.original.destination)
            })
        };
        for address in tokio::task::spawn_blocking(move || netns.enter(read)?).await?? {
            self.record(address);
        }
        Ok(())
    }

    pub(super) fn recent(&self) -> Vec<SocketAddr> {
        let last_used = self.last_used.lock();
        let recent = last_used
            .iter()
            .filter(|(_, used)| used.elapsed() < self.config.idle_timeout);
        recent.map(|(address, _)| *address).collect()
    }

    /// Whether the address was used within the idle timeout. This counts as a use.
    pub(super) fn is_recent(&self, address: SocketAddr) -> bool {
        let mut last_used = self.last_used.lock();
        let used = last_used
            .get_mut(&address)
            .filter(|used| used.elapsed() < self.config.idle_timeout);
        used.map(|used| *used = Instant::now()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_kept_while_it_is_used_and_there_is_room() {
        let addresses = TunnelledAddresses::new(UdpConfig {
            max_flows: 1,
            idle_timeout: Duration::from_secs(10),
        });
        let targets = [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        for address in targets {
            addresses.record(address);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(
            targets.map(|address| addresses.is_recent(address)),
            [false, true, true]
        );

        tokio::time::advance(Duration::from_secs(9)).await;
        assert!(addresses.is_recent(targets[1]));
        tokio::time::advance(Duration::from_secs(9)).await;
        assert_eq!(
            targets.map(|address| addresses.is_recent(address)),
            [false, true, false]
        );
    }
}
