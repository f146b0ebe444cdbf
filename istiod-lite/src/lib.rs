// SPDX-License-Identifier: Apache-2.0
//! The mesh control plane: xDS server, CA and Kubernetes controllers.
//!
//! ```text
//!  cluster events ─► index (model ─► translate) ─► xDS cache ─► xds_server ─► every ztunnel
//!                      │                                                        │
//!                      └─► status: conditions on objects      ca_service ◄──────┘ CSRs
//! ```
//!
//! The object model, `translate`, `index` and the xDS session logic are pure. The modules that do I/O make no
//! decisions.

pub mod wellknown;

pub mod model;
pub mod translate;

pub mod index;

pub mod analysis;
pub mod describe;
pub mod xds_cache;

pub mod status;

pub mod authenticate;
pub mod bearer;
pub mod ca;

pub mod ca_service;
pub mod xds_server;

pub mod ca_bundles;
pub mod jwks;

pub mod controller;
pub mod installation;
pub mod istiod_detector;
pub mod leader;
pub mod serving;

pub mod ca_reconciler;
pub mod replica_sync;
pub mod root_configmaps;
pub mod waypoints;

pub mod admin;
pub mod app;
pub mod config;
pub mod source;
