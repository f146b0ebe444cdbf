// SPDX-License-Identifier: Apache-2.0
//! Bounds on time and rate in the lab, for a quiet machine. The scenarios are those of the test suites, which check
//! behaviour only.

#![expect(clippy::unwrap_used, reason = "a benchmark's helpers may end it")]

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
