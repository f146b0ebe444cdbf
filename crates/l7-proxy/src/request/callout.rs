// SPDX-License-Identifier: Apache-2.0
//! Sends the callouts of plugins, with the proxy's own identity, to the service ports that Istio's cluster names denote.
//!
//! A plugin of the proxy's namespace, or of the whole proxy, may call each service that the proxy's namespace can see.
//! Any other plugin may call only its own namespace: as with a route, it must not borrow the identity of a shared waypoint.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use hbone::wire::Authority;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Body;
use l7_rules::cluster::ClusterName;
use l7_rules::route::Protocol;
use l7_rules::traffic::retry::RetryPolicy;
use l7_rules::traffic::timeouts::Timeouts;
use l7_rules::validate;
use ops::workers::{WorkerId, Workers};
use proxy_core::telemetry::WorkloadLabels;

use super::attempt::{Forwarder, Origin};
use super::oneshot::ResponseGuard;
use super::outgoing::OutgoingHead;
use super::target::UpstreamTarget;
use crate::body::{AnyBody, Error, Incoming, PollFrame};
use crate::downstream::{DownstreamPeer, PropagatedMetadata};
use crate::endpoints::Reach;
use crate::failure::Failure;
use crate::plugin::{Cluster, Environment};
use crate::proxy::Proxy;
use crate::telemetry::Recorder;

impl Environment for Proxy {
    fn node(&self) -> &serde_json::Value {
        &self.node
    }

    fn workers(&self) -> &Workers {
        &self.workers
    }

    fn recorder(&self) -> &Arc<Recorder> {
        &self.recorder
    }

    fn cluster(
        self: Arc<Self>,
        plugin: &str,
        worker: WorkerId,
        name: &str,
        protocol: Option<Protocol>,
    ) -> Result<Cluster, String> {
        let mut target = target(&self, plugin, name)?;
        target.protocol = protocol.unwrap_or(target.protocol);
        Ok(Box::new(move |request| {
            Box::pin(async move { send(&self, worker, target, request).await })
        }))
    }
}

fn target(proxy: &Proxy, plugin: &str, cluster: &str) -> Result<UpstreamTarget, String> {
    let name =
        ClusterName::parse(cluster).ok_or("it is not of the form outbound|PORT|SUBSET|HOST")?;
    let ClusterName { host, port, .. } = name;
    let xds = proxy.state.read();
    let namespace = plugin.split('/').nth(1).unwrap_or_default();
    let settings = xds.settings.as_ref();
    let is_trusted = namespace == proxy.local.namespace
        || settings.is_some_and(|settings| settings.plugins.contains(plugin));
    let visible = xds.mesh.services_by_host(host).filter(|service| {
        *service.namespace == *namespace
            || is_trusted && service.is_visible_to(Some(&proxy.local.namespace))
    });
    // Another namespace's ServiceEntry must not take over the host.
    let service = visible.min_by_key(|service| {
        let is_own = *service.namespace == *namespace;
        (service.entry.is_some(), !is_own, !service.canonical)
    });
    let service = service.ok_or_else(|| match is_trusted {
        true => "there is no such service".to_owned(),
        false => format!(
            "namespace {namespace} has no such service, and its plugins may call no other at this waypoint"
        ),
    })?;
    if service.ports.target(port).is_none() {
        return Err(format!("the service has no port {port}"));
    }

    let caller = if is_trusted {
        &proxy.local.namespace
    } else {
        namespace
    };
    let to = xds
        .cluster(service, name, caller)
        .map_err(|error| error.to_string())?;

    // A Service's port often keeps the name `https` when the server's TLS is off.
    if to.protocol == Protocol::Tls && to.policy.tls.is_none() && !service.is_kubernetes() {
        return Err(format!(
            "port {port} expects TLS, and no DestinationRule originates it"
        ));
    }
    Ok(UpstreamTarget::for_own_request(
        &proxy.endpoints,
        service,
        &to,
    ))
}

async fn send(
    proxy: &Proxy,
    worker: WorkerId,
    target: UpstreamTarget,
    request: Request<AnyBody>,
) -> Result<Response<AnyBody>, Failure> {
    let own_address = SocketAddr::new(proxy.local.address, 0);
    let peer = DownstreamPeer {
        reach: Reach::AnyCluster,
        worker,
        addr: own_address,
        identity: None,
        authority: Authority::from(own_address),
        scheme: "http",
        source: WorkloadLabels::default(),
        propagated: PropagatedMetadata::default(),
    };
    let forwarder = Forwarder {
        proxy,
        peer: &peer,
        origin: Origin::Proxy,
        target: target.for_request(request.headers()),
        retry: &RetryPolicy::safe(),
        deadlines: Timeouts::default().start(Instant::now()),
        pin: None,
        hash_key: None,
    };
    let (head, body) = request.into_parts();
    let path = head.uri.into_parts().path_and_query;
    let head = OutgoingHead {
        method: head.method,
        path: path.unwrap_or(http::uri::PathAndQuery::from_static("/")),
        headers: head.headers,
    };
    let version = forwarder.target.own_version();
    let request = head.into_request(version, forwarder.target.policy.tls.as_deref());
    let (mut response, guard) = forwarder.send_once(version, request.map(|()| body)).await?;
    validate::remove_hop_by_hop(response.headers_mut());
    let guard = Some(guard);
    Ok(response.map(|inner| CalloutBody { inner, guard }.boxed_unsync()))
}

/// A response body that returns its connection to the pool when it has been read.
struct CalloutBody {
    inner: Incoming,
    guard: Option<ResponseGuard>,
}

impl Body for CalloutBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx)).transpose()?;
        let is_end = frame.as_ref().is_none_or(|frame| frame.is_trailers());
        if let Some(guard) = self.guard.take_if(|_| is_end) {
            guard.lease.release();
        }
        Poll::Ready(frame.map(Ok))
    }
}
