// SPDX-License-Identifier: Apache-2.0
//! Enforces an endpoint's Linkerd inbound policy on the original caller. No I/O.
//!
//! The endpoint sees only the waypoint's identity, and may admit it for that reason. So the check runs after routing,
//! for each endpoint that a request, a mirrored request or a connection is about to be sent to. An ingress gateway is
//! an ordinary client and checks nothing.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use admin_api::cause::{Cause, Code};
use http::{Request, header};
use l7_rules::rate_limit::BucketStore;
use l7_rules::route::RouteRequest;
use l7_rules::route::inbound::{Filtered, InboundPolicy, InboundVerdict};
use mesh::{Connection, DenyReason, Endpoint, PolicyName, Workload};
use proto::LINKERD_POLICY_PREFIX;
use spiffe::SpiffeId;

use crate::endpoints::ResolvedEndpoint;
use crate::failure::{Denial, Failure};
use crate::local::LocalInfo;
use crate::policy::ConnectionAttrs;
use crate::policy::request_rules::EndpointRules;
use crate::state::XdsState;

/// On whose behalf traffic is sent to an endpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InboundCaller<'a> {
    pub identity: Option<&'a SpiffeId>,
    pub ip: IpAddr,
}

impl<'a> From<&'a ConnectionAttrs> for InboundCaller<'a> {
    fn from(attrs: &'a ConnectionAttrs) -> Self {
        Self {
            identity: attrs.identity.as_ref(),
            ip: attrs.source_ip,
        }
    }
}

/// Whether the workload has a policy to check. It needs no lock.
pub(crate) fn applies(workload: &Workload) -> bool {
    workload
        .authorization_policies
        .iter()
        .any(|key| is_linkerd(key))
}

fn is_linkerd(key: &str) -> bool {
    key.split_once('/')
        .is_some_and(|(_, name)| name.starts_with(LINKERD_POLICY_PREFIX))
}

/// The workload whose policy applies. For a declared endpoint with the address of a pod, that is the pod.
pub(crate) fn target(xds: &XdsState, endpoint: &ResolvedEndpoint) -> Endpoint {
    let ip = endpoint.address.ip().to_canonical();
    let pod = xds.mesh.workload_by_ip(&endpoint.workload.network, ip);
    match pod.filter(|pod| applies(pod)) {
        Some(pod) => Endpoint {
            workload: pod.uid.clone(),
            port: endpoint.address.port(),
        },
        None => Endpoint {
            workload: endpoint.workload.uid.clone(),
            port: endpoint.port,
        },
    }
}

/// An endpoint's workload, if this proxy enforces its policy. As in Linkerd, a skipped port or a pod outside the mesh has
/// none: it is reached in plaintext, without the waypoint's identity.
fn checked_workload<'x>(xds: &'x XdsState, to: &Endpoint) -> Option<&'x Arc<Workload>> {
    xds.mesh.workload(&to.workload).filter(|workload| {
        let linkerd = workload.linkerd.as_ref();
        xds.listeners.is_none()
            && linkerd.map_or(workload.needs_certificate(), |linkerd| {
                !linkerd.skips(to.port)
            })
    })
}

/// The policies of an endpoint that has passed [`InboundCaller::check`], which refuses missing and malformed ones.
fn compiled_policies<'x>(
    xds: &'x XdsState,
    to: &Endpoint,
) -> impl Iterator<Item = &'x InboundPolicy> + use<'x> {
    let keys = checked_workload(xds, to)
        .into_iter()
        .flat_map(|workload| workload.authorization_policies.iter());
    keys.filter_map(|key| {
        let policy = xds.mesh.policy(key)?;
        let compile = |encoded: &[u8]| InboundPolicy::compile(&policy.namespace, encoded);
        policy
            .at_waypoints
            .as_ref()?
            .compiled(compile)?
            .as_ref()
            .ok()
    })
}

/// Applies the filters of the Server's route to an authorized request, unless the endpoint's sidecar does. Returns the
/// request if it has changed.
///
/// # Errors
/// If the route redirects it, or has a filter that is not supported.
pub(crate) fn filter(
    xds: &XdsState,
    local: &LocalInfo,
    to: &Endpoint,
    request: &Request<()>,
) -> Result<Option<Box<Request<()>>>, Failure> {
    let sidecar = checked_workload(xds, to).and_then(|workload| workload.sidecar_for(to.port));
    if sidecar.is_some_and(|sidecar| !sidecar.relays_for(&local.namespace, &local.gateway, to.port))
    {
        return Ok(None);
    }

    let attrs = route_request(request, to.port);
    match compiled_policies(xds, to).find_map(|rules| rules.filter(&attrs)) {
        None => Ok(None),
        Some(Filtered::Headers(headers)) => {
            let mut edited = Box::new(request.clone());
            *edited.headers_mut() = headers;
            Ok(Some(edited))
        }
        Some(Filtered::Redirect { status, location }) => {
            Err(Failure::Redirected { status, location })
        }
        Some(Filtered::Refused(reason)) => Err(Failure::Denied(Denial::other(reason))),
    }
}

impl InboundCaller<'_> {
    /// Counts an authorized request against the endpoint's rate limits.
    ///
    /// # Errors
    /// If one is exceeded.
    pub(crate) fn check_rate(
        self,
        xds: &XdsState,
        to: &Endpoint,
        buckets: &BucketStore,
    ) -> Result<(), Failure> {
        let exceeded = compiled_policies(xds, to).find_map(|rules| {
            rules
                .rate_limits(to.port)?
                .exceeded(buckets, &to.workload, self.identity)
        });
        exceeded.map_or(Ok(()), |limit| {
            Err(Failure::RateLimited(Arc::clone(&limit.route)))
        })
    }

    /// Authorizes an opaque connection again.
    pub(crate) fn connection_denial(
        self,
        xds: &XdsState,
        local: &LocalInfo,
        to: &Endpoint,
    ) -> Option<Denial> {
        let failure = self.check::<()>(xds, to, None).err().or_else(|| {
            let rules = EndpointRules::find(xds, local, xds.mesh.workload(&to.workload)?, to.port)?;
            rules.check_connection(self).err()
        });
        failure.map(|failure| Denial::new(failure.cause(), failure))
    }

    /// Authorizes a request, or an opaque connection if there is none. Returns the policy that allows it only because
    /// it is in audit mode, if any. A workload that no longer exists has no policy.
    ///
    /// # Errors
    /// If it is denied, or matches none of the Server's routes.
    pub(crate) fn check<B>(
        self,
        xds: &XdsState,
        to: &Endpoint,
        request: Option<&Request<B>>,
    ) -> Result<Option<PolicyName>, Failure> {
        let request = request.map(|request| route_request(request, to.port));
        self.decide(xds, to, request.as_ref())
    }

    fn decide(
        self,
        xds: &XdsState,
        to: &Endpoint,
        request: Option<&RouteRequest<'_>>,
    ) -> Result<Option<PolicyName>, Failure> {
        let Some(workload) = checked_workload(xds, to) else {
            return Ok(None);
        };
        let ip = workload.addresses.first().copied();
        let connection = Connection {
            source_ip: self.ip,
            identity: self.identity,
            caller: None,
            destination: SocketAddr::new(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), to.port),
        };
        let mut audited = None;
        for key in workload
            .authorization_policies
            .iter()
            .filter(|key| is_linkerd(key))
        {
            let denied = |reason: String| {
                Failure::Denied(Denial::new(
                    Cause::new(Code::Denied, mesh::policy_object(key)),
                    reason,
                ))
            };
            let missing = || {
                denied(
                    DenyReason::Missing {
                        policy: key.clone(),
                    }
                    .to_string(),
                )
            };
            let policy = xds.mesh.policy(key).ok_or_else(missing)?;
            let rules = policy.at_waypoints.as_ref();
            let rules = rules.and_then(|rules| {
                rules.compiled(|encoded| InboundPolicy::compile(&policy.namespace, encoded))
            });
            let rules = rules.ok_or_else(missing)?.as_ref();
            let rules =
                rules.map_err(|error| denied(format!("policy {key} is malformed: {error}")))?;
            match rules.decide(&connection, request) {
                InboundVerdict::Allowed => {}
                InboundVerdict::Audited(policy) => audited = Some(policy),
                InboundVerdict::Denied(reason) => return Err(denied(reason)),
                InboundVerdict::NoRoute => {
                    return Err(Failure::no_route(format_args!(
                        "no route of policy {key} matches"
                    )));
                }
            }
        }
        Ok(audited)
    }
}

/// The request as the endpoint will see it.
pub(crate) fn route_request<B>(request: &Request<B>, port: u16) -> RouteRequest<'_> {
    let (uri, headers) = (request.uri(), request.headers());
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    RouteRequest {
        method: request.method(),
        scheme: "http",
        authority: host
            .or(uri.authority().map(|authority| authority.as_str()))
            .unwrap_or_default(),
        port,
        path: uri.path(),
        query: uri.query(),
        headers,
        claims: None,
        downstream: None,
    }
}
