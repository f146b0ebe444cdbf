// SPDX-License-Identifier: Apache-2.0
//! Reads the CPU time of a process from `/proc`.

use anyhow::{Context as _, Result};

/// CPU time that a process has used so far, in seconds.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    let path = format!("/proc/{pid}/stat");
    let text = std::fs::read_to_string(&path).with_context(|| format!("process {pid} is gone"))?;
    // The name may contain anything. The fields after it are numbered from 3; utime and stime are 14 and 15.
    let fields = text.rsplit_once(')').map_or("", |(_, fields)| fields);
    let mut fields = fields.split_whitespace().skip(11);
    let mut ticks = || -> Option<f64> { fields.next()?.parse().ok() };
    let total = ticks().zip(ticks()).map(|(user, system)| user + system);
    let rate = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK)?.unwrap_or(100);
    let total = total.with_context(|| format!("{path} has no times"))?;
    Ok(total / rate as f64)
}
