// SPDX-License-Identifier: Apache-2.0
//! Records which worker opened each recent tunnel to a local pod, so that its server side is assigned to a different
//! worker.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use ops::workers::WorkerId;
use parking_lot::Mutex;

/// A same-node tunnel is accepted almost at once. One that has been evicted is assigned like a remote tunnel.
const MAX_ENTRIES: usize = 64;

/// Recent tunnels, by source address.
#[derive(Default)]
pub(crate) struct LocalTunnels(Mutex<VecDeque<(SocketAddr, WorkerId)>>);

impl LocalTunnels {
    /// Runs `connect` and records its tunnel. `connect` must not block, and returns the tunnel's source address.
    pub(super) fn record<T>(
        &self,
        worker: WorkerId,
        connect: impl FnOnce() -> io::Result<(T, Option<SocketAddr>)>,
    ) -> io::Result<T> {
        // Lock first: another worker may accept the tunnel before its address is recorded.
        let mut recent = self.0.lock();
        let (result, from) = connect()?;
        if let Some(from) = from {
            recent.truncate(MAX_ENTRIES - 1);
            recent.push_front((from, worker));
        }
        Ok(result)
    }

    /// Removes and returns the client-side worker of the tunnel from `peer`, if this process opened it.
    pub(crate) fn take(&self, peer: SocketAddr) -> Option<WorkerId> {
        let mut recent = self.0.lock();
        let index = recent.iter().position(|(from, _)| *from == peer)?;
        recent.remove(index).map(|(_, worker)| worker)
    }
}

#[cfg(test)]
mod tests {
    use ops::workers::Workers;

    use super::*;

    #[test]
    fn each_recent_tunnel_is_found_once() {
        let worker = Workers::start(1).unwrap().assign_home();
        let from = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let tunnels = LocalTunnels::default();
        for port in 0..1000 {
            tunnels
                .record(worker, || Ok(((), Some(from(port)))))
                .unwrap();
        }
        assert_eq!(tunnels.0.lock().len(), MAX_ENTRIES);
        let found = [0, 990, 990].map(|port| tunnels.take(from(port)));
        assert_eq!(found, [None, Some(worker), None]);
    }
}
