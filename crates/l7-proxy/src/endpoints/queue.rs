// SPDX-License-Identifier: Apache-2.0
//! Wait queue for a destination that has reached its connection limit.
//!
//! The queue is FIFO, with one exception: a freed connection goes to a request for the same endpoint, because any other
//! request would have to close it and reconnect. The head of the queue is skipped at most [`MAX_SKIPS`] times in a row.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// How many times in a row the head of the queue may be skipped.
const MAX_SKIPS: u32 = 32;
/// How many waiters are searched for one that can reuse a freed connection.
const MAX_SCANNED: usize = 64;

#[derive(Default)]
pub struct ConnectionQueue {
    list: Mutex<WaitList>,
    /// Number of waiting or woken requests, so that the many destinations with an empty queue take no lock.
    count: AtomicUsize,
}

#[derive(Default)]
struct WaitList {
    /// In arrival order.
    waiters: BTreeMap<u64, Waiter>,
    next: u64,
    /// How many times in a row the head was skipped.
    skips: u32,
}

struct Waiter {
    address: SocketAddr,
    wake: oneshot::Sender<()>,
}

/// A request's position in the queue, held until dropped.
pub struct QueueTicket<'q> {
    queue: &'q ConnectionQueue,
    position: u64,
    address: SocketAddr,
    woken: oneshot::Receiver<()>,
}

impl ConnectionQueue {
    /// Joins the queue for a connection to an endpoint. Check for a free connection again before the first
    /// [`QueueTicket::wait`], because connections freed before this call wake no waiter.
    pub fn join(&self, address: SocketAddr) -> QueueTicket<'_> {
        let mut list = self.list.lock();
        self.count.fetch_add(1, Ordering::SeqCst);
        let position = list.next;
        list.next += 1;
        let woken = list.enqueue(position, address);
        QueueTicket {
            queue: self,
            position,
            address,
            woken,
        }
    }

    /// Wakes one waiter. `free` is the endpoint of a freed connection; `None` means that a new one may be opened.
    pub(crate) fn wake_one(&self, free: Option<SocketAddr>) {
        if self.count.load(Ordering::SeqCst) > 0 {
            self.list.lock().wake_one(free);
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }
}

impl WaitList {
    fn enqueue(&mut self, position: u64, address: SocketAddr) -> oneshot::Receiver<()> {
        let (wake, woken) = oneshot::channel();
        self.waiters.insert(position, Waiter { address, wake });
        woken
    }

    fn wake_one(&mut self, free: Option<SocketAddr>) {
        let Some((&first, _)) = self.waiters.first_key_value() else {
            return;
        };
        let mut scanned = self.waiters.iter().take(MAX_SCANNED);
        let matching = scanned.find(|(_, waiter)| Some(waiter.address) == free);
        let matching = matching.map(|(&position, _)| position);
        let position = matching.filter(|_| self.skips < MAX_SKIPS).unwrap_or(first);
        self.skips = match position == first {
            true => 0,
            false => self.skips + 1,
        };
        if let Some(waiter) = self.waiters.remove(&position) {
            // A waiter that has just given up forwards the wakeup when it is dropped.
            let _woken = waiter.wake.send(());
        }
    }
}

impl QueueTicket<'_> {
    /// Waits until a connection, or capacity for one, may be available. A caller that waits again keeps its position.
    pub async fn wait(&mut self) {
        // This cannot fail: the sender is only removed in order to send.
        let _woken = (&mut self.woken).await;
        self.woken = self.queue.list.lock().enqueue(self.position, self.address);
    }
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        let mut list = self.queue.list.lock();
        self.queue.count.fetch_sub(1, Ordering::SeqCst);
        // Dropped after a wakeup that it did not consume, so wake the next waiter.
        if list.waiters.remove(&self.position).is_none() {
            list.wake_one(Some(self.address));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 80))
    }

    fn is_woken(ticket: &mut QueueTicket<'_>) -> bool {
        ticket.wait().now_or_never().is_some()
    }

    #[test]
    fn freed_connection_goes_to_a_matching_waiter_without_starving_the_head() {
        let queue = ConnectionQueue::default();
        let mut first = queue.join(address(1));
        let mut others: Vec<_> = (0..2).map(|_| queue.join(address(2))).collect();
        for round in 0..MAX_SKIPS {
            queue.wake_one(Some(address(2)));
            assert!(!is_woken(&mut first), "{round}");
            assert!(
                is_woken(&mut others[0]),
                "{round}: the waiter keeps its position"
            );
        }
        queue.wake_one(Some(address(2)));
        assert!(is_woken(&mut first));
        queue.wake_one(None);
        assert!(is_woken(&mut first) && !is_woken(&mut others[0]));
        assert!(!is_woken(&mut others[1]));
    }

    #[test]
    fn wakeup_of_a_dropped_waiter_goes_to_the_next() {
        let queue = ConnectionQueue::default();
        let (first, mut second) = (queue.join(address(1)), queue.join(address(1)));
        queue.wake_one(None);
        drop(first);
        assert!(is_woken(&mut second));
        drop(second);
        assert_eq!(queue.len(), 0);
        queue.wake_one(None);
        assert!(
            !is_woken(&mut queue.join(address(1))),
            "wakeups are not buffered"
        );
    }
}
