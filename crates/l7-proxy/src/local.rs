// SPDX-License-Identifier: Apache-2.0
//! The proxy's own identity and location, and its resource limits.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use spiffe::SpiffeId;

/// The identity and location of this waypoint pod.
#[derive(Debug, Clone)]
pub struct LocalInfo {
    pub gateway: String,
    pub pod: String,
    pub namespace: String,
    pub service_account: String,
    pub identity: SpiffeId,
    pub address: IpAddr,
    pub node: String,
    pub network: Arc<str>,
    pub cluster_id: Arc<str>,
    pub istio_version: String,
    /// Additional xDS node metadata.
    pub metadata: BTreeMap<String, serde_json::Value>,
}

impl LocalInfo {
    /// The metadata of its node, as plugins and telemetry see it.
    pub fn node_metadata(&self) -> serde_json::Value {
        let mut metadata = serde_json::json!({
            "NAME": self.pod,
            "NAMESPACE": self.namespace,
            "WORKLOAD_NAME": self.gateway,
            "SERVICE_ACCOUNT": self.service_account,
            "INSTANCE_IPS": self.address,
            "NODE_NAME": self.node,
            "CLUSTER_ID": *self.cluster_id,
            "MESH_ID": self.identity.trust_domain().to_string(),
            "NETWORK": *self.network,
            "ISTIO_VERSION": self.istio_version,
            "LABELS": { "gateway.networking.k8s.io/gateway-name": self.gateway },
        });
        for (name, value) in &self.metadata {
            metadata[name] = value.clone();
        }
        metadata
    }
}

/// Resource limits.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub tunnels: usize,
    pub connections: usize,
    /// Per worker.
    pub requests_per_endpoint: usize,
    /// Idle HTTP/1 connections to endpoints.
    pub idle_connections: usize,
    /// Concurrent streams on one downstream HTTP/2 connection.
    pub streams: u32,
    /// Bytes of one request body that are buffered for retries.
    pub retry_body_bytes: usize,
    pub headers: HeaderLimits,
}

/// Limits on the headers of one request or response.
#[derive(Debug, Clone, Copy)]
pub struct HeaderLimits {
    pub bytes: u32,
    /// Applies to HTTP/1 only.
    pub count: usize,
}

impl HeaderLimits {
    /// The count, unless it is hyper's default. With an explicit one, hyper initializes two arrays for each message.
    pub(crate) fn custom_count(self) -> Option<usize> {
        const HYPER_DEFAULT: usize = 100;
        (self.count != HYPER_DEFAULT).then_some(self.count)
    }
}

impl Default for HeaderLimits {
    fn default() -> Self {
        Self {
            bytes: 60 << 10,
            count: 100,
        }
    }
}

/// Limits on the HTTP connections of clients outside the mesh.
#[derive(Debug, Clone, Copy)]
pub struct HttpLimits {
    /// For the first bytes of a connection, and for the rest of an HTTP/1 request head.
    pub header_timeout: Duration,
    /// For a connection without a request in flight.
    pub idle_timeout: Duration,
    /// HTTP/2 streams that a client may reset soon after opening them, unless most of its streams are served.
    pub max_resets: usize,
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            max_resets: 100,
        }
    }
}
