// SPDX-License-Identifier: Apache-2.0
//! OTLP export of spans and access logs, trace context propagation, and Telemetry metric overrides.

use std::net::SocketAddr;

use http::Request;
use http_body_util::Full;
use proto::opentelemetry::proto::collector::logs::v1 as logs;
use proto::opentelemetry::proto::collector::trace::v1 as traces;
use proto::opentelemetry::proto::common::v1::KeyValue;
use proto::opentelemetry::proto::common::v1::any_value::Value;
use proto::waypoint::access_log::Format;
use proto::waypoint::expression::Kind;
use proto::waypoint::{
    AccessLog, AccessLogs, Collector, CollectorHeader, CustomTag, Expression, Known,
    MetricOverride, Operand, Protocol, Telemetry, Tracing, custom_tag,
};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::{Response, Status};

use crate::harness::{TestEnv, application, host, http_server, http2_server, with_timeout};

/// A collector that sends each export request to a channel.
struct FakeCollector<T>(mpsc::UnboundedSender<T>);

#[tonic::async_trait]
impl traces::trace_service_server::TraceService
    for FakeCollector<traces::ExportTraceServiceRequest>
{
    async fn export(
        &self,
        request: tonic::Request<traces::ExportTraceServiceRequest>,
    ) -> Result<Response<traces::ExportTraceServiceResponse>, Status> {
        self.0.send(request.into_inner()).unwrap();
        Ok(Response::new(traces::ExportTraceServiceResponse::default()))
    }
}

#[tonic::async_trait]
impl logs::logs_service_server::LogsService for FakeCollector<logs::ExportLogsServiceRequest> {
    async fn export(
        &self,
        request: tonic::Request<logs::ExportLogsServiceRequest>,
    ) -> Result<Response<logs::ExportLogsServiceResponse>, Status> {
        self.0.send(request.into_inner()).unwrap();
        Ok(Response::new(logs::ExportLogsServiceResponse::default()))
    }
}

pub(crate) struct CollectorHandle {
    pub(crate) address: SocketAddr,
    pub(crate) traces: mpsc::UnboundedReceiver<traces::ExportTraceServiceRequest>,
    logs: mpsc::UnboundedReceiver<logs::ExportLogsServiceRequest>,
}

pub(crate) async fn start_collector() -> CollectorHandle {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (spans, traces) = mpsc::unbounded_channel();
    let (records, logs) = mpsc::unbounded_channel();
    let server = tonic::transport::Server::builder()
        .add_service(traces::trace_service_server::TraceServiceServer::new(
            FakeCollector(spans),
        ))
        .add_service(logs::logs_service_server::LogsServiceServer::new(
            FakeCollector(records),
        ))
        .serve_with_incoming(tonic::transport::server::TcpIncoming::from(listener));
    tokio::spawn(server);
    CollectorHandle {
        address,
        traces,
        logs,
    }
}

pub(crate) fn value(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|attribute| attribute.key == key);
    match found.and_then(|found| found.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        other => panic!("{key}: {other:?} in {attributes:?}"),
    }
}

fn collector_ref() -> Option<Collector> {
    Some(Collector {
        namespace: "shop".into(),
        hostname: host("otel").to_string(),
        port: 80,
        ..Collector::default()
    })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

#[tokio::test]
async fn trace_context_is_propagated_and_the_span_is_exported() {
    let mut env = TestEnv::new().await;
    let mut otel = start_collector().await;
    env.add_service("otel", &[otel.address]);
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    env.set_telemetry(&Telemetry {
        tracing: Some(Tracing {
            collector: collector_ref(),
            tags: vec![CustomTag {
                name: "cell".into(),
                value: Some(custom_tag::Value::Literal("7".into())),
            }],
            ..Tracing::default()
        }),
        access_logs: Some(AccessLogs {
            each: vec![AccessLog {
                format: Some(Format::Text("%REQ(:METHOD)% %RESPONSE_CODE%".into())),
                collector: collector_ref(),
                ..AccessLog::default()
            }],
        }),
        ..Telemetry::default()
    });
    let parent = format!("00-{TRACE_ID}-00f067aa0ba902b7-01");
    let request = Request::builder().uri("/a?b").header("host", "app.shop");
    let request = request
        .header("traceparent", &parent)
        .header("tracestate", "v=1");
    let response = env.send(vip, request.body(Full::default()).unwrap()).await;
    let echo = response.echoed();
    let forwarded = echo["headers"]["traceparent"].as_str().unwrap().to_owned();
    assert!(
        forwarded.starts_with(&format!("00-{TRACE_ID}-")) && forwarded.ends_with("-01"),
        "{forwarded}"
    );
    assert_ne!(forwarded, parent, "the endpoint's parent is the waypoint");
    assert_eq!(echo["headers"]["tracestate"], "v=1");

    let export = with_timeout(otel.traces.recv()).await.unwrap();
    let [spans] = &export.resource_spans[..] else {
        panic!("{export:?}");
    };
    let resource = spans.resource.as_ref().unwrap();
    assert_eq!(value(&resource.attributes, "service.name"), "wp.shop");
    let span = &spans.scope_spans[0].spans[0];
    assert_eq!(hex(&span.trace_id), TRACE_ID);
    assert_eq!(hex(&span.parent_span_id), "00f067aa0ba902b7");
    assert_eq!(hex(&span.span_id), forwarded[36..52]);
    assert_eq!(span.name, "app.shop.svc.cluster.local");
    assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
    for (key, expected) in [
        ("http.method", "GET"),
        ("http.url", "http://app.shop/a?b"),
        ("http.status_code", "200"),
        ("istio.destination_workload", "app"),
        ("istio.canonical_service", "wp"),
        ("istio.namespace", "shop"),
        ("cell", "7"),
    ] {
        assert_eq!(value(&span.attributes, key), expected);
    }
    let export = with_timeout(otel.logs.recv()).await.unwrap();
    let record = &export.resource_logs[0].scope_logs[0].log_records[0];
    let body = record.body.as_ref().and_then(|body| body.value.clone());
    assert_eq!(body, Some(Value::StringValue("GET 200".into())));
    assert_eq!(hex(&record.trace_id), TRACE_ID);

    // No sampled parent and a sampling rate of 0: the context is still propagated.
    let response = env.get(vip, "/b").await;
    let echo = response.echoed();
    let forwarded = echo["headers"]["traceparent"].as_str().unwrap();
    assert!(forwarded.ends_with("-00"), "{forwarded}");
    let export = with_timeout(otel.logs.recv()).await.unwrap();
    let record = &export.resource_logs[0].scope_logs[0].log_records[0];
    assert_eq!(value(&record.attributes, "http.url"), "http://app.shop/b");
    assert!(
        otel.traces.try_recv().is_err(),
        "an unsampled request produced a span"
    );
    let exported = ["culvert_telemetry_exported_total", "signal=\"logs\"", "} 2"];
    env.wait_for_metric(&exported).await;
}

#[tokio::test]
async fn an_export_has_the_providers_host_and_headers_with_either_protocol() {
    for (http_path, expected_path) in [
        ("/otlp/v1/traces", "/otlp/v1/traces"),
        (
            "",
            "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
        ),
    ] {
        let (sender, mut exports) = mpsc::unbounded_channel();
        let record = move |request: Request<hyper::body::Incoming>| {
            let _ = sender.send(request.into_parts().0);
            async { http::Response::new(Full::default()) }
        };
        let otel = match http_path {
            "" => http2_server(record).await,
            _ => http_server(record).await,
        };

        let mut env = TestEnv::new().await;
        env.add_service("otel", &[otel]);
        let vip = env.add_service("app", &[application("one").await]);
        env.serve("app", Protocol::Http1, vec![]);
        let collector = collector_ref().map(|collector| Collector {
            http_path: http_path.into(),
            headers: vec![CollectorHeader {
                name: "api-key".into(),
                value: "secret".into(),
            }],
            ..collector
        });
        env.set_telemetry(&Telemetry {
            tracing: Some(Tracing {
                collector,
                sampled_per_million: 1_000_000,
                ..Tracing::default()
            }),
            ..Telemetry::default()
        });
        assert_eq!(env.get(vip, "/a").await.status, 200);

        let export = with_timeout(exports.recv()).await.unwrap();
        let authority = export.uri.authority().map(|name| name.as_str());
        let authority = authority.or_else(|| export.headers["host"].to_str().ok());
        assert_eq!(authority, Some(&*host("otel").to_string()));
        assert_eq!(export.uri.path(), expected_path);
        assert_eq!(export.headers["api-key"], "secret");
    }
}

#[tokio::test]
async fn a_missing_collector_is_counted_and_fails_no_request() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    env.set_telemetry(&Telemetry {
        tracing: Some(Tracing {
            collector: collector_ref(),
            sampled_per_million: 1_000_000,
            ..Tracing::default()
        }),
        ..Telemetry::default()
    });
    assert_eq!(env.get(vip, "/a").await.status, 200);
    let dropped = [
        "culvert_telemetry_dropped_total",
        "reason=\"collector\"",
        "signal=\"traces\"",
        "} 1",
    ];
    env.wait_for_metric(&dropped).await;
}

#[tokio::test]
async fn metric_overrides_disable_metrics_and_change_labels() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let path = Expression {
        kind: Some(Kind::Operand(Operand {
            path: Vec::new(),
            known: Known::RequestUrlPath.into(),
            key: String::new(),
        })),
    };
    env.set_telemetry(&Telemetry {
        metrics: vec![
            MetricOverride {
                metric: "istio_request_bytes".into(),
                disabled: Some(true),
                ..MetricOverride::default()
            },
            MetricOverride {
                metric: "istio_requests_total".into(),
                disabled: None,
                removed_tags: vec!["source_principal".into()],
                tags: [("path".to_owned(), path)].into(),
            },
        ],
        ..Telemetry::default()
    });
    assert_eq!(env.get(vip, "/a").await.status, 200);
    env.wait_for_metric(&["istio_response_bytes_count", "source_principal=\"spiffe"])
        .await;
    env.wait_for_metric(&["istio_requests_total{"]).await;
    let page = env.metrics.render();
    let count = page
        .lines()
        .find(|line| line.starts_with("istio_requests_total{"));
    let count = count.unwrap();
    assert!(!count.contains("source_principal"), "{count}");
    assert!(count.contains("path=\"/a\""), "{count}");
    assert!(!page.contains("istio_request_bytes_count"), "{page}");
}

/// A tracing configuration with the given sampling rate.
pub(crate) fn tracing_config(sampled_per_million: u32) -> Tracing {
    Tracing {
        collector: collector_ref(),
        sampled_per_million,
        ..Tracing::default()
    }
}

#[tokio::test]
async fn b3_is_propagated_as_b3_and_w3c_and_the_span_has_its_parent() {
    let mut env = TestEnv::new().await;
    let mut otel = start_collector().await;
    env.add_service("otel", &[otel.address]);
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    env.set_telemetry(&Telemetry {
        tracing: Some(tracing_config(0)),
        ..Telemetry::default()
    });
    let request = Request::builder().uri("/a").header("host", "app.shop");
    let request = request
        .header("x-b3-traceid", TRACE_ID)
        .header("x-b3-spanid", "00f067aa0ba902b7")
        .header("x-b3-sampled", "1")
        .header("tracestate", "of=another");
    let response = env.send(vip, request.body(Full::default()).unwrap()).await;
    let headers = &response.echoed()["headers"];
    let span = headers["x-b3-spanid"].as_str().unwrap();
    assert_eq!(headers["x-b3-traceid"], TRACE_ID);
    assert_eq!(headers["x-b3-parentspanid"], "00f067aa0ba902b7");
    assert_eq!(headers["x-b3-sampled"], "1");
    assert_eq!(headers["traceparent"], format!("00-{TRACE_ID}-{span}-01"));
    assert_eq!(headers.get("tracestate"), None);
    let export = with_timeout(otel.traces.recv()).await.unwrap();
    let exported = &export.resource_spans[0].scope_spans[0].spans[0];
    assert_eq!(hex(&exported.trace_id), TRACE_ID);
    assert_eq!(hex(&exported.span_id), span);
    assert_eq!(hex(&exported.parent_span_id), "00f067aa0ba902b7");
}

#[tokio::test]
async fn a_local_reply_has_a_span_and_full_sampling_starts_traces() {
    let mut env = TestEnv::new().await;
    let mut otel = start_collector().await;
    env.add_service("otel", &[otel.address]);
    let vip = env.add_service("app", &[]);
    env.serve("app", Protocol::Http1, vec![]);
    env.set_telemetry(&Telemetry {
        tracing: Some(tracing_config(1_000_000)),
        ..Telemetry::default()
    });
    assert_eq!(env.get(vip, "/a").await.status, 503);
    let export = with_timeout(otel.traces.recv()).await.unwrap();
    let span = &export.resource_spans[0].scope_spans[0].spans[0];
    assert_eq!(value(&span.attributes, "response_flags"), "UH");
    assert_eq!(value(&span.attributes, "http.status_code"), "503");
    assert_eq!(hex(&span.parent_span_id), "");
    let status = span.status.as_ref().map(|status| status.code);
    assert_eq!(status, Some(2), "{span:?}");
}

#[tokio::test]
async fn trace_context_propagation_can_be_disabled() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    env.set_telemetry(&Telemetry {
        tracing: Some(Tracing {
            no_propagation: true,
            ..tracing_config(1_000_000)
        }),
        ..Telemetry::default()
    });
    let response = env.get(vip, "/a").await;
    assert_eq!(response.echoed()["headers"].get("traceparent"), None);
}

#[tokio::test]
async fn an_export_uses_the_tls_settings_of_its_service() {
    let mut env = TestEnv::new().await;
    let hello = crate::clusters::add_tls_service(&mut env, "otel").await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    env.set_telemetry(&Telemetry {
        tracing: Some(Tracing {
            collector: collector_ref(),
            sampled_per_million: 1_000_000,
            ..Tracing::default()
        }),
        ..Telemetry::default()
    });
    assert_eq!(env.get(vip, "/").await.status, 200);
    assert_eq!(with_timeout(hello).await.unwrap(), "tls.example h2");
}

#[tokio::test]
async fn logs_and_spans_hide_credentials() {
    let mut env = TestEnv::new().await;
    let mut otel = start_collector().await;
    env.add_service("otel", &[otel.address]);
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let format = "%PATH% %PATH(NQ:ORIG)% %REQ_WITHOUT_QUERY(x-none?referer)% %REQ(referer)% %REQ(authorization)%";
    env.set_telemetry(&Telemetry {
        tracing: Some(Tracing {
            collector: collector_ref(),
            sampled_per_million: 1_000_000,
            ..Tracing::default()
        }),
        access_logs: Some(AccessLogs {
            each: vec![AccessLog {
                format: Some(Format::Text(format.into())),
                collector: collector_ref(),
                ..AccessLog::default()
            }],
        }),
        ..Telemetry::default()
    });

    let target = "/a?access_token=s3cret&next=%2Fb%3Ftoken%3Ds3cret&page=2";
    let request = Request::get(target)
        .header("host", "app.shop")
        .header("referer", "http://a/?code=s3cret")
        .header("authorization", "s3cret");
    let response = env.send(vip, request.body(Full::default()).unwrap()).await;
    assert_eq!(response.echoed()["uri"], target);

    let spans = with_timeout(otel.traces.recv()).await.unwrap();
    let logs = with_timeout(otel.logs.recv()).await.unwrap();
    let exported = format!("{spans:?} {logs:?}");
    assert!(!exported.contains("s3cret"), "{exported}");
    let line = "/a?access_token=[hidden]&next=[hidden]&page=2 /a http://a/ http://a/?code=[hidden] [hidden]";
    assert!(exported.contains(line), "{exported}");
}
