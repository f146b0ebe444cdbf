// SPDX-License-Identifier: Apache-2.0
//! Cooperative scheduling: how much work a task does before it yields.

use std::future::Future as _;
use std::pin::pin;
use std::task::{Context, Poll};

/// Bytes that a task moves in one direction before it yields.
pub(crate) const POLL_BUDGET_BYTES: usize = 1024 * 1024;

/// Yields with work remaining. The task is polled again after the other ready tasks have run and the runtime has polled
/// for I/O.
///
/// Waking the task directly is not enough. A few self-waking tasks keep the run queue non-empty, so the runtime polls
/// for I/O only once per event interval, and their long polls delay new connections and responses.
pub(crate) fn yield_task(cx: &mut Context<'_>) {
    let yielded: Poll<()> = pin!(tokio::task::yield_now()).poll(cx);
    debug_assert!(yielded.is_pending());
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn io_is_polled_between_two_polls_of_a_busy_task() {
        let polls = Arc::new(AtomicU32::new(0));
        let busy = Arc::clone(&polls);
        tokio::spawn(poll_fn(move |cx| {
            busy.fetch_add(1, Ordering::Relaxed);
            yield_task(cx);
            Poll::<()>::Pending
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut byte = [0];
        // Register the socket with the runtime while it has no data.
        tokio::select! {
            biased;
            _ = socket.read_exact(&mut byte) => unreachable!("nothing was sent"),
            () = tokio::task::yield_now() => {}
        }
        let before = polls.load(Ordering::Relaxed);
        assert_eq!(client.try_write(b"x").unwrap(), 1);
        socket.read_exact(&mut byte).await.unwrap();
        let elapsed_polls = polls.load(Ordering::Relaxed) - before;
        assert!(elapsed_polls <= 4, "{elapsed_polls} polls");
        assert!(before > 0, "the busy task never ran");
    }
}
