// SPDX-License-Identifier: Apache-2.0
//! The CPU time limit of a callback.
//!
//! A thread advances wasmtime's epoch, which interrupts running guests. Only a callback that sees the epoch change reads
//! its thread's CPU clock, so a short callback makes no system call, and a thread that was merely preempted is not
//! charged. The time before the first change is not counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::time::ClockId;
use wasmtime::Engine;

use crate::error::TrapCause;

const EPOCH_PERIOD: Duration = Duration::from_millis(10);

/// A readable copy of an engine's epoch. Its thread ends when it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Epoch(AtomicU64);

impl Epoch {
    pub(crate) fn start(engine: Engine) -> std::io::Result<Arc<Self>> {
        let epoch = Arc::new(Self::default());
        let weak = Arc::downgrade(&epoch);
        let thread = std::thread::Builder::new().name("wasm-epoch".to_owned());
        thread.spawn(move || {
            loop {
                std::thread::park_timeout(EPOCH_PERIOD);
                let Some(epoch) = weak.upgrade() else { return };
                epoch.0.fetch_add(1, Ordering::Relaxed);
                engine.increment_epoch();
            }
        })?;
        Ok(epoch)
    }
}

/// Measures one callback at a time.
#[derive(Debug)]
pub(crate) struct CpuLimit {
    pub(crate) limit: Duration,
    epoch: Arc<Epoch>,
    last_epoch: u64,
    /// The thread's CPU time at the callback's first check.
    since: Option<Duration>,
}

impl CpuLimit {
    pub(crate) fn new(epoch: Arc<Epoch>, limit: Duration) -> Self {
        Self {
            limit,
            epoch,
            last_epoch: 0,
            since: None,
        }
    }

    pub(crate) fn begin_callback(&mut self) {
        self.last_epoch = self.epoch.0.load(Ordering::Relaxed);
        self.since = None;
    }

    /// Host functions call this too: guest code without loops or calls of its own never checks the epoch.
    pub(crate) fn check(&mut self) -> Result<(), TrapCause> {
        let epoch = self.epoch.0.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.last_epoch, epoch) == epoch {
            return Ok(());
        }
        let now = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
        let now = now.map_err(|error| TrapCause::Other(format!("no CPU clock: {error}")))?;
        let now = Duration::from(now);
        match now.saturating_sub(*self.since.get_or_insert(now)) > self.limit {
            true => Err(TrapCause::CpuLimit(self.limit)),
            false => Ok(()),
        }
    }
}
