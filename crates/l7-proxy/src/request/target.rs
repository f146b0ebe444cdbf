// SPDX-License-Identifier: Apache-2.0
//! Selects a request's upstream target: the backend of the matching route, or else the connection's destination.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, StatusCode};
use l7_rules::detect::HttpVersion;
use l7_rules::route;
use l7_rules::route::{Port, Protocol};
use l7_rules::traffic::affinity::HashInput;
use l7_rules::traffic::{LbPolicy, TrafficPolicy};
use l7_rules::validate::split_host;
use mesh::hash::Key;
use proto::waypoint::connection_limits;

use super::RequestContext;
use super::reply::LocalReply;
use super::upgrade::UpgradeRequest;
use super::uri::NormalizedUri;
use crate::destination::{Caller, Destination};
use crate::endpoints::{DestinationState, Endpoints};
use crate::failure::Flag;

/// The destination of an upstream request, with its protocol and traffic policy.
pub(super) struct UpstreamTarget {
    pub(super) destination: Destination,
    pub(super) protocol: Protocol,
    /// The load balancing, circuit breaker and outlier detection settings.
    pub(super) policy: Arc<TrafficPolicy>,
    /// The load and health state of the destination's endpoints.
    pub(super) dest_state: Arc<DestinationState>,
    /// The request's host, if the service has a wildcard hostname or TLS is originated.
    pub(super) host: Option<Box<str>>,
}

impl UpstreamTarget {
    /// The target of a request that the proxy makes itself.
    pub(super) fn for_own_request(
        endpoints: &Endpoints,
        service: &Arc<mesh::Service>,
        to: &route::Destination,
    ) -> Self {
        let destination = Destination::Routed {
            service: Arc::clone(service),
            port: to.port,
            policy: Arc::clone(&to.policy),
            caller: None,
            consumer: None,
        };
        Self {
            host: None,
            dest_state: endpoints.destination_state(&destination),
            destination,
            protocol: to.protocol,
            policy: Arc::clone(&to.policy),
        }
    }

    /// Takes the host from the outgoing request, if it is needed.
    pub(super) fn for_request(mut self, headers: &http::HeaderMap) -> Self {
        let service = self.destination.service();
        if self.policy.tls.is_some()
            || service.is_some_and(|service| service.hostname.starts_with('*'))
        {
            let authority = headers
                .get(http::header::HOST)
                .and_then(|host| host.to_str().ok());
            self.host = authority.and_then(split_host).map(|(host, _)| host.into());
        }
        self
    }

    /// The HTTP version of a request that the proxy makes itself. A gRPC call needs HTTP/2 under any policy.
    pub(super) fn own_version(&self) -> HttpVersion {
        match self.protocol {
            Protocol::Grpc => HttpVersion::Http2,
            _ => self.version(http::Version::HTTP_11, None),
        }
    }

    /// The upstream HTTP version: the declared one, or else the client's. Upgrades use HTTP/1.1, except for WebSockets
    /// to a port that declares HTTP/2.
    pub(super) fn version(
        &self,
        client_version: http::Version,
        upgrade: Option<&UpgradeRequest>,
    ) -> HttpVersion {
        let protocol = match self.policy.connections.http_version {
            connection_limits::HttpVersion::AsClient => Protocol::Detect,
            // Few servers accept WebSockets over HTTP/2 unless their port declares it.
            connection_limits::HttpVersion::AlwaysHttp2 if upgrade.is_none() => Protocol::Http2,
            connection_limits::HttpVersion::AlwaysHttp2
            | connection_limits::HttpVersion::AsDeclared => self.protocol,
        };
        match protocol {
            Protocol::Http2 | Protocol::Grpc
                if upgrade.is_some_and(UpgradeRequest::is_websocket) =>
            {
                HttpVersion::Http2
            }
            _ if upgrade.is_some() => HttpVersion::Http1,
            Protocol::Http1 | Protocol::WebSocket => HttpVersion::Http1,
            Protocol::Http2 | Protocol::Grpc => HttpVersion::Http2,
            Protocol::Detect | Protocol::Tcp | Protocol::Tls => match client_version {
                http::Version::HTTP_2 => HttpVersion::Http2,
                _ => HttpVersion::Http1,
            },
        }
    }
}

/// The current configuration of a service port.
pub(super) struct CurrentPort {
    config: Arc<route::Service>,
    number: u16,
}

impl CurrentPort {
    pub(super) fn get(&self) -> &Port {
        self.config
            .port(self.number)
            .expect("broken invariant: the port was checked on construction")
    }
}

impl RequestContext<'_> {
    /// Looks up the port's current configuration: routes may have changed since the connection was accepted.
    pub(super) fn current_port(&self) -> Result<Option<CurrentPort>, LocalReply> {
        let Destination::Service { service, port, .. } = &self.downstream.destination else {
            return Ok(None);
        };
        let xds = self.downstream.proxy.state.read();
        let config = xds.served.get(&service.key());
        let config = config
            .filter(|config| config.port(*port).is_some())
            .cloned();
        let current = config.map(|config| CurrentPort {
            config,
            number: *port,
        });
        let not_served = || {
            self.downstream.retire();
            let reason = format!("service {} is no longer served here", service.key());
            LocalReply::new(StatusCode::SERVICE_UNAVAILABLE, Flag::NoRoute, reason)
        };
        current.map(Some).ok_or_else(not_served)
    }

    /// The target if no route applies: the connection's original destination.
    pub(super) fn default_target(&self, port: Option<&Port>) -> UpstreamTarget {
        let destination = self.downstream.destination.clone();
        let endpoints = &self.downstream.proxy.endpoints;
        UpstreamTarget {
            host: None,
            policy: Arc::clone(port.map_or(destination.policy(), |port| &port.policy)),
            dest_state: endpoints.destination_state(&destination),
            destination,
            protocol: port.map_or(Protocol::Detect, |port| port.protocol),
        }
    }

    /// Returns the consistent hash key and, if the request lacks the affinity cookie, a new cookie to set.
    pub(super) fn affinity(
        &self,
        target: &UpstreamTarget,
        head: &Parts,
        uri: &NormalizedUri,
    ) -> (Option<Key>, Option<HeaderValue>) {
        let LbPolicy::Hash(source) = &target.policy.balancing else {
            return (None, None);
        };
        let input = HashInput {
            headers: &head.headers,
            query: uri.query.as_deref(),
            client: self.downstream.peer.balancing_address(),
        };
        match source.key(input) {
            Some(key) => (Some(key), None),
            None => source.generate_cookie(rand::random()).unzip(),
        }
    }

    /// The target for a route's backend.
    pub(super) fn backend_target(
        &self,
        to: &route::Destination,
        caller: Option<Caller>,
    ) -> Result<UpstreamTarget, LocalReply> {
        let xds = self.downstream.proxy.state.read();
        let service = xds.mesh.service(&to.namespace, &to.hostname);
        let service = service.cloned().ok_or_else(|| {
            let reason = format!("unknown service {}/{}", to.namespace, to.hostname);
            LocalReply::new(StatusCode::INTERNAL_SERVER_ERROR, Flag::NoRoute, reason)
        })?;
        let destination = Destination::Routed {
            service,
            port: to.port,
            policy: Arc::clone(&to.policy),
            caller,
            consumer: self
                .route_namespace
                .as_ref()
                .and_then(|namespace| self.downstream.consumer(namespace, to)),
        };
        let endpoints = &self.downstream.proxy.endpoints;
        Ok(UpstreamTarget {
            host: None,
            policy: Arc::clone(&to.policy),
            dest_state: endpoints.destination_state(&destination),
            destination,
            protocol: to.protocol,
        })
    }
}
