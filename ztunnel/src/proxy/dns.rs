// SPDX-License-Identifier: Apache-2.0
//! DNS proxy (port 15053). Answers queries for mesh services and forwards all others unchanged.
//!
//! ```text
//!  app ── UDP or TCP 53 ──► 15053 ─► lookup ─┬─ names (pure): a mesh service ─► answer (pure)
//!                                            └─ anything else ─► upstreams: the pod's chosen server, queried from the pod
//! ```
//! A forwarded response differs from the upstream's only in its ID, with two exceptions. For a mesh name, NXDOMAIN for
//! another record type becomes NODATA, since the name exists. A repeated query is served from the pod's cache, with
//! reduced TTLs.
//!
//! Updates, notifications and zone transfers go unchanged to the server that the pod addressed. Over TCP, their connection
//! becomes an outbound connection.
//!
//! Names of individual pods of a headless service (`web-0.web.shop.svc.cluster.local`) are forwarded too: the control
//! plane sends the pods, but not these names.
//!
//! Limits: [`MAX_QUERIES_PER_POD`], [`crate::dns::MAX_QUERIES_PER_NODE`], [`MAX_CONNECTIONS_PER_POD`],
//! [`MAX_QUERIES_PER_CONNECTION`], [`crate::dns::message::MAX_QUERY_SIZE`] and those of [`crate::dns::cache`].
//! Idle connections are closed after `DNS_TCP_IDLE_TIMEOUT`. The listeners are on the pod's loopback, so only the pod
//! can query them.

mod entry_udp;
mod lookup;
mod outbound;
mod serve;
mod telemetry;

use std::sync::Arc;

use ops::metrics::Metrics;

pub(crate) use self::serve::{listen, serve};
use self::telemetry::DnsTelemetry;
use crate::config::DnsConfig;
use crate::dns::Resolver;

/// Maximum in-flight queries per pod.
const MAX_QUERIES_PER_POD: usize = 256;
/// Maximum TCP connections per pod. Further ones wait in the listen backlog.
const MAX_CONNECTIONS_PER_POD: usize = 32;
/// Maximum in-flight queries per TCP connection. Further ones wait in the socket buffer.
const MAX_QUERIES_PER_CONNECTION: usize = 16;

/// DNS proxy state shared by all pods of the node.
pub(crate) struct DnsProxy {
    pub settings: DnsConfig,
    resolver: Arc<Resolver>,
    telemetry: DnsTelemetry,
}

impl DnsProxy {
    pub(crate) fn new(settings: DnsConfig, resolver: Arc<Resolver>, metrics: Metrics) -> Arc<Self> {
        Arc::new(Self {
            settings,
            resolver,
            telemetry: DnsTelemetry::new(metrics),
        })
    }
}
