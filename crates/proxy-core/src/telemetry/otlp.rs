// SPDX-License-Identifier: Apache-2.0
//! OTLP client: sends a batch of spans or log records, and classifies the response as the OTLP specification requires.
//! [`ops::export`] queues, retries and counts.

mod grpc;
mod http1;

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue};
use mesh::Collector;
use ops::export::{ExportClient, ExportResult};
use prost::Message;
use proto::opentelemetry::proto::collector::logs::v1::{
    ExportLogsServiceRequest, ExportLogsServiceResponse,
};
use proto::opentelemetry::proto::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use proto::opentelemetry::proto::common::v1::any_value::Value;
use proto::opentelemetry::proto::common::v1::{AnyValue, KeyValue};
use proto::opentelemetry::proto::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use proto::opentelemetry::proto::resource::v1::Resource;
use proto::opentelemetry::proto::trace::v1::{ResourceSpans, ScopeSpans, Span};
use tokio::io::{AsyncRead, AsyncWrite};

use self::grpc::GrpcTransport;
use self::http1::HttpTransport;

/// The timeout of an export, unless the provider has one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of an exported string, because clients control some values.
const MAX_STRING_BYTES: usize = 2048;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>>;
type Connect = Box<dyn Fn() -> Connecting + Send>;

/// The request of one signal.
trait Export: Message + 'static {
    type Response: Message + Default + 'static;
    const GRPC_PATH: &str;
    const HTTP_PATH: &str;
}

impl Export for ExportTraceServiceRequest {
    type Response = ExportTraceServiceResponse;
    const GRPC_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    const HTTP_PATH: &str = "/v1/traces";
}

impl Export for ExportLogsServiceRequest {
    type Response = ExportLogsServiceResponse;
    const GRPC_PATH: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
    const HTTP_PATH: &str = "/v1/logs";
}

/// A client of one collector.
pub struct Client {
    transport: Transport,
    headers: HeaderMap,
    resource: Resource,
}

enum Transport {
    Grpc(GrpcTransport),
    Http(HttpTransport),
}

impl Client {
    /// `attributes` describe this process. `connect` is called whenever a connection to the collector is needed.
    pub fn new<F, S>(
        collector: &Collector,
        attributes: Vec<KeyValue>,
        connect: impl Fn() -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let connect: Connect = Box::new(move || {
            let connecting = connect();
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Stream>) })
        });

        // As in Istio, it has no port. No service has an invalid host name, so connecting to one fails.
        let authority = Authority::try_from(&*collector.hostname);
        let authority = authority.unwrap_or_else(|_| Authority::from_static("collector"));
        let timeout = collector.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let transport = match collector.http_path.clone() {
            None => Transport::Grpc(GrpcTransport::new(&authority, timeout, connect)),
            Some(path) => Transport::Http(HttpTransport {
                authority,
                path,
                timeout,
                connect,
                idle: None,
            }),
        };

        // The control plane has refused invalid ones.
        let headers = collector.headers.iter().filter_map(|header| {
            let mut value = HeaderValue::from_bytes(header.value.as_bytes()).ok()?;
            value.set_sensitive(true);
            Some((HeaderName::try_from(&header.name).ok()?, value))
        });
        Self {
            transport,
            headers: headers.collect(),
            resource: Resource { attributes },
        }
    }

    async fn send<E: Export>(&mut self, request: E) -> Result<E::Response, ExportResult> {
        let headers = self.headers.clone();
        match &mut self.transport {
            Transport::Grpc(transport) => transport.send(headers, request).await,
            Transport::Http(transport) => transport.send(headers, request).await,
        }
    }
}

/// A string value, truncated to `MAX_STRING_BYTES`.
pub fn string_value(value: &str) -> AnyValue {
    let end = value.floor_char_boundary(MAX_STRING_BYTES);
    let value = Some(Value::StringValue(value[..end].to_owned()));
    AnyValue { value }
}

pub fn string_attr(key: &str, value: &str) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(string_value(value)),
    }
}

pub fn int_attr(key: &str, value: u64) -> KeyValue {
    let value = Some(Value::IntValue(i64::try_from(value).unwrap_or(i64::MAX)));
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value }),
    }
}

/// An OTLP timestamp.
pub fn unix_nanos(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

impl ExportClient<Span> for Client {
    async fn export(&mut self, spans: Vec<Span>) -> ExportResult {
        let request = ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![ScopeSpans { spans }],
            }],
        };
        match self.send(request).await {
            Ok(response) => {
                let partial = response.partial_success.unwrap_or_default();
                accepted(partial.rejected_spans, partial.error_message)
            }
            Err(failed) => failed,
        }
    }
}

impl ExportClient<LogRecord> for Client {
    async fn export(&mut self, log_records: Vec<LogRecord>) -> ExportResult {
        let request = ExportLogsServiceRequest {
            resource_logs: vec![ResourceLogs {
                resource: Some(self.resource.clone()),
                scope_logs: vec![ScopeLogs { log_records }],
            }],
        };
        match self.send(request).await {
            Ok(response) => {
                let partial = response.partial_success.unwrap_or_default();
                accepted(partial.rejected_log_records, partial.error_message)
            }
            Err(failed) => failed,
        }
    }
}

fn accepted(rejected: i64, message: String) -> ExportResult {
    ExportResult::Accepted {
        rejected: usize::try_from(rejected).unwrap_or_default(),
        message,
    }
}

fn with_causes(summary: String, source: Option<&(dyn Error + 'static)>) -> String {
    let causes = std::iter::successors(source, |&cause| cause.source());
    causes.fold(summary, |text, cause| format!("{text}: {cause}"))
}
