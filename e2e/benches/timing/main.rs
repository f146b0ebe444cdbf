// SPDX-License-Identifier: Apache-2.0
//! Timing and throughput benchmarks in the lab; run them on an otherwise idle machine. They reuse the scenarios of the
//! test suites, which check behaviour only.

#![expect(clippy::unwrap_used, reason = "benchmark helpers may panic")]

mod bound;
mod disk;
mod dns;
mod enrolment;
#[allow(dead_code, reason = "includes scenarios that only the test suite runs")]
mod faults;
mod leader;
mod lifetimes;
mod link;
mod networks;
mod pods;
mod resilience;
