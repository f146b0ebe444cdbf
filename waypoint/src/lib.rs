// SPDX-License-Identifier: Apache-2.0
//! The waypoint: the mesh's L7 proxy. Services and pods that are bound to a waypoint receive their traffic through it.
//!
//! It terminates HBONE, resolves the destination, authorizes and routes, and forwards over HBONE to an endpoint. The
//! decision logic is pure and is configured by [`proto::waypoint`] resources.
//!
//! ```text
//! request ─► validate ─► path ──────► route ─► filters ──► endpoint (mesh, session, resilience) ─► backend
//!            400         normalize    match    headers,    load balancing, timeouts, retries
//!                                     a rule   path, host
//! ```
//!
//! See README.md for the overview; the modules are listed in reading order. The library serves only the `waypoint`
//! binary and its tests, and has no stable API.

pub mod config;

pub mod app;

pub mod listener;

pub mod destination;
pub mod dial_guard;

pub mod authorize;
pub mod ext_authz;
pub mod jwt;
pub mod rbac;
pub mod settings;

pub mod connection;
pub mod detect;

pub mod sni;
pub mod tcp;

pub mod http;
pub mod replay;
pub mod request;

pub mod body;

pub mod dns;
pub mod endpoints;
pub mod pool;
pub mod timer;
pub mod tls;
pub mod upstream;

pub mod foreign;
pub mod framing;
pub mod path;
pub mod pattern;
pub mod validate;

pub mod route;

pub mod filters;

pub mod rate_limit;
pub mod split;

pub mod session;

pub mod resilience;

pub mod connection_tracker;
pub mod request_history;

pub mod failure;
pub mod grpc_messages;
pub mod record;
pub mod request_record;
pub mod telemetry;
pub mod trace;

pub mod otlp;

pub mod node;
pub mod state;
pub mod waypoint;
pub mod xds_handlers;

pub mod admin;

#[cfg(test)]
mod test_regex;
