// SPDX-License-Identifier: Apache-2.0
//! Exports spans and log records to collectors with OTLP over gRPC.
//!
//! Requests queue them in an [`ops::export::Exporter`], which never blocks. Collectors are mesh services, reached like any other
//! endpoint with the waypoint's own identity.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use hbone::wire::Authority;
use http::Uri;
use hyper_util::rt::TokioIo;
use l7_rules::telemetry::Collector;
use ops::workers::WorkerId;
use proto::opentelemetry::proto::resource;
use proxy_core::otlp::Client;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint};

use crate::connect;
use crate::connect::UpstreamConnection;
use crate::destination::Destination;
use crate::downstream::{DownstreamPeer, PropagatedMetadata};
use crate::failure::Failure;
use crate::labels::PeerLabels;
use crate::local::LocalInfo;
use crate::proxy::Proxy;
use crate::state::UnservedError;
use crate::telemetry::records::string_attr;

/// Connect and request timeout for a collector.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Exports queued items until the waypoint is dropped. Run it once, on `worker`.
pub fn run(proxy: &Arc<Proxy>, worker: WorkerId) -> impl Future<Output = ()> + use<> {
    let exporters = proxy.recorder.exporters();
    let (spans, records) = (
        exporters.spans.take_dispatcher(),
        exporters.records.take_dispatcher(),
    );
    let resource = local_resource(&proxy.local);
    // A weak reference, so that dropping the waypoint ends this task.
    let proxy = Arc::downgrade(proxy);
    let open = move |collector: &Arc<Collector>| Client {
        channel: channel_to(&proxy, worker, collector),
        resource: resource.clone(),
    };
    async move {
        if let (Some(spans), Some(records)) = (spans, records) {
            tokio::join!(spans.run(&open), records.run(&open));
        }
    }
}

/// The OTLP resource that identifies this waypoint.
fn local_resource(local: &LocalInfo) -> resource::v1::Resource {
    let name = format!("{}.{}", local.gateway, local.namespace);
    resource::v1::Resource {
        attributes: vec![
            string_attr("service.name", &name),
            string_attr("k8s.cluster.name", &local.cluster_id),
            string_attr("k8s.namespace.name", &local.namespace),
            string_attr("k8s.pod.name", &local.pod),
        ],
    }
}

fn channel_to(proxy: &Weak<Proxy>, worker: WorkerId, collector: &Arc<Collector>) -> Channel {
    let (proxy, collector) = (Weak::clone(proxy), Arc::clone(collector));
    let connector = tower::service_fn(move |_: Uri| {
        let (proxy, collector) = (proxy.upgrade(), Arc::clone(&collector));
        async move {
            let proxy = proxy.ok_or_else(|| io::Error::other("the waypoint has shut down"))?;
            let connection = Box::pin(connect(&proxy, worker, &collector)).await;
            let connection = connection.map_err(io::Error::other)?;
            Ok::<_, io::Error>(TokioIo::new(CollectorStream(connection)))
        }
    });
    Endpoint::from_static("http://collector")
        .timeout(EXPORT_TIMEOUT)
        .connect_timeout(EXPORT_TIMEOUT)
        .connect_with_connector_lazy(connector)
}

/// Connects to a collector with the waypoint's own identity.
async fn connect(
    proxy: &Proxy,
    worker: WorkerId,
    collector: &Collector,
) -> Result<UpstreamConnection, Failure> {
    let Collector {
        namespace,
        hostname,
        port,
    } = collector;
    let destination = {
        let state = proxy.state.read();
        let service = match &**namespace {
            "" => state.mesh.services_by_host(hostname).next(),
            namespace => state.mesh.service(namespace, hostname),
        };
        let service = service.cloned();
        let unknown = || Failure::from(UnservedError::UnknownHost(hostname.to_string()));
        Destination::Routed {
            service: service.ok_or_else(unknown)?,
            port: *port,
            policy: Arc::default(),
            caller: None,
        }
    };
    let local = &proxy.local;
    let downstream = DownstreamPeer {
        worker,
        addr: (local.address, 0).into(),
        identity: Some(local.identity.clone()),
        authority: Authority::Host(hostname.to_string(), *port),
        propagated: PropagatedMetadata::default(),
        source: PeerLabels::default(),
    };
    connect::connect(proxy, &downstream, &destination).await
}

/// A collector connection, with the guards that must live as long as it does.
struct CollectorStream(UpstreamConnection);

impl AsyncRead for CollectorStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for CollectorStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().0.stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().0.stream).poll_shutdown(cx)
    }
}
