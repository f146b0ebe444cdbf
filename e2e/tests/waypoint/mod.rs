// SPDX-License-Identifier: Apache-2.0
//! Traffic through a waypoint: the client's ztunnel, the waypoint and the endpoint's ztunnel each enforce policy and
//! report telemetry. [`ingress`] does the same for an ingress gateway.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod backend_tls;
mod backends;
mod binding;
mod dashboard;
mod ext_authz;
mod fixture;
mod graph_metrics;
mod http;
mod ingress;
mod jwt;
mod localities;
mod on_behalf_of;
mod policies;
mod request_rules;
mod rolling_update;
mod routes;
mod stat;
mod tap;
mod tcp;
mod virtual_service;
