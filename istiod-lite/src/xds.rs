// SPDX-License-Identifier: Apache-2.0
//! Delta xDS: the resource `cache`, the ADS `server`, and a `session` for each client.

pub(crate) mod cache;
pub mod connections;
pub(crate) mod istioctl;
mod node;
pub(crate) mod pilot_metrics;
mod rejections;
pub(crate) mod server;
mod session;
mod unserved;
