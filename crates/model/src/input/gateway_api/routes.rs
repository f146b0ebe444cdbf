// SPDX-License-Identifier: Apache-2.0
//! Translates HTTPRoute, GRPCRoute, TLSRoute and TCPRoute into the shared [`Route`].

pub(crate) mod filters;
pub(crate) mod grpc;
pub(crate) mod http;
mod l4;
mod matching;
mod policy;

use crate::input::route::{Route, rate_limit};

/// Translates an HTTPRoute.
pub(crate) fn http(route: &kinds::HTTPRoute) -> Route {
    rate_limit::apply(http::parse(route), &route.metadata)
}

/// Translates a GRPCRoute.
pub(crate) fn grpc(route: &kinds::GRPCRoute) -> Route {
    rate_limit::apply(grpc::parse(route), &route.metadata)
}

/// Translates a TLSRoute.
pub(crate) fn tls(route: &kinds::TLSRoute) -> Route {
    l4::parse_tls(route)
}

/// Translates a TCPRoute.
pub(crate) fn tcp(route: &kinds::TCPRoute) -> Route {
    l4::parse_tcp(route)
}
