// SPDX-License-Identifier: Apache-2.0
//! Waypoint integration tests over loopback: real HBONE tunnels downstream, real HTTP upstream, and applications that
//! echo the request they received.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod harness;
mod rules;
mod stalled;

mod clients;
mod clusters;
mod collectors;
mod cross_namespace;
mod drain;
mod east_west;
mod egress;
mod envoy;
mod ext_authz;
mod failover;
mod framing;
mod gateway;
mod inbound_policy;
mod jwt;
mod linkerd;
mod linkerd_routes;
mod networks;
mod origination;
mod plugin_loading;
mod plugins;
mod policies;
mod protocols;
mod rate_limit_server;
mod rejected;
mod resilience;
mod retries;
mod routes;
mod sanitizing;
mod small_frames;
mod telemetry;
mod tls;
mod websocket;
