// SPDX-License-Identifier: Apache-2.0
//! Wasm plugins at a waypoint and at an ingress gateway. The ignored tests belong to `.ci/full wasm`.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod attachment;
mod attributes;
mod client;
mod envoy;
mod exchanges;
mod failures;
mod fixture;
pub(crate) mod host;
pub(crate) mod modules;
mod registry;
mod server;
mod sources;
mod tls;
