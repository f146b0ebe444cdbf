// SPDX-License-Identifier: Apache-2.0
//! The outbound Policy API: the protocol and the routes of a destination.
//!
//! For an address in the cluster that is no Service, the answer is `NOT_FOUND`. The sidecar then forwards to the
//! endpoint in the destination's profile.

mod backend;
mod requests;
mod streams;

use std::net::SocketAddr;
use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use linkerd2_proxy_api::meta::Metadata;
use linkerd2_proxy_api::outbound::outbound_policies_server::OutboundPolicies;
use linkerd2_proxy_api::outbound::{
    self as api, OutboundPolicy, TrafficSpec, proxy_protocol, traffic_spec,
};
use model::index::Index;
use model::index::linkerd::{Declared, Dependencies, ServiceTarget, Target};
use model::linkerd_routes::{Accrual, Annotations, OutboundRoute};
use parking_lot::RwLock;
use tonic::{Request, Response, Status};

use crate::client::Context;
use crate::convert::{self, DETECT_TIMEOUT, duration, parse_target};
use crate::streams::{Call, Responses, Streams};
use crate::topics::{Query, Topics};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct TrafficQuery {
    target: Target,
    /// Verified, so that no client can escape its namespace's routes and EgressNetworks.
    client_namespace: String,
}

impl TrafficQuery {
    fn parse(spec: &TrafficSpec, call: &Call, index: &Index) -> Result<Self, Status> {
        let target = match &spec.target {
            Some(traffic_spec::Target::Addr(address)) => match SocketAddr::try_from(*address) {
                Ok(address) if address.port() > 0 => Ok(Target::Address(address)),
                _ => Err("the target is not a valid address".to_owned()),
            },
            Some(traffic_spec::Target::Authority(authority)) => parse_target(authority),
            None => Err("the target is missing".to_owned()),
        };
        Ok(Self {
            target: target.map_err(|error| call.invalid(error))?,
            client_namespace: call.namespace(&Context::parse(&spec.source_workload), index)?,
        })
    }

    fn of_service<'a>(&self, index: &'a Index, target: &ServiceTarget) -> Option<Parent<'a>> {
        let name = &target.service;
        let metadata = convert::service(&name.namespace, &name.name, target.port);
        let Some(port) = index.linkerd_service_port(target)? else {
            let backend = backend::without_endpoints(metadata.clone());
            return Some(Parent::new(
                metadata,
                Declared::Opaque,
                backend,
                Unmatched::UndefinedPort,
                index,
            ));
        };
        let backend = backend::balancer(metadata.clone(), &port.host, target.port);
        let mut parent = Parent::new(metadata, port.protocol, backend, Unmatched::Service, index);
        let key = ObjectKey::namespaced(Kind::Service, &*name.namespace, &*name.name);
        let outbound = index.linkerd_outbound(&key, target.port, &self.client_namespace);
        (parent.routes, parent.annotations) = (outbound.routes, outbound.annotations);
        if port.has_waypoint {
            // The waypoint routes, retries and ejects endpoints. The sidecar only balances over the waypoint's pods.
            if parent.protocol == Declared::None
                && (parent.has(Kind::TLSRoute) || parent.has(Kind::TCPRoute))
            {
                parent.protocol = Declared::Opaque;
            }
            (parent.routes, parent.annotations) = Default::default();
        }
        Some(parent)
    }

    /// `None` for an address in the cluster's networks.
    fn of_external<'a>(&self, index: &'a Index, address: SocketAddr) -> Option<Parent<'a>> {
        if index
            .linkerd()?
            .cluster_networks
            .iter()
            .any(|network| network.contains(&address.ip()))
        {
            return None;
        }
        let protocol = |is_opaque| {
            if is_opaque {
                Declared::Opaque
            } else {
                Declared::None
            }
        };
        let Some((network, denies)) = index.linkerd_egress(address.ip(), &self.client_namespace)
        else {
            let metadata = convert::builtin("egress-fallback");
            let backend = backend::forward(metadata.clone(), address);
            return Some(Parent::new(
                metadata,
                protocol(index.linkerd_is_opaque(address)),
                backend,
                Unmatched::Fallback,
                index,
            ));
        };
        let metadata = reference(&network, address.port());
        let unmatched = if denies {
            Unmatched::EgressDeny
        } else {
            Unmatched::EgressAllow
        };
        let outbound = index.linkerd_outbound(&network, address.port(), &self.client_namespace);
        Some(Parent {
            routes: outbound.routes,
            annotations: outbound.annotations,
            ..Parent::new(
                metadata.clone(),
                protocol(outbound.is_opaque),
                backend::forward(metadata, address),
                unmatched,
                index,
            )
        })
    }
}

impl Query for TrafficQuery {
    type Answer = Option<OutboundPolicy>;

    fn answer(&self, index: &Index) -> (Self::Answer, Dependencies) {
        let parent = match (index.linkerd_resolve(&self.target), &self.target) {
            (Some(target), _) if target.pod.is_none() => self.of_service(index, &target),
            (None, Target::Address(address)) => self.of_external(index, *address),
            _ => None,
        };
        (
            parent.map(Parent::into_policy),
            Dependencies::WorkloadsIn(Vec::new()),
        )
    }
}

#[derive(Clone)]
pub(crate) struct OutboundService {
    index: Arc<RwLock<Index>>,
    streams: Arc<Streams>,
    pub(crate) topics: Arc<Topics<TrafficQuery>>,
}

impl OutboundService {
    pub(crate) fn new(index: &Arc<RwLock<Index>>, streams: &Arc<Streams>) -> Self {
        Self {
            index: Arc::clone(index),
            streams: Arc::clone(streams),
            topics: Arc::default(),
        }
    }
}

#[tonic::async_trait]
impl OutboundPolicies for OutboundService {
    type WatchStream = Responses<OutboundPolicy>;

    async fn get(&self, request: Request<TrafficSpec>) -> Result<Response<OutboundPolicy>, Status> {
        let call = self.streams.admit("outbound", &request).await?;
        let query = TrafficQuery::parse(request.get_ref(), &call, &self.index.read())?;
        let (answer, _) = query.answer(&self.index.read());
        answer.map(Response::new).ok_or_else(not_found)
    }

    /// A deleted Service keeps its last policy, and loses its endpoints.
    async fn watch(
        &self,
        request: Request<TrafficSpec>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let call = self.streams.admit("outbound", &request).await?;
        let query = TrafficQuery::parse(request.get_ref(), &call, &self.index.read())?;
        let subscription = self.topics.subscribe(query, &self.index);
        if subscription.current().is_none() {
            return Err(not_found());
        }
        Ok(call.stream(subscription, |policy| policy.iter().cloned().collect()))
    }
}

fn not_found() -> Status {
    Status::not_found("the target is not a Service")
}

/// What happens to traffic for which the destination has no route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unmatched {
    /// It goes to the Service, unless the Service has routes for its protocol.
    Service,
    UndefinedPort,
    /// It goes to an address that no EgressNetwork has.
    Fallback,
    EgressAllow,
    EgressDeny,
}

/// A port of a Service or an EgressNetwork, with its routes.
struct Parent<'a> {
    index: &'a Index,
    metadata: Metadata,
    protocol: Declared,
    /// The parent itself, as a backend.
    backend: api::Backend,
    unmatched: Unmatched,
    /// All of one kind, except that HTTPRoutes may be of both groups.
    routes: Vec<OutboundRoute>,
    annotations: Annotations,
}

impl<'a> Parent<'a> {
    fn new(
        metadata: Metadata,
        protocol: Declared,
        backend: api::Backend,
        unmatched: Unmatched,
        index: &'a Index,
    ) -> Self {
        Self {
            index,
            metadata,
            protocol,
            backend,
            unmatched,
            routes: Vec::new(),
            annotations: Annotations::default(),
        }
    }

    fn has(&self, kind: Kind) -> bool {
        self.routes.iter().any(|route| route.id.kind == kind)
    }

    /// The name of the route that follows `routes` attached ones, if there is such a route. `protocol` starts the name.
    fn default_route(&self, protocol: &str, routes: usize) -> Option<Metadata> {
        let name = match self.unmatched {
            Unmatched::Service if routes > 0 => return None,
            Unmatched::Service if protocol == "tcp" => "opaq".to_owned(),
            Unmatched::Service => protocol.to_owned(),
            Unmatched::UndefinedPort => "undefined-port".to_owned(),
            Unmatched::Fallback => "egress-fallback".to_owned(),
            Unmatched::EgressAllow => format!("{protocol}-egress-allow"),
            Unmatched::EgressDeny => format!("{protocol}-egress-deny"),
        };
        Some(convert::builtin(&name))
    }

    fn denies(&self) -> bool {
        matches!(
            self.unmatched,
            Unmatched::UndefinedPort | Unmatched::EgressDeny
        )
    }

    fn into_policy(self) -> OutboundPolicy {
        use proxy_protocol::{Detect, Grpc, Http1, Http2, Kind as Protocol, Opaque, Tls};
        let failure_accrual = self.annotations.accrual.as_ref().map(failure_accrual);
        let http1 = || Http1 {
            routes: requests::http_routes(&self),
            failure_accrual,
        };
        let http2 = || Http2 {
            routes: requests::http_routes(&self),
            failure_accrual,
        };
        let opaque = || Opaque {
            routes: streams::opaque_route(&self).into_iter().collect(),
        };
        let kind = match self.protocol {
            Declared::Http2 | Declared::None if self.has(Kind::GRPCRoute) => Protocol::Grpc(Grpc {
                routes: requests::grpc_routes(&self),
                failure_accrual,
            }),
            Declared::Http1 => Protocol::Http1(http1()),
            Declared::Http2 => Protocol::Http2(http2()),
            Declared::Opaque => Protocol::Opaque(opaque()),
            Declared::None if self.has(Kind::TLSRoute) => Protocol::Tls(Tls {
                routes: streams::tls_routes(&self),
            }),
            Declared::None if self.has(Kind::TCPRoute) => Protocol::Opaque(opaque()),
            Declared::None => Protocol::Detect(Detect {
                timeout: Some(DETECT_TIMEOUT),
                opaque: Some(opaque()),
                http1: Some(http1()),
                http2: Some(http2()),
            }),
        };
        OutboundPolicy {
            protocol: Some(api::ProxyProtocol { kind: Some(kind) }),
            metadata: Some(self.metadata),
        }
    }
}

/// `port` is 0 if there is none.
fn reference(object: &ObjectKey, port: u16) -> Metadata {
    let kind = match object.kind {
        Kind::LinkerdHTTPRoute => "HTTPRoute",
        other => other.as_str(),
    };
    let namespace = object.namespace.as_deref().unwrap_or_default();
    convert::resource((object.kind.group(), kind), namespace, &object.name, port)
}

fn failure_accrual(accrual: &Accrual) -> api::FailureAccrual {
    use api::failure_accrual::{ConsecutiveFailures, Kind};
    api::FailureAccrual {
        kind: Some(Kind::ConsecutiveFailures(ConsecutiveFailures {
            max_failures: accrual.max_failures,
            backoff: Some(api::ExponentialBackoff {
                min_backoff: Some(duration(accrual.min_penalty)),
                max_backoff: Some(duration(accrual.max_penalty)),
                jitter_ratio: accrual.jitter,
                respect_retry_after_hint: false,
            }),
        })),
        ejection: None,
    }
}
