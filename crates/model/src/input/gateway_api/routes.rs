// SPDX-License-Identifier: Apache-2.0
//! Translates HTTPRoute, GRPCRoute, TLSRoute, TCPRoute and UDPRoute into the shared [`Route`].

mod external_auth;
pub(crate) mod filters;
pub(crate) mod grpc;
pub(crate) mod guard;
pub(crate) mod http;
mod l4;
pub(crate) mod matching;
mod policy;

pub(crate) use self::l4::{tcp, tls, udp};
use crate::input::route::{Route, rate_limit};

/// Translates an HTTPRoute.
pub(crate) fn http(route: &kinds::HTTPRoute) -> Route {
    rate_limit::apply(http::parse(route), &route.metadata)
}

/// Translates a GRPCRoute.
pub(crate) fn grpc(route: &kinds::GRPCRoute) -> Route {
    rate_limit::apply(grpc::parse(route), &route.metadata)
}
