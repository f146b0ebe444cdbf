// SPDX-License-Identifier: Apache-2.0
//! A proxy's port for repeated requests. A pod's port-forward starts with the first request and stays open until a
//! request fails.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::sync::{Arc, Mutex, PoisonError};

use crate::client::admin::{self, AdminRequest, Error, MAX_RESPONSE_SIZE};
use crate::client::kubectl::{Cluster, PortForward};
use crate::client::response::Response;

const MAX_LINE_SIZE: u64 = 1024 * 1024;

pub(crate) struct Port(Target);

enum Target {
    Address(String),
    Pod {
        cluster: Cluster,
        namespace: String,
        pod: String,
        port: u16,
        forward: Mutex<Option<Arc<PortForward>>>,
    },
}

impl Port {
    /// The port at HOST:PORT.
    pub(crate) fn at(address: String) -> Self {
        Self(Target::Address(address))
    }

    pub(crate) fn of_pod(cluster: &Cluster, namespace: &str, pod: &str, port: u16) -> Self {
        Self(Target::Pod {
            cluster: cluster.clone(),
            namespace: namespace.to_owned(),
            pod: pod.to_owned(),
            port,
            forward: Mutex::default(),
        })
    }

    pub(crate) fn text(&self, request: AdminRequest<'_>) -> Result<String, Error> {
        let mut bytes = Vec::new();
        let (body, _forward) = self.send(request)?;
        let read = body.take(MAX_RESPONSE_SIZE).read_to_end(&mut bytes);
        read.map_err(|error| self.error(request, error.to_string()))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    pub(crate) fn json<T: Response>(&self, request: AdminRequest<'_>) -> Result<T, Error> {
        let json = serde_json::from_str(&self.text(request)?)
            .map_err(|error| self.error(request, format!("invalid JSON response: {error}")))?;
        T::read(&json, || self.target(request))
    }

    /// GETs a response that does not end. Only its head has a timeout.
    pub(crate) fn lines(&self, path: &str) -> Result<Lines, Error> {
        let request = AdminRequest::Get(path);
        let (mut body, forward) = self.send(request)?;
        body.get_mut().rest.disable_timeout();
        Ok(Lines {
            body,
            _forward: forward,
        })
    }

    /// Returns the body of a 200 response, and the port-forward that must outlive it.
    fn send(
        &self,
        request: AdminRequest<'_>,
    ) -> Result<(BufReader<admin::Body>, Option<Arc<PortForward>>), Error> {
        let failed = |error: admin::Failure| self.error(request, error.to_string());
        let (cluster, namespace, pod, port, slot) = match &self.0 {
            Target::Address(address) => {
                return Ok((admin::send(address, request).map_err(failed)?, None));
            }
            Target::Pod {
                cluster,
                namespace,
                pod,
                port,
                forward,
            } => (cluster, namespace, pod, port, forward),
        };
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let (forward, is_new) = match slot.take() {
                Some(forward) => (forward, false),
                None => (Arc::new(cluster.port_forward(namespace, pod, *port)?), true),
            };
            match admin::send(&forward.address, request) {
                // The API server closes a port-forward that has been idle, or when it restarts.
                Err(admin::Failure::Connection(_)) if !is_new => {}
                Err(error @ admin::Failure::Connection(_)) => return Err(failed(error)),
                result => {
                    *slot = Some(Arc::clone(&forward));
                    return Ok((result.map_err(failed)?, Some(forward)));
                }
            }
        }
    }

    fn error(&self, request: AdminRequest<'_>, cause: String) -> Error {
        Error {
            target: self.target(request),
            cause,
        }
    }

    /// Names the port and the path in a message.
    pub(crate) fn target(&self, request: AdminRequest<'_>) -> String {
        let (AdminRequest::Get(path) | AdminRequest::Post(path, _)) = request;
        match &self.0 {
            Target::Address(address) => format!("http://{address}{path}"),
            Target::Pod {
                namespace,
                pod,
                port,
                ..
            } => format!("{namespace}/{pod}:{port}{path}"),
        }
    }
}

/// The lines of a response body, without their line ends.
pub(crate) struct Lines {
    body: BufReader<admin::Body>,
    _forward: Option<Arc<PortForward>>,
}

impl Iterator for Lines {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut line = Vec::new();
        let mut body = self.body.by_ref().take(MAX_LINE_SIZE);
        match body.read_until(b'\n', &mut line) {
            Ok(0) => None,
            Ok(_) if body.limit() == 0 => Some(Err(io::Error::other("a line exceeds 1 MiB"))),
            Ok(_) => Some(Ok(String::from_utf8_lossy(line.trim_ascii_end()).into())),
            Err(error) => Some(Err(error)),
        }
    }
}
