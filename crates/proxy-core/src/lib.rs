// SPDX-License-Identifier: Apache-2.0
//! Code shared by ztunnel and the waypoint above the protocol crates: watchers for the CRL and root certificate files,
//! and the OTLP client.

pub mod crl;
pub mod otlp;
pub mod roots;
