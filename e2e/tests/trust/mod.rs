// SPDX-License-Identifier: Apache-2.0
//! Certificate revocation. The tests run one at a time in one lab, in which the proxies watch a CRL and no certificate
//! reaches its renewal time.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod fixture;
mod revocation;
mod waypoint;
