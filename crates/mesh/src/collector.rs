// SPDX-License-Identifier: Apache-2.0
//! The address of an OTLP collector, which is a service of the mesh.

use std::fmt;
use std::sync::Arc;

use crate::service::Service;
use crate::store::Store;

/// An OTLP/gRPC collector service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Collector {
    /// If empty, any namespace that has the host name.
    pub namespace: Box<str>,
    pub hostname: Box<str>,
    pub port: u16,
}

impl Collector {
    /// `None` if the port is invalid.
    pub fn from_proto(wire: &proto::waypoint::Collector) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            namespace: wire.namespace.as_str().into(),
            hostname: wire.hostname.as_str().into(),
            port: u16::try_from(wire.port).ok().filter(|port| *port > 0)?,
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
