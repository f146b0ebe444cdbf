// SPDX-License-Identifier: Apache-2.0
//! Supervision of background tasks.
//!
//! Tokio only logs a panic in a task. A process that lost its xDS client or its controller would then keep serving stale
//! configuration and still look healthy. Each program waits for [`panicked`] and exits, so that it is restarted. Tasks that
//! serve one connection are not supervised: a panic ends that connection only.

use std::sync::LazyLock;

use tokio::sync::watch;
use tokio::task::JoinHandle;

static PANICKED: LazyLock<watch::Sender<Option<Panicked>>> = LazyLock::new(Default::default);

/// A supervised task has panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("background task {0:?} panicked; exiting")]
pub struct Panicked(&'static str);

struct Guard(&'static str);

impl Drop for Guard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            PANICKED.send_replace(Some(Panicked(self.0)));
        }
    }
}

/// Wraps a task so that its panic completes [`panicked`].
pub fn supervised<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    let task = Box::pin(task);
    async move {
        let _guard = Guard(name);
        task.await
    }
}

/// Spawns a supervised task on the current runtime.
pub fn spawn<F>(name: &'static str, task: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(supervised(name, task))
}

/// Waits until a supervised task of this process has panicked.
pub async fn panicked() -> Panicked {
    let mut changes = PANICKED.subscribe();
    let current = changes.wait_for(Option::is_some).await.ok();
    current
        .and_then(|panicked| *panicked)
        .expect("broken invariant: a static sender is never dropped")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_is_reported_by_name_and_a_return_or_abort_is_not() {
        spawn("returns", async {}).await.unwrap();
        let aborted = spawn("aborted", std::future::pending::<()>());
        tokio::task::yield_now().await;
        aborted.abort();
        assert!(aborted.await.unwrap_err().is_cancelled());
        assert_eq!(*PANICKED.borrow(), None);

        spawn("panics", async { panic!("on purpose") });
        assert_eq!(panicked().await, Panicked("panics"));
    }
}
