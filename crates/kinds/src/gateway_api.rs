// SPDX-License-Identifier: Apache-2.0
//! The Gateway API's kinds.
//!
//! The `gateway-api` crate is not used: its closed enums reject a route with an unknown filter, and such a route must
//! get a status instead.

mod backend_tls;
mod gateway;
mod route;

pub use backend_tls::{
    BackendTLSPolicy, BackendTLSPolicySpec, BackendTLSPolicyStatus, BackendTLSValidation,
    LocalReference, PolicyTarget, SubjectAltName, SubjectAltNameType,
};
pub use gateway::{
    AllowedRoutes, Gateway, GatewayAddress, GatewayClass, GatewayClassSpec, GatewayClassStatus,
    GatewayInfrastructure, GatewaySpec, GatewayStatus, Listener, ListenerTls, ParametersReference,
    RouteNamespaces,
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
