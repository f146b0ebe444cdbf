// SPDX-License-Identifier: Apache-2.0
//! Clients that send repeated HTTP, gRPC or WebSocket requests, as applications do. Every request that is sent must get
//! a response. A connection that the server closes between requests is replaced silently.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use http::header::{CONNECTION, CONTENT_TYPE, EXPECT, HOST, HeaderValue, UPGRADE};
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::host::stdin_watch::stdin_closed;
use crate::workloads::traffic::{Outcome, Report, source_port};

/// The kind of request to send to a `web` server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RequestKind {
    /// Requests on a keep-alive connection
    Http,
    /// Requests with `Expect: 100-continue`
    Continue,
    /// gRPC calls with trailers on a reused connection
    Grpc,
    /// WebSocket sessions of a few messages, each on a new connection
    Websocket,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RequestsArgs {
    pub kind: RequestKind,
    pub target: SocketAddr,
    /// Number of requests per client; by default, run until stdin closes
    #[arg(long)]
    pub times: Option<u32>,
    /// Delay between requests or WebSocket messages
    #[arg(long, value_name = "MS", default_value_t = 20)]
    pub pause: u64,
    /// Number of concurrent clients, each with its own connection
    #[arg(long, default_value_t = 1)]
    pub clients: u32,
}

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const WEBSOCKET_MESSAGES: u32 = 4;
pub(super) const MAX_REPORTED_FAILURES: usize = 20;

/// Runs the clients. The report counts successes in `connections` and lists the first failures in `response`, one per
/// line.
pub(super) async fn run(args: &RequestsArgs) -> Report {
    let results = RefCell::new(Vec::new());
    let mut report = Report::new(Outcome::Done);
    report.target = Some(args.target);
    let clients = (0..args.clients).map(|_| client(args, &results));
    let running = futures_util::future::join_all(clients);
    match args.times {
        Some(_) => drop(running.await),
        None => tokio::select! {
            _ = running => {}
            () = stdin_closed() => {}
        },
    }
    let results = results.into_inner();
    let total = results.len();
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    report.connections = (total - failures.len()) as u64;
    if !failures.is_empty() {
        report.outcome = Outcome::Failed(format!("{} of {total} requests failed", failures.len()));
        let first: Vec<String> = failures.into_iter().take(MAX_REPORTED_FAILURES).collect();
        report.response = Some(first.join("\n"));
    }
    report
}

/// The result of one request, with an error message on failure.
type RequestResult = Result<(), String>;

async fn client(args: &RequestsArgs, results: &RefCell<Vec<RequestResult>>) {
    let started = Instant::now();
    let mut connections = Connections::default();
    let mut left = args.times;
    while left != Some(0) {
        left = left.map(|left| left - 1);
        let result = tokio::time::timeout(REQUEST_TIMEOUT, connections.send(args)).await;
        let result =
            result.unwrap_or_else(|_| Err(format!("no response within {REQUEST_TIMEOUT:?}")));
        let elapsed = started.elapsed().as_secs_f32();
        results
            .borrow_mut()
            .push(result.map_err(|error| format!("after {elapsed:.2} s: {error}")));
        tokio::time::sleep(Duration::from_millis(args.pause)).await;
    }
}

type FullBody = Full<Bytes>;

/// A client's reusable connections.
#[derive(Default)]
struct Connections {
    http1: Option<http1::SendRequest<FullBody>>,
    http2: Option<http2::SendRequest<FullBody>>,
}

pub(super) fn error_chain(error: impl std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        source = inner.source();
    }
    text
}

async fn connect(target: SocketAddr) -> Result<TokioIo<TcpStream>, String> {
    let stream = source_port::connect(target).await.map_err(error_chain)?;
    stream.set_nodelay(true).map_err(error_chain)?;
    Ok(TokioIo::new(stream))
}

pub(super) async fn connect_http1(
    target: SocketAddr,
) -> Result<http1::SendRequest<FullBody>, String> {
    let (sender, connection) = http1::handshake(connect(target).await?)
        .await
        .map_err(error_chain)?;
    tokio::task::spawn_local(connection.with_upgrades());
    Ok(sender)
}

async fn connect_http2(target: SocketAddr) -> Result<http2::SendRequest<FullBody>, String> {
    let handshake = http2::handshake(TokioExecutor::new(), connect(target).await?);
    let (sender, connection) = handshake.await.map_err(error_chain)?;
    tokio::task::spawn_local(connection);
    Ok(sender)
}

/// Whether the server did not process the request, so that a gRPC library would retry it: the request was cancelled or
/// hit a graceful GOAWAY.
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error);
    let cause = cause.and_then(|cause| cause.downcast_ref::<h2::Error>());
    error.is_canceled()
        || cause.is_some_and(|cause| {
            cause.is_go_away() && cause.is_remote() && cause.reason() == Some(h2::Reason::NO_ERROR)
        })
}

impl Connections {
    async fn send(&mut self, args: &RequestsArgs) -> RequestResult {
        let RequestsArgs {
            kind,
            target,
            pause,
            ..
        } = *args;
        match kind {
            RequestKind::Http => self.send_http1(request(target, "/"), None).await,
            RequestKind::Continue => {
                let mut request = request(target, "/echo");
                request
                    .headers_mut()
                    .insert(EXPECT, HeaderValue::from_static("100-continue"));
                *request.body_mut() = Full::new(Bytes::from_static(b"worth waiting for"));
                self.send_http1(request, Some(b"worth waiting for")).await
            }
            RequestKind::Grpc => self.send_grpc(target).await,
            RequestKind::Websocket => websocket(target, Duration::from_millis(pause)).await,
        }
    }

    async fn send_http1(
        &mut self,
        request: Request<FullBody>,
        body: Option<&[u8]>,
    ) -> RequestResult {
        let target = request.uri().to_string();
        let address: SocketAddr = request.headers()[HOST]
            .to_str()
            .map_err(error_chain)?
            .parse()
            .map_err(error_chain)?;
        let mut cached = self.http1.take();
        if let Some(sender) = &mut cached
            && sender.ready().await.is_err()
        {
            cached = None;
        }
        let mut sender = match cached {
            Some(sender) => sender,
            None => connect_http1(address).await?,
        };
        let response = match sender.try_send_request(request).await {
            Ok(response) => response,
            Err(mut error) => match error.take_message() {
                Some(request) => {
                    sender = connect_http1(address).await?;
                    sender.send_request(request).await.map_err(error_chain)?
                }
                None => return Err(error_chain(error.into_error())),
            },
        };
        let status = response.status();
        let received = response
            .into_body()
            .collect()
            .await
            .map_err(error_chain)?
            .to_bytes();
        self.http1 = Some(sender);
        if status != StatusCode::OK {
            return Err(format!(
                "{target}: {status}: {}",
                String::from_utf8_lossy(&received)
            ));
        }
        match body {
            Some(body) if *received != *body => {
                Err(format!("unexpected response body {received:?}"))
            }
            _ => Ok(()),
        }
    }

    async fn send_grpc(&mut self, target: SocketAddr) -> RequestResult {
        let mut cached = self.http2.take();
        if let Some(sender) = &mut cached
            && sender.ready().await.is_err()
        {
            cached = None;
        }
        let mut sender = match cached {
            Some(sender) => sender,
            None => connect_http2(target).await?,
        };
        let message: &'static [u8] = b"\0\0\0\0\x05hello";
        let mut may_retry = true;
        let response = loop {
            let request = Request::post(format!("http://{target}/grpc/echo"))
                .header(CONTENT_TYPE, "application/grpc")
                .header("te", "trailers")
                .body(Full::new(Bytes::from_static(message)))
                .map_err(error_chain)?;
            match sender.send_request(request).await {
                Ok(response) => break response,
                // The server is closing the connection and did not process this request.
                Err(error) if may_retry && is_unprocessed(&error) => {
                    may_retry = false;
                    sender = connect_http2(target).await?;
                }
                Err(error) => return Err(error_chain(error)),
            }
        };
        let status = response.status();
        let collected = response.into_body().collect().await.map_err(error_chain)?;
        let grpc = collected
            .trailers()
            .and_then(|trailers| trailers.get("grpc-status"))
            .cloned();
        let received = collected.to_bytes();
        self.http2 = Some(sender);
        let good = grpc.as_ref().is_some_and(|code| code == "0");
        match status == StatusCode::OK && good && *received == *message {
            true => Ok(()),
            false => Err(format!("{status}, grpc-status {grpc:?}, {received:?}")),
        }
    }
}

fn request(target: SocketAddr, path: &'static str) -> Request<FullBody> {
    let mut request = Request::new(Full::default());
    *request.uri_mut() = http::Uri::from_static(path);
    let host = HeaderValue::from_bytes(target.to_string().as_bytes());
    request.headers_mut().insert(
        HOST,
        host.expect("a socket address is a valid header value"),
    );
    request
}

/// Runs one WebSocket session: echoes some messages, then closes both directions.
async fn websocket(target: SocketAddr, pause: Duration) -> RequestResult {
    let mut sender = connect_http1(target).await?;
    let mut upgrade = request(target, "/ws");
    upgrade
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("upgrade"));
    upgrade
        .headers_mut()
        .insert(UPGRADE, HeaderValue::from_static("websocket"));
    let response = sender.send_request(upgrade).await.map_err(error_chain)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(response.status().to_string());
    }
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.map_err(error_chain)?);
    for number in 0..WEBSOCKET_MESSAGES {
        let message = format!("message {number}\n");
        stream
            .write_all(message.as_bytes())
            .await
            .map_err(error_chain)?;
        let mut echoed = vec![0; message.len()];
        stream.read_exact(&mut echoed).await.map_err(error_chain)?;
        if echoed != message.as_bytes() {
            return Err(format!("{echoed:?} instead of {message:?}"));
        }
        tokio::time::sleep(pause).await;
    }
    let closing = async {
        stream.shutdown().await?;
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await?;
        Ok::<_, io::Error>(rest)
    };
    match closing.await.map_err(error_chain)?.len() {
        0 => Ok(()),
        more => Err(format!("{more} bytes more than were sent")),
    }
}
