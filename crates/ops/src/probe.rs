// SPDX-License-Identifier: Apache-2.0
//! The readiness probe of a WorkloadGroup, which `ambient` checks and a machine's ztunnel runs.

use std::num::NonZeroU16;
use std::time::Duration;

use http::uri::{PathAndQuery, Scheme};
use http::{HeaderName, HeaderValue};
use serde::Deserialize;
use serde_json::Value;

/// A validated probe, with Istio's defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    pub action: ProbeAction,
    pub initial_delay: Duration,
    pub timeout: Duration,
    pub period: Duration,
    pub success_threshold: u32,
    pub failure_threshold: u32,
}

/// What a probe does. A host of `None` is the machine's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeAction {
    HttpGet(HttpGet),
    TcpSocket {
        host: Option<String>,
        port: u16,
    },
    Grpc {
        port: u16,
        service: String,
    },
    Exec {
        program: String,
        arguments: Vec<String>,
    },
}

/// The request of an HTTP probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpGet {
    pub scheme: Scheme,
    pub host: Option<String>,
    pub port: u16,
    pub path: PathAndQuery,
    pub headers: Vec<(HeaderName, HeaderValue)>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Spec {
    initial_delay_seconds: u32,
    timeout_seconds: u32,
    period_seconds: u32,
    success_threshold: u32,
    failure_threshold: u32,
    http_get: Option<HttpGetSpec>,
    tcp_socket: Option<TcpSpec>,
    grpc: Option<GrpcSpec>,
    exec: Option<ExecSpec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct HttpGetSpec {
    port: NonZeroU16,
    host: Option<String>,
    scheme: Option<String>,
    #[serde(default)]
    path: String,
    #[serde(default)]
    http_headers: Vec<HeaderSpec>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderSpec {
    name: String,
    #[serde(default)]
    value: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TcpSpec {
    port: NonZeroU16,
    host: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GrpcSpec {
    port: NonZeroU16,
    #[serde(default)]
    service: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExecSpec {
    command: Vec<String>,
}

impl Probe {
    /// Parses a WorkloadGroup's `spec.probe`.
    ///
    /// # Errors
    /// Says what is wrong.
    pub fn parse(value: &Value) -> Result<Self, String> {
        let spec = Spec::deserialize(value).map_err(|error| error.to_string())?;
        let action = match (spec.http_get, spec.tcp_socket, spec.grpc, spec.exec) {
            (Some(get), None, None, None) => ProbeAction::HttpGet(get.validate()?),
            (None, Some(TcpSpec { port, host }), None, None) => ProbeAction::TcpSocket {
                host: host.filter(|host| !host.is_empty()),
                port: port.get(),
            },
            (None, None, Some(GrpcSpec { port, service }), None) => ProbeAction::Grpc {
                port: port.get(),
                service,
            },
            (None, None, None, Some(ExecSpec { command })) => {
                let (program, arguments) = command.split_first().ok_or("exec.command: is empty")?;
                ProbeAction::Exec {
                    program: program.clone(),
                    arguments: arguments.to_vec(),
                }
            }
            _ => {
                return Err("must have exactly one of httpGet, tcpSocket, grpc and exec".to_owned());
            }
        };

        let or_default = |value: u32, default: u32| if value == 0 { default } else { value };
        let seconds = |value: u32| Duration::from_secs(value.into());
        Ok(Self {
            action,
            initial_delay: seconds(spec.initial_delay_seconds),
            timeout: seconds(or_default(spec.timeout_seconds, 1)),
            period: seconds(or_default(spec.period_seconds, 10)),
            success_threshold: or_default(spec.success_threshold, 1),
            failure_threshold: or_default(spec.failure_threshold, 3),
        })
    }
}

impl HttpGetSpec {
    fn validate(self) -> Result<HttpGet, String> {
        let scheme = match self
            .scheme
            .unwrap_or_default()
            .to_ascii_uppercase()
            .as_str()
        {
            "" | "HTTP" => Scheme::HTTP,
            "HTTPS" => Scheme::HTTPS,
            other => {
                return Err(format!(
                    "httpGet.scheme: {other:?} is neither HTTP nor HTTPS"
                ));
            }
        };
        let path = format!("/{}", self.path.strip_prefix('/').unwrap_or(&self.path));
        let header = |HeaderSpec { name, value }: &HeaderSpec| {
            let parsed = name
                .parse()
                .ok()
                .zip(HeaderValue::from_bytes(value.as_bytes()).ok());
            parsed.ok_or_else(|| format!("httpGet.httpHeaders: {name:?} is not a valid header"))
        };
        Ok(HttpGet {
            scheme,
            host: self.host.filter(|host| !host.is_empty()),
            port: self.port.get(),
            path: path
                .parse()
                .map_err(|error| format!("httpGet.path: {error}"))?,
            headers: self
                .http_headers
                .iter()
                .map(header)
                .collect::<Result<_, _>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mistake_is_named() {
        for (probe, part) in [
            (json!({}), "exactly one"),
            (
                json!({"grpc": {"port": 1}, "tcpSocket": {"port": 1}}),
                "exactly one",
            ),
            (json!({"tcpSocket": {"port": 1}, "period": 1}), "`period`"),
            (json!({"exec": {"command": []}}), "exec.command"),
            (
                json!({"httpGet": {"port": 1, "scheme": "ftp"}}),
                "httpGet.scheme",
            ),
            (
                json!({"httpGet": {"port": 1, "path": "/a b"}}),
                "httpGet.path",
            ),
        ] {
            let error = Probe::parse(&probe).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }
}
