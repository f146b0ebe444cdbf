// SPDX-License-Identifier: Apache-2.0
//! How much a peer may send on one stream: little at first, more while the application keeps up, little again when it
//! stalls (RFC 9113 §5.2 leaves the policy to us).
//!
//! ```text
//!   window = in flight or unused (granted) + held for the application + taken and not yet granted again
//! ```
//!
//! Granted credit can't be withdrawn, so budgets count it: what a stalled application makes us hold is never more than
//! its window, and what all of them have above their first windows is bounded for a tunnel and for the process.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Up to here a window grows without much proof.
const EASY: u32 = 256 * 1024;

/// Beyond [`EASY`] an application must have taken so many times the window: more than the kernel may have taken for it.
const PROOF: u32 = 8;

/// What an application's socket may hold unsent, once its stream has become bulk. The kernel's own bound is 4 MiB and more.
const UNSENT: u32 = 1024 * 1024;

/// What such a socket and the application's own take in although nobody reads. All beyond it is proof, byte for byte, so
/// that a window doubles with each round trip as that of TCP does.
const SWALLOWED: u32 = UNSENT + 512 * 1024;

/// An application that has been behind for so long has stalled.
const STALL: Duration = Duration::from_millis(250);

/// What is credited at once must have been taken within two round trips, or this, for the window to grow.
const BRISK: Duration = Duration::from_millis(20);

/// What all windows of the process have above their first sizes.
static GROWN: AtomicUsize = AtomicUsize::new(0);

/// Bounds on windows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowLimits {
    pub(crate) first: u32,
    pub(crate) most: u32,
    /// Growth of all windows of one tunnel together.
    pub(crate) tunnel: usize,
    /// Growth of all windows of the process together.
    pub(crate) process: usize,
}

/// The growth that one tunnel has taken.
#[derive(Debug, Default)]
pub(super) struct Grown(usize);

impl Grown {
    fn take(&mut self, bytes: u32, limits: &WindowLimits) -> bool {
        let bytes = bytes as usize;
        if self.0 + bytes > limits.tunnel {
            return false;
        }
        let taken = GROWN.fetch_add(bytes, Ordering::Relaxed);
        if taken + bytes > limits.process {
            GROWN.fetch_sub(bytes, Ordering::Relaxed);
            return false;
        }
        self.0 += bytes;
        true
    }

    fn give_back(&mut self, bytes: u32) {
        let bytes = (bytes as usize).min(self.0);
        self.0 -= bytes;
        GROWN.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Grown {
    fn drop(&mut self) {
        GROWN.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// The receiving window of one stream.
#[derive(Debug)]
pub(super) struct Window {
    /// What the peer may still send.
    granted: u32,
    /// What has come and was not taken, padding included.
    untaken: u32,
    size: u32,
    /// What it has taken of the budgets: its growth, or after a stall what is still out of that.
    charged: u32,
    /// What the application has taken since it last stalled.
    proof: u32,
    /// Since when the application is behind; else when credit was last given.
    since: Instant,
    behind: bool,
    /// Its bytes go to a socket that holds no more than [`UNSENT`].
    shallow: bool,
}

impl Window {
    pub(super) fn new(first: u32, now: Instant) -> Self {
        Self {
            granted: first,
            untaken: 0,
            size: first,
            charged: 0,
            proof: 0,
            since: now,
            behind: false,
            shallow: false,
        }
    }

    /// Once the window has grown, has `bound` limit what the application's socket holds unsent; it says whether it did.
    pub(super) fn bound_socket(&mut self, bound: impl FnOnce(u32) -> bool) {
        if self.charged > 0 && !self.shallow {
            self.shallow = bound(UNSENT);
        }
    }

    /// The peer has sent `count` bytes; false if it was not allowed to.
    pub(super) fn received(&mut self, count: u32) -> bool {
        match self.granted.checked_sub(count) {
            Some(left) => {
                self.granted = left;
                self.untaken = self.untaken.saturating_add(count);
                true
            }
            None => false,
        }
    }

    /// The application has taken `count` bytes and `held` are left; says how much more the peer may send now.
    pub(super) fn taken(
        &mut self,
        count: usize,
        held: usize,
        now: Instant,
        round_trip: Duration,
        limits: &WindowLimits,
        grown: &mut Grown,
    ) -> Option<u32> {
        self.proof = self.proof.saturating_add(count as u32);
        self.untaken = self.untaken.saturating_sub(count as u32);
        let waited = now.duration_since(self.since);
        if self.behind && waited > STALL {
            (self.size, self.proof) = (limits.first, 0);
        }
        match held {
            0 => self.behind = false,
            _ => self.stalls(now),
        }
        let out = self.granted.saturating_add(self.untaken);
        self.discharge(self.size.max(out).saturating_sub(limits.first), grown);
        // What waits to be credited is missing in flight, which over a long link is missing in speed.
        if out > self.size - (self.size / 2).min(EASY) {
            return None;
        }
        if !self.behind {
            self.since = now;
            if waited <= BRISK.max(round_trip * 2) {
                self.grow(limits, grown);
            }
        }
        self.credit(out)
    }

    /// Padding is taken by nobody: it may be sent again, and proves nothing of the application.
    pub(super) fn padding(&mut self, count: u32) -> Option<u32> {
        self.untaken = self.untaken.saturating_sub(count);
        let out = self.granted.saturating_add(self.untaken);
        if out > self.size / 2 {
            return None;
        }
        self.credit(out)
    }

    fn credit(&mut self, out: u32) -> Option<u32> {
        let credit = self.size.saturating_sub(out);
        self.granted += credit;
        (credit > 0).then_some(credit)
    }

    /// The application has no room for what came.
    pub(super) fn stalls(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.behind, true) {
            self.since = now;
        }
    }

    /// The stream is over: what it had above its first window may serve others.
    pub(super) fn close(&mut self, grown: &mut Grown) {
        self.discharge(0, grown);
    }

    fn grow(&mut self, limits: &WindowLimits, grown: &mut Grown) {
        let mut proven = EASY.max(self.proof / PROOF);
        if self.shallow {
            proven = proven.max(self.proof.saturating_sub(SWALLOWED));
        }
        let wanted = self.size.saturating_mul(2).min(limits.most).min(proven);
        if wanted > self.size && grown.take(wanted - self.size, limits) {
            self.charged += wanted - self.size;
            self.size = wanted;
        }
    }

    /// Gives the budgets back all but `needed`.
    fn discharge(&mut self, needed: u32, grown: &mut Grown) {
        if self.charged > needed {
            grown.give_back(self.charged - needed);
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
            first: 64 * KIB,
            most: 4096 * KIB,
            tunnel: 64 << 20,
            process: 1 << 30,
        }
    }

    /// Bytes that pass one by one through an application that keeps up.
    fn pass(window: &mut Window, mut bytes: u64, at: Instant, grown: &mut Grown) {
        while bytes > 0 {
            let count = window.granted.min(bytes as u32).min(16 * KIB);
            assert!(window.received(count));
            window.taken(count as usize, 0, at, Duration::ZERO, &limits(), grown);
            bytes -= u64::from(count);
        }
    }

    #[test]
    fn a_window_grows_only_as_fast_as_the_application_proves_to_keep_up() {
        let (now, mut grown) = (Instant::now(), Grown::default());
        let mut window = Window::new(64 * KIB, now);
        pass(&mut window, 1 << 20, now, &mut grown);
        assert_eq!(window.size, EASY, "what socket buffers swallow is no proof");
        pass(&mut window, 64 << 20, now, &mut grown);
        assert_eq!(window.size, 4096 * KIB);
        assert_eq!(grown.0, 4032 * 1024);
        window.close(&mut grown);
        assert_eq!(grown.0, 0);
    }

    #[test]
    fn a_trickle_does_not_grow() {
        let (mut now, mut grown) = (Instant::now(), Grown::default());
        let mut window = Window::new(64 * KIB, now);
        for _ in 0..100 {
            now += Duration::from_millis(100);
            pass(&mut window, 20_000, now, &mut grown);
        }
        assert_eq!(window.size, 64 * KIB);
    }

    #[test]
    fn a_stall_gives_no_credit_until_what_is_held_has_gone() {
        let (mut now, mut grown) = (Instant::now(), Grown::default());
        let mut window = Window::new(64 * KIB, now);
        pass(&mut window, 64 << 20, now, &mut grown);
        // The peer uses all it has; the application takes nothing.
        let mut held = window.granted as usize;
        assert!(window.received(window.granted));
        window.stalls(now);
        now += Duration::from_secs(1);
        while held > 64 * 1024 {
            held -= 10_000.min(held);
            let credit = window.taken(10_000, held, now, Duration::ZERO, &limits(), &mut grown);
            assert!(credit.is_none() || held < 64 * 1024, "{held}");
            assert!(grown.0 + 64 * 1024 >= held, "what is held counts: {held}");
        }
        assert_eq!((window.size, grown.0), (64 * KIB, 0));
        // A socket that has room again takes much at once, however slow its reader.
        window.taken(held, 0, now, Duration::ZERO, &limits(), &mut grown);
        pass(&mut window, 1 << 20, now, &mut grown);
        assert_eq!(window.size, EASY, "what it proved before counts no more");
    }

    #[test]
    fn behind_a_shallow_socket_a_window_is_wide_open_after_a_few_round_trips() {
        let (mut now, mut grown) = (Instant::now(), Grown::default());
        let round_trip = Duration::from_millis(40);
        let mut window = Window::new(64 * KIB, now);
        let mut sizes = Vec::new();
        while window.size < limits().most {
            now += round_trip;
            for _ in 0..window.granted / KIB {
                assert!(window.received(KIB));
                window.taken(1024, 0, now, round_trip, &limits(), &mut grown);
                window.bound_socket(|_| true);
            }
            sizes.push(window.size / KIB);
            assert!(sizes.len() <= 16, "{sizes:?}");
        }
    }

    #[test]
    fn padding_gives_no_credit_for_what_an_application_has_not_taken() {
        let mut window = Window::new(64 * KIB, Instant::now());
        let mut sent = 0;
        // Frames of 1000 bytes and one of padding, to an application that takes nothing.
        while window.received(1001) {
            sent += 1000;
            if let Some(credit) = window.padding(1) {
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
        let mut grown = Grown::default();
        assert!(grown.take(60_000, &tight) && !grown.take(60_000, &tight));
        grown.give_back(60_000);
        assert!(grown.take(100_000, &tight));
        let mut window = Window::new(100, now);
        assert!(window.received(100) && !window.received(1));
    }
}
