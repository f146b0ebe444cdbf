// SPDX-License-Identifier: Apache-2.0
//! Shutdown signal by standard input: the parent holds the other end of the pipe, and EOF means stop.

use std::io::Read as _;

use tokio::sync::oneshot;

/// Completes when standard input reaches EOF.
///
/// Reads on a dedicated thread, because a runtime would wait for the blocking read when it shuts down.
pub fn stdin_closed() -> impl Future<Output = ()> {
    let (sender, receiver) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let mut scratch = [0; 64];
        let mut input = std::io::stdin().lock();
        while input.read(&mut scratch).is_ok_and(|count| count > 0) {}
        drop(sender);
    });
    async move {
        // Nothing is sent: dropping the sender is the signal.
        let _dropped = receiver.await;
    }
}
