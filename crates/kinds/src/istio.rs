// SPDX-License-Identifier: Apache-2.0
//! Istio's kinds. They are written by hand, because no maintained crate provides them.

pub mod destination_rule;
pub mod extension;
mod policy;
mod service_entry;
mod unsupported;
pub mod virtual_service;

pub use destination_rule::DestinationRule;
pub use extension::{JwtRule, RequestAuthentication, Telemetry, WasmPlugin};
pub use policy::{
    Action, AuthorizationPolicy, AuthorizationPolicySpec, MtlsMode, MutualTls, Operation,
    PeerAuthentication, PeerAuthenticationSpec, PolicyStatus, Rule, RuleCondition, RuleFrom,
    RuleTo, Selector, Source, TargetReference,
};
pub use service_entry::{
    AddressFamily, Location, Port, Resolution, ServiceEntry, ServiceEntryAddress, ServiceEntrySpec,
    ServiceEntryStatus, WorkloadEntry, WorkloadEntrySpec, WorkloadEntryStatus, WorkloadSelector,
};
pub use unsupported::{
    EnvoyFilter, IstioGateway, ProxyConfig, Sidecar, TrafficExtension, WorkloadGroup,
};
pub use virtual_service::VirtualService;
