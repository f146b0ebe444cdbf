// SPDX-License-Identifier: Apache-2.0
//! Reads the CPU time of a process.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::time::ClockId;
use nix::unistd::Pid;

/// User and system time that a process has used so far, in seconds. Its CPU clock is finer than the 10 ms ticks in
/// `/proc`, which matters in short rounds.
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into()?));
    let time = clock.and_then(ClockId::now);
    let time = time.with_context(|| format!("process {pid} is gone"))?;
    Ok(Duration::from(time).as_secs_f64())
}
