// SPDX-License-Identifier: Apache-2.0
//! Adaptive receive window for HTTP/2 stream flow control (RFC 9113 §5.2 leaves the policy open). A window starts
//! small, grows while the application keeps up, and shrinks when the application stalls.
//!
//! ```text
//!   window = in flight or unused (granted) + buffered for the application + consumed and not yet granted again
//! ```
//!
//! Granted credit cannot be revoked, so the budgets count it. A stalled application never has more than its window
//! buffered, and the total growth beyond the initial windows is bounded per tunnel and per process.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::suspended::{ResumeError, WindowState, require};

/// A window may grow to this size regardless of how much the application has consumed.
const FREE_GROWTH_LIMIT: u32 = 256 * 1024;

/// Beyond [`FREE_GROWTH_LIMIT`], the application must have consumed this multiple of the window, which is more than
/// kernel buffers can absorb.
const CONSUMED_FACTOR: u32 = 8;

/// The largest TCP_NOTSENT_LOWAT of an application's socket. The kernel's default limit is 4 MiB or more.
const NOTSENT_LOWAT: u32 = 1024 * 1024;

/// Bytes that such a socket and the application's socket absorb without any read. Every byte beyond this counts in full
/// towards growth, so the window doubles each round trip, as in TCP slow start.
const KERNEL_BUFFERED: u32 = NOTSENT_LOWAT + 512 * 1024;

/// An application that is blocked for this long has stalled.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);

/// A window grows only if the credited bytes were consumed within two round trips or this interval, whichever is
/// longer.
const GROWTH_INTERVAL: Duration = Duration::from_millis(20);

/// Total growth of all windows in the process beyond their initial size.
static PROCESS_GROWTH: AtomicUsize = AtomicUsize::new(0);

/// Limits on stream window sizes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowLimits {
    pub(crate) initial: u32,
    pub(crate) max: u32,
    /// Growth of all windows of one tunnel together.
    pub(crate) tunnel: usize,
    /// Growth of all windows of the process together.
    pub(crate) process: usize,
}

/// The window growth that one tunnel has reserved.
#[derive(Debug, Default)]
pub(super) struct GrowthBudget(usize);

impl GrowthBudget {
    fn try_reserve(&mut self, bytes: u32, limits: &WindowLimits) -> bool {
        let bytes = bytes as usize;
        if self.0 + bytes > limits.tunnel {
            return false;
        }
        let reserved = PROCESS_GROWTH.fetch_add(bytes, Ordering::Relaxed);
        if reserved + bytes > limits.process {
            PROCESS_GROWTH.fetch_sub(bytes, Ordering::Relaxed);
            return false;
        }
        self.0 += bytes;
        true
    }

    fn release(&mut self, bytes: u32) {
        let bytes = (bytes as usize).min(self.0);
        self.0 -= bytes;
        PROCESS_GROWTH.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for GrowthBudget {
    fn drop(&mut self) {
        PROCESS_GROWTH.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// The receive window of one stream.
#[derive(Debug)]
pub(super) struct RecvWindow {
    /// Bytes that the peer may still send.
    granted: u32,
    /// Bytes received and not yet consumed, including padding.
    unconsumed: u32,
    size: u32,
    /// Bytes charged to the budgets: the window's growth or, after a stall, the part of it that is still outstanding.
    charged: u32,
    /// Bytes that the application has consumed since its last stall.
    consumed: u32,
    /// When the application became blocked or, if it is not blocked, when credit was last granted.
    since: Instant,
    blocked: bool,
    /// The limit of the application socket's unsent bytes, in KiB. 0 until one is set.
    unsent_limit_kib: u16,
}

impl RecvWindow {
    pub(super) fn new(initial: u32, now: Instant) -> Self {
        Self {
            granted: initial,
            unconsumed: 0,
            size: initial,
            charged: 0,
            consumed: 0,
            since: now,
            blocked: false,
            unsent_limit_kib: 0,
        }
    }

    pub(super) fn export(&self) -> WindowState {
        WindowState {
            granted: self.granted,
            unconsumed: self.unconsumed,
            size: self.size,
            charged: self.charged,
            consumed: self.consumed,
            unsent_limited: self.unsent_limit_kib > 0,
        }
    }

    /// Charges the window's growth even if that exceeds a budget, because granted credit cannot be revoked.
    pub(super) fn import(
        state: &WindowState,
        budget: &mut GrowthBudget,
        now: Instant,
    ) -> Result<Self, ResumeError> {
        let largest = state.granted.max(state.size).max(state.charged);
        require(largest < 1 << 31, "receive window")?;
        budget.0 += state.charged as usize;
        PROCESS_GROWTH.fetch_add(state.charged as usize, Ordering::Relaxed);
        Ok(Self {
            granted: state.granted,
            unconsumed: state.unconsumed,
            size: state.size,
            charged: state.charged,
            consumed: state.consumed,
            since: now,
            blocked: false,
            // The next write sets the limit that fits the window.
            unsent_limit_kib: state.unsent_limited.into(),
        })
    }

    /// Calls `set_limit` so that the application's socket queues about one window: the sender takes those bytes for
    /// delivered. A short stream is spared the call. `set_limit` returns true on success.
    pub(super) fn limit_unsent(&mut self, set_limit: impl FnOnce(u32) -> bool) {
        let limit = self.size.clamp(FREE_GROWTH_LIMIT, NOTSENT_LOWAT);
        let kib = limit.div_ceil(1024) as u16;
        let is_short = self.unsent_limit_kib == 0 && self.consumed < limit;
        if kib != self.unsent_limit_kib && !is_short && set_limit(limit) {
            self.unsent_limit_kib = kib;
        }
    }

    /// Records `count` received bytes. Returns false if they exceed the window.
    pub(super) fn on_received(&mut self, count: u32) -> bool {
        let Some(left) = self.granted.checked_sub(count) else {
            return false;
        };
        self.granted = left;
        self.unconsumed = self.unconsumed.saturating_add(count);
        true
    }

    /// Records that the application consumed `count` bytes and `buffered` remain. Returns the credit to grant now.
    pub(super) fn on_consumed(
        &mut self,
        count: usize,
        buffered: usize,
        now: Instant,
        rtt: Duration,
        limits: &WindowLimits,
        budget: &mut GrowthBudget,
    ) -> Option<u32> {
        self.consumed = self.consumed.saturating_add(count as u32);
        self.unconsumed = self.unconsumed.saturating_sub(count as u32);
        let waited = now.duration_since(self.since);
        if self.blocked && waited > STALL_TIMEOUT {
            (self.size, self.consumed) = (limits.initial, 0);
        }
        match buffered {
            0 => self.blocked = false,
            _ => self.on_blocked(now),
        }
        let outstanding = self.granted.saturating_add(self.unconsumed);
        self.release_excess(
            self.size.max(outstanding).saturating_sub(limits.initial),
            budget,
        );
        // Credit early: withheld credit reduces the bytes in flight, which limits throughput on a high-latency link.
        if outstanding > self.size - (self.size / 2).min(FREE_GROWTH_LIMIT) {
            return None;
        }
        if !self.blocked {
            self.since = now;
            if waited <= GROWTH_INTERVAL.max(rtt * 2) {
                self.grow(limits, budget);
            }
        }
        self.credit(outstanding)
    }

    /// Credits padding back to the peer. It never reaches the application, so it does not count towards growth.
    pub(super) fn on_padding(&mut self, count: u32) -> Option<u32> {
        self.unconsumed = self.unconsumed.saturating_sub(count);
        let outstanding = self.granted.saturating_add(self.unconsumed);
        if outstanding > self.size / 2 {
            return None;
        }
        self.credit(outstanding)
    }

    fn credit(&mut self, outstanding: u32) -> Option<u32> {
        let credit = self.size.saturating_sub(outstanding);
        self.granted += credit;
        (credit > 0).then_some(credit)
    }

    /// Records that the application cannot accept the received data.
    pub(super) fn on_blocked(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.blocked, true) {
            self.since = now;
        }
    }

    /// Returns the window's growth to the budgets when the stream closes.
    pub(super) fn close(&mut self, budget: &mut GrowthBudget) {
        self.release_excess(0, budget);
    }

    fn grow(&mut self, limits: &WindowLimits, budget: &mut GrowthBudget) {
        let mut allowed = FREE_GROWTH_LIMIT.max(self.consumed / CONSUMED_FACTOR);
        if self.unsent_limit_kib > 0 {
            allowed = allowed.max(self.consumed.saturating_sub(KERNEL_BUFFERED));
        }
        let target = self.size.saturating_mul(2).min(limits.max).min(allowed);
        if target > self.size && budget.try_reserve(target - self.size, limits) {
            self.charged += target - self.size;
            self.size = target;
        }
    }

    /// Returns all but `needed` bytes to the budgets.
    fn release_excess(&mut self, needed: u32, budget: &mut GrowthBudget) {
        if self.charged > needed {
            budget.release(self.charged - needed);
            self.charged = needed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u32 = 1024;

    fn limits() -> WindowLimits {
        WindowLimits {
            initial: 64 * KIB,
            max: 4096 * KIB,
            tunnel: 64 << 20,
            process: 1 << 30,
        }
    }

    /// Passes `bytes` through the window in small frames, to an application that keeps up.
    fn pass(window: &mut RecvWindow, mut bytes: u64, now: Instant, budget: &mut GrowthBudget) {
        while bytes > 0 {
            let count = window.granted.min(bytes as u32).min(16 * KIB);
            assert!(window.on_received(count));
            window.on_consumed(count as usize, 0, now, Duration::ZERO, &limits(), budget);
            bytes -= u64::from(count);
        }
    }

    #[test]
    fn window_grows_in_proportion_to_consumed_bytes() {
        let (now, mut budget) = (Instant::now(), GrowthBudget::default());
        let mut window = RecvWindow::new(64 * KIB, now);
        pass(&mut window, 1 << 20, now, &mut budget);
        assert_eq!(
            window.size, FREE_GROWTH_LIMIT,
            "bytes absorbed by socket buffers do not count"
        );
        pass(&mut window, 64 << 20, now, &mut budget);
        assert_eq!(window.size, 4096 * KIB);
        assert_eq!(budget.0, 4032 * 1024);
        window.close(&mut budget);
        assert_eq!(budget.0, 0);
    }

    #[test]
    fn slow_stream_does_not_grow_its_window() {
        let (mut now, mut budget) = (Instant::now(), GrowthBudget::default());
        let mut window = RecvWindow::new(64 * KIB, now);
        for _ in 0..100 {
            now += Duration::from_millis(100);
            pass(&mut window, 20_000, now, &mut budget);
        }
        assert_eq!(window.size, 64 * KIB);
    }

    #[test]
    fn stalled_stream_gets_no_credit_until_its_buffer_drains() {
        let (mut now, mut budget) = (Instant::now(), GrowthBudget::default());
        let mut window = RecvWindow::new(64 * KIB, now);
        pass(&mut window, 64 << 20, now, &mut budget);
        // The peer uses its whole window and the application reads nothing.
        let mut buffered = window.granted as usize;
        assert!(window.on_received(window.granted));
        window.on_blocked(now);
        now += Duration::from_secs(1);
        while buffered > 64 * 1024 {
            buffered -= 10_000.min(buffered);
            let credit = window.on_consumed(
                10_000,
                buffered,
                now,
                Duration::ZERO,
                &limits(),
                &mut budget,
            );
            assert!(credit.is_none() || buffered < 64 * 1024, "{buffered}");
            assert!(
                budget.0 + 64 * 1024 >= buffered,
                "buffered bytes stay charged: {buffered}"
            );
        }
        assert_eq!((window.size, budget.0), (64 * KIB, 0));
        // A socket that becomes writable accepts a lot at once, however slow its reader is.
        window.on_consumed(buffered, 0, now, Duration::ZERO, &limits(), &mut budget);
        pass(&mut window, 1 << 20, now, &mut budget);
        assert_eq!(
            window.size, FREE_GROWTH_LIMIT,
            "a stall resets the consumed count"
        );
    }

    #[test]
    fn with_notsent_lowat_window_reaches_maximum_in_a_few_round_trips() {
        let (mut now, mut budget) = (Instant::now(), GrowthBudget::default());
        let rtt = Duration::from_millis(40);
        let mut window = RecvWindow::new(64 * KIB, now);
        let mut sizes = Vec::new();
        while window.size < limits().max {
            now += rtt;
            for _ in 0..window.granted / KIB {
                assert!(window.on_received(KIB));
                window.on_consumed(1024, 0, now, rtt, &limits(), &mut budget);
                window.limit_unsent(|_| true);
            }
            sizes.push(window.size / KIB);
            assert!(sizes.len() <= 16, "{sizes:?}");
        }
    }

    #[test]
    fn the_limit_of_unsent_bytes_follows_the_window() {
        let (now, mut budget) = (Instant::now(), GrowthBudget::default());
        let mut window = RecvWindow::new(64 * KIB, now);
        let mut set_limits = Vec::new();
        for bytes in [1000, 1 << 20, 1000, 64 << 20] {
            pass(&mut window, bytes, now, &mut budget);
            window.limit_unsent(|limit| {
                set_limits.push(limit);
                true
            });
        }
        assert_eq!(set_limits, [FREE_GROWTH_LIMIT, NOTSENT_LOWAT]);
    }

    #[test]
    fn padding_grants_no_credit_for_unconsumed_data() {
        let mut window = RecvWindow::new(64 * KIB, Instant::now());
        let mut sent = 0;
        // Frames of 1000 data bytes and 1 padding byte, to an application that reads nothing.
        while window.on_received(1001) {
            sent += 1000;
            if let Some(credit) = window.on_padding(1) {
                assert!(credit <= 64 * KIB - sent, "{credit} after {sent}");
            }
        }
        assert!(sent <= 64 * KIB, "{sent}");
    }

    #[test]
    fn budgets_stop_growth_and_the_peer_may_not_overrun() {
        let now = Instant::now();
        let tight = WindowLimits {
            tunnel: 100_000,
            ..limits()
        };
        let mut budget = GrowthBudget::default();
        assert!(budget.try_reserve(60_000, &tight) && !budget.try_reserve(60_000, &tight));
        budget.release(60_000);
        assert!(budget.try_reserve(100_000, &tight));
        let mut window = RecvWindow::new(100, now);
        assert!(window.on_received(100) && !window.on_received(1));
    }
}
