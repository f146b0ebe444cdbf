// SPDX-License-Identifier: Apache-2.0
//! The decisions of the L7 proxy, compiled from [`proto::waypoint`] resources. No I/O and no async runtime.
//!
//! | module | job |
//! |---|---|
//! | [`detect`] | protocol detection and SNI extraction |
//! | [`validate`] | request validation, HTTP/1 framing, path normalization |
//! | [`authz`] | JWT, RBAC, ext_authz requests and results |
//! | [`route`] | route tables, route filters, traffic splitting, session persistence |
//! | [`gateway`] | an ingress gateway's listeners, its routes by hostname, and untrusted headers |
//! | [`gateway_policy`] | client addresses, body limits, compression and error pages at an ingress gateway |
//! | [`attributes`] | the values of Envoy's attributes, for plugins and telemetry |
//! | [`cluster`] | Istio's cluster names, and how the proxy reaches a service that it calls itself |
//! | [`plugin`] | selection of Wasm plugins |
//! | [`provider`] | calls to authorizers and rate limit servers |
//! | [`rate_limit`] | token buckets, and the protocol of rate limit servers |
//! | [`traffic`] | traffic policy: retries, timeouts, circuit breaker, outlier detection, locality, TLS settings |
//! | [`balance`] | load balancing |
//! | [`telemetry`] | access log formats, metric overrides, tracing settings |
//! | [`settings`] | the settings that apply to all services |
//! | `format` | Envoy's `%VARIABLE%` format strings, for logs and headers |
//! | `pattern` | regular expressions with limits on memory and work |

pub mod attributes;
pub mod authz;
pub mod balance;
pub mod cluster;
pub mod detect;
pub mod format;
pub mod gateway;
pub mod gateway_policy;
mod pattern;
pub mod plugin;
pub mod provider;
pub mod rate_limit;
pub mod route;
mod rule_name;
pub mod settings;
pub mod telemetry;
#[cfg(test)]
mod test_regex;
pub mod traffic;
pub mod validate;

pub use crate::pattern::{SearchLimit, limit_searches};
