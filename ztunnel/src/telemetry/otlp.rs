// SPDX-License-Identifier: Apache-2.0
//! Exports access logs to OpenTelemetry collectors over OTLP.
//!
//! Workers enqueue a record when a connection closes, and the main thread sends it. A collector is a mesh service.
//! ztunnel connects to it in plaintext from its own network namespace, because it has no mesh identity.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use mesh::balance::{EndpointAddress, choose_address, eligible_endpoints, pick_p2c, preferred};
use mesh::{Collector, NoEndpoint, PickContext, PortRule, Workload};
use ops::export::ExportDispatcher;
use proto::opentelemetry::proto::common::v1::KeyValue;
use proto::opentelemetry::proto::logs::v1::LogRecord;
use proxy_core::telemetry::otlp::{Client, int_attr, string_attr, string_value, unix_nanos};
use spiffe::{SpiffeId, TrustDomain};
use tokio::net::TcpStream;

use super::ConnectionLabels;
use crate::config::NodeConfig;
use crate::endpoints::EndpointTracker;
use crate::mesh_state::MeshState;

/// Resolves a collector's service to an endpoint address.
#[derive(Clone)]
pub(crate) struct CollectorResolver {
    pub mesh: Arc<MeshState>,
    pub endpoints: Arc<EndpointTracker>,
    /// This node's network. An address in another network may belong to a different workload here.
    pub network: Arc<str>,
}

/// Sends queued records for the lifetime of the process.
pub(crate) async fn run(
    dispatcher: ExportDispatcher<Arc<Collector>, LogRecord>,
    resolver: CollectorResolver,
    node: &NodeConfig,
) {
    let resource = build_resource(node);
    let open = |collector: &Arc<Collector>| {
        let resolver = resolver.clone();
        let target = Arc::clone(collector);
        Client::new(collector, resource.clone(), move || {
            let address = resolver.resolve(&target).map_err(io::Error::other);
            async move { TcpStream::connect(address?).await }
        })
    };
    dispatcher.run(open).await;
}

impl CollectorResolver {
    /// Picks an endpoint of a collector.
    fn resolve(&self, collector: &Collector) -> Result<SocketAddr, String> {
        let store = self.mesh.read();
        let service = collector
            .service(&store)
            .ok_or_else(|| format!("{} is not a service of the mesh", collector.hostname))?;
        let health = self.endpoints.health();
        let context = PickContext {
            health: &health,
            tried: &[],
            now: Instant::now(),
        };
        // A placeholder client on this network, without identity or locality.
        let placeholder =
            SpiffeId::new(&TrustDomain::default(), "-", "-").map_err(|e| e.to_string())?;
        let mut source = Workload::new("", "", placeholder);
        source.network = self.network.clone();
        let (port, rule) = (collector.port, PortRule::Defined);
        let all = eligible_endpoints(&store, service, &source, port, rule, &[]);
        let mut endpoints = all.map_err(|error| format!("{}: {error}", collector.hostname))?;
        endpoints.retain(|(workload, _)| workload.network == self.network);
        if endpoints.is_empty() {
            return Err(format!(
                "{} has no endpoint on this network ({:?})",
                collector.hostname, self.network
            ));
        }
        let chosen = pick_p2c(
            &preferred(endpoints, service, &source, context),
            |(workload, _)| u64::from(workload.capacity),
            |_| 0,
            &mut rand::rng(),
        );
        let (workload, port) =
            chosen.ok_or_else(|| format!("{}: {}", collector.hostname, NoEndpoint::NoCapacity))?;
        let unspecified = IpAddr::from([0, 0, 0, 0]);
        match choose_address(workload, Some(service), unspecified) {
            EndpointAddress::Ip(ip) => Ok(SocketAddr::new(ip, port)),
            EndpointAddress::Hostname(_) | EndpointAddress::Unreachable => Err(format!(
                "{}: {} has no address",
                collector.hostname, workload.uid
            )),
        }
    }
}

/// The OTLP resource attributes that describe this ztunnel.
fn build_resource(node: &NodeConfig) -> Vec<KeyValue> {
    let attributes = [
        ("service.name", "ztunnel"),
        ("k8s.cluster.name", &*node.cluster_id),
        ("k8s.namespace.name", node.pod_namespace.as_str()),
        ("k8s.pod.name", node.pod_name.as_str()),
        ("k8s.node.name", node.name.as_deref().unwrap_or_default()),
    ];
    let attributes = attributes.into_iter();
    let known = attributes.filter(|(_, value)| !value.is_empty());
    known.map(|(key, value)| string_attr(key, value)).collect()
}

/// A closed connection, as input for its log record.
pub(crate) struct ClosedConnection<'c> {
    pub labels: &'c ConnectionLabels,
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub authority: Option<&'c str>,
    pub duration: Duration,
    /// Bytes sent and received by the pod.
    pub bytes: [u64; 2],
    pub flag: &'static str,
    pub error: Option<String>,
}

/// Builds the OTLP record of a connection, with the field names of the access log.
pub(crate) fn record(closed: &ClosedConnection<'_>) -> LogRecord {
    let labels = closed.labels;
    let (from, to) = (&labels.source, &labels.destination);
    let service = labels.service.as_ref();
    let identity = |id: Option<&SpiffeId>| id.map(|id| id.as_str().to_owned());
    let texts = [
        ("src.addr", Some(closed.source.to_string())),
        ("src.workload", from.log_name().map(str::to_owned)),
        ("src.namespace", Some(from.standard.namespace.to_string())),
        ("src.identity", identity(labels.source_identity())),
        ("dst.addr", Some(closed.destination.to_string())),
        ("dst.hbone_addr", closed.authority.map(str::to_owned)),
        (
            "dst.service",
            service.map(|service| service.hostname.to_string()),
        ),
        ("dst.workload", to.log_name().map(str::to_owned)),
        ("dst.namespace", Some(to.standard.namespace.to_string())),
        ("dst.identity", identity(labels.destination_identity())),
        ("direction", Some(labels.reporter.direction().to_owned())),
        (
            "connection_security_policy",
            Some(labels.security.as_str().to_owned()),
        ),
        ("response_flags", Some(closed.flag.to_owned())),
        ("error", closed.error.clone()),
    ];
    let texts = texts
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)));
    let texts = texts.filter(|(_, value)| !value.is_empty());
    let mut attributes: Vec<KeyValue> =
        texts.map(|(key, value)| string_attr(key, &value)).collect();
    let milliseconds = u64::try_from(closed.duration.as_millis()).unwrap_or(u64::MAX);
    let [sent, received] = closed.bytes;
    attributes.extend([
        int_attr("bytes_sent", sent),
        int_attr("bytes_recv", received),
        int_attr("duration_ms", milliseconds),
    ]);
    let start = SystemTime::now().checked_sub(closed.duration);
    LogRecord {
        time_unix_nano: start.map_or(0, unix_nanos),
        body: Some(string_value("connection complete")),
        attributes,
        ..LogRecord::default()
    }
}

#[cfg(test)]
mod tests {
    use mesh::{Service, Store};
    use ops::export::Exporter;
    use ops::metrics::Metrics;
    use proto::opentelemetry::proto::collector::logs::v1::logs_service_server::{
        LogsService, LogsServiceServer,
    };
    use proto::opentelemetry::proto::collector::logs::v1::{
        ExportLogsPartialSuccess, ExportLogsServiceRequest, ExportLogsServiceResponse,
    };
    use proto::opentelemetry::proto::common::v1::any_value::Value;
    use proxy_core::telemetry::WorkloadLabels;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::telemetry::{PeerLabels, Reporter, Security};

    /// A collector that keeps each request, and reports one record of it as rejected.
    struct MockCollector(mpsc::UnboundedSender<ExportLogsServiceRequest>);

    #[tonic::async_trait]
    impl LogsService for MockCollector {
        async fn export(
            &self,
            request: Request<ExportLogsServiceRequest>,
        ) -> Result<Response<ExportLogsServiceResponse>, Status> {
            self.0.send(request.into_inner()).expect("is read");
            Ok(Response::new(ExportLogsServiceResponse {
                partial_success: Some(ExportLogsPartialSuccess {
                    rejected_log_records: 1,
                    error_message: "too old".to_owned(),
                }),
            }))
        }
    }

    fn labels() -> ConnectionLabels {
        let peer = |name: &str| PeerLabels {
            pod: format!("{name}-0").into(),
            standard: WorkloadLabels {
                namespace: "shop".into(),
                principal: SpiffeId::new(&TrustDomain::default(), "shop", name).ok(),
                ..WorkloadLabels::default()
            },
            ..PeerLabels::default()
        };
        ConnectionLabels {
            protocol: network_policy::Protocol::Tcp,
            is_detour: false,
            reporter: Reporter::Source,
            source: peer("web"),
            destination: peer("cart"),
            service: None,
            security: Security::MutualTls,
        }
    }

    fn closed(labels: &ConnectionLabels) -> ClosedConnection<'_> {
        ClosedConnection {
            labels,
            source: SocketAddr::from(([10, 0, 0, 1], 1234)),
            destination: SocketAddr::from(([10, 0, 0, 2], 15008)),
            authority: Some("10.0.0.2:80"),
            duration: Duration::from_millis(12),
            bytes: [7, 9],
            flag: "DENY",
            error: Some("policy".to_owned()),
        }
    }

    fn node() -> NodeConfig {
        NodeConfig {
            name: Some("node-a".into()),
            network: "".into(),
            cluster_id: "c".into(),
            instance_ip: None,
            pod_name: "ztunnel-x".to_owned(),
            pod_namespace: "istio-system".to_owned(),
            istio_version: String::new(),
            metadata: std::collections::BTreeMap::new(),
        }
    }

    fn format_attributes(attributes: &[KeyValue]) -> Vec<String> {
        let formatted = attributes.iter().map(|kv| {
            let value = kv.value.as_ref().and_then(|value| value.value.clone());
            match value {
                Some(Value::StringValue(text)) => format!("{}={text}", kv.key),
                Some(Value::IntValue(number)) => format!("{}={number}", kv.key),
                other => format!("{}={other:?}", kv.key),
            }
        });
        formatted.collect()
    }

    /// Adds a collector endpoint with this address and network.
    fn add_collector(mesh: &MeshState, address: SocketAddr, network: &str) {
        mesh.update(|store| {
            let mut service = Service::new("obs", "otel.obs");
            service.ports = [(4317, address.port())].into_iter().collect();
            let identity = SpiffeId::new(&TrustDomain::default(), "obs", "otel").expect("is valid");
            let mut workload = Workload::new("c//Pod/obs/otel", "obs", identity);
            workload.network = network.into();
            workload.addresses = [address.ip()].into();
            workload.services = [mesh::workload::Membership {
                service: service.key(),
                ports: service.ports.clone(),
            }]
            .into();
            store.upsert_service(service);
            store.upsert_workload(workload)
        });
    }

    #[tokio::test]
    async fn records_are_exported_to_a_collector_in_the_mesh() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("binds");
        let address = listener.local_addr().expect("is bound");
        let (sender, mut requests) = mpsc::unbounded_channel();
        let incoming = tonic::transport::server::TcpIncoming::from(listener);
        let mut server = tonic::transport::Server::builder();
        let server = server.add_service(LogsServiceServer::new(MockCollector(sender)));
        tokio::spawn(server.serve_with_incoming(incoming));

        let metrics = Metrics::default();
        let mesh = Arc::new(MeshState::new(Store::new(None)));
        let resolver = CollectorResolver {
            mesh: Arc::clone(&mesh),
            endpoints: EndpointTracker::new(&metrics),
            network: "".into(),
        };
        let exporter = Exporter::new("logs", metrics.clone());
        let dispatcher = exporter.take_dispatcher().expect("once");
        let task_resolver = resolver.clone();
        tokio::spawn(async move { run(dispatcher, task_resolver, &node()).await });
        let collector = Arc::new(Collector {
            namespace: "".into(),
            hostname: "otel.obs".into(),
            port: 4317,
            headers: Box::default(),
            http_path: None,
            timeout: None,
        });
        let labels = labels();
        // The collector is not known yet.
        exporter.enqueue(Arc::clone(&collector), record(&closed(&labels)));
        let wait_for_counter = async |name: &str| {
            let counted = async {
                while metrics.counters(name).values().all(|count| *count == 0) {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            let counted = tokio::time::timeout(Duration::from_secs(60), counted);
            counted.await.expect(name);
        };
        wait_for_counter("culvert_telemetry_retries_total").await;
        // An endpoint in another network is not used.
        add_collector(&mesh, address, "elsewhere");
        assert_eq!(
            resolver
                .resolve(&collector)
                .expect_err("not on this network"),
            "otel.obs has no endpoint on this network (\"\")"
        );
        add_collector(&mesh, address, "");
        exporter.enqueue(collector, record(&closed(&labels)));
        let request = tokio::time::timeout(Duration::from_secs(60), requests.recv()).await;
        let request = request.expect("in time").expect("a request");
        wait_for_counter("culvert_telemetry_dropped_total").await;
        let logs = &request.resource_logs[0];
        let resource = logs.resource.as_ref().expect("has a resource");
        assert_eq!(
            format_attributes(&resource.attributes),
            [
                "service.name=ztunnel",
                "k8s.cluster.name=c",
                "k8s.namespace.name=istio-system",
                "k8s.pod.name=ztunnel-x",
                "k8s.node.name=node-a"
            ]
        );
        let record = &logs.scope_logs[0].log_records[0];
        assert!(record.time_unix_nano > 0);
        assert_eq!(
            format_attributes(&record.attributes),
            [
                "src.addr=10.0.0.1:1234",
                "src.workload=web-0",
                "src.namespace=shop",
                "src.identity=spiffe://cluster.local/ns/shop/sa/web",
                "dst.addr=10.0.0.2:15008",
                "dst.hbone_addr=10.0.0.2:80",
                "dst.workload=cart-0",
                "dst.namespace=shop",
                "dst.identity=spiffe://cluster.local/ns/shop/sa/cart",
                "direction=outbound",
                "connection_security_policy=mutual_tls",
                "response_flags=DENY",
                "error=policy",
                "bytes_sent=7",
                "bytes_recv=9",
                "duration_ms=12"
            ]
        );
    }
}
