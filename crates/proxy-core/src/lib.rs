// SPDX-License-Identifier: Apache-2.0
//! What ztunnel and the waypoint share above the protocol crates: watching the revocation list and root certificate files,
//! and the OTLP client.

pub mod crl;
pub mod otlp;
pub mod roots;
