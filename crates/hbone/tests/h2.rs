// SPDX-License-Identifier: Apache-2.0
//! The same tests with the h2 engine instead of the native engine.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod common;

mod relay;
mod stream_relay;

mod pool;
mod server;

mod nested;

mod flood;
