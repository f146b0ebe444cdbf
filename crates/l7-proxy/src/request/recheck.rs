// SPDX-License-Identifier: Apache-2.0
//! Authorizes a running request again whenever the policies may have changed: a response, a stream or an upgraded connection.
//! That does not verify the JWT or call ext_authz again.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, Method};
use l7_rules::authz::jwt::VerifiedJwt;
use l7_rules::authz::rbac::{AccessContext, Assumption, RequestAttrs};
use l7_rules::route;
use serde_json::{Map, Value};
use tokio::sync::watch;

use super::uri::NormalizedUri;
use crate::downstream::{DownstreamConnection, DownstreamPeer};
use crate::failure::{Denial, Failure};
use crate::local::LocalInfo;
use crate::policy::cross_namespace::CrossNamespaceBackend;
use crate::policy::inbound::{self, InboundCaller};
use crate::policy::request_rules::{Credentials, EndpointRules};
use crate::policy::{EffectivePolicies, endpoint, network};
use crate::state::XdsState;

/// Ends with the reason, once a request is denied.
pub(super) type Revocation = Pin<Box<dyn Future<Output = Arc<str>> + Send + Sync>>;

/// Whose policies judge a request.
#[derive(Clone)]
pub(super) enum View {
    /// Those of the connection's destination.
    Connection,
    /// Those of a further guard of a detour.
    Further(usize),
    /// Those of the backend of a cross-namespace route.
    Backend(Box<route::Destination>),
}

/// A request as it was authorized.
pub(super) struct AdmittedRequest {
    view: View,
    method: Method,
    uri: NormalizedUri,
    /// `None` if no policy read them at the time. A later condition on one then counts in the request's favour.
    headers: Option<HeaderMap>,
    claims: Option<Arc<Map<String, Value>>>,
    remote_ip: Option<IpAddr>,
}

/// A request as it was sent to an endpoint.
pub(super) struct SentRequest {
    pub(super) endpoint: mesh::Endpoint,
    pub(super) head: http::Request<()>,
    pub(super) credentials: Credentials,
}

impl SentRequest {
    /// `None` also for an endpoint that has only a host name.
    fn flow(&self, downstream: &DownstreamConnection) -> Option<network_policy::WaypointCall> {
        let (xds, local) = (downstream.proxy.state.read(), &downstream.proxy.local);
        let workload = xds
            .mesh
            .workload(&self.endpoint.workload)
            .filter(|workload| workload.network == local.network)?;
        let ip = workload
            .addresses
            .iter()
            .min_by_key(|ip| ip.is_ipv4() != local.address.is_ipv4())?;
        network::call(
            &xds,
            local,
            downstream.tracked.attrs().into(),
            workload,
            (*ip, self.endpoint.port).into(),
        )
    }

    fn check(
        &self,
        xds: &XdsState,
        local: &LocalInfo,
        caller: InboundCaller<'_>,
    ) -> Result<(), Failure> {
        let Self { endpoint, head, .. } = self;
        caller.check(xds, endpoint, Some(head))?;
        if let Some(checks) = &self.credentials.checks
            && let Some(reason) = endpoint::denial(xds, local, caller, checks, endpoint)
        {
            return Err(Failure::Denied(Denial::other(reason)));
        }

        let workload = xds.mesh.workload(&endpoint.workload);
        if let Some(rules) =
            workload.and_then(|workload| EndpointRules::find(xds, local, workload, endpoint.port))
        {
            let request = inbound::route_request(head, endpoint.port);
            rules.check_request(caller, &self.credentials, &request)?;
        }
        Ok(())
    }
}

impl AdmittedRequest {
    pub(super) fn copy(
        view: View,
        policies: &EffectivePolicies,
        peer: &DownstreamPeer,
        head: &Parts,
        uri: &NormalizedUri,
        jwt: Option<&VerifiedJwt>,
    ) -> Self {
        let settings = &policies.settings;
        Self {
            view,
            method: head.method.clone(),
            uri: uri.clone(),
            headers: Some(head.headers.clone()),
            claims: jwt.map(|jwt| Arc::new(jwt.claims.clone())),
            remote_ip: settings.remote_ip(peer.addr.ip(), peer.identity.as_ref(), &head.headers),
        }
    }

    /// The usual form, for which nothing is copied.
    pub(super) fn without_headers(
        method: Method,
        uri: NormalizedUri,
        credentials: &Credentials,
    ) -> Self {
        Self {
            view: View::Connection,
            method,
            uri,
            headers: None,
            claims: credentials.claims.clone(),
            remote_ip: credentials.remote_ip,
        }
    }

    /// The reason why the request is denied now, if it is. Missing configuration does not end it.
    fn denial(&self, xds: &XdsState, downstream: &DownstreamConnection) -> Option<Arc<str>> {
        let no_headers = HeaderMap::new();
        let decide = |policies: &EffectivePolicies, attrs| {
            if self.claims.is_none() && policies.requires_token() {
                return Some("it has no verified token, and one is now required".into());
            }
            let lacks_headers = self.headers.is_none() && policies.reads_headers();
            let request = RequestAttrs {
                method: self.method.as_str(),
                authority: &self.uri.authority,
                path: &self.uri.path,
                query: self.uri.query.as_deref(),
                headers: self.headers.as_ref().unwrap_or(&no_headers),
                jwt: self.claims.as_deref(),
                assumption: lacks_headers.then_some(Assumption::Permissive),
            };
            let access = AccessContext {
                remote_ip: self.remote_ip,
                ..policies.http_context(attrs, request)
            };
            let verdict = policies.decide(&access).verdict;
            verdict.is_denied().then(|| verdict.to_string().into())
        };

        let connection = downstream.tracked.attrs();
        let attrs = match self.view {
            View::Further(index) => &connection.further()[index],
            View::Connection | View::Backend(_) => connection,
        };
        let policies = EffectivePolicies::of(xds, attrs).ok()?;
        let View::Backend(to) = &self.view else {
            return decide(&policies, attrs);
        };
        match CrossNamespaceBackend::lookup(xds, connection, to) {
            Ok(backend) => decide(&backend.policies, &backend.attrs),
            Err(denial) => Some(denial.text),
        }
    }
}

/// A request that is being forwarded.
pub(super) struct Running {
    /// Has seen no change since the request's policies were looked up.
    changes: watch::Receiver<u64>,
    admitted: Vec<AdmittedRequest>,
    /// Set once the endpoint has responded.
    pub(super) sent: Option<SentRequest>,
}

impl Running {
    pub(super) fn new(changes: watch::Receiver<u64>, admitted: Vec<AdmittedRequest>) -> Self {
        Self {
            changes,
            admitted,
            sent: None,
        }
    }

    /// Waits until the request is denied, and returns the reason. Cancel safe.
    pub(super) async fn denied(&mut self, downstream: &DownstreamConnection) -> Arc<str> {
        let proxy = &downstream.proxy;
        let flow = self
            .sent
            .as_ref()
            .and_then(|sent| sent.flow(downstream))
            .map(Box::new);
        loop {
            // Cannot fail: the sender is part of the state, which the connection keeps alive.
            let _ = self.changes.changed().await;

            let xds = proxy.state.read();
            let caller = downstream.tracked.attrs().into();
            let at_endpoint = || {
                Some(
                    self.sent
                        .as_ref()?
                        .check(&xds, &proxy.local, caller)
                        .err()?
                        .to_string()
                        .into(),
                )
            };
            let on_network = || Some(network::recheck(&xds, &proxy.local, flow.as_ref()?)?.text);
            let denial = self
                .admitted
                .iter()
                .find_map(|request| request.denial(&xds, downstream));
            if let Some(reason) = denial.or_else(at_endpoint).or_else(on_network) {
                return reason;
            }
        }
    }

    pub(super) fn into_revocation(mut self, downstream: Arc<DownstreamConnection>) -> Revocation {
        Box::pin(async move { self.denied(&downstream).await })
    }
}
