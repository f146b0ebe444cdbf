// SPDX-License-Identifier: Apache-2.0
//! Istio's kinds. They are written by hand, because no maintained crate provides them.

pub mod destination_rule;
pub mod extension;
pub mod istio_gateway;
mod policy;
mod service_entry;
mod unsupported;
pub mod virtual_service;

pub use destination_rule::DestinationRule;
pub use extension::{
    JwtPresence, JwtRule, RequestAuthentication, Telemetry, TrafficExtension, WasmPlugin,
};
pub use istio_gateway::IstioGateway;
pub use policy::*;
pub use service_entry::*;
pub use unsupported::*;
pub use virtual_service::VirtualService;
