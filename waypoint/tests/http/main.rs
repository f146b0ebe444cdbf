// SPDX-License-Identifier: Apache-2.0
//! Requests through a waypoint over loopback: real tunnels in, real HTTP on, and applications that say what they saw.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod harness;
mod rules;
mod stalled;

mod authorizers;
mod clients;
mod collectors;
mod drain;
mod egress;
mod envoy;
mod foreign;
mod framing;
mod networks;
mod origination;
mod policies;
mod protocols;
mod rejected;
mod resilience;
mod retries;
mod routes;
mod sanitizing;
mod telemetry;
mod tls;
mod tokens;
mod websocket;
