// SPDX-License-Identifier: Apache-2.0
//! Delta xDS: the resource `cache`, the ADS `server`, and for each client a `stream` that drives its `session`.

mod budget;
pub(crate) mod cache;
pub mod connections;
mod copies;
mod grpc;
pub(crate) mod istioctl;
pub(crate) mod missing_keys;
pub(crate) mod module_service;
mod node;
pub(crate) mod outdated_jwks;
pub(crate) mod pilot_metrics;
pub(crate) mod plugin_states;
mod refusal;
mod rejections;
mod request;
mod response;
pub(crate) mod server;
mod session;
mod stream;
mod unserved;
