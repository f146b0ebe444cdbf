// SPDX-License-Identifier: Apache-2.0
//! Live byte counters of one connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A metric that counts relayed bytes.
pub trait ByteCounter: Send + Sync {
    /// Adds `bytes`; called once per write, so it should cost about one atomic addition.
    fn add(&self, bytes: u64);
}

/// Byte counts of one connection. "Sent" is from the near socket to the far side (the tunnel or the second socket), and
/// "received" is the reverse. A byte is counted once it is written to its destination.
#[derive(Default)]
pub struct Meter {
    sent: AtomicU64,
    received: AtomicU64,
    spliced: AtomicU64,
    /// The sent and received metrics.
    metrics: Option<Arc<[Arc<dyn ByteCounter>; 2]>>,
}

impl Meter {
    /// A meter that feeds no metrics.
    pub fn new() -> Self {
        Self::default()
    }

    /// A meter that also feeds two metrics, resolved once for the connection.
    pub fn with_counters(sent: Arc<dyn ByteCounter>, received: Arc<dyn ByteCounter>) -> Self {
        Self {
            metrics: Some(Arc::new([sent, received])),
            ..Self::default()
        }
    }

    /// A new meter at zero that feeds the same metrics.
    pub fn fork(&self) -> Self {
        Self {
            metrics: self.metrics.clone(),
            ..Self::default()
        }
    }

    /// A meter for a relay that two proxies both record, each from its own side: `near` owns the near socket and `far`
    /// the far one.
    pub fn for_both_ends(near: &Arc<Self>, far: &Arc<Self>) -> Self {
        let both = |direction| {
            let (near, far) = (Arc::clone(near), Arc::clone(far));
            Arc::new(MirroredCounter {
                near,
                far,
                direction,
            })
        };
        Self::with_counters(both(Direction::Sent), both(Direction::Received))
    }

    /// Bytes near → far so far.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Bytes far → near so far.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Bytes spliced in the kernel, in both directions. They are also counted as sent or received.
    pub fn spliced(&self) -> u64 {
        self.spliced.load(Ordering::Relaxed)
    }

    /// Counts bytes that the caller forwarded itself before starting the relay.
    pub fn add_forwarded(&self, sent: usize, received: usize) {
        self.add(Direction::Sent, sent);
        self.add(Direction::Received, received);
    }

    /// Continues from the counts of a suspended connection. The metrics have counted those bytes already.
    pub fn resume(&self, sent: u64, received: u64) {
        self.sent.store(sent, Ordering::Relaxed);
        self.received.store(received, Ordering::Relaxed);
    }

    pub(crate) fn of(&self, direction: Direction) -> u64 {
        match direction {
            Direction::Sent => self.sent(),
            Direction::Received => self.received(),
        }
    }

    pub(crate) fn add_spliced(&self, direction: Direction, bytes: usize) {
        self.spliced.fetch_add(bytes as u64, Ordering::Relaxed);
        self.add(direction, bytes);
    }

    pub(crate) fn add(&self, direction: Direction, bytes: usize) {
        let bytes = bytes as u64;
        let (counter, metric) = match direction {
            Direction::Sent => (&self.sent, 0),
            Direction::Received => (&self.received, 1),
        };
        counter.fetch_add(bytes, Ordering::Relaxed);
        if let Some(metrics) = &self.metrics {
            metrics[metric].add(bytes);
        }
    }
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter")
            .field("sent", &self.sent())
            .field("received", &self.received())
            .finish_non_exhaustive()
    }
}

/// Feeds one direction of a relay into the meters of both its ends.
struct MirroredCounter {
    near: Arc<Meter>,
    far: Arc<Meter>,
    direction: Direction,
}

impl ByteCounter for MirroredCounter {
    fn add(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.near.add(self.direction, bytes);
        self.far.add(self.direction.reverse(), bytes);
    }
}

/// One of the two directions of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Sent,
    Received,
}

impl Direction {
    /// The same direction as seen from the other end.
    fn reverse(self) -> Self {
        match self {
            Self::Sent => Self::Received,
            Self::Received => Self::Sent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_sent_by_one_end_count_as_received_by_the_other() {
        let (near, far) = (Arc::new(Meter::new()), Arc::new(Meter::new()));
        let relay = Meter::for_both_ends(&near, &far);
        relay.add(Direction::Sent, 7);
        relay.add_spliced(Direction::Received, 5);
        assert_eq!((relay.sent(), relay.received(), relay.spliced()), (7, 5, 5));
        assert_eq!((near.sent(), near.received()), (7, 5));
        assert_eq!((far.sent(), far.received()), (5, 7));
    }
}
