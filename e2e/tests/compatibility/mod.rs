// SPDX-License-Identifier: Apache-2.0
//! Compatibility with the last release: the names that its manual shows still exist. See `README.md`.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod access_log;
mod admin;
mod chart;
mod cli_json;
mod command_line;
mod findings;
mod golden;
mod images;
mod ipam;
mod lab;
mod manual;
mod metrics;
mod programs;
mod traffic_views;
