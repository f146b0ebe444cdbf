// SPDX-License-Identifier: Apache-2.0
//! Tunnel tests. Each suite runs them with one engine.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]
#![allow(clippy::duplicate_mod, reason = "both suites have the same tests")]

mod h2;
mod native;
