// SPDX-License-Identifier: Apache-2.0

use std::io;

use ops::workers::Workers;
use proxy_core::telemetry::WorkloadLabels;
use spiffe::{SpiffeId, TrustDomain};

use super::*;

fn identity(account: &str) -> SpiffeId {
    SpiffeId::new(&TrustDomain::default(), "shop", account).expect("is valid")
}

fn peer(name: &str) -> PeerLabels {
    PeerLabels {
        pod: format!("{name}-0").into(),
        standard: WorkloadLabels {
            workload: name.into(),
            namespace: "shop".into(),
            canonical_service: name.into(),
            principal: Some(identity(name)),
            ..WorkloadLabels::default()
        },
        ..PeerLabels::default()
    }
}

fn connection_info(reporter: Reporter) -> ConnectionInfo {
    ConnectionInfo {
        labels: ConnectionLabels {
            protocol: network_policy::Protocol::Tcp,
            is_detour: false,
            reporter,
            source: peer("web"),
            destination: peer("cart"),
            service: None,
            security: Security::MutualTls,
        },
        source: SocketAddr::from(([10, 0, 0, 1], 1234)),
        destination: SocketAddr::from(([10, 0, 0, 2], 15008)),
        authority: "10.0.0.2:8080".parse().ok(),
    }
}

struct Fixture {
    metrics: Metrics,
    recorder: Arc<Recorder>,
    worker: WorkerId,
}

fn fixture() -> Fixture {
    let metrics = Metrics::default();
    let recorder = Recorder::new(metrics.clone(), 1);
    let worker = Workers::start(1).expect("starts").assign_home();
    Fixture {
        metrics,
        recorder,
        worker,
    }
}

impl Fixture {
    fn sum(&self, name: &str, flag: &str) -> u64 {
        let flag = format!("response_flags=\"{flag}\"");
        let page = self.metrics.render();
        let lines = page
            .lines()
            .filter(|line| line.starts_with(&format!("{name}{{")) && line.contains(&flag));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }
}

fn refused() -> Failure {
    let to = SocketAddr::from(([10, 0, 0, 2], 8080));
    Failure::Connect {
        to,
        error: io::Error::from(io::ErrorKind::ConnectionRefused),
    }
}

#[test]
fn a_record_is_opened_and_closed_once() {
    let fixture = fixture();
    let record = fixture
        .recorder
        .open(fixture.worker, connection_info(Reporter::Source));
    assert_eq!(fixture.sum("istio_tcp_connections_opened_total", "-"), 1);
    assert_eq!(fixture.sum("istio_tcp_connections_closed_total", "-"), 0);
    record.close(Ok(()));
    assert_eq!(fixture.sum("istio_tcp_connections_closed_total", "-"), 1);
    assert_eq!(fixture.sum("istio_tcp_connections_failed_total", "-"), 0);
}

#[test]
fn a_failure_is_counted_under_its_flag_and_listed_with_its_reason() {
    let fixture = fixture();
    fixture
        .recorder
        .open(fixture.worker, connection_info(Reporter::Source))
        .close(Err(refused()));
    assert_eq!(
        fixture.sum("istio_tcp_connections_closed_total", "CONNECT"),
        1
    );
    assert_eq!(fixture.sum("istio_tcp_connections_closed_total", "-"), 0);
    assert_eq!(
        fixture.sum("istio_tcp_connections_failed_total", "CONNECT"),
        1
    );
    let latest = fixture.recorder.recent_failures.latest();
    assert_eq!(latest.len(), 1);
    assert!(
        latest[0].reason.contains("10.0.0.2:8080"),
        "{}",
        latest[0].reason
    );
}

#[test]
fn dropped_record_closes_as_drained_and_not_as_failed() {
    let fixture = fixture();
    drop(
        fixture
            .recorder
            .open(fixture.worker, connection_info(Reporter::Source)),
    );
    assert_eq!(fixture.sum("istio_tcp_connections_closed_total", "-"), 1);
    assert_eq!(fixture.sum("istio_tcp_connections_failed_total", "-"), 0);
}

#[test]
fn early_rejection_counts_as_failed_but_not_as_opened() {
    let fixture = fixture();
    let info = connection_info(Reporter::Destination);
    let failure = Failure::Loop(info.destination);
    fixture
        .recorder
        .record_rejection(&info.labels, info.source, info.destination, &failure);
    assert_eq!(
        fixture.sum("istio_tcp_connections_failed_total", "NO_ROUTE"),
        1
    );
    assert_eq!(fixture.sum("istio_tcp_connections_opened_total", "-"), 0);
}

#[test]
fn byte_counters_exist_at_zero_from_the_start() {
    let fixture = fixture();
    let _open = fixture
        .recorder
        .open(fixture.worker, connection_info(Reporter::Destination));
    let page = fixture.metrics.render();
    for name in [
        "istio_tcp_sent_bytes_total",
        "istio_tcp_received_bytes_total",
    ] {
        let line = page
            .lines()
            .find(|line| line.starts_with(&format!("{name}{{")))
            .expect("series exists");
        assert!(line.ends_with(" 0"), "{line}");
    }
}

#[test]
fn labels_use_istio_names_and_default_to_unknown() {
    let fixture = fixture();
    let _open = fixture
        .recorder
        .open(fixture.worker, connection_info(Reporter::Source));
    let page = fixture.metrics.render();
    let line = page
        .lines()
        .find(|line| line.starts_with("istio_tcp_connections_opened_total{"))
        .expect("series exists");
    for label in [
        "reporter=\"source\"",
        "source_workload=\"web\"",
        "source_principal=\"spiffe://cluster.local/ns/shop/sa/web\"",
        "destination_principal=\"spiffe://cluster.local/ns/shop/sa/cart\"",
        "destination_service=\"unknown\"",
        "connection_security_policy=\"mutual_tls\"",
        "request_protocol=\"tcp\"",
        "destination_zone=\"unknown\"",
    ] {
        assert!(line.contains(label), "{label} in {line}");
    }
    assert!(
        !line.contains("web-0"),
        "pod names must not be labels: {line}"
    );
}

#[test]
fn cached_label_sets_stay_bounded() {
    let fixture = fixture();
    for number in 0..CACHED_LABEL_SETS + 10 {
        let mut info = connection_info(Reporter::Source);
        info.labels.destination.standard.workload = format!("w{number}").into();
        fixture.recorder.open(fixture.worker, info).close(Ok(()));
    }
    assert!(fixture.recorder.cached.count() <= CACHED_LABEL_SETS);
}

#[test]
fn recent_failures_are_bounded() {
    let fixture = fixture();
    for _ in 0..300 {
        fixture
            .recorder
            .open(fixture.worker, connection_info(Reporter::Source))
            .close(Err(refused()));
    }
    assert_eq!(fixture.recorder.recent_failures.latest().len(), 256);
}

#[test]
fn open_sockets_are_counted_per_reporter() {
    let fixture = fixture();
    let first = fixture.recorder.track_socket(Reporter::Source);
    let _second = fixture.recorder.track_socket(Reporter::Destination);
    drop(first);
    let page = fixture.metrics.render();
    assert!(
        page.contains("istio_tcp_sockets_open{reporter=\"source\"} 0"),
        "{page}"
    );
    assert!(
        page.contains("istio_tcp_sockets_open{reporter=\"destination\"} 1"),
        "{page}"
    );
}

/// A fake collector that forwards the records it receives to a channel.
struct FakeCollector(tokio::sync::mpsc::UnboundedSender<LogRecord>);

impl ops::export::ExportClient<LogRecord> for FakeCollector {
    async fn export(&mut self, batch: Vec<LogRecord>) -> ops::export::ExportResult {
        for record in batch {
            self.0.send(record).expect("receiver is open");
        }
        ops::export::ExportResult::Accepted {
            rejected: 0,
            message: String::new(),
        }
    }
}

#[tokio::test]
async fn access_log_is_exported_to_the_collectors_of_its_direction() {
    use prost::Message as _;
    let fixture = fixture();
    let logs = proto::telemetry::ConnectionLogs {
        namespace: "shop".to_owned(),
        everywhere: false,
        sent: None,
        taken: Some(proto::telemetry::Logs {
            own_line: false,
            collectors: vec![proto::waypoint::Collector {
                hostname: "otel.obs".to_owned(),
                port: 4317,
                ..Default::default()
            }],
        }),
    };
    let resource = xds::Resource {
        name: "shop".into(),
        version: String::new(),
        body: logs.encode_to_vec().into(),
    };
    let mut handler = access_log_config::AccessLogHandler(Arc::clone(&fixture.recorder.log_config));
    assert!(xds::Handler::apply(&mut handler, vec![resource], Vec::new()).is_empty());
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let outgoing = fixture.recorder.exporter.take_dispatcher().expect("once");
    tokio::spawn(outgoing.run(move |_: &Arc<Collector>| FakeCollector(sender.clone())));

    let open = |reporter| {
        fixture
            .recorder
            .open(fixture.worker, connection_info(reporter))
    };
    open(Reporter::Source).close(Ok(()));
    open(Reporter::Destination).close(Err(refused()));
    let limit = Duration::from_secs(60);
    let first = tokio::time::timeout(limit, receiver.recv()).await;
    let first = format!(
        "{:?}",
        first.expect("no timeout").expect("a record was exported")
    );
    for part in ["inbound", "cart-0", "CONNECT", "bytes_recv"] {
        assert!(first.contains(part), "{part}: {first}");
    }
    assert!(
        receiver.try_recv().is_err(),
        "the source's side has no collector"
    );
}
