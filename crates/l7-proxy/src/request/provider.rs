// SPDX-License-Identifier: Apache-2.0
//! Sends a check to an authorizer or a rate limit server, with the proxy's own identity, and reads the whole response.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, response};
use http_body_util::{BodyExt as _, Limited};
use l7_rules::authz::ext_authz::{CheckError, MAX_RESPONSE_BYTES};
use l7_rules::cluster::{ClusterError, ClusterName};
use l7_rules::provider::{CheckCall, ProviderService};
use l7_rules::rate_limit::ServerError;
use l7_rules::route::{self, Protocol};
use l7_rules::traffic::retry::RetryPolicy;
use l7_rules::traffic::timeouts::Timeouts;
use tokio::time::timeout;

use super::attempt::{Forwarder, Origin};
use super::outgoing::OutgoingHead;
use super::target::UpstreamTarget;
use crate::body;
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::proxy::Proxy;

/// Why a check produced no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckFailure {
    #[error("{0}")]
    Upstream(#[from] Failure),
    #[error("{0}")]
    Invalid(#[from] CheckError),
    #[error("{0}")]
    RateLimit(#[from] ServerError),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("{0}")]
    UnknownService(String),
    #[error("{0}")]
    Cluster(#[from] ClusterError),
    #[error("the response is incomplete or larger than {MAX_RESPONSE_BYTES} bytes: {0}")]
    Body(body::Error),
}

#[derive(Clone, Copy)]
pub(super) struct Provider<'a> {
    pub(super) service: &'a ProviderService,
    /// Set for a route's authorizer. A provider of the mesh is looked up by its host name.
    pub(super) destination: Option<&'a route::Destination>,
    pub(super) is_grpc: bool,
}

pub(super) struct Reply {
    pub(super) head: response::Parts,
    pub(super) body: Bytes,
    pub(super) trailers: Option<HeaderMap>,
}

impl Provider<'_> {
    pub(super) async fn call(
        self,
        downstream: &DownstreamConnection,
        call: CheckCall,
    ) -> Result<Reply, CheckFailure> {
        let DownstreamConnection { proxy, peer, .. } = downstream;
        let forwarder = Forwarder {
            proxy,
            peer,
            origin: Origin::Proxy,
            target: self.target(proxy)?,
            retry: &RetryPolicy::safe(),
            deadlines: Timeouts::default().start(Instant::now()),
            pin: None,
            hash_key: None,
        };
        let version = forwarder.target.own_version();
        let request = OutgoingHead {
            method: call.method,
            path: call.path,
            headers: call.headers,
        };

        let round_trip = async {
            let mut has_retried = false;
            let (response, guard) = loop {
                let tls = forwarder.target.policy.tls.as_deref();
                let request = request.clone().into_request(version, tls);
                let request = request.map(|()| body::text(call.body.clone()));
                match forwarder.send_once(version, request).await {
                    // A check changes nothing but a counter, and may have raced with the close of a pooled connection.
                    Err(Failure::Http { .. }) if !has_retried => has_retried = true,
                    result => break result?,
                }
            };
            let (parts, body) = response.into_parts();
            let read = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            let read = read.map_err(CheckFailure::Body)?;
            guard.lease.release();
            Ok(Reply {
                head: parts,
                trailers: read.trailers().cloned(),
                body: read.to_bytes(),
            })
        };
        let result = timeout(self.service.timeout, Box::pin(round_trip)).await;
        result.unwrap_or(Err(CheckFailure::Timeout(self.service.timeout)))
    }

    /// Resolves the provider's service.
    fn target(self, proxy: &Proxy) -> Result<UpstreamTarget, CheckFailure> {
        let xds = proxy.state.read();
        let (namespace, host) = (&*self.service.namespace, &*self.service.hostname);
        let lookup_namespace = match namespace {
            "" => &*proxy.local.namespace,
            namespace => namespace,
        };
        let mut candidates = xds.mesh.services_by_host(host);
        let service = match (xds.mesh.service(lookup_namespace, host), namespace) {
            (Some(service), _) => Ok(service),
            (None, "") => match (candidates.next(), candidates.next()) {
                (Some(service), None) => Ok(service),
                (None, _) => Err(format!("unknown service {host}")),
                (Some(_), Some(_)) => Err(format!("several namespaces have a service {host}")),
            },
            (None, namespace) => Err(format!("unknown service {namespace}/{host}")),
        };
        let service = service.map_err(CheckFailure::UnknownService)?;

        let name = ClusterName {
            host,
            port: self.service.port,
            subset: "",
        };
        let mut to = match self.destination {
            Some(to) => to.clone(),
            None => xds.cluster(service, name, &proxy.local.namespace)?,
        };
        to.protocol = match to.protocol {
            _ if self.is_grpc => Protocol::Grpc,
            Protocol::Http2 => Protocol::Http2,
            _ => Protocol::Http1,
        };
        Ok(UpstreamTarget::for_own_request(
            &proxy.endpoints,
            service,
            &to,
        ))
    }
}
