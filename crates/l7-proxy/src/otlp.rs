// SPDX-License-Identifier: Apache-2.0
//! Exports spans and log records to collectors with OTLP over gRPC.
//!
//! Requests queue them in an [`ops::export::Exporter`], which never blocks. Collectors are mesh services, reached like any other
//! endpoint with the waypoint's own identity.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use hbone::wire::Authority;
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
use crate::failure::Failure;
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
        let (proxy, collector) = (Weak::clone(&proxy), Arc::clone(collector));
        Client::new(resource.clone(), move || {
            let (proxy, collector) = (proxy.upgrade(), Arc::clone(&collector));
            async move {
                let proxy = proxy.ok_or_else(|| io::Error::other("the waypoint has shut down"))?;
                let connection = Box::pin(connect(&proxy, worker, &collector)).await;
                connection.map(CollectorStream).map_err(io::Error::other)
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

/// Connects to a collector with the waypoint's own identity.
async fn connect(
    proxy: &Proxy,
    worker: WorkerId,
    collector: &Collector,
) -> Result<UpstreamConnection, Failure> {
    let Collector { hostname, port, .. } = collector;
    let service = collector.service(&proxy.state.read().mesh).cloned();
    let unknown = || Failure::from(UnservedError::UnknownHost(hostname.to_string()));
    let destination = Destination::Routed {
        service: service.ok_or_else(unknown)?,
        port: *port,
        policy: Arc::default(),
        caller: None,
        consumer: None,
    };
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
    connect::connect(proxy, &downstream, &destination, ClientTarget::default()).await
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
