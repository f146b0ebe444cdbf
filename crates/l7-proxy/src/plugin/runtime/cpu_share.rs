// SPDX-License-Identifier: Apache-2.0
//! The share of each worker's time that the plugins of one namespace may take. No I/O.
//!
//! A callback blocks its worker, and so the traffic of all namespaces. Each one adds to a debt that time pays off. Above
//! [`BURST`], new streams and timers wait. Above [`MAX_DEBT`], which only streams in progress can reach, the VM fails.

use std::sync::Arc;
use std::time::Duration;

use ops::workers::WorkerId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

const BURST: Duration = Duration::from_secs(4);
const MAX_DEBT: Duration = Duration::from_secs(20);

/// No client waits for a timer or a queue, so their callbacks get a fifth of the share.
const BACKGROUND_FACTOR: u32 = 5;

/// One namespace's share of all workers.
#[derive(Debug)]
pub struct CpuShare {
    percent: u32,
    /// What is reported while it is used up.
    reason: Arc<str>,
    /// For each worker, when the debt is paid off.
    paid_at: Box<[Mutex<Instant>]>,
}

/// A [`CpuShare`] on one worker.
#[derive(Clone)]
pub(super) struct WorkerShare {
    share: Arc<CpuShare>,
    worker: usize,
}

/// Whether a client waits for a callback.
#[derive(Clone, Copy)]
pub(super) enum Work {
    Stream,
    Background,
}

impl CpuShare {
    /// `percent` is at least 1.
    pub fn new(namespace: &str, percent: u32, workers: usize) -> Self {
        let reason = format!(
            "the plugins of namespace {namespace} take more than {percent} % of a worker's time (WASM_MAX_NAMESPACE_CPU_PERCENT)"
        );
        Self {
            percent,
            reason: reason.into(),
            paid_at: (0..workers).map(|_| Mutex::new(Instant::now())).collect(),
        }
    }

    pub(super) fn on(self: &Arc<Self>, worker: WorkerId) -> WorkerShare {
        WorkerShare {
            share: Arc::clone(self),
            worker: worker.index(),
        }
    }
}

impl WorkerShare {
    pub(super) fn reason(&self) -> &Arc<str> {
        &self.share.reason
    }

    /// Charges a callback that has run from `start` until now.
    pub(super) fn charge(&self, start: Instant, work: Work) {
        let factor = match work {
            Work::Stream => 100,
            Work::Background => 100 * BACKGROUND_FACTOR,
        };
        let mut paid_at = self.share.paid_at[self.worker].lock();
        *paid_at = start.max(*paid_at) + start.elapsed() * factor / self.share.percent;
    }

    fn debt(&self) -> Duration {
        let paid_at = *self.share.paid_at[self.worker].lock();
        paid_at.saturating_duration_since(Instant::now())
    }

    pub(super) fn is_overdrawn(&self) -> bool {
        self.debt() > MAX_DEBT
    }

    /// Whether work has to wait, or had to a moment ago.
    pub(super) fn is_throttled(&self) -> bool {
        self.debt() > BURST * 3 / 4
    }

    /// Waits until the namespace may start more work.
    pub(super) async fn wait(&self) {
        while self.debt() > BURST {
            sleep_until(Instant::now() + self.debt().saturating_sub(BURST)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// The percentage of ten minutes for which callbacks of 400 ms run.
    async fn busy_percent(work: Work) -> u64 {
        let share = WorkerShare {
            share: Arc::new(CpuShare::new("acme", 25, 1)),
            worker: 0,
        };
        let end = Instant::now() + Duration::from_secs(600);
        let mut busy = Duration::ZERO;
        while Instant::now() < end {
            share.wait().await;
            assert!(!share.is_overdrawn());

            let start = Instant::now();
            sleep(Duration::from_millis(400)).await;
            share.charge(start, work);
            busy += start.elapsed();
        }
        busy.as_secs() / 6
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_that_always_has_work_gets_its_share() {
        assert_eq!(busy_percent(Work::Stream).await, 25);
        assert_eq!(busy_percent(Work::Background).await, 5);
    }
}
