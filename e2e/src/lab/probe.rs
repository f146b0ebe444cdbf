// SPDX-License-Identifier: Apache-2.0
//! Readiness probes, sent from the node as a kubelet sends them. An HTTPS or gRPC probe only connects.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use capture::Netns;
use cluster::k8s_openapi::api::core::v1::Container;
use cluster::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::{TcpSocket, TcpStream};

use crate::workloads::traffic::http;

pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a ready container. One failed probe makes it unready, so this must tolerate stalls on a busy
/// machine.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(15);

/// The readiness probe of one container.
#[derive(Debug, Clone)]
pub(super) enum ReadinessProbe {
    Http {
        /// Overrides the pod's address.
        host: Option<IpAddr>,
        port: u16,
        path: String,
    },
    Tcp {
        port: u16,
    },
    /// No probe: the container is ready as soon as it runs.
    Disabled,
}

impl ReadinessProbe {
    pub(crate) fn from_container(container: &Container) -> Result<Self> {
        let Some(probe) = &container.readiness_probe else {
            return Ok(Self::Disabled);
        };
        let number = |port: &IntOrString| {
            let number = match port {
                IntOrString::Int(number) => *number,
                IntOrString::String(name) => {
                    let mut ports = container.ports.iter().flatten();
                    let port = ports.find(|port| port.name.as_ref() == Some(name));
                    port.with_context(|| format!("readinessProbe: no port is named `{name}`"))?
                        .container_port
                }
            };
            u16::try_from(number).context("readinessProbe: port out of range")
        };
        if let Some(grpc) = &probe.grpc {
            let port = number(&IntOrString::Int(grpc.port))?;
            return Ok(Self::Tcp { port });
        }
        Ok(match (&probe.http_get, &probe.tcp_socket) {
            (Some(get), _) if get.scheme.as_deref() == Some("HTTPS") => Self::Tcp {
                port: number(&get.port)?,
            },
            (Some(get), _) => Self::Http {
                host: get
                    .host
                    .as_deref()
                    .map(str::parse)
                    .transpose()
                    .context("readinessProbe: host is not an IP address")?,
                port: number(&get.port)?,
                path: get.path.clone().unwrap_or_else(|| "/".into()),
            },
            (None, Some(tcp)) => Self::Tcp {
                port: number(&tcp.port)?,
            },
            (None, None) => Self::Disabled,
        })
    }

    /// Runs the probe from the node's namespace. The error is the reason for the failure.
    pub(super) async fn run(
        &self,
        node: &Netns,
        address: IpAddr,
        timeout: Duration,
    ) -> Result<(), String> {
        let target = match self {
            Self::Disabled => return Ok(()),
            Self::Http { host, port, .. } => SocketAddr::new(host.unwrap_or(address), *port),
            Self::Tcp { port } => SocketAddr::new(address, *port),
        };
        let attempt = async {
            let stream = connect_from(node, target)
                .await
                .map_err(|error| format!("connect to {target}: {error}"))?;
            match self {
                Self::Http { path, .. } => match http::get(stream, &target.to_string(), path).await
                {
                    Ok(response) if (200..400).contains(&response.status) => Ok(()),
                    Ok(response) => Err(format!(
                        "{path} returned {}: {}",
                        response.status,
                        response.body.trim()
                    )),
                    Err(error) => Err(format!("{path}: {error}")),
                },
                Self::Tcp { .. } | Self::Disabled => Ok(()),
            }
        };
        tokio::time::timeout(timeout, attempt)
            .await
            .unwrap_or_else(|_| Err(format!("no response from {target} in {timeout:?}")))
    }
}

/// Connects from a network namespace. A socket stays in the namespace where it was created.
pub(crate) async fn connect_from(netns: &Netns, target: SocketAddr) -> io::Result<TcpStream> {
    let socket = netns.enter(|| match target {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    })??;
    socket.connect(target).await
}

/// GETs a page of a daemon from inside a namespace.
pub(super) async fn fetch(
    netns: &Path,
    target: SocketAddr,
    path: &str,
) -> Result<http::HttpResponse> {
    let netns = Netns::open(netns)
        .with_context(|| format!("no network namespace at {}", netns.display()))?;
    let response = async {
        http::get(
            connect_from(&netns, target).await?,
            &target.to_string(),
            path,
        )
        .await
    };
    let response = tokio::time::timeout(TIMEOUT, response)
        .await
        .with_context(|| format!("no response from {target}"))?;
    response.with_context(|| format!("http://{target}{path}"))
}
