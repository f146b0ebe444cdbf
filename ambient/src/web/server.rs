// SPDX-License-Identifier: Apache-2.0
//! The dashboard's HTTP/1.1 server. Connections, header size and header read time are limited. No body is read.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use ops::http_server::{HttpServer, Incoming, OnDisconnect};
use serde_json::json;
use tokio::net::TcpListener;

use super::api::Api;
use super::error::ApiError;
use super::{assets, guard};

const SERVER: HttpServer = HttpServer {
    name: "dashboard",
    max_connections: 64,
    // Browsers also send the cookies of all other applications on localhost.
    max_head_bytes: 64 * 1024,
    head_timeout: Duration::from_secs(10),
    on_disconnect: OnDisconnect::Cancel,
};
const JSON: &str = "application/json";

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
];

/// Returns only if the listener fails.
pub(super) fn serve(
    listener: std::net::TcpListener,
    api: Arc<Api>,
    secret: Arc<str>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener)?;
        let (_shutdown, drain) = ops::shutdown::channel();
        let handler = move |request| respond(Arc::clone(&api), Arc::clone(&secret), request);
        SERVER.serve(listener, drain, handler).await
    })
}

async fn respond(
    api: Arc<Api>,
    secret: Arc<str>,
    request: Request<Incoming>,
) -> Response<Full<Bytes>> {
    let (request, _) = request.into_parts();
    let (status, content_type, body) = match content(&api, &secret, &request).await {
        Ok((content_type, body)) => (StatusCode::OK, content_type, body),
        Err(ApiError { status, message }) => {
            (status, JSON, json!({"error": message}).to_string().into())
        }
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let allow = (status == StatusCode::METHOD_NOT_ALLOWED).then_some(("allow", "GET, HEAD"));
    let own = [("content-type", content_type)].into_iter().chain(allow);
    for (name, value) in own.chain(SECURITY_HEADERS) {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

async fn content(
    api: &Arc<Api>,
    secret: &str,
    request: &Parts,
) -> Result<(&'static str, Bytes), ApiError> {
    let path = guard::check(request, secret)?;
    match assets::get(path) {
        Some((content_type, file)) => Ok((content_type, file.into())),
        None => Ok((
            JSON,
            api.get(path, request.uri.query().unwrap_or_default())
                .await?,
        )),
    }
}
