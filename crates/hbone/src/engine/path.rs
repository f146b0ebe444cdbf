// SPDX-License-Identifier: Apache-2.0
//! Detects that the network limits a tunnel, so that its streams pay for sharing one TCP connection. No I/O.
//!
//! ```text
//!   every 256 KiB in either direction: TCP_INFO ─► congested? ─► the pool spreads new streams over more tunnels
//!                                                             └► this end queues only what it can send in 2 ms
//! ```
//! A tunnel that the CPUs limit is not congested: its long queue and large writes are what make it cheap.

use std::time::{Duration, Instant};

use capture::tcp_info::TcpInfo;

/// The bytes between two samples.
const SAMPLE_BYTES: usize = 256 * 1024;

/// A path is lossy if it loses this many segments within [`LOSS_SAMPLES`], or about one in 8,000.
const MIN_LOSSES: u32 = 3;
const LOSS_SAMPLES: u32 = 128;

/// With this round-trip time and these bytes in flight, a tunnel fills a long path or a queue on it.
const LONG_RTT: Duration = Duration::from_millis(10);
const MIN_IN_FLIGHT: u128 = 64 * 1024;

/// A faster path stays within one machine. Its delays and reordered segments come from busy CPUs.
const MIN_NETWORK_RTT: Duration = Duration::from_micros(50);

/// How long the unsent data of a congested tunnel takes to send.
const QUEUE_TIME: Duration = Duration::from_millis(2);

/// Samples the path of one tunnel.
#[derive(Debug)]
pub(super) struct PathMonitor {
    /// The bytes since the last sample.
    bytes: usize,
    sampled_at: Instant,
    /// The kernel's count of losses, and the number of samples since it was read.
    losses: u32,
    samples: u32,
    /// When the path last limited the tunnel.
    pub(super) congested_at: Option<Instant>,
}

impl PathMonitor {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            bytes: 0,
            sampled_at: now,
            losses: 0,
            samples: 0,
            congested_at: None,
        }
    }

    /// Counts bytes that were sent or received.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    pub(super) fn needs_sample(&self) -> bool {
        self.bytes >= SAMPLE_BYTES
    }

    /// Records a sample. Once the tunnel has been congested, returns how many bytes it should keep unsent.
    pub(super) fn sample(&mut self, info: TcpInfo, now: Instant) -> Option<usize> {
        let elapsed = now.duration_since(std::mem::replace(&mut self.sampled_at, now));
        let bytes = std::mem::take(&mut self.bytes);
        let in_flight = bytes as u128 * info.rtt.as_micros() / elapsed.as_micros().max(1);
        let fills_path = info.rtt >= LONG_RTT && in_flight >= MIN_IN_FLIGHT;

        // The count can also fall, when the peer reports a duplicate.
        let is_lossy =
            info.losses.wrapping_sub(self.losses).cast_signed() >= MIN_LOSSES.cast_signed();
        self.samples += 1;
        if is_lossy || self.samples >= LOSS_SAMPLES {
            (self.losses, self.samples) = (info.losses, 0);
        }

        if (is_lossy || fills_path) && info.min_rtt >= MIN_NETWORK_RTT {
            self.congested_at = Some(now);
        }
        let queue = u128::from(info.window) * QUEUE_TIME.as_micros() / info.rtt.as_micros().max(1);
        self.congested_at
            .map(|_| usize::try_from(queue).unwrap_or(usize::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result of the last of `samples` samples, at this rate, with one loss in every `loss_interval` of them.
    fn run(samples: u32, megabits: u64, rtt: Duration, loss_interval: u32) -> Option<usize> {
        let start = Instant::now();
        let mut monitor = PathMonitor::new(start);
        let interval = Duration::from_micros(SAMPLE_BYTES as u64 * 8 / megabits);
        let window = megabits * u64::try_from(rtt.as_micros()).unwrap() / 8;
        let results = (1..=samples).map(|number| {
            monitor.add(SAMPLE_BYTES);
            let losses = number / loss_interval;
            monitor.sample(
                TcpInfo {
                    rtt,
                    min_rtt: rtt,
                    window,
                    losses,
                },
                start + interval * number,
            )
        });
        results.reduce(|_, last| last).flatten()
    }

    #[test]
    fn only_loss_or_a_full_long_path_is_congestion() {
        let [local, short, long] = [10, 100, 40_000].map(Duration::from_micros);
        const NEVER: u32 = u32::MAX;

        assert_eq!(run(1000, 10_000, short, NEVER), None, "a fast, clean path");
        assert_eq!(run(1000, 10_000, short, 100), None, "rare losses");
        assert_eq!(
            run(1000, 10, long, NEVER),
            None,
            "little traffic on a long path"
        );
        assert_eq!(run(3, 80, local, 1), None, "reordering within a machine");
        assert_eq!(run(3, 80, short, 1), Some(20_000), "a lossy path");
        assert_eq!(run(1, 400, long, NEVER), Some(100_000), "a full long path");
    }
}
