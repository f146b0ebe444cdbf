// SPDX-License-Identifier: Apache-2.0
//! The admin routes that both proxies have: the index page, the log level, shutdown and drain status.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use ops::admin::{AdminRequest, AdminResponse, Routes, build_response, json, text};
use ops::logging::Logs;
use ops::shutdown::{DrainSignal, Shutdown};
use serde::Serialize;
use tokio::net::TcpListener;
use tracing::warn;

const LOGGING_USAGE: &str = "usage: POST /logging                              (shows the filter)\n\
usage: POST /logging?level=<level or target=level>,... (adds to the filter)\n\
usage: POST /logging?reset                        (restores the startup filter)\n";

/// The connections that a drain waits for.
#[derive(Serialize)]
pub struct OpenConnections {
    #[serde(rename = "openConnections")]
    pub total: usize,
    /// Only for ztunnel. Pods without open connections are omitted.
    #[serde(rename = "openByPod", skip_serializing_if = "Option::is_none")]
    pub by_pod: Option<BTreeMap<String, usize>>,
}

/// Drain progress. A POST starts the drain, like a signal does; the process exits when no connection is open.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DrainStatus {
    draining: bool,
    /// How long connections may stay open, from the start of the drain.
    limit_seconds: f64,
    #[serde(flatten)]
    open: OpenConnections,
}

/// The routes `/`, which serves the HTML page `index`, `/logging`, `/quitquitquit` and `/debug/drain`.
pub fn routes(
    index: &'static str,
    logs: Logs,
    shutdown: Shutdown,
    drain_deadline: Duration,
    open: impl Fn() -> OpenConnections + Send + Sync + 'static,
) -> Routes {
    let quit = shutdown.clone();
    Routes::new()
        .any("/", move |_| {
            build_response(StatusCode::OK, "text/html; charset=utf-8", index)
        })
        .post("/logging", move |request| logging(&logs, &request))
        .any("/logging", |_| {
            text(StatusCode::METHOD_NOT_ALLOWED, LOGGING_USAGE)
        })
        .post("/quitquitquit", move |_| {
            quit.start();
            text(StatusCode::OK, "shutdown now\n")
        })
        .any("/quitquitquit", |_| {
            text(StatusCode::METHOD_NOT_ALLOWED, "use POST\n")
        })
        .any("/debug/drain", move |request| {
            if request.method == Method::POST {
                shutdown.start();
            }
            json(&DrainStatus {
                draining: shutdown.subscribe().is_draining(),
                limit_seconds: drain_deadline.as_secs_f64(),
                open: open(),
            })
        })
}

/// Serves `routes` in a new task, until `drain`.
pub fn spawn_server(routes: Routes, listener: TcpListener, name: &'static str, drain: DrainSignal) {
    ops::task::spawn("admin server", async move {
        if let Err(error) = routes.serve(listener, name, drain).await {
            warn!(server = name, %error, "admin server failed");
        }
    });
}

fn logging(logs: &Logs, request: &AdminRequest) -> AdminResponse {
    let changed = match (request.query_value("reset"), request.query_value("level")) {
        (None, None) => Ok(logs.filter()),
        (None, Some(level)) => logs.add(level),
        (Some(_), level) => logs.reset(level.unwrap_or_default()),
    };
    match changed {
        Ok(filter) => text(StatusCode::OK, format!("current log level is {filter}\n")),
        Err(error) => text(StatusCode::BAD_REQUEST, format!("{error}\n{LOGGING_USAGE}")),
    }
}
