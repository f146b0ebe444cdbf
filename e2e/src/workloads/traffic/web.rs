// SPDX-License-Identifier: Apache-2.0
//! A typical application server: HTTP/1.1 with keep-alive, HTTP/2 with gRPC trailers, and WebSocket.
//!
//! `/grpc` and `/echo` echo the body, `/ws` upgrades to a byte echo, `/via` calls another server ([`super::chain`]),
//! and other paths return the pod's name. `/unwell/POD` answers 500 in that pod. `/grpc/broken` ends with the status
//! INTERNAL in trailers, and `/grpc/flaky` does every other time. On shutdown, requests in flight are completed.

use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

type Body = BoxBody<Bytes, hyper::Error>;

/// Enough of the HTTP/2 preface to distinguish it from any HTTP/1.1 request.
const PREFACE: &[u8] = b"PRI ";

static FLAKY_CALL_FAILS: AtomicBool = AtomicBool::new(true);

/// Serves a connection until the client closes it, or shuts it down gracefully when `closing` is cancelled. Upgraded
/// connections continue on `tasks`.
pub(super) async fn serve(
    stream: TcpStream,
    pod: &str,
    closing: &CancellationToken,
    tasks: &TaskTracker,
) -> io::Result<()> {
    let mut first = [0; PREFACE.len()];
    while stream.peek(&mut first).await? < PREFACE.len() {
        stream.readable().await?;
        if stream.peek(&mut first).await? == 0 {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
    let pod: Rc<str> = pod.into();
    let tasks = tasks.clone();
    let service =
        service_fn(move |request| handle_request(Rc::clone(&pod), tasks.clone(), request));
    let stream = TokioIo::new(stream);
    // Poll the connection first, so that a request that has arrived gets a response even during shutdown.
    let result = if first == PREFACE {
        let connection = http2::Builder::new(LocalExecutor).serve_connection(stream, service);
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            biased;
            result = connection.as_mut() => result,
            () = closing.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    } else {
        let connection = http1::Builder::new()
            .serve_connection(stream, service)
            .with_upgrades();
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            biased;
            result = connection.as_mut() => result,
            () = closing.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    result.map_err(io::Error::other)
}

/// Spawns a connection's tasks on the same thread.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future<Output: 'static> + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

fn text(text: String) -> Body {
    Full::new(text.into())
        .map_err(|never: Infallible| match never {})
        .boxed()
}

async fn handle_request(
    pod: Rc<str>,
    tasks: TaskTracker,
    mut request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let path = request.uri().path().to_owned();
    let mut response = Response::new(text(String::new()));
    match path.split('/').nth(1) {
        Some("ws") if request.headers().contains_key(UPGRADE) => {
            let upgrading = hyper::upgrade::on(&mut request);
            tasks.spawn_local(async move {
                let Ok(upgraded) = upgrading.await else {
                    return;
                };
                let (mut read, mut write) = tokio::io::split(TokioIo::new(upgraded));
                // An error only means that the client has disconnected.
                let _ = tokio::io::copy(&mut read, &mut write).await;
                let _ = tokio::io::AsyncWriteExt::shutdown(&mut write).await;
            });
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            let headers = response.headers_mut();
            headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        }
        Some(kind @ ("grpc" | "echo")) => {
            // Collect the whole message, as in a unary call.
            let body = request.into_body().collect().await;
            let body = body
                .map(http_body_util::Collected::to_bytes)
                .unwrap_or_default();
            let body = Full::new(body).map_err(|never: Infallible| match never {});
            *response.body_mut() = match kind {
                "grpc" => {
                    response
                        .headers_mut()
                        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                    let fails = path == "/grpc/broken"
                        || path == "/grpc/flaky" && FLAKY_CALL_FAILS.fetch_not(Ordering::Relaxed);
                    let trailers = HeaderMap::from_iter([(
                        http::HeaderName::from_static("grpc-status"),
                        HeaderValue::from_static(if fails { "13" } else { "0" }),
                    )]);
                    body.with_trailers(async move { Some(Ok(trailers)) })
                        .boxed()
                }
                _ => body.boxed(),
            };
        }
        Some("unwell") if path.split('/').nth(2) == Some(&pod) => {
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        }
        Some("via") => match super::chain::forward(&path).await {
            Ok(upstream) => *response.body_mut() = text(format!("{pod} {upstream}")),
            Err(error) => {
                *response.status_mut() = StatusCode::BAD_GATEWAY;
                *response.body_mut() = text(format!("{pod}: {error}"));
            }
        },
        _ => {
            let page = serde_json::json!({"pod": &*pod, "path": path});
            *response.body_mut() = text(page.to_string());
        }
    }
    Ok(response)
}
