// SPDX-License-Identifier: Apache-2.0
//! The L7 proxy engine. It serves the connections that a listener has accepted, with the decisions of [`l7_rules`].
//!
//! ```text
//! listener ─► connection ─┬─► http ─► request ─┬─► connect ─► upstream
//!                         └─► tcp ─────────────┘
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`downstream`] | what a listener hands over: the client and its byte stream |
//! | [`connection`] | the entry point: selects or detects the protocol |
//! | [`gateway`] | the entry point for a client outside the mesh, on a listener of an ingress gateway |
//! | `http`, `tcp`, [`udp`] | the HTTP server, the TCP proxy, and the flows of a gateway's UDP listeners |
//! | `http2` | HTTP/2 connections of both sides, with their flow control |
//! | `request` | the phases of a request, its filters, retries and mirrors |
//! | [`plugin`] | Wasm plugins: their state, their VMs and their fail strategies |
//! | [`policy`] | selects and evaluates authorization policies; closes connections after a change |
//! | [`outdated_keys`] | asks the control plane for an issuer's new keys |
//! | [`destination`], [`endpoints`] | what the client addressed, and the endpoint that serves it |
//! | `connect`, `dialer`, [`dial_guard`] | connects to an endpoint, unless its address is forbidden |
//! | `failover` | avoids and probes a remote cluster or gateway that is cut off |
//! | `upstream`, `client_key` | upstream streams, TLS origination and its client certificate, the HTTP connection pool |
//! | [`body`] | streamed bodies, their replay and their timers |
//! | [`telemetry`], [`labels`], [`otlp`] | access logs, metrics, traces and their export |
//! | [`failure`] | why a connection or request failed |
//! | [`request_history`] | recent requests, for policy dry runs |
//! | [`explain`], `simulation` | runs a hypothetical call through the same code, and collects its decisions |
//! | [`proxy`], [`state`], [`local`] | what all connections share: pools, xDS state, own identity and limits |

pub mod body;
mod client_key;
mod connect;
pub mod connection;
pub mod destination;
pub mod dial_guard;
mod dialer;
pub mod downstream;
pub mod endpoints;
pub mod explain;
mod failover;
pub mod failure;
pub mod gateway;
mod http;
mod http2;
pub mod labels;
pub mod local;
pub mod otlp;
pub mod outdated_keys;
pub mod plugin;
pub mod policy;
pub mod proxy;
mod request;
pub mod request_history;
mod simulation;
pub mod state;
mod tcp;
pub mod telemetry;
pub mod udp;
mod upstream;

pub use self::tcp::relay_result;
pub use self::upstream::tls::system_roots;
