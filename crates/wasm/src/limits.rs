// SPDX-License-Identifier: Apache-2.0
//! The resources that a plugin may use.

use std::time::Duration;

/// The limits of every plugin of a [`Runtime`](crate::Runtime).
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The linear memory of one VM.
    pub memory_bytes: usize,
    /// The elements of one table.
    pub table_elements: usize,
    /// The native stack of a callback. Threads that run guests need this much beyond their own use.
    pub stack_bytes: usize,
    /// The CPU time of one callback, including its host calls.
    pub callback_time: Duration,
    /// The CPU time of each step of a VM's start.
    pub start_time: Duration,
    /// What the proxy buffers of a body or a callout's response. A guest may write twice as much, so that no client can
    /// make it fail by sending a body just within the limit.
    pub buffer_bytes: usize,
    /// The names and values of one header map.
    pub header_bytes: usize,
    /// The entries of one header map.
    pub header_count: usize,
    /// The pending callouts of one VM. Their requests may total [`Self::memory_bytes`].
    pub callouts: usize,
    /// The longest timeout of an HTTP or unary gRPC callout. It also applies if the guest gives none.
    pub callout_timeout: Duration,
    /// The shared data of one tenant.
    pub shared_data_bytes: usize,
    /// The shared queues of one tenant.
    pub queues: usize,
    /// The items in all shared queues of one tenant.
    pub queue_bytes: usize,
    /// The metrics of one plugin. Further ones share the name `overflow`.
    pub metrics: usize,
    /// The log lines of one VM in a second. Further ones are dropped and counted.
    pub log_lines_per_second: u32,
    /// Longer log lines are truncated.
    pub log_line_bytes: usize,
    /// Shorter tick periods are raised to this.
    pub min_tick_period: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            memory_bytes: 256 << 20,
            table_elements: 200_000,
            stack_bytes: 512 << 10,
            callback_time: Duration::from_millis(500),
            start_time: Duration::from_secs(30),
            buffer_bytes: 1 << 20,
            header_bytes: 256 << 10,
            header_count: 1024,
            callouts: 1024,
            callout_timeout: Duration::from_secs(300),
            shared_data_bytes: 16 << 20,
            queues: 64,
            queue_bytes: 16 << 20,
            metrics: 1000,
            log_lines_per_second: 500,
            log_line_bytes: 4096,
            min_tick_period: Duration::from_millis(10),
        }
    }
}
