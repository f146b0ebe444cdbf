// SPDX-License-Identifier: Apache-2.0
//! The datagrams of one flow that wait for its stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::capsule;

/// A queue that has this many bytes takes no more. It is about the size of a socket's receive buffer.
const MAX_FLOW_BYTES: usize = 256 << 10;

/// The same for all queues with one [`QueueBudget`].
const MAX_SHARED_BYTES: usize = 8 << 20;

/// The bytes in the queues of one pod, or of one namespace's listeners.
#[derive(Debug, Clone, Default)]
pub struct QueueBudget(Arc<AtomicUsize>);

/// Capsules, which count towards a budget until they are dropped.
pub struct Batch {
    pub(super) capsules: Vec<u8>,
    budget: QueueBudget,
}

impl Batch {
    pub fn payloads(&self) -> impl Iterator<Item = &[u8]> {
        let mut input = &self.capsules[..];
        std::iter::from_fn(move || capsule::Decoder::default().next(&mut input).ok()?)
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.budget
            .0
            .fetch_sub(self.capsules.len(), Ordering::Relaxed);
    }
}

/// An empty queue holds no buffer.
pub struct SendQueue {
    waiting: Mutex<Batch>,
    filled: Notify,
}

impl SendQueue {
    pub fn new(budget: QueueBudget) -> Self {
        Self {
            waiting: Mutex::new(Batch {
                capsules: Vec::new(),
                budget,
            }),
            filled: Notify::new(),
        }
    }

    /// Returns false, and drops the datagram, if the queue is full.
    #[must_use]
    pub fn push(&self, payload: &[u8]) -> bool {
        let Batch { capsules, budget } = &mut *self.waiting.lock();
        let before = capsules.len();
        // Half of the budget is only for flows that are not behind, so that a stalled peer does not stop the others.
        let shared_limit = if before < MAX_FLOW_BYTES / 64 {
            MAX_SHARED_BYTES
        } else {
            MAX_SHARED_BYTES / 2
        };
        if before >= MAX_FLOW_BYTES || budget.0.load(Ordering::Relaxed) >= shared_limit {
            return false;
        }

        capsule::encode(payload, capsules);
        budget
            .0
            .fetch_add(capsules.len() - before, Ordering::Relaxed);
        if before == 0 {
            self.filled.notify_one();
        }
        true
    }

    /// Takes all that is queued.
    pub fn take(&self) -> Batch {
        let mut waiting = self.waiting.lock();
        Batch {
            capsules: std::mem::take(&mut waiting.capsules),
            budget: waiting.budget.clone(),
        }
    }

    /// Waits for a datagram, and takes all that is queued. Cancel-safe.
    pub async fn next(&self) -> Batch {
        while self.waiting.lock().capsules.is_empty() {
            self.filled.notified().await;
        }
        self.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(queue: &SendQueue) -> usize {
        (0..).take_while(|_| queue.push(&[0; 1020])).count()
    }

    #[test]
    fn a_full_queue_drops_until_it_is_read() {
        let queue = SendQueue::new(QueueBudget::default());
        assert_eq!(fill(&queue), 256);
        assert_eq!(queue.take().payloads().count(), 256);
        assert_eq!(fill(&queue), 256);
    }

    #[test]
    fn stalled_flows_leave_room_for_another() {
        let budget = QueueBudget::default();
        let stalled = [(); 100].map(|()| SendQueue::new(budget.clone()));
        assert!(stalled.iter().map(fill).sum::<usize>() << 10 <= MAX_SHARED_BYTES);
        assert_eq!(fill(&SendQueue::new(budget)), 4);
    }
}
