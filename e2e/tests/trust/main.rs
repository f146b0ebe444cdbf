// SPDX-License-Identifier: Apache-2.0
//! Whom the mesh believes, over time: certificates that are taken back. One lab, in which proxies follow a revocation
//! list and no certificate is renewed by itself; the tests take turns.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod ground;
mod revocation;
mod waypoint;
