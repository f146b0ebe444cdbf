// SPDX-License-Identifier: Apache-2.0
//! The `grpc` and `http` settings of an `opentelemetry` provider: its protocol, headers and timeout.

use std::collections::BTreeMap;
use std::fmt;

use proto::waypoint as wire;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::input::route::{self, values};

/// The control plane's environment, from which a header's `envName` takes its value.
#[derive(Clone, Default)]
pub struct Environment(pub BTreeMap<String, String>);

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GrpcService {
    timeout: Option<String>,
    #[serde(default)]
    initial_metadata: Vec<Header>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HttpService {
    #[serde(default)]
    path: String,
    timeout: Option<String>,
    #[serde(default)]
    headers: Vec<Header>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Header {
    name: String,
    /// Not a string, so that a type error does not quote it.
    value: Option<Value>,
    env_name: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum TransportError {
    #[error("grpc: cannot be set together with http")]
    BothProtocols,
    #[error("{0}: {1}")]
    Shape(&'static str, serde_json::Error),
    #[error("http.path: {0:?} is not a valid path")]
    Path(String),
    #[error("{0}.timeout: is not a positive duration")]
    Timeout(&'static str),
    #[error("{0}[{1}]: is not a valid header, or one that the proxy sets itself")]
    Header(&'static str, String),
    #[error("{0}[{1}]: must have either value or envName")]
    HeaderValue(&'static str, String),
    #[error("{0}[{1}]: the control plane has no environment variable {2}")]
    Unset(&'static str, String, String),
}

/// Adds the transport settings to a collector. Without an environment, as in an analysis, variables count as set.
pub(super) fn add_transport(
    collector: &mut wire::Collector,
    settings: &Map<String, Value>,
    environment: Option<&Environment>,
) -> Result<(), TransportError> {
    let (protocol, timeout) = match (settings.get("grpc"), settings.get("http")) {
        (None, None) => return Ok(()),
        (Some(_), Some(_)) => return Err(TransportError::BothProtocols),
        (Some(grpc), None) => {
            let grpc = GrpcService::deserialize(grpc);
            let grpc = grpc.map_err(|error| TransportError::Shape("grpc", error))?;
            collector.headers =
                headers("grpc.initialMetadata", grpc.initial_metadata, environment)?;
            ("grpc", grpc.timeout)
        }
        (None, Some(http)) => {
            let http = HttpService::deserialize(http);
            let http = http.map_err(|error| TransportError::Shape("http", error))?;
            collector.headers = headers("http.headers", http.headers, environment)?;
            collector.http_path = path(http.path)?;
            ("http", http.timeout)
        }
    };

    if let Some(text) = timeout {
        let timeout = route::istio_duration(&text).ok();
        let timeout = timeout.filter(|timeout| !timeout.is_zero());
        let timeout = timeout.ok_or(TransportError::Timeout(protocol))?;
        collector.timeout = Some(values::proto_duration(timeout));
    }
    Ok(())
}

/// As in Istio, the leading slash is optional.
fn path(text: String) -> Result<String, TransportError> {
    let path = match text.trim_start_matches('/') {
        "" if text.is_empty() => "/v1/traces".to_owned(),
        rest => format!("/{rest}"),
    };
    match path.parse::<http::uri::PathAndQuery>() {
        Ok(_) => Ok(path),
        Err(_) => Err(TransportError::Path(text)),
    }
}

fn headers(
    field: &'static str,
    headers: Vec<Header>,
    environment: Option<&Environment>,
) -> Result<Vec<wire::CollectorHeader>, TransportError> {
    let resolve = |header: Header| {
        let name = header.name.to_ascii_lowercase();
        let value = match (header.value, header.env_name, environment) {
            (Some(Value::String(text)), None, _) => text,
            (Some(Value::Number(number)), None, _) => number.to_string(),
            (None, Some(_), None) => String::new(),
            (None, Some(variable), Some(Environment(variables))) => {
                match variables.get(&variable) {
                    Some(value) => value.clone(),
                    None => return Err(TransportError::Unset(field, name, variable)),
                }
            }
            _ => return Err(TransportError::HeaderValue(field, name)),
        };

        // A Secret that was made from a file often ends in a newline.
        let value = value.trim().to_owned();
        let is_valid = values::is_token(&name)
            && values::protected_header_reason(&name).is_none()
            && value.parse::<http::HeaderValue>().is_ok();
        if !is_valid {
            return Err(TransportError::Header(field, name));
        }
        Ok(wire::CollectorHeader { name, value })
    };
    headers.into_iter().map(resolve).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(settings: Value) -> Result<wire::Collector, String> {
        let environment = Environment([("KEY".to_owned(), "secret\n".to_owned())].into());
        let mut collector = wire::Collector::default();
        add_transport(
            &mut collector,
            settings.as_object().unwrap(),
            Some(&environment),
        )
        .map_err(|error| error.to_string())?;
        Ok(collector)
    }

    #[test]
    fn a_header_has_a_value_or_takes_one_from_the_environment() {
        let metadata =
            json!([{"name": "Tenant", "value": 7}, {"name": "api-key", "envName": "KEY"}]);
        let collector = parse(json!({"grpc": {"initialMetadata": metadata}})).unwrap();
        let headers = collector.headers.iter();
        assert_eq!(
            Vec::from_iter(headers.map(|header| (&*header.name, &*header.value))),
            [("tenant", "7"), ("api-key", "secret")]
        );
        assert!(!format!("{collector:?}").contains("secret"));
    }

    #[test]
    fn http_has_the_standard_path_by_default() {
        for (http, path) in [
            (json!({}), "/v1/traces"),
            (json!({"path": "otlp/v1/traces"}), "/otlp/v1/traces"),
            (json!({"path": "/"}), "/"),
        ] {
            assert_eq!(parse(json!({"http": http})).unwrap().http_path, path);
        }
    }

    #[test]
    fn an_error_names_the_field() {
        let header = |header| json!({"http": {"headers": [header]}});
        for (settings, expected) in [
            (json!({"grpc": {}, "http": {}}), "grpc: cannot be set"),
            (
                json!({"grpc": {"metadata": []}}),
                "grpc: unknown field `metadata`",
            ),
            (json!({"http": {"path": "/a b"}}), "http.path: "),
            (json!({"http": {"timeout": "0s"}}), "http.timeout: "),
            (header(json!({"name": "a"})), "http.headers[a]: must have"),
            (
                header(json!({"name": "a", "value": "b\nc"})),
                "http.headers[a]: is not",
            ),
            (
                header(json!({"name": "a", "envName": "NONE"})),
                "http.headers[a]: the control plane has no environment variable NONE",
            ),
        ] {
            let error = parse(settings).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
