// SPDX-License-Identifier: Apache-2.0
//! An application observes in the mesh what it observes without it.
//!
//! The namespaces `plain`, `meshed` and `held` have the same pods and Services. [`sockets`] and [`names`] run the same scenarios
//! in each, and compare the results with the differences that the manual lists. The tests open their sockets directly in the
//! pods' network namespaces. Those that take minutes, or need other projects' programs, are ignored here; `.ci/full transparency` runs them.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod changes;
mod differences;
mod exclusions;
mod failover;
mod fixture;
mod held_syns;
mod lifetimes;
mod names;
mod script;
mod sockets;
mod sources;
