// SPDX-License-Identifier: Apache-2.0
//! Rust types for all kinds: Kubernetes' own come from `k8s-openapi`, Istio's and the Gateway API's are defined here.
//!
//! The structs are lenient: every field is optional, unknown enum values are kept as strings, and unknown fields are
//! kept wherever a misspelling would change a policy's meaning. Consumers validate them.

mod backend_tls;
mod defect;
mod described;
pub mod destination_rule;
pub mod extension;
mod gateway;
pub(crate) mod known;
mod open_enum;
mod policy;
mod route;
mod service_entry;
mod unsupported;
pub mod virtual_service;

#[cfg(test)]
mod admission;
#[cfg(test)]
mod crds;

pub use defect::{Defect, Loss};
pub use destination_rule::DestinationRule;
pub use extension::{JwtRule, RequestAuthentication, Telemetry, WasmPlugin};

pub use backend_tls::{
    BackendTLSPolicy, BackendTLSPolicySpec, BackendTLSPolicyStatus, BackendTLSValidation,
    LocalReference, PolicyTarget, SubjectAltName, SubjectAltNameType,
};
pub use gateway::{
    AllowedRoutes, Gateway, GatewayAddress, GatewayClass, GatewayClassSpec, GatewayClassStatus,
    GatewayInfrastructure, GatewaySpec, GatewayStatus, Listener, ListenerTls, ParametersReference,
    RouteNamespaces,
};
pub use k8s_openapi::api::apps::v1::Deployment;
pub use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
pub use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Pod, Service, ServiceAccount};
pub use k8s_openapi::api::discovery::v1::EndpointSlice;
pub use k8s_openapi::api::networking::v1::NetworkPolicy;
pub use k8s_openapi::api::policy::v1::PodDisruptionBudget;
pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    Condition, LabelSelector, ObjectMeta, Time,
};
pub use policy::{
    Action, AuthorizationPolicy, AuthorizationPolicySpec, MtlsMode, MutualTls, Operation,
    PeerAuthentication, PeerAuthenticationSpec, PolicyStatus, Rule, RuleCondition, RuleFrom,
    RuleTo, Selector, Source, TargetReference, UnknownFields,
};
pub use route::{
    CookieConfig, CookieLifetime, CorsFilter, ExtensionReference, FilterType, Fraction,
    GRPCMethodMatch, GRPCRoute, GRPCRouteMatch, GRPCRouteRule, GRPCRouteSpec, HTTPRoute,
    HTTPRouteMatch, HTTPRouteRule, HTTPRouteSpec, HeaderFilter, HeaderValue, L4RouteRule,
    L4RouteSpec, MirrorFilter, ParentReference, PathMatchType, PathModifier, PathModifierType,
    RedirectFilter, ReferenceGrant, ReferenceGrantFrom, ReferenceGrantSpec, ReferenceGrantTo,
    RewriteFilter, RouteBackendReference, RouteFilter, RoutePathMatch, RouteRetry,
    RouteSessionPersistence, RouteStatus, RouteTimeouts, RouteValueMatch, SessionType, TCPRoute,
    TLSRoute, ValueMatchType,
};
pub use service_entry::{
    AddressFamily, Location, Port, Resolution, ServiceEntry, ServiceEntryAddress, ServiceEntrySpec,
    ServiceEntryStatus, WorkloadEntry, WorkloadEntrySpec, WorkloadEntryStatus, WorkloadSelector,
};
pub use unsupported::{
    EnvoyFilter, IstioGateway, ProxyConfig, Sidecar, TrafficExtension, WorkloadGroup,
};
pub use virtual_service::VirtualService;
