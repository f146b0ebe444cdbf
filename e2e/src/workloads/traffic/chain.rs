// SPDX-License-Identifier: Apache-2.0
//! Requests that pass through several servers, as in an application with tiers, and a client that sends them at a fixed
//! rate.
//!
//! A `web` server answers `/via/ADDRESS/REST` by requesting `/REST` from ADDRESS. Nothing is retried once it is sent.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::SendRequest;

use super::requests::{MAX_REPORTED_FAILURES, REQUEST_TIMEOUT, connect_http1, error_chain};
use super::{Outcome, Report};
use crate::host::stdin_watch::stdin_closed;

/// A connection is not reused after this long. An L4 proxy cannot move a connection, so this is how a client leaves a
/// terminating pod.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(5);
/// Beyond this, the client falls behind its rate.
const MAX_IN_FLIGHT: usize = 8;

type Sender = SendRequest<Full<Bytes>>;

thread_local! {
    /// Idle connections, each with the time at which it was opened.
    static POOL: RefCell<HashMap<SocketAddr, Vec<(Instant, Sender)>>> = RefCell::default();
}

#[derive(Debug, Clone, Args)]
pub(crate) struct PacedArgs {
    pub target: SocketAddr,
    #[arg(default_value = "/")]
    pub path: String,
    /// Requests per second
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,
}

/// Sends the request that `/via/ADDRESS/REST` asks for, and returns the body of its response.
pub(super) async fn forward(path: &str) -> Result<String, String> {
    let rest = path.strip_prefix("/via/").unwrap_or_default();
    let (target, rest) = rest.split_once('/').unwrap_or((rest, ""));
    get(target.parse().map_err(error_chain)?, &format!("/{rest}")).await
}

/// The body of a 200 response.
async fn get(target: SocketAddr, path: &str) -> Result<String, String> {
    let idle = POOL.with_borrow_mut(|pool| {
        let idle = pool.entry(target).or_default();
        idle.retain(|(opened, sender)| {
            opened.elapsed() < MAX_CONNECTION_AGE && !sender.is_closed()
        });
        idle.pop()
    });
    let (opened, mut sender) = match idle {
        Some(connection) => connection,
        None => (Instant::now(), connect_http1(target).await?),
    };
    let request = Request::get(path).header("host", target.to_string());
    let request = request.body(Full::default()).map_err(error_chain)?;
    sender.ready().await.map_err(error_chain)?;
    let response = sender.send_request(request).await.map_err(error_chain)?;
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(error_chain)?.to_bytes();
    let body = String::from_utf8_lossy(&body).into_owned();
    POOL.with_borrow_mut(|pool| pool.entry(target).or_default().push((opened, sender)));
    match head.status {
        StatusCode::OK => Ok(body),
        status => Err(format!("{target}: {status} {:?} {body}", head.headers)),
    }
}

/// Sends requests until stdin closes, and waits for their responses. The report counts requests in `sent` and successes
/// in `received`. Its `response` has the first failures, one per line, or else a JSON object: `bodies` counts each
/// body, and `lag` is the longest time in seconds by which a request was sent late.
pub(super) async fn paced(args: &PacedArgs) -> Report {
    let started = Instant::now();
    let mut report = Report::new(Outcome::Done);
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / args.rate);
    let mut closed = std::pin::pin!(stdin_closed());
    let mut sending = true;
    let mut in_flight = FuturesUnordered::new();
    let mut bodies = BTreeMap::<String, u64>::new();
    let mut lag = Duration::ZERO;
    let mut failures = Vec::new();
    while sending || !in_flight.is_empty() {
        tokio::select! {
            () = &mut closed, if sending => sending = false,
            due = ticks.tick(), if sending && in_flight.len() < MAX_IN_FLIGHT => {
                lag = lag.max(due.elapsed());
                report.sent += 1;
                in_flight.push(tokio::time::timeout(REQUEST_TIMEOUT, get(args.target, &args.path)));
            }
            Some(result) = in_flight.next() => match result.map_err(error_chain).flatten() {
                Ok(body) => {
                    report.received += 1;
                    *bodies.entry(body).or_default() += 1;
                }
                Err(error) if failures.len() < MAX_REPORTED_FAILURES => {
                    failures.push(format!("after {:.2?}: {error}", started.elapsed()));
                }
                Err(_) => {}
            },
        }
    }
    report.target = Some(args.target);
    report.response =
        Some(serde_json::json!({"bodies": bodies, "lag": lag.as_secs_f64()}).to_string());
    if !failures.is_empty() {
        let (failed, sent) = (report.sent - report.received, report.sent);
        report.outcome = Outcome::Failed(format!("{failed} of {sent} requests failed"));
        report.response = Some(failures.join("\n"));
    }
    report
}
