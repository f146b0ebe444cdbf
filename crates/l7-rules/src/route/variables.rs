// SPDX-License-Identifier: Apache-2.0
//! The values of variables in headers, which are filled in before a request is forwarded.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use http::HeaderValue;

use super::{PseudoHeader, RouteRequest};
use crate::attributes::{Connection, Progress, Stream};
use crate::format::{Format, Variables};

/// What variables know of a request besides its head.
#[derive(Clone, Copy)]
pub struct DownstreamInfo<'r> {
    pub connection: &'r dyn ConnectionSource,
    pub arrival: Arrival,
    /// The client's HTTP version.
    pub version: http::Version,
}

/// Describes a connection on demand, because few routes have variables.
pub trait ConnectionSource: Sync {
    fn connection(&self) -> &Connection;

    /// Whether a route of this namespace must pick another backend for this connection, if it has one.
    fn skips(&self, _route_namespace: &str, _backend: &super::Destination) -> bool {
        false
    }
}

impl ConnectionSource for Connection {
    fn connection(&self) -> &Connection {
        self
    }
}

/// When and from where a request has arrived.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    pub at: Instant,
    /// The client, if trusted proxies report another address than the connection's.
    pub forwarded_client: Option<IpAddr>,
}

impl fmt::Debug for DownstreamInfo<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connection.connection().fmt(f)
    }
}

impl Variables for RouteRequest<'_> {
    /// A request without a connection has no values.
    fn header_value(&self, format: &Format) -> Option<HeaderValue> {
        let downstream = self.downstream?;
        let path = PseudoHeader::Path.value(self);
        let request_id = self.headers.get("x-request-id");
        let claims = self.claims.filter(|_| format.reads_claims());
        let progress = Progress {
            claims: claims.cloned().map(Arc::new),
            ..Progress::default()
        };

        format.header_value(&Stream {
            forwarded_client: downstream.arrival.forwarded_client,
            started: SystemTime::now().checked_sub(downstream.arrival.at.elapsed())?,
            scheme: Some(self.scheme),
            method: Some(self.method.as_str()),
            path: Some(&path),
            authority: Some(self.authority),
            version: Some(downstream.version),
            request_id: request_id.and_then(|id| id.to_str().ok()),
            request_headers: Some(self.headers),
            ..Stream::new(downstream.connection.connection(), &progress)
        })
    }
}
