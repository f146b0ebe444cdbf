// SPDX-License-Identifier: Apache-2.0
//! What the lab needs from the machine that it runs on: environment variables, binaries, ports and process state.

pub mod binaries;
pub mod cpu_time;
pub mod environment;
pub mod loopback;
pub mod stdin_watch;
pub mod tools;

use std::time::Duration;

/// Timeout for waits that only guard against a hang. No check may depend on its value.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);
