// SPDX-License-Identifier: Apache-2.0
//! What ztunnel and the waypoint share above the protocol crates.
//!
//! | module | job |
//! |---|---|
//! | [`config`] | the settings that both proxies read |
//! | [`bootstrap`] | starts metrics, certificates and the xDS client |
//! | `certificate_metrics` | the expiry of the proxy's certificates |
//! | `crl`, `roots` | watch the CRL and root certificate files |
//! | [`xds_handlers`] | decode addresses and L4 policies, and report rejections |
//! | [`admin`] | the index, log level and shutdown routes |
//! | [`dry_run`] | the clock, ranking and admin page of policy dry runs |
//! | [`failover`] | which failures eject a remote cluster or gateway; their log lines, metrics and admin view |
//! | [`connecting`] | the result of a TCP connect |
//! | [`fallback_dial`] | tries the other addresses of a host |
//! | [`host_cache`] | DNS cache for endpoints that have only a host name |
//! | [`log_throttle`] | limits the log lines that clients can cause |
//! | [`proxy_protocol`] | reads and writes PROXY protocol headers |
//! | [`relay`] | copies between two streams, of which one or both use TLS |
//! | [`tap`] | live streams of requests or connections on the admin port |
//! | [`telemetry`] | Istio's labels and TCP metrics, recent failures, OTLP export |

pub mod admin;
pub mod bootstrap;
mod certificate_metrics;
pub mod config;
pub mod connecting;
mod crl;
pub mod dry_run;
pub mod explain;
pub mod failover;
pub mod fallback_dial;
pub mod host_cache;
pub mod log_throttle;
pub mod network_policies;
pub mod observed;
pub mod proxy_protocol;
pub mod relay;
mod roots;
pub mod tap;
pub mod telemetry;
pub mod udp;
pub mod xds_handlers;
