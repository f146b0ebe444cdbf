// SPDX-License-Identifier: Apache-2.0
//! The host's behaviour as small guests see it.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod callouts;
mod life_cycle;
mod limits;
mod log;
mod proxy;
mod script;
mod shared;
mod streams;
mod system;
