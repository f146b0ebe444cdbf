// SPDX-License-Identifier: Apache-2.0
//! ztunnel, the per-node L4 proxy of the mesh.
//!
//! It receives this node's pods from the node agent, opens listeners inside them, proxies their connections through
//! mTLS tunnels to pods on other nodes, and enforces authorization policy on inbound traffic.
//!
//! Each module uses only those below it:
//!
//! | module | job |
//! |---|---|
//! | `app` | startup, wiring, the hot restart lifecycle and shutdown |
//! | `admin` | admin, metrics and readiness servers: config dump, explain, dry run, profiles |
//! | `pods` | ZDS client, the set of pods, and their listeners |
//! | `hot_restart` | the protocols that pass listeners and connections to a new process |
//! | `proxy` | outbound, inbound, passthrough, SOCKS5 and DNS handlers, and their per-pod context |
//! | `telemetry` | access logs, `istio_tcp_*` metrics and OTLP export |
//! | `endpoints` | passive endpoint health and load |
//! | `failure` | connection errors and their response flags |
//! | `route` | pure routing decisions, and the on-demand xDS lookups that they need |
//! | `dns` | codec, mesh names, cache, forwarder and host name resolution |
//! | `binding` | verifies that a pod is the workload whose identity it uses |
//! | `mesh_state` | workloads, services and policies, from xDS |
//! | `machine` | a machine's readiness probe, and its reports to the control plane |
//! | `stored_config` | a machine's last configuration on disk |
//! | `limits` | per-pod connection limits |
//! | `intern` | interning of values that connections share |
//! | `config` | settings |
//!
//! The library has no stable API. Public items exist for the binary, the benchmarks and the fuzz targets.

mod admin;
pub mod app;
mod binding;
pub mod config;
pub mod dns;
mod endpoints;
mod failure;
mod hot_restart;
mod intern;
mod limits;
mod machine;
mod mesh_state;
mod pods;
mod proxy;
pub mod route;
mod stored_config;
mod telemetry;

pub use self::failure::Socks5Error;
pub use self::pods::zds::fuzzing as zds_fuzzing;
pub use self::proxy::judge::InboundAttributes;
pub use self::proxy::resume::fuzz_batch;
pub use self::proxy::socks5::handshake as socks5_handshake;
