// SPDX-License-Identifier: Apache-2.0
//! ztunnel, the per-node L4 proxy of the mesh.
//!
//! It receives this node's pods from the node agent, opens listeners inside them, proxies their connections through
//! mTLS tunnels to pods on other nodes, and enforces authorization policy on inbound traffic. README.md has an
//! overview; the modules are listed in reading order. The library exists only for the binary, its tests and benches,
//! and has no stable API.

pub mod config;

pub mod app;
pub mod memory_trim;

pub mod admin_servers;
pub mod handover;
pub mod hot_restart;

pub mod zds_client;

pub mod binding;
pub mod pods;

pub mod proxy;
pub mod throughput_hints;

pub mod outbound;
pub mod socks5;

pub mod inbound;
pub mod proxy_protocol;

pub mod passthrough;
pub mod relay;

pub mod dns;

pub mod route;

pub mod endpoints;
pub mod hostnames;

pub mod connections;
pub mod dry_run;
pub mod explain;
pub mod intern;
pub mod limits;

pub mod access_log_config;
pub mod failure;
pub mod otlp;
pub mod record;

pub mod mesh_state;
pub mod node;
pub mod on_demand;
pub mod xds_handlers;

pub mod admin;
