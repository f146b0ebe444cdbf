// SPDX-License-Identifier: Apache-2.0
//! The mesh control plane: connects the crates `model` and `ca` to the cluster and to the proxies.
//!
//! ```text
//!  cluster events ─► indexer: model::index ──► xds: cache, server ─► every proxy
//!                      │                                                  │
//!                      └─► controllers: status, Gateways    certificates ◄┘ CSRs
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`app`], [`config`] | Startup and settings. |
//! | [`backend`], [`indexer`] | The event source, and the debounce loop that feeds the index. |
//! | [`xds`] | The resource cache, the ADS server and its sessions. |
//! | `certificates` | The certificate signing service, and the loops that keep the CA current. |
//! | `controllers` | Leader election, and the loops that write to the API server or poll other objects. |
//! | `inputs` | The inputs that cannot be read, and the storage of their last values. |
//! | `machines` | The registration and health of machines. |
//! | `modules` | Fetches Wasm modules for the proxies. |
//! | `linkerd` | Reads Linkerd's values and issuer, and serves its sidecars and admission webhooks. |
//! | `admin`, `cluster_probe` | Monitoring and debug endpoints; probes of the remote clusters. |
//! | `serving`, `bearer`, `api_reads`, `clock` | The TLS listener, bearer tokens, single API reads and timestamps. |

mod admin;
mod api_reads;
pub mod app;
pub mod backend;
mod bearer;
mod certificates;
mod clock;
mod cluster_probe;
pub mod config;
mod controllers;
mod first_release;
mod held_bytes;
pub mod indexer;
mod inputs;
mod linkerd;
mod machines;
mod modules;
mod serving;
pub mod xds;
