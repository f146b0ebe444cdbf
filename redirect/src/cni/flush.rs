// SPDX-License-Identifier: Apache-2.0
//! Delays CNI DEL until ztunnel has delivered what the pod's containers sent.
//!
//! ztunnel acknowledges bytes before the peer has them, so a Job can exit while they are still in the pod's socket buffers.
//! The plugin waits, and not ztunnel, because no other pod of the node could start while a ZDS request is open.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use capture::contract::OUTBOUND_PORT;
use capture::in_transit::Sample;
use capture::{Netns, socket_table};

/// How long data may stand still before its peer counts as stuck.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What the other plugins get of the runtime's limit. They run afterwards, and release the pod's address.
const RESERVED_TIME: Duration = Duration::from_secs(10);

/// Returns at once for a pod outside the mesh.
pub(super) fn wait(netns: &Path) -> io::Result<()> {
    let start = Instant::now();
    let mut flush = Flush::new(runtime_limit(netns));
    Netns::open(netns)?.enter(|| {
        let listeners = socket_table::tcp_listeners()?;
        if !listeners.iter().any(|own| own.port() == OUTBOUND_PORT) {
            return Ok(());
        }

        while !flush.is_over(Sample::read()?, start.elapsed()) {
            #[expect(
                clippy::disallowed_methods,
                reason = "the plugin has no other work, and the kernel sends no event"
            )]
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    })?
}

/// After this time the runtime kills the plugin. containerd, which names its namespaces `cni-…`, has only the kubelet's limit.
/// CRI-O's is the shortest known.
fn runtime_limit(netns: &Path) -> Duration {
    let name = netns.file_name().unwrap_or_default();
    if name.as_encoded_bytes().starts_with(b"cni-") {
        Duration::from_mins(2)
    } else {
        Duration::from_mins(1)
    }
}

/// Decides when to stop waiting. Times count from the start of the wait.
struct Flush {
    deadline: Duration,
    previous: Option<Sample>,
    moved_at: Duration,
}

impl Flush {
    fn new(runtime_limit: Duration) -> Self {
        Self {
            deadline: runtime_limit - RESERVED_TIME,
            previous: None,
            moved_at: Duration::ZERO,
        }
    }

    /// One empty sample proves nothing: the data may have been in ztunnel's memory, or have moved to a socket that was already read.
    fn is_over(&mut self, sample: Sample, now: Duration) -> bool {
        let has_moved = self.previous.as_ref() != Some(&sample);
        if has_moved {
            self.moved_at = now;
        }
        let is_delivered = sample.is_empty() && !has_moved;
        self.previous = Some(sample);

        is_delivered || now >= self.deadline.min(self.moved_at + STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTAINERD: &str = "/var/run/netns/cni-0f6bd1a4-7c35-4a3e-9d0e-2f6f7a1b8c90";
    const CRI_O: &str = "/var/run/netns/0f6bd1a4-7c35-4a3e-9d0e-2f6f7a1b8c90";

    /// The second in which the wait ends, with one sample in each.
    fn end_of_wait(netns: &str, bytes_at: impl Fn(u64) -> u64) -> u64 {
        let mut flush = Flush::new(runtime_limit(Path::new(netns)));
        let is_over = |second: &u64| {
            let sample = Sample {
                bytes: bytes_at(*second),
                markers: 0,
            };
            flush.is_over(sample, Duration::from_secs(*second))
        };
        (0..1000).find(is_over).unwrap()
    }

    #[test]
    fn moving_data_is_waited_for_up_to_the_limit_of_the_runtime() {
        let slow = |second| 1000 - second / 20;
        assert_eq!(end_of_wait(CONTAINERD, slow), 110);
        assert_eq!(end_of_wait(CRI_O, slow), 50);
    }

    #[test]
    fn a_stuck_peer_is_given_up() {
        assert_eq!(end_of_wait(CONTAINERD, |second| 1000 - second.min(40)), 70);
    }

    #[test]
    fn the_wait_ends_only_after_two_empty_samples_in_a_row() {
        assert_eq!(end_of_wait(CONTAINERD, |_| 0), 1);
        assert_eq!(
            end_of_wait(CONTAINERD, |second| u64::from([1, 3].contains(&second))),
            5
        );
    }
}
