// SPDX-License-Identifier: Apache-2.0
//! What ztunnel and the waypoint share above the protocol crates: watching the revocation list and root certificate files.

pub mod crl;
pub mod roots;
