// SPDX-License-Identifier: Apache-2.0
//! Applies and derives the Istio kinds, one module per kind.

mod authorization_policy;
mod destination_rule;
pub(super) mod gateway;
mod mesh_config;
mod peer_authentication;
mod request_authentication;
pub(crate) mod service_entry;
mod target_refs;
mod telemetry;
mod unapplied;
mod virtual_service;
pub(super) mod wasm_plugin;
mod workload_entry;
