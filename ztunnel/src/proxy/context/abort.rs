// SPDX-License-Identifier: Apache-2.0
//! A future that is cancelled when a pod's connections are aborted.

use std::pin::Pin;
use std::task::{Context, Poll};

use pin_project_lite::pin_project;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pin_project! {
    /// Runs a future until it completes or is aborted. The abort is checked first: otherwise the future could see its
    /// peer being aborted and mistake that for a clean close. Not an async block, which would store the future twice.
    pub struct UntilAborted<F> {
        #[pin]
        abort: WaitForCancellationFutureOwned,
        #[pin]
        work: F,
    }
}

impl<F> UntilAborted<F> {
    pub(super) fn new(abort: CancellationToken, work: F) -> Self {
        Self {
            abort: abort.cancelled_owned(),
            work,
        }
    }
}

impl<F: Future<Output: Default>> Future for UntilAborted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        match this.abort.poll(cx) {
            Poll::Ready(()) => Poll::Ready(F::Output::default()),
            Poll::Pending => this.work.poll(cx),
        }
    }
}
