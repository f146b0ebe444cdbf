// SPDX-License-Identifier: Apache-2.0
//! HTTP server for the CNI plugin's calls on the Unix socket. Forwards each call to the agent's event loop with a reply
//! channel.
//!
//! Responds with 400 to an empty or undecodable body, with 500 and the reason if the agent fails the call, and with 200
//! if the pod may start. An ADD without a result shortly before the plugin's timeout gets [`api::IN_PROGRESS`].

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use ops::http_server::{HttpServer, Incoming, OnDisconnect};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use crate::cni::api;
use crate::cni::api::{AddReply, AddRequest, DelRequest, GcRequest};

const MAX_BODY: usize = 64 * 1024;
const SERVER: HttpServer = HttpServer {
    name: "plugin",
    max_connections: 256,
    max_head_bytes: HttpServer::DEFAULT_MAX_HEAD_BYTES,
    head_timeout: Duration::from_secs(2),
    on_disconnect: OnDisconnect::Cancel,
};
/// The plugin sends its whole request at once.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// A call from the plugin with its reply channel. Errors are human-readable text.
#[derive(Debug)]
pub(crate) enum CniCall {
    Add(AddRequest, oneshot::Sender<Result<AddReply, String>>),
    Check(AddRequest, oneshot::Sender<Result<AddReply, String>>),
    Del(DelRequest, oneshot::Sender<()>),
    Gc(GcRequest, oneshot::Sender<()>),
    Status(oneshot::Sender<Result<(), String>>),
}

#[derive(Debug)]
pub(crate) struct PluginServer {
    listener: UnixListener,
    calls: mpsc::Sender<CniCall>,
}

impl PluginServer {
    /// Listens at `path`, replacing a stale socket. Only our own user may connect.
    pub(crate) fn bind(path: &Path, calls: mpsc::Sender<CniCall>) -> io::Result<Self> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
        Ok(Self { listener, calls })
    }

    /// Serves until the task is aborted.
    ///
    /// # Panics
    /// If the listening socket is invalid. The task is supervised, so the agent then restarts.
    pub(crate) async fn run(self) {
        let Self { listener, calls } = self;
        let (_shutdown, drain) = ops::shutdown::channel();

        // The accept loop counts its failures here. Starting at zero lets a rate include the first ones.
        metrics::counter!("culvert_accept_exhausted_total", "listener" => SERVER.name).increment(0);

        SERVER
            .serve(listener, drain, move |request| {
                respond(request, calls.clone())
            })
            .await
            .expect("broken invariant: the plugin's socket stays open");
    }
}

/// Waits until the agent can serve CNI calls.
pub(crate) async fn wait_until_ready(calls: &mpsc::Sender<CniCall>) {
    while !matches!(dispatch(calls, CniCall::Status).await, Ok(Ok(()))) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn respond(
    request: Request<Incoming>,
    calls: mpsc::Sender<CniCall>,
) -> Response<Full<Bytes>> {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let body = Limited::new(request.into_body(), MAX_BODY).collect();
    let body = match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) => {
            let reason = format!("reading the body: {error}");
            return reject(StatusCode::INTERNAL_SERVER_ERROR, "body", reason);
        }
        Err(_) => {
            let reason = format!("reading the body: timed out after {BODY_TIMEOUT:?}");
            return reject(StatusCode::REQUEST_TIMEOUT, "timeout", reason);
        }
    };
    match (method, path.as_str()) {
        (Method::POST, api::ADD) => reply(dispatch_add(&body, &calls).await),
        (Method::POST, api::CHECK) => reply(dispatch_json(&body, &calls, CniCall::Check).await),
        (Method::POST, api::DEL) => reply(dispatch_json(&body, &calls, CniCall::Del).await.map(Ok)),
        (Method::POST, api::GC) => reply(dispatch_json(&body, &calls, CniCall::Gc).await.map(Ok)),
        (Method::GET, api::STATUS) => reply(dispatch(&calls, CniCall::Status).await),
        (method, path) => {
            let reason = format!("no route for {method} {}", path.escape_default());
            reject(StatusCode::NOT_FOUND, "path", reason)
        }
    }
}

struct CallError(StatusCode, String);

/// The event loop goes on with a call that is no longer awaited, so the plugin's next call finds that work done.
async fn dispatch_add(
    body: &[u8],
    calls: &mpsc::Sender<CniCall>,
) -> Result<Result<AddReply, String>, CallError> {
    let request: AddRequest = parse(body)?;
    let limit = api::add_timeout(request.timeout_ms) * 4 / 5;
    let result = dispatch(calls, |sender| CniCall::Add(request, sender));
    tokio::time::timeout(limit, result)
        .await
        .unwrap_or_else(|_| {
            let status =
                StatusCode::from_u16(api::IN_PROGRESS).expect("broken invariant: it is a status");
            Err(CallError(
                status,
                "the node is busy, and the pod is not captured yet".to_owned(),
            ))
        })
}

fn parse<Q: serde::de::DeserializeOwned>(body: &[u8]) -> Result<Q, CallError> {
    serde_json::from_slice(body)
        .map_err(|error| CallError(StatusCode::BAD_REQUEST, format!("body: {error}")))
}

async fn dispatch_json<Q: serde::de::DeserializeOwned, A>(
    body: &[u8],
    calls: &mpsc::Sender<CniCall>,
    make_call: impl FnOnce(Q, oneshot::Sender<A>) -> CniCall,
) -> Result<A, CallError> {
    let request = parse(body)?;
    dispatch(calls, |sender| make_call(request, sender)).await
}

async fn dispatch<A>(
    calls: &mpsc::Sender<CniCall>,
    make_call: impl FnOnce(oneshot::Sender<A>) -> CniCall,
) -> Result<A, CallError> {
    let stopping = || {
        CallError(
            StatusCode::SERVICE_UNAVAILABLE,
            "the agent is stopping".to_owned(),
        )
    };
    let (sender, receiver) = oneshot::channel();
    calls
        .send(make_call(sender))
        .await
        .map_err(|_| stopping())?;
    receiver.await.map_err(|_| stopping())
}

fn reply<A: serde::Serialize>(
    outcome: Result<Result<A, String>, CallError>,
) -> Response<Full<Bytes>> {
    match outcome {
        Ok(Ok(body)) => {
            let body =
                serde_json::to_vec(&body).expect("broken invariant: a response is valid JSON");
            response_with(StatusCode::OK, body)
        }
        Ok(Err(reason)) => response_with(StatusCode::INTERNAL_SERVER_ERROR, reason),
        Err(CallError(status @ StatusCode::BAD_REQUEST, reason)) => reject(status, "json", reason),
        Err(CallError(status, reason)) => response_with(status, reason),
    }
}

/// Rejects an invalid request, and logs and counts it.
fn reject(status: StatusCode, label: &'static str, reason: String) -> Response<Full<Bytes>> {
    metrics::counter!("redirect_plugin_refused_total", "reason" => label).increment(1);
    warn!(reason, "invalid plugin request rejected");
    response_with(status, reason)
}

fn response_with(status: StatusCode, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_add_without_a_result_is_in_progress_before_the_plugin_times_out() {
        let (calls, mut queue) = mpsc::channel(1);
        let body =
            br#"{"Netns": "/run/netns/a", "PodName": "a", "PodNamespace": "shop", "IPs": []}"#;

        let response =
            tokio::time::timeout(api::add_timeout(None), dispatch_add(body, &calls)).await;
        assert_eq!(reply(response.unwrap()).status(), api::IN_PROGRESS);
        assert!(matches!(queue.try_recv(), Ok(CniCall::Add(..))));
    }
}
