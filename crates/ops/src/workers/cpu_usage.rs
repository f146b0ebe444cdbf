// SPDX-License-Identifier: Apache-2.0
//! Measures a worker's recent CPU utilization with its thread CPU clock. Time spent waiting for a CPU on a loaded
//! machine is excluded, because it is no reason to wake another worker.

use std::time::{Duration, Instant};

use nix::libc::clockid_t;
use nix::time::ClockId;
use nix::unistd::Pid;
use parking_lot::Mutex;

/// The minimum sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The utilization of one core above which a worker counts as busy.
const BUSY_THRESHOLD: f32 = 0.7;

pub(super) struct CpuUsage {
    clock: ClockId,
    last: Mutex<Sample>,
}

struct Sample {
    taken_at: Instant,
    cpu_time: Duration,
    utilization: f32,
}

impl CpuUsage {
    /// Monitors a thread of this process.
    pub(super) fn for_thread(thread: Pid) -> Self {
        // Linux's encoding of a thread CPU clock ID (CPUCLOCK_PERTHREAD | CPUCLOCK_SCHED). pthread_getcpuclockid
        // returns the same value, but needs a handle that the standard library does not expose.
        let clock = ClockId::from_raw((!clockid_t::from(thread.as_raw()) << 3) | 0b110);
        Self {
            clock,
            last: Mutex::new(Sample {
                taken_at: Instant::now(),
                cpu_time: Duration::ZERO,
                utilization: 0.0,
            }),
        }
    }

    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.utilization(now) > BUSY_THRESHOLD
    }

    /// The utilization, from 0 to 1. A thread whose clock cannot be read counts as idle.
    pub(super) fn utilization(&self, now: Instant) -> f32 {
        let mut last = self.last.lock();
        let elapsed = now.saturating_duration_since(last.taken_at);
        if elapsed >= SAMPLE_INTERVAL {
            let cpu_time = self.clock.now().map_or(last.cpu_time, Duration::from);
            let cpu_delta = cpu_time.saturating_sub(last.cpu_time);
            *last = Sample {
                taken_at: now,
                cpu_time,
                utilization: cpu_delta.as_secs_f32() / elapsed.as_secs_f32(),
            };
        }
        last.utilization
    }
}
