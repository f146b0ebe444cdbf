// SPDX-License-Identifier: Apache-2.0
//! On which workers this process has lately begun tunnels to pods of its own: when one comes back in, it is placed apart
//! from its near end.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use ops::workers::WorkerId;
use parking_lot::Mutex;

/// How many are remembered. Within a node a tunnel arrives at once; one that is forgotten is placed as a stranger's is.
const MOST: usize = 64;

/// By the address that they come from.
#[derive(Default)]
pub struct NearEnds(Mutex<VecDeque<(SocketAddr, WorkerId)>>);

impl NearEnds {
    /// Notes the tunnel that `begin` begins, which does not wait and tells the tunnel's own address.
    pub(super) fn note<T>(
        &self,
        near: WorkerId,
        begin: impl FnOnce() -> io::Result<(T, Option<SocketAddr>)>,
    ) -> io::Result<T> {
        // Held meanwhile: another worker may have accepted the tunnel before its address is known here.
        let mut lately = self.0.lock();
        let (begun, from) = begin()?;
        if let Some(from) = from {
            lately.truncate(MOST - 1);
            lately.push_front((from, near));
        }
        Ok(begun)
    }

    /// Of the tunnel that comes from there, if it is one of ours.
    pub(super) fn take(&self, peer: SocketAddr) -> Option<WorkerId> {
        let mut lately = self.0.lock();
        let at = lately.iter().position(|(from, _)| *from == peer)?;
        lately.remove(at).map(|(_, near)| near)
    }
}

#[cfg(test)]
mod tests {
    use ops::workers::Workers;

    use super::*;

    #[test]
    fn each_of_the_latest_is_found_once() {
        let near = Workers::start(1).unwrap().assign_home();
        let from = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let ends = NearEnds::default();
        for port in 0..1000 {
            ends.note(near, || Ok(((), Some(from(port))))).unwrap();
        }
        assert_eq!(ends.0.lock().len(), MOST);
        let found = [0, 990, 990].map(|port| ends.take(from(port)));
        assert_eq!(found, [None, Some(near), None]);
    }
}
