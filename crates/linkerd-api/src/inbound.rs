// SPDX-License-Identifier: Apache-2.0
//! The inbound Policy API: the effective policy of one port of the calling sidecar's workload.

use std::collections::HashMap;
use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use linkerd_policy::{
    Authentication, Authorization, IdentityMatch, Inbound, Protocol, RateLimit, Reference, Route,
    Settings,
};
use linkerd2_proxy_api::inbound::authn::{self, permit_mesh_tls};
use linkerd2_proxy_api::inbound::http_local_rate_limit::{self as limits, Limit};
use linkerd2_proxy_api::inbound::inbound_server_policies_server::InboundServerPolicies;
use linkerd2_proxy_api::inbound::{self as api, PortSpec, grpc_route, http_route, proxy_protocol};
use linkerd2_proxy_api::meta::Metadata;
use model::index::Index;
use model::index::linkerd::{Dependencies, inbound_rules, sidecar_routes};
use parking_lot::RwLock;
use proto::waypoint as wire;
use tonic::{Request, Response, Status};

use crate::client::Context;
use crate::convert::{self, DETECT_TIMEOUT};
use crate::rules::{self, Failure, Filter};
use crate::streams::{Call, Responses, Streams};
use crate::topics::{Query, Topics};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PortQuery {
    workload: ObjectKey,
    port: u16,
}

impl PortQuery {
    /// A client may read only the policies of its own namespace.
    fn parse(spec: &PortSpec, call: &Call, index: &Index) -> Result<Self, Status> {
        let Ok(port @ 1..) = u16::try_from(spec.port) else {
            return Err(call.invalid(format!("{} is not a port", spec.port)));
        };
        let context = Context::parse(&spec.workload);
        let (kind, name) = match context.pod.as_str() {
            "" => (Kind::ExternalWorkload, context.external_workload.as_str()),
            pod => (Kind::Pod, pod),
        };
        let namespace = &context.ns;
        if namespace.is_empty() || name.is_empty() {
            return Err(call.invalid(
                r#"the workload must have the keys "ns", and "pod" or "external_workload""#,
            ));
        }

        if *namespace != call.namespace(&context, index)? {
            return Err(call.denied(format!("the namespace {namespace:?} is not the client's")));
        }
        Ok(Self {
            workload: ObjectKey::namespaced(kind, namespace, name),
            port,
        })
    }
}

impl Query for PortQuery {
    type Answer = Option<api::Server>;

    fn answer(&self, index: &Index) -> (Self::Answer, Dependencies) {
        let policy = index
            .linkerd_inbound(&self.workload, self.port)
            .zip(index.linkerd());
        let answer = policy.map(|(policy, settings)| server(&policy, settings));
        (answer, index.linkerd_inbound_dependencies(&self.workload))
    }
}

#[derive(Clone)]
pub(crate) struct InboundService {
    index: Arc<RwLock<Index>>,
    streams: Arc<Streams>,
    pub(crate) topics: Arc<Topics<PortQuery>>,
}

impl InboundService {
    pub(crate) fn new(index: &Arc<RwLock<Index>>, streams: &Arc<Streams>) -> Self {
        Self {
            index: Arc::clone(index),
            streams: Arc::clone(streams),
            topics: Arc::default(),
        }
    }
}

#[tonic::async_trait]
impl InboundServerPolicies for InboundService {
    type WatchPortStream = Responses<api::Server>;

    async fn get_port(&self, request: Request<PortSpec>) -> Result<Response<api::Server>, Status> {
        let call = self.streams.admit("inbound", &request).await?;
        let query = PortQuery::parse(request.get_ref(), &call, &self.index.read())?;
        let (answer, _) = query.answer(&self.index.read());
        answer
            .map(Response::new)
            .ok_or_else(|| Status::not_found(format!("there is no {}", query.workload)))
    }

    /// Sends nothing while the workload is unknown: a new pod may call before its object arrives, and a deleted pod
    /// keeps its last policy.
    async fn watch_port(
        &self,
        request: Request<PortSpec>,
    ) -> Result<Response<Self::WatchPortStream>, Status> {
        let call = self.streams.admit("inbound", &request).await?;
        let query = PortQuery::parse(request.get_ref(), &call, &self.index.read())?;
        let subscription = self.topics.subscribe(query, &self.index);
        Ok(call.stream(subscription, |server| server.iter().cloned().collect()))
    }
}

fn server(policy: &Inbound, settings: &Settings) -> api::Server {
    let http = || {
        sidecar_routes(&policy.http_routes)
            .iter()
            .map(http_route)
            .collect()
    };
    let limit = policy
        .rate_limit
        .as_ref()
        .map(|limit| rate_limit(limit, settings));
    let kind = match policy.protocol {
        Protocol::Detect => proxy_protocol::Kind::Detect(proxy_protocol::Detect {
            timeout: Some(DETECT_TIMEOUT),
            http_routes: http(),
            http_local_rate_limit: limit,
        }),
        Protocol::Http1 => proxy_protocol::Kind::Http1(proxy_protocol::Http1 {
            routes: http(),
            local_rate_limit: limit,
        }),
        Protocol::Http2 => proxy_protocol::Kind::Http2(proxy_protocol::Http2 {
            routes: http(),
            local_rate_limit: limit,
        }),
        Protocol::Grpc => proxy_protocol::Kind::Grpc(proxy_protocol::Grpc {
            routes: sidecar_routes(&policy.grpc_routes)
                .iter()
                .map(grpc_route)
                .collect(),
        }),
        Protocol::Opaque => proxy_protocol::Kind::Opaque(proxy_protocol::Opaque {}),
        Protocol::Tls => proxy_protocol::Kind::Tls(proxy_protocol::Tls {}),
    };
    api::Server {
        protocol: Some(api::ProxyProtocol { kind: Some(kind) }),
        server_ips: Vec::new(),
        authorizations: authorizations(&policy.authorizations),
        labels: labels(&policy.server),
    }
}

/// Linkerd's metrics have the kinds of Servers and authorizations in lower case.
fn labels(reference: &Reference) -> HashMap<String, String> {
    let kind = reference.kind.to_ascii_lowercase();
    convert::labels([
        ("group", reference.group),
        ("kind", &kind),
        ("name", &reference.name),
    ])
}

/// As in Linkerd, without a namespace: it is always the workload's.
fn metadata(reference: &Reference, kind: &str) -> Metadata {
    match reference.is_default() {
        true => convert::builtin(&reference.name),
        false => convert::resource((reference.group, kind), "", &reference.name, 0),
    }
}

/// Leaves out an authorization without networks: it admits no client, and a sidecar would reject the whole policy.
fn authorizations(list: &[Authorization]) -> Vec<api::Authz> {
    let network = |network: &linkerd_policy::Network| api::Network {
        net: Some(network.net.into()),
        except: network.except.iter().map(|net| (*net).into()).collect(),
    };
    let authorization = |of: &Authorization| api::Authz {
        networks: of.networks.iter().map(network).collect(),
        authentication: Some(api::Authn {
            permit: Some(permit(&of.authentication)),
        }),
        labels: labels(&of.reference),
        metadata: Some(metadata(
            &of.reference,
            &of.reference.kind.to_ascii_lowercase(),
        )),
    };
    list.iter()
        .filter(|of| !of.networks.is_empty())
        .map(authorization)
        .collect()
}

fn permit(authentication: &Authentication) -> authn::Permit {
    let clients = match authentication {
        Authentication::Unauthenticated => {
            return authn::Permit::Unauthenticated(authn::PermitUnauthenticated {});
        }
        Authentication::Tls => {
            permit_mesh_tls::Clients::Unauthenticated(authn::PermitUnauthenticated {})
        }
        Authentication::Identities(matches) => {
            let mut clients = permit_mesh_tls::PermitClientIdentities::default();
            for identity in matches.iter().cloned() {
                match identity {
                    IdentityMatch::Exact(name) => clients.identities.push(api::Identity { name }),
                    IdentityMatch::Suffix(parts) => {
                        clients.suffixes.push(api::IdentitySuffix { parts })
                    }
                }
            }
            permit_mesh_tls::Clients::Identities(clients)
        }
    };
    authn::Permit::MeshTls(authn::PermitMeshTls {
        clients: Some(clients),
    })
}

fn http_route(route: &Route) -> api::HttpRoute {
    use http_route::filter::Kind;
    let filter = |filter| {
        let kind = match filter {
            Filter::RequestHeaders(modifier) => Kind::RequestHeaderModifier(modifier),
            Filter::Redirect(redirect) => Kind::Redirect(redirect),
            // An inbound proxy has no such filter, and Linkerd's control plane leaves it out too.
            Filter::ResponseHeaders(_) => return None,
            Filter::Fail(failure) => Kind::FailureInjector(failure.http()),
        };
        Some(http_route::Filter { kind: Some(kind) })
    };
    let rule = |rule: &wire::HttpRule| http_route::Rule {
        matches: rules::http_matches(rule),
        filters: rules::rule_filters(rule)
            .into_iter()
            .filter_map(filter)
            .collect(),
    };
    api::HttpRoute {
        metadata: Some(metadata(&route.reference, route.reference.kind)),
        hosts: rules::hosts(&route.hostnames),
        authorizations: authorizations(&route.authorizations),
        rules: inbound_rules(&route.rules).iter().map(rule).collect(),
    }
}

fn grpc_route(route: &Route) -> api::GrpcRoute {
    use grpc_route::filter::Kind;
    let filter = |filter| {
        let kind = match filter {
            Filter::RequestHeaders(modifier) => Kind::RequestHeaderModifier(modifier),
            Filter::ResponseHeaders(_) => return None,
            Filter::Redirect(_) => {
                Kind::FailureInjector(Failure::unsupported("RequestRedirect").grpc())
            }
            Filter::Fail(failure) => Kind::FailureInjector(failure.grpc()),
        };
        Some(grpc_route::Filter { kind: Some(kind) })
    };
    let rule = |rule: &wire::HttpRule| grpc_route::Rule {
        matches: rules::grpc_matches(rule),
        filters: rules::rule_filters(rule)
            .into_iter()
            .filter_map(filter)
            .collect(),
    };
    api::GrpcRoute {
        metadata: Some(metadata(&route.reference, route.reference.kind)),
        hosts: rules::hosts(&route.hostnames),
        authorizations: authorizations(&route.authorizations),
        rules: inbound_rules(&route.rules).iter().map(rule).collect(),
    }
}

fn rate_limit(policy: &RateLimit, settings: &Settings) -> api::HttpLocalRateLimit {
    let limit = |requests_per_second| Limit {
        requests_per_second,
    };
    let identity = |(namespace, account): &(String, String)| api::Identity {
        name: settings.identity(namespace, account),
    };
    let overrides = policy.overrides.iter().map(|entry| limits::Override {
        limit: Some(limit(entry.requests_per_second)),
        clients: Some(limits::r#override::ClientIdentities {
            identities: entry.clients.iter().map(identity).collect(),
        }),
    });
    let kind = (Reference::POLICY_GROUP, "HTTPLocalRateLimitPolicy");
    api::HttpLocalRateLimit {
        metadata: Some(convert::resource(kind, "", &policy.name, 0)),
        total: policy.total.map(limit),
        identity: policy.identity.map(limit),
        overrides: overrides.collect(),
    }
}
