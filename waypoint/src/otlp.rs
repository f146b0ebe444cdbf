// SPDX-License-Identifier: Apache-2.0
//! Exports spans and log records to collectors with OTLP over gRPC.
//!
//! Requests queue them in an [`Exporter`], which never blocks. Collectors are mesh services, reached like any other
//! endpoint with the waypoint's own identity.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use hbone::wire::{Authority, ConnectRequest};
use http::Uri;
use hyper_util::rt::TokioIo;
use ops::export::Exporter;
use ops::metrics::Metrics;
use ops::workers::WorkerId;
use proto::opentelemetry::proto as otlp;
use proxy_core::otlp::Client;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint};

use crate::config::LocalInfo;
use crate::destination::{Destination, UnservedError};
use crate::failure::Failure;
use crate::listener::DownstreamPeer;
use crate::record::PeerLabels;
use crate::telemetry::Collector;
use crate::upstream::{self, UpstreamConnection};
use crate::waypoint::Waypoint;

use otlp::{common, logs, resource, trace};

/// Connect and request timeout for a collector.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of an exported string, because clients control some values.
const MAX_STRING_BYTES: usize = 2048;

/// The export queues for spans and log records.
pub struct Exporters {
    pub spans: Exporter<Arc<Collector>, trace::v1::Span>,
    pub records: Exporter<Arc<Collector>, logs::v1::LogRecord>,
}

impl Exporters {
    pub fn new(metrics: &Metrics) -> Self {
        Self {
            spans: Exporter::new("traces", metrics.clone()),
            records: Exporter::new("logs", metrics.clone()),
        }
    }
}

/// Exports queued items until the waypoint is dropped. Run it once, on `worker`.
pub fn run(waypoint: &Arc<Waypoint>, worker: WorkerId) -> impl Future<Output = ()> + use<> {
    let exporters = waypoint.recorder.exporters();
    let (spans, records) = (
        exporters.spans.take_dispatcher(),
        exporters.records.take_dispatcher(),
    );
    let resource = local_resource(&waypoint.local);
    // A weak reference, so that dropping the waypoint ends this task.
    let waypoint = Arc::downgrade(waypoint);
    let open = move |collector: &Arc<Collector>| Client {
        channel: channel_to(&waypoint, worker, collector),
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

/// A string value, truncated to `MAX_STRING_BYTES`.
pub fn string_value(value: &str) -> common::v1::AnyValue {
    let mut end = value.len().min(MAX_STRING_BYTES);
    while !value.is_char_boundary(end) {
        end -= 1;
    }
    common::v1::AnyValue {
        value: Some(common::v1::any_value::Value::StringValue(
            value[..end].to_owned(),
        )),
    }
}

/// A string attribute.
pub fn string_attr(key: &str, value: &str) -> common::v1::KeyValue {
    common::v1::KeyValue {
        key: key.to_owned(),
        value: Some(string_value(value)),
    }
}

/// An integer attribute.
pub fn int_attr(key: &str, value: u64) -> common::v1::KeyValue {
    let value = i64::try_from(value).unwrap_or(i64::MAX);
    common::v1::KeyValue {
        key: key.to_owned(),
        value: Some(common::v1::AnyValue {
            value: Some(common::v1::any_value::Value::IntValue(value)),
        }),
    }
}

fn channel_to(waypoint: &Weak<Waypoint>, worker: WorkerId, collector: &Arc<Collector>) -> Channel {
    let (waypoint, collector) = (Weak::clone(waypoint), Arc::clone(collector));
    let connector = tower::service_fn(move |_: Uri| {
        let (waypoint, collector) = (waypoint.upgrade(), Arc::clone(&collector));
        async move {
            let waypoint =
                waypoint.ok_or_else(|| io::Error::other("the waypoint has shut down"))?;
            let connection = Box::pin(connect(&waypoint, worker, &collector)).await;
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
    waypoint: &Waypoint,
    worker: WorkerId,
    collector: &Collector,
) -> Result<UpstreamConnection, Failure> {
    let Collector {
        namespace,
        hostname,
        port,
    } = collector;
    let destination = {
        let state = waypoint.state.read();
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
    let local = &waypoint.local;
    let downstream = DownstreamPeer {
        worker,
        addr: (local.address, 0).into(),
        identity: local.identity.clone(),
        request: ConnectRequest::new(Authority::Host(hostname.to_string(), *port)),
        source: PeerLabels::default(),
    };
    upstream::connect(waypoint, &downstream, &destination).await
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
