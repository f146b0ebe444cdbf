// SPDX-License-Identifier: Apache-2.0
//! OTLP/gRPC client: sends a batch of spans or log records and classifies the response as the OTLP specification requires.
//! [`ops::export`] queues, retries and counts.

use std::error::Error as _;
use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper_util::rt::TokioIo;
use ops::export::{ExportClient, ExportResult};
use prost::Message;
use proto::opentelemetry::proto::collector::logs::v1::ExportLogsServiceRequest;
use proto::opentelemetry::proto::collector::logs::v1::logs_service_client::LogsServiceClient;
use proto::opentelemetry::proto::collector::trace::v1::ExportTraceServiceRequest;
use proto::opentelemetry::proto::collector::trace::v1::trace_service_client::TraceServiceClient;
use proto::opentelemetry::proto::common::v1::any_value::Value;
use proto::opentelemetry::proto::common::v1::{AnyValue, KeyValue};
use proto::opentelemetry::proto::logs::v1::{LogRecord, ResourceLogs, ScopeLogs};
use proto::opentelemetry::proto::resource::v1::Resource;
use proto::opentelemetry::proto::trace::v1::{ResourceSpans, ScopeSpans, Span};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Connect and request timeout for a collector.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of an exported string, because clients control some values.
const MAX_STRING_BYTES: usize = 2048;

/// A client of one collector.
pub struct Client {
    channel: Channel,
    resource: Resource,
}

impl Client {
    /// `attributes` describe this process. `connect` is called whenever a connection to the collector is needed.
    pub fn new<F, S>(attributes: Vec<KeyValue>, connect: impl Fn() -> F + Send + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let connector = tower::service_fn(move |_: http::Uri| {
            let connecting = connect();
            async move { connecting.await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://collector")
            .timeout(COLLECTOR_TIMEOUT)
            .connect_timeout(COLLECTOR_TIMEOUT)
            .connect_with_connector_lazy(connector);
        let resource = Resource { attributes };
        Self { channel, resource }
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
        let mut client = TraceServiceClient::new(self.channel.clone());
        match client.export(request).await {
            Ok(response) => {
                let partial = response.into_inner().partial_success.unwrap_or_default();
                accepted(partial.rejected_spans, partial.error_message)
            }
            Err(status) => failed(&status),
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
        let mut client = LogsServiceClient::new(self.channel.clone());
        match client.export(request).await {
            Ok(response) => {
                let partial = response.into_inner().partial_success.unwrap_or_default();
                accepted(partial.rejected_log_records, partial.error_message)
            }
            Err(status) => failed(&status),
        }
    }
}

fn accepted(rejected: i64, message: String) -> ExportResult {
    ExportResult::Accepted {
        rejected: usize::try_from(rejected).unwrap_or_default(),
        message,
    }
}

fn failed(status: &Status) -> ExportResult {
    let mut error = format!("{:?}: {}", status.code(), status.message());
    for cause in std::iter::successors(status.source(), |&cause| cause.source()) {
        error = format!("{error}: {cause}");
    }
    let delay = retry_delay(status);
    let is_retryable = match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => true,
        Code::ResourceExhausted => delay.is_some(),
        // A status with a source error was generated locally: the connection broke before the collector responded.
        _ => status.source().is_some(),
    };
    if is_retryable {
        let delay = delay.unwrap_or_default();
        return ExportResult::Retry { error, delay };
    }
    ExportResult::Rejected { error }
}

/// The fields of `google.rpc.Status` that are used here.
#[derive(Message)]
struct StatusDetails {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// `google.rpc.RetryInfo`.
#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

fn retry_delay(status: &Status) -> Option<Duration> {
    let details = StatusDetails::decode(status.details()).ok()?.details;
    let info = details
        .iter()
        .find(|any| any.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let delay = RetryInfo::decode(&*info.value).ok()?.retry_delay;
    delay.unwrap_or_default().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delay_of(status: &Status) -> Option<Duration> {
        match failed(status) {
            ExportResult::Retry { delay, .. } => Some(delay),
            _ => None,
        }
    }

    #[test]
    fn only_the_specifications_codes_are_retried() {
        let retried =
            (1..=16).filter(|code| delay_of(&Status::new(Code::from(*code), "")).is_some());
        assert_eq!(retried.collect::<Vec<_>>(), [1, 4, 10, 11, 14, 15]);
        let broken = io::Error::from(io::ErrorKind::BrokenPipe);
        assert_eq!(
            delay_of(&Status::from_error(broken.into())),
            Some(Duration::ZERO)
        );
    }

    #[test]
    fn retry_info_gives_the_delay_and_makes_exhaustion_retryable() {
        // A google.rpc.Status with a RetryInfo of 7 s.
        let details = b"\x08\x08\x1a\x30\x0a\x28type.googleapis.com/google.rpc.RetryInfo\x12\x04\x0a\x02\x08\x07";
        let with_details = |code| Status::with_details(code, "", details[..].into());
        for code in [Code::ResourceExhausted, Code::Unavailable] {
            assert_eq!(delay_of(&with_details(code)), Some(Duration::from_secs(7)));
        }
        assert_eq!(delay_of(&with_details(Code::InvalidArgument)), None);
    }
}
