// SPDX-License-Identifier: Apache-2.0
//! An OTLP collector, which is a service of the mesh.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use proto::waypoint::CollectorHeader;

use crate::service::Service;
use crate::store::Store;

/// A collector's service, and how to export to it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Collector {
    /// If empty, any namespace that has the host name.
    pub namespace: Box<str>,
    pub hostname: Box<str>,
    pub port: u16,
    /// Sent with each export.
    pub headers: Box<[CollectorHeader]>,
    /// The path for spans, with OTLP over HTTP. `None` for gRPC.
    pub http_path: Option<Box<str>>,
    pub timeout: Option<Duration>,
}

impl Collector {
    /// `None` if the port is invalid.
    pub fn from_proto(wire: &proto::waypoint::Collector) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            namespace: wire.namespace.as_str().into(),
            hostname: wire.hostname.as_str().into(),
            port: u16::try_from(wire.port).ok().filter(|port| *port > 0)?,
            headers: wire.headers.as_slice().into(),
            http_path: (!wire.http_path.is_empty()).then(|| wire.http_path.as_str().into()),
            timeout: wire.timeout.and_then(|timeout| timeout.try_into().ok()),
        }))
    }

    /// Its service, if the store has it.
    pub fn service<'s>(&self, store: &'s Store) -> Option<&'s Arc<Service>> {
        match &*self.namespace {
            "" => store.services_by_host(&self.hostname).next(),
            namespace => store.service(namespace, &self.hostname),
        }
    }
}

impl fmt::Display for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.namespace {
            "" => write!(f, "{}:{}", self.hostname, self.port),
            namespace => write!(f, "{namespace}/{}:{}", self.hostname, self.port),
        }
    }
}
