// SPDX-License-Identifier: Apache-2.0

//! The HTTP server on the agent's Unix socket. [`crate::rest`] describes the API.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use ipam_core::Family;
use ops::http_server::{HttpServer, Incoming, OnDisconnect};
use ops::shutdown::DrainSignal;
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};
use tracing::warn;

use super::service::{ApiError, Caller, Service};
use crate::rest;

const SERVER: HttpServer = HttpServer {
    name: "api",
    max_connections: 256,
    max_head_bytes: HttpServer::DEFAULT_MAX_HEAD_BYTES,
    head_timeout: READ_TIMEOUT,
    // A client that disconnects must not cancel a request between two of its steps.
    on_disconnect: OnDisconnect::Finish,
};
const LISTEN_BACKLOG: i32 = 4096;
/// Enough for a garbage collection that lists 10,000 attachments.
const MAX_BODY_BYTES: usize = 4 << 20;
/// Applies to the head and to the body of a request.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

type Reply = Response<Full<Bytes>>;

/// Listens on `path`. Only this user can ever connect.
pub(super) fn bind(path: &Path) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(LISTEN_BACKLOG)?;
    UnixListener::from_std(socket.into())
}

/// Serves requests until the listener fails.
pub(super) async fn serve(listener: UnixListener, service: Arc<Service>) -> io::Result<()> {
    let (_shutdown, drain) = ops::shutdown::channel();
    let on_accept = |stream, _| {
        let connection = serve_connection(stream, Arc::clone(&service), drain.clone());
        // A panic can leave the allocator and the journal inconsistent.
        ops::task::supervised("API connection", connection)
    };

    ops::serve::serve(
        listener,
        SERVER.name,
        SERVER.max_connections,
        drain.clone(),
        on_accept,
    )
    .await
}

async fn serve_connection(stream: UnixStream, service: Arc<Service>, drain: DrainSignal) {
    let caller = match stream.as_fd().try_clone_to_owned() {
        Ok(socket) => Caller(socket),
        Err(error) => return warn!(%error, "failed to accept an API connection"),
    };

    let respond = |request| async {
        let result = Box::pin(route(request, &service, &caller)).await;
        result.unwrap_or_else(|error| json(error.status, &error.message))
    };
    SERVER.serve_connection(stream, drain, respond).await;
}

async fn route(
    request: Request<Incoming>,
    service: &Service,
    caller: &Caller,
) -> Result<Reply, ApiError> {
    let (head, body) = request.into_parts();
    let query: BTreeMap<_, _> =
        form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).collect();
    let parameter = |name: &str| query.get(name).map_or("", |value| &**value);
    let path = head.uri.path();
    let empty = |()| Reply::default();
    match (&head.method, path, path.strip_prefix("/v1/ipam/")) {
        (&Method::GET, rest::HEALTH, _) => Ok(ok(&service.health())),
        (&Method::GET, rest::CONFIG, _) => Ok(ok(&service.config())),
        (&Method::POST, rest::ADD, _) => Ok(ok(&service.add(read(body).await?, caller).await?)),
        (&Method::POST, rest::CONFIRM, _) => service.confirm(&read(body).await?).await.map(empty),
        (&Method::POST, rest::LOOKUP, _) => Ok(ok(&service.lookup(&read(body).await?)?)),
        (&Method::POST, rest::DELETE, _) => {
            service.delete(&read(body).await?, caller).await.map(empty)
        }
        (&Method::POST, rest::GC, _) => Ok(ok(&service.collect(read(body).await?, caller).await?)),
        (&Method::POST, "/v1/ipam", _) => {
            let (family, expires) = (
                family(parameter("family"))?,
                expiration(head.headers.get("expiration"))?,
            );
            let response = service
                .allocate(family, parameter("owner"), parameter("pool"), expires)
                .await?;
            Ok(json(StatusCode::CREATED, &response))
        }
        (&Method::POST, _, Some(ip)) => service
            .allocate_ip(address(ip)?, parameter("owner"), parameter("pool"))
            .map(empty),
        (&Method::DELETE, _, Some(ip)) => service
            .release_ip(address(ip)?, parameter("pool"))
            .map(empty),
        (method, ..) => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("{method} {path} was not found"),
        )),
    }
}

fn family(text: &str) -> Result<Option<Family>, ApiError> {
    match Family::ALL
        .into_iter()
        .find(|family| family.as_str() == text)
    {
        None if !text.is_empty() => Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "family in query should be one of [ipv4 ipv6]",
        )),
        family => Ok(family),
    }
}

fn expiration(value: Option<&HeaderValue>) -> Result<bool, ApiError> {
    match value
        .map(|value| value.as_bytes().to_ascii_lowercase())
        .as_deref()
    {
        None | Some(b"" | b"false" | b"0") => Ok(false),
        Some(b"true" | b"1") => Ok(true),
        Some(_) => Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "expiration in header must be true or false",
        )),
    }
}

/// Parses a path segment, in which a client may have escaped the colons.
fn address(segment: &str) -> Result<IpAddr, ApiError> {
    let text = segment.replace("%3A", ":").replace("%3a", ":");
    let ip = text.parse::<IpAddr>().map(|ip| ip.to_canonical());
    ip.map_err(|_| {
        ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("Invalid IP address: {text}"),
        )
    })
}

async fn read<T: DeserializeOwned>(body: Incoming) -> Result<T, ApiError> {
    let body = match tokio::time::timeout(
        READ_TIMEOUT,
        Limited::new(body, MAX_BODY_BYTES).collect(),
    )
    .await
    {
        Ok(Ok(body)) => serde_json::from_slice(&body.to_bytes()).map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    body.map_err(|reason| {
        ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("invalid request body: {reason}"),
        )
    })
}

fn ok(value: &impl Serialize) -> Reply {
    json(StatusCode::OK, value)
}

fn json(status: StatusCode, value: &impl Serialize) -> Reply {
    let body =
        serde_json::to_vec(value).expect("broken invariant: the API's types have only string keys");
    let mut reply = Response::new(Full::from(body));
    *reply.status_mut() = status;
    reply.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    reply
}
