// SPDX-License-Identifier: Apache-2.0
//! Saves the polls of a future that shares its task with a busy one.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Polls `future` only at first and after it was woken. Each poll of a drain or stop signal takes a lock, which all
/// workers share in the case of the drain.
pub(super) fn rarely_ready<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut relay: Option<Arc<WakeRelay>> = None;
    poll_fn(move |cx| {
        let is_waiting = |relay: &Arc<WakeRelay>| {
            relay.task.will_wake(cx.waker()) && !relay.is_woken.load(Ordering::Acquire)
        };
        if relay.as_ref().is_some_and(is_waiting) {
            return Poll::Pending;
        }
        let relay = relay.insert(Arc::new(WakeRelay {
            task: cx.waker().clone(),
            is_woken: AtomicBool::new(false),
        }));
        let waker = Waker::from(Arc::clone(relay));
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
}

/// Records a wake-up and passes it on.
struct WakeRelay {
    task: Waker,
    is_woken: AtomicBool,
}

impl Wake for WakeRelay {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn the_future_is_polled_after_a_wake_up_or_with_another_waker() {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let polls = Cell::new(0);
        let counted = pin!(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_unpin(cx)
        }));
        let mut future = pin!(rarely_ready(counted));
        let tasks = [(); 2].map(|()| {
            Arc::new(WakeRelay {
                task: Waker::noop().clone(),
                is_woken: AtomicBool::new(false),
            })
        });
        let wakers = tasks.clone().map(Waker::from);
        let mut poll = |task: usize| {
            future
                .as_mut()
                .poll(&mut Context::from_waker(&wakers[task]))
        };
        for (task, expected) in [(0, 1), (0, 1), (1, 2), (1, 2)] {
            assert!(poll(task).is_pending());
            assert_eq!(polls.get(), expected);
        }
        sender.send(7).unwrap();
        assert!(tasks[1].is_woken.load(Ordering::Acquire));
        assert_eq!(poll(1), Poll::Ready(Ok(7)));
    }
}
