// SPDX-License-Identifier: Apache-2.0
//! Exports spans and log records to collectors with OTLP.
//!
//! Requests queue them in an [`ops::export::Exporter`], which never blocks. Collectors are mesh services, reached like any other
//! endpoint with the waypoint's own identity.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use hbone::wire::Authority;
use l7_rules::cluster::ClusterName;
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::tls::TlsSettings;
use mesh::Collector;
use ops::workers::WorkerId;
use proto::opentelemetry::proto::common::v1::KeyValue;
use proxy_core::telemetry::WorkloadLabels;
use proxy_core::telemetry::otlp::{Client, string_attr};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::connect;
use crate::connect::UpstreamConnection;
use crate::destination::Destination;
use crate::downstream::{DownstreamPeer, PropagatedMetadata};
use crate::endpoints::{ClientTarget, Reach};
use crate::local::LocalInfo;
use crate::proxy::Proxy;
use crate::state::UnservedError;

/// Exports queued items until the waypoint is dropped. Run it once, on `worker`.
pub fn run(proxy: &Arc<Proxy>, worker: WorkerId) -> impl Future<Output = ()> + use<> {
    let exporters = &proxy.recorder.exporters;
    let spans = exporters.spans.take_dispatcher();
    let records = exporters.records.take_dispatcher();
    let resource = local_resource(&proxy.local);
    // A weak reference, so that dropping the waypoint ends this task.
    let proxy = Arc::downgrade(proxy);
    let open = move |collector: &Arc<Collector>| {
        let proxy = Weak::clone(&proxy);
        let target = Arc::clone(collector);
        Client::new(collector, resource.clone(), move || {
            let proxy = proxy.upgrade();
            let collector = Arc::clone(&target);
            async move {
                let proxy = proxy.ok_or_else(|| io::Error::other("the waypoint has shut down"))?;
                Box::pin(connect(&proxy, worker, collector)).await
            }
        })
    };
    async move {
        if let (Some(spans), Some(records)) = (spans, records) {
            tokio::join!(spans.run(&open), records.run(&open));
        }
    }
}

/// The OTLP resource attributes that identify this waypoint.
fn local_resource(local: &LocalInfo) -> Vec<KeyValue> {
    let name = format!("{}.{}", local.gateway, local.namespace);
    vec![
        string_attr("service.name", &name),
        string_attr("k8s.cluster.name", &local.cluster_id),
        string_attr("k8s.namespace.name", &local.namespace),
        string_attr("k8s.pod.name", &local.pod),
    ]
}

/// A collector's service, with the traffic policy that a route to it would have.
fn resolve(proxy: &Proxy, collector: &Collector) -> io::Result<Destination> {
    let xds = proxy.state.read();
    let unknown = || io::Error::other(UnservedError::UnknownHost(collector.hostname.to_string()));
    let service = collector.service(&xds.mesh).ok_or_else(unknown)?;

    let name = ClusterName {
        host: &collector.hostname,
        port: collector.port,
        subset: "",
    };
    let to = xds
        .cluster(service, name, &proxy.local.namespace)
        .map_err(io::Error::other)?;
    Ok(Destination::Routed {
        service: Arc::clone(service),
        port: to.port,
        policy: to.policy,
        caller: None,
        consumer: None,
    })
}

/// Connects to a collector with the waypoint's own identity.
async fn connect(
    proxy: &Arc<Proxy>,
    worker: WorkerId,
    collector: Arc<Collector>,
) -> io::Result<CollectorStream> {
    let Collector { hostname, port, .. } = &*collector;
    let destination = resolve(proxy, &collector)?;
    let local = &proxy.local;
    let downstream = DownstreamPeer {
        reach: Reach::AnyCluster,
        scheme: "http",
        worker,
        addr: (local.address, 0).into(),
        identity: Some(local.identity.clone()),
        authority: Authority::Host(hostname.to_string(), *port),
        propagated: PropagatedMetadata::default(),
        source: WorkloadLabels::default(),
    };
    let tls = destination.policy().tls.clone();
    let version = tls.as_ref().map(|_| match collector.http_path {
        Some(_) => HttpVersion::Http1,
        None => HttpVersion::Http2,
    });
    let connection = connect::connect_for(
        proxy,
        &downstream,
        None,
        &destination,
        ClientTarget::default(),
        version,
    )
    .await;
    Ok(CollectorStream {
        connection: connection.map_err(io::Error::other)?,
        proxy: Arc::downgrade(proxy),
        collector,
        tls,
    })
}

/// A connection to a collector. It fails once the collector has other TLS settings.
struct CollectorStream {
    connection: UpstreamConnection,
    proxy: Weak<Proxy>,
    collector: Arc<Collector>,
    tls: Option<Arc<TlsSettings>>,
}

impl AsyncRead for CollectorStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for CollectorStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(proxy) = self.proxy.upgrade()
            && resolve(&proxy, &self.collector)?.policy().tls != self.tls
        {
            return Poll::Ready(Err(io::Error::other(
                "the collector's TLS settings have changed",
            )));
        }
        Pin::new(&mut self.get_mut().connection.stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().connection.stream).poll_shutdown(cx)
    }
}
